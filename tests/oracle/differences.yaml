# The accepted differences between Pintle and kubelet 1.34 with containerd 1.7. An entry has a reason and patterns, in
# which `*` is any text: of `facts`, and optionally of `pods` (or `node`) and of the values on `pintle` and `stock`.

# Kubernetes 1.36 and containerd 2 behave as Pintle does.
- reason: Since 1.35, these messages do not name the container.
  facts: [events.*.Created, events.*.Started]
  pintle: ["Normal kubelet: Container created", "Normal kubelet: Container started"]
  stock: ["Normal kubelet: Created container: *", "Normal kubelet: Started container *"]
- reason: Since 1.35, the kubelet checks that the pod may use a present image.
  facts: [events.*.Pulled]
  pintle: ["* already present on machine and can be accessed by the pod"]
  stock: ["* already present on machine"]
- reason: containerd 1.7 does not report users.
  facts: ["status.*.user.linux.*"]
  stock: [(absent)]
- reason: containerd 1.7 does not report its features.
  facts: [status.features.*, status.runtimeHandlers*]
  stock: [(absent)]
- reason: 1.36 adds these fields, with pod-level resize and declared features.
  facts: [status.allocatedResources.*, status.resources.*, status.declaredFeatures.*]
  stock: [(absent)]
- reason: 1.37 adds this field (KubeletInUserNamespace, kubernetes#134639).
  facts: [status.nodeInfo.runningInUserNamespace]
  stock: [(absent)]
- reason: The DRA plugin of 1.34 remarks on pods that have no claims.
  pods: [unschedulable]
  facts: [events.FailedScheduling, status.conditions.PodScheduled.message]
  pintle: ["*1 Insufficient cpu. preemption: *"]
  stock: ["*1 Insufficient cpu. no new claims to deallocate, preemption: *"]

# Another runtime.
- reason: The runtime and the version have other names.
  facts: ["*.containerID", status.nodeInfo.containerRuntimeVersion, status.nodeInfo.kubeletVersion]
  pintle: ["pintle://*", "v1.*-pintle*"]
  stock: ["containerd://*", "v1.34.*"]
- reason: containerd has no repository digest of an imported image.
  facts: ["*.imageID"]
  pintle: ["docker.io/library/*@sha256:ID"]
  stock: ["sha256:ID"]
- reason: Errors of the runtime are in its own words.
  pods: [command-absent*, command-not-executable, seccomp-profile-absent, exec-probes-fail, registry-refuses, image-name-invalid]
  facts: [status.containerStatuses.c.*.message, events.c.Failed, events.c.InspectFailed, events.absent.Unhealthy]
  pintle: ['*exec: "*', "*cannot load seccomp profile*", "*Connection refused*", "*must be lowercase"]
  stock: ['*exec: "*', "*cannot load seccomp profile*", "*connection refused*", "*must be lowercase"]
- reason: The runtime names a handler that it lacks in its own words.
  pods: [handler-unknown]
  facts: [events.FailedCreatePodSandBox]
  pintle: ["Warning kubelet: Failed to create pod sandbox: *no runtime for*"]
  stock: ["Warning kubelet: Failed to create pod sandbox: *no runtime for*"]
- reason: Masks come from a read-only tmpfs that no path in the container leads to.
  facts: ["*.mount./proc/*", "*.mode./proc/acpi", "*.mode./sys/firmware"]
  pintle: [tmpfs ro, "drwxr-xr-x 0:0"]
  stock: ["tmpfs rw,nosuid size=65536k", "drwxrwxrwt 0:0"]
- reason: containerd asks for these flags too, but runc 1.2 and later clear them on this bind mount.
  facts: ["*.mount./dev/shm"]
  pintle: ["tmpfs rw,nosuid,nodev,noexec size=65536k"]
  stock: ["tmpfs rw size=65536k"]
- reason: A privileged container gets the host's cgroup mount, since a new one would reset the hierarchy's options.
  pods: [privileged]
  facts: [logs.c.mount./sys/fs/cgroup]
  pintle: ["cgroup2 rw*"]
- reason: There is no pause container, and DNS is built in.
  facts: ["status.images.*/pause:1", "status.images.*/coredns:1"]
  pintle: [(absent)]

# The design.
- reason: Volumes from the API are directories of one file system for each pod, or on disk if they have ConfigMaps and no credentials.
  facts: ["*.mount./var/run/secrets/*", "*.mount./v/*"]
  pintle: ["tmpfs ro*", "ramfs ro*", "* ro"]
  stock: ["tmpfs ro*", "* ro"]
- reason: Those directories lack the sticky bit of a tmpfs's root. Containers cannot write to them.
  facts: ["*.volume./var/run/secrets/kubernetes.io/serviceaccount", "*.volume./v/secret", "*.volume./v/optional", "*.volume./v/labels"]
  pintle: ["drwxrwxrwx 0:0", "drwxrwsrwx 0:*000"]
  stock: ["drwxrwxrwt 0:0", "drwxrwsrwt 0:*000"]
- reason: Images are pulled and the network is set up while volumes are mounted, so that pods start sooner.
  pods: [volume-secret-absent, volume-key-absent, host-path-absent, handler-unknown]
  facts: [events.c.Pulled, status.podIP, status.podIPs.*]
  stock: [(absent)]
- reason: A container's root is mounted only in its own namespace, so that a crash leaks no mount. docs/charts.md has KubeVirt's remedy.
  pods: [node-agent]
  facts: [exec.host-mount./]
  pintle: [""]
  stock: [rw]
- reason: The kubelet directory has a pod's volumes, and not the kubelet's private files.
  pods: [node-agent]
  facts: [exec.pods.has.containers/c, exec.pods.has.etc-hosts]
  pintle: [""]
  stock: ["yes"]
- reason: Every volume is a mount, so the kubelet directory propagates by default. That also shows the volumes in memory.
  pods: [node-agent]
  facts: [exec.pods.*.empty-dir/memory/file, exec.pods.*.secret/secret/password]
  stock: [""]
- reason: The agent watches ConfigMaps and Secrets, and caches none for a time.
  facts: [metadata.annotations.node.alpha.kubernetes.io/ttl]
  pintle: [(absent)]
- reason: The pod network, local volumes and the control plane are built in. In the stock cluster, scripts set them up.
  pods: [node]
  facts:
  - metadata.annotations.*pintle.io/*
  - metadata.labels.node-role.kubernetes.io/control-plane
  - spec.podCIDR*
  stock: [(absent)]
- reason: There is no kube-proxy.
  facts: [events.Starting]
  pintle: ["Normal kubelet: Starting kubelet."]
- reason: Two more conditions report the pod network and missing cgroup controllers.
  pods: [node]
  facts: [status.conditions, status.conditions.NetworkUnavailable.*, "*.ResourceLimitsUnavailable*"]
  stock: [(absent), MemoryPressure DiskPressure PIDPressure Ready]

# Released behaviour that serves users; see agent/kubelet.md.
- reason: Containers get RuntimeDefault unless they ask for another profile.
  facts: ["*.process.Seccomp"]
  pintle: ["2"]
  stock: ["0"]
- reason: A memory-backed emptyDir does not honour set-user-ID bits.
  pods: [empty-dirs, node-agent]
  facts: [logs.c.mount./dev/shm, logs.c.mount./v/memory, exec.host-mount./memory]
  pintle: ["tmpfs rw,nosuid size=8192k", "rw,nosuid"]
  stock: ["tmpfs rw size=8192k", rw]
- reason: The node's HTTPS port is closed by default.
  facts: [status.daemonEndpoints.kubeletEndpoint.Port]
  pintle: ["0"]
- reason: The image is spelled as in the spec.
  facts: ["status.*.image"]
  pintle: ["busybox:1.36", "nginx:1.27", "configured:1", "agent:1"]
  stock: [docker.io/library/*]
- reason: A waiting container has the ID of its next image, which protects that from garbage collection.
  facts: ["*.imageID"]
  pintle: ["docker.io/library/*@sha256:ID"]
  stock: [""]
- reason: A process that never started has no start time.
  facts: ["*.terminated.startedAt"]
  stock: [1970-*]
- reason: A container is running during its postStart hook, so that its logs and exec are available.
  pods: [post-start-runs]
  facts: [status.phase, status.podIP*, status.conditions.PodReadyToStartContainers.status, status.containerStatuses.c.*, logs.c]
- reason: The termination message says why a hook failed.
  pods: [post-start-fails]
  facts: [status.containerStatuses.c.state.terminated.message]
  stock: [(absent)]
- reason: The Event names the failed probe also when the pod ends with the container.
  pods: [liveness-fails, startup-fails]
  facts: [events.c.Killing]
  pintle: ["Normal kubelet: Container c failed * probe"]
- reason: The conditions of a pod that was deleted before it ran agree with its phase.
  pods: [deleted-while-pending]
  facts: [status.conditions.*Ready.reason, status.conditions.*Ready.message]
  pintle: [PodFailed, (absent)]
- reason: A rejected pod keeps the scheduler's condition.
  pods: [sysctl-forbidden, other-os]
  facts: [status.conditions, status.conditions.PodScheduled.*]
  stock: [(absent)]

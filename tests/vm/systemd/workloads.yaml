# The programs are the guest's own, mounted over the busybox image: unpacking large images is slow under emulation.
apiVersion: v1
kind: List
items:
- apiVersion: v1
  kind: Pod
  metadata: {name: jvm-container}
  spec:
    <<: &pod
      terminationGracePeriodSeconds: 1
      volumes:
      - {name: usr, hostPath: {path: /usr}}
      - {name: etc, hostPath: {path: /etc}}
      - {name: data, emptyDir: {}}
    containers:
    - <<: &debian
        name: app
        image: busybox:1.36
        env: [{name: container, value: pintle}]
        volumeMounts:
        - {name: usr, readOnly: true, mountPath: /usr}
        - {name: usr, readOnly: true, mountPath: /lib, subPath: lib}
        - {name: usr, readOnly: true, mountPath: /lib64, subPath: lib64}
        - {name: etc, readOnly: true, mountPath: /etc/alternatives, subPath: alternatives}
        - {name: etc, readOnly: true, mountPath: /etc/java-21-openjdk, subPath: java-21-openjdk}
        - {name: data, mountPath: /var/lib/docker}
      command: [sleep, infinity]
      resources: {limits: {memory: 512Mi}}

- apiVersion: v1
  kind: Pod
  metadata: {name: jvm-pod}
  spec:
    <<: *pod
    resources: {limits: {memory: 768Mi}}
    containers:
    - <<: *debian
      command: [sleep, infinity]

- apiVersion: v1
  kind: Pod
  metadata: {name: docker}
  spec:
    <<: *pod
    containers:
    - <<: *debian
      securityContext: {privileged: true}
      resources: {limits: {memory: 512Mi}}
      # Like the entrypoint of docker:dind, it empties its cgroup and enables every controller for the children.
      # From then on, no process can join that cgroup.
      command:
      - sh
      - -ec
      - |
        own=$(cut -d : -f 3 /proc/self/cgroup)
        cd "/sys/fs/cgroup$own"
        mkdir init
        echo 1 >init/cgroup.procs
        until sed 's/[^ ]*/+&/g' cgroup.controllers >cgroup.subtree_control; do sleep 1; done
        exec dockerd --cgroup-parent "${own%/}/docker"
      readinessProbe: {exec: {command: [docker, version]}, timeoutSeconds: 60}

- apiVersion: v1
  kind: Pod
  metadata: {name: systemd}
  spec:
    <<: *pod
    containers:
    - <<: *debian
      securityContext: {privileged: true}
      command:
      - sh
      - -ec
      - |
        mkdir -p /etc/systemd/system
        cat >/etc/systemd/system/limited.service <<END
        [Unit]
        DefaultDependencies=no
        [Service]
        ExecStart=/bin/sleep infinity
        MemoryMax=16M
        AllowedCPUs=1
        END
        touch /etc/machine-id
        exec /lib/systemd/systemd --unit=limited.service
      readinessProbe: {exec: {command: [systemctl, is-active, limited]}, timeoutSeconds: 60}

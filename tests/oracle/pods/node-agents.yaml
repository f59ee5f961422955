# What a node agent sees of another pod, and what a node does with a RuntimeClass.
node-agent:
  spec:
    hostPID: true
    volumes: [{name: pods, hostPath: {path: /var/lib/kubelet/pods}}]
    containers:
    - image: "agent:1"
      command: [sleep, "999"]
      securityContext: {privileged: true}
      volumeMounts:
      - {name: pods, mountPath: /plain}
      - {name: pods, mountPath: /read-only, readOnly: true}
      - {name: pods, mountPath: /slave, mountPropagation: HostToContainer}
      - {name: pods, mountPath: /shared, mountPropagation: Bidirectional}
  later:
    volumes:
    - {name: disk, emptyDir: {}}
    - {name: memory, emptyDir: {medium: Memory}}
    - {name: map, configMap: {name: settings}}
    - {name: secret, secret: {secretName: login}}
    containers:
    - command: [sh, -c, "echo data | tee /memory/file /disk/file; exec sleep 999"]
      env: [{name: ORACLE_POD, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}]
      readinessProbe: {exec: {command: [grep, data, /disk/file]}, periodSeconds: 1, timeoutSeconds: 30}
      volumeMounts:
      - {name: disk, mountPath: /disk, mountPropagation: HostToContainer}
      - {name: memory, mountPath: /memory}
      - {name: map, mountPath: /map}
      - {name: secret, mountPath: /secret}
  steps: [ready, inspect-node]
device-in-memory:
  spec:
    volumes: [{name: memory, emptyDir: {medium: Memory}}]
    containers: [{command: [sleep, "999"], volumeMounts: [{name: memory, mountPath: /memory}]}]
  steps:
  - ready
  - 'exec cp -a /dev/zero /memory; echo "allowed: $(head -c 3 /memory/zero | wc -c)"; mknod /memory/log c 1 11; echo "denied: $(head -c 0 /memory/log 2>&1)"'
handler-known:
  spec: {runtimeClassName: runc, containers: [{}]}
handler-unknown:
  spec: {runtimeClassName: absent, containers: [{}]}
  steps: [wait events.FailedCreatePodSandBox=*]

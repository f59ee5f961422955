# tests/cluster/upgrade.rs runs this pod on each node, substituting the node's name.
apiVersion: v1
kind: Pod
metadata: {name: volumes-NODE, labels: {app: volumes}}
spec:
  nodeName: NODE
  terminationGracePeriodSeconds: 1
  initContainers:
    - name: init
      image: busybox:1.36
      # Appends, so that a second run shows.
      command: [sh, -c, "echo on-disk >> /disk/value; echo in-memory >> /memory/value"]
      volumeMounts:
        - {name: disk, mountPath: /disk}
        - {name: memory, mountPath: /memory}
  containers:
    - name: main
      image: busybox:1.36
      command: [sh, -c, "trap exit TERM; echo started; sleep 3600 & wait"]
      volumeMounts:
        - {name: disk, mountPath: /disk}
        - {name: memory, mountPath: /memory}
        - {name: config, mountPath: /config}
        - {name: config, mountPath: /sub-path, subPath: value}
        - {name: secret, mountPath: /secret}
        - {name: downward, mountPath: /downward}
  volumes:
    - {name: disk, emptyDir: {}}
    - {name: memory, emptyDir: {medium: Memory}}
    - {name: config, configMap: {name: settings}}
    - {name: secret, secret: {secretName: credentials}}
    - {name: downward, downwardAPI: {items: [{path: value, fieldRef: {fieldPath: metadata.namespace}}]}}

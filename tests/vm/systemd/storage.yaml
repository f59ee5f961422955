apiVersion: v1
kind: PersistentVolume
metadata: {name: nfs}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteMany]
  mountOptions: [vers=3, nolock]
  nfs: {server: 127.0.0.1, path: /srv}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: nfs}
spec:
  storageClassName: ""
  accessModes: [ReadWriteMany]
  resources: {requests: {storage: 1Gi}}
---
apiVersion: v1
kind: Pod
metadata: {name: nfs-claim}
spec:
  terminationGracePeriodSeconds: 1
  securityContext: {runAsUser: 1000, runAsGroup: 1000, fsGroup: 2000}
  volumes:
  - {name: v3, persistentVolumeClaim: {claimName: nfs}}
  - {name: v4, nfs: {server: 127.0.0.1, path: /srv/shared}}
  containers:
  - name: app
    image: busybox:1.36
    command: [sh, -ec, "while echo line >>/v4/log; do sleep 1; done"]
    volumeMounts: [{name: v3, mountPath: /v3}, {name: v4, mountPath: /v4}]
---
apiVersion: v1
kind: Pod
metadata: {name: nfs-inline}
spec:
  terminationGracePeriodSeconds: 1
  volumes:
  - {name: data, nfs: {server: 127.0.0.1, path: /srv, readOnly: true}}
  containers:
  - name: app
    image: busybox:1.36
    command: [sleep, "9999"]
    volumeMounts: [{name: data, mountPath: /data, subPath: shared}]
---
apiVersion: v1
kind: Pod
metadata: {name: nfs-absent}
spec:
  volumes:
  - {name: data, nfs: {server: 127.0.0.1, path: /absent}}
  containers:
  - name: app
    image: busybox:1.36
    volumeMounts: [{name: data, mountPath: /data}]

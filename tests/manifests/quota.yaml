# Two small claims of the default class, at /a and /b of one pod.
apiVersion: v1
kind: Pod
metadata:
  name: quota
spec:
  terminationGracePeriodSeconds: 1
  volumes:
  - {name: a, persistentVolumeClaim: {claimName: a}}
  - {name: b, persistentVolumeClaim: {claimName: b}}
  containers:
  - name: quota
    image: busybox:1.36
    command: [sleep, "9999"]
    volumeMounts:
    - {name: a, mountPath: /a}
    - {name: b, mountPath: /b}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: a
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 8Mi}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: b
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 8Mi}

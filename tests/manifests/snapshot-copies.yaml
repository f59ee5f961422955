# A restore and a clone of snapshot-source.yaml. The pod succeeds if both show one moment and can be changed.
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshot
metadata: {name: first}
spec:
  source: {persistentVolumeClaimName: source}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: restored}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 40Mi}}
  dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: first}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: cloned}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 40Mi}}
  dataSource: {kind: PersistentVolumeClaim, name: source}
---
apiVersion: v1
kind: Pod
metadata: {name: reader}
spec:
  restartPolicy: Never
  volumes:
  - {name: restored, persistentVolumeClaim: {claimName: restored}}
  - {name: cloned, persistentVolumeClaim: {claimName: cloned}}
  containers:
  - name: app
    image: busybox:1.36
    command:
    - sh
    - -exc
    - |
      for copy in /restored /cloned; do
        cd $copy
        expr $(wc -c <first) - $(wc -c <d/second) | grep -x '[01]'
        test "$(stat -c %h,%s hot)" = 2,33554432
        ln link d/link
        dd if=/dev/zero of=more bs=1M count=10 conv=fsync || echo "$copy is limited"
      done
    volumeMounts:
    - {name: restored, mountPath: /restored}
    - {name: cloned, mountPath: /cloned}

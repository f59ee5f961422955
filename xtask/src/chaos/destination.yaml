# The volumes that `cargo xtask chaos` backs up to a faulty destination.
apiVersion: v1
kind: List
items:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata: {name: large}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Mi}}}
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata: {name: small}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Mi}}}
  - apiVersion: v1
    kind: Pod
    metadata: {name: user}
    spec:
      volumes:
        - {name: large, persistentVolumeClaim: {claimName: large}}
        - {name: small, persistentVolumeClaim: {claimName: small}}
      containers:
        - name: main
          image: busybox:1.36
          command: [sleep, "9999"]
          volumeMounts: [{name: large, mountPath: /large}, {name: small, mountPath: /small}]

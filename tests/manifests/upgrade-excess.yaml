# A pod on NODE that the last release lets exceed its claim and its memory limit, with a variable that is not UTF-8.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: NODE}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: Secret
metadata: {name: NODE}
data: {key: a+TxeQ==}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: NODE}
data: {stage: "0"}
---
apiVersion: v1
kind: Pod
metadata: {name: NODE}
spec:
  nodeSelector: {kubernetes.io/hostname: NODE}
  terminationGracePeriodSeconds: 1
  volumes:
    - {name: data, persistentVolumeClaim: {claimName: NODE}}
    - {name: config, configMap: {name: NODE}}
  containers:
    - name: main
      image: busybox:1.36
      command: [sh, -c, "head -c 20000000 /dev/urandom >/data/rows; dd if=/dev/zero bs=64M count=1 | { head -c 1 >/data/holding; echo holding; exec sleep 9999; }"]
      env: [{name: KEY, valueFrom: {secretKeyRef: {name: NODE, key: key}}}]
      resources: {limits: {memory: LIMIT}}
      volumeMounts: [{name: data, mountPath: /data}, {name: config, mountPath: /config}]

# At every moment, `first` is as long as `d/second` or one byte longer.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: source}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 40Mi}}
---
apiVersion: v1
kind: Pod
metadata: {name: writer}
spec:
  terminationGracePeriodSeconds: 1
  volumes:
  - {name: data, persistentVolumeClaim: {claimName: source}}
  containers:
  - name: app
    image: busybox:1.36
    workingDir: /data
    command:
    - sh
    - -ec
    - |
      trap exit TERM
      mkdir d
      dd if=/dev/zero of=hot bs=1M count=32
      ln hot d/hard
      ln -s hot link
      httpd -p 8080 -h /etc
      while usleep 2000; do echo >>first; echo 1<>hot; echo >>d/second; done
    startupProbe: {httpGet: {port: 8080, path: /hosts}, periodSeconds: 1, failureThreshold: 120}
    livenessProbe: {httpGet: {port: 8080, path: /hosts}, periodSeconds: 1, timeoutSeconds: 2, failureThreshold: 2}
    volumeMounts:
    - {name: data, mountPath: /data}

# Writes to /srv/db on the host how it is started and stopped.
apiVersion: v1
kind: Pod
metadata:
  name: db
spec:
  volumes:
  - {name: srv, hostPath: {path: /srv}}
  containers:
  - name: db
    image: busybox:1.36
    command:
    - sh
    - -c
    - trap 'echo term >>/srv/db; sleep 3; echo clean >>/srv/db; exit' TERM; echo start >>/srv/db; sleep 9999 & wait
    lifecycle:
      preStop: {exec: {command: [sh, -c, echo hook >>/srv/db]}}
    volumeMounts:
    - {name: srv, mountPath: /srv}

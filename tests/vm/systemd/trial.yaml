# The workloads of a trial. xtask/src/vm/systemd/client.rs is their client. Bare pods tolerate every taint, so they stay while their node is away.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: local}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 64Mi}}}
---
# Stores each record as a file that contains its name. Like a database, it still writes during its grace period.
apiVersion: v1
kind: Pod
metadata: {name: writer, labels: {app: writer}}
spec:
  nodeSelector: {kubernetes.io/hostname: vm}
  tolerations: [{operator: Exists}]
  terminationGracePeriodSeconds: 60
  volumes:
  - {name: local, persistentVolumeClaim: {claimName: local}}
  - {name: iscsi, iscsi: {targetPortal: 198.18.0.254, iqn: 'iqn.2026-01.io.pintle.test:site', lun: 1}}
  containers:
  - name: app
    image: busybox:1.36
    volumeMounts: [{name: local, mountPath: /local}, {name: iscsi, mountPath: /iscsi}]
    env:
    - name: SERVE
      value: |
        read -r verb dir name
        case $verb in
        write) echo "$name" >"$dir/$name" ;;
        sync) echo "$name" >"$dir/$name"; sync "$dir/$name" "$dir" ;;
        read) find "$dir" -name 'record-*' -exec cat {} + ;;
        esac
        echo ok
    command:
    - sh
    - -c
    - |
      read -r boot </proc/sys/kernel/random/boot_id
      trap 'sleep 8; echo record-$boot | tee /local/record-$boot /iscsi/record-$boot; exit' TERM
      nc -ll -p 7 -e sh -ec "$SERVE" &
      wait
---
apiVersion: v1
kind: Service
metadata: {name: writer}
spec: {type: NodePort, selector: {app: writer}, ports: [{port: 7, nodePort: 30001}]}
---
# Responds only if it started with the node's real address.
apiVersion: v1
kind: Pod
metadata: {name: exporter}
spec:
  nodeName: vm
  hostNetwork: true
  tolerations: [{operator: Exists}]
  terminationGracePeriodSeconds: 1
  containers:
  - name: app
    image: busybox:1.36
    env: [{name: IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}]
    command: [nc, -ll, -p, '9100', -e, sh, -c, 'read -r line; [ $IP = 198.18.0.1 ] && echo $line || echo $IP']
---
# The guest forwards this pod's NodePort, which is the traffic that XDP is for.
apiVersion: v1
kind: Pod
metadata: {name: remote, labels: {app: remote}}
spec:
  nodeName: server2
  tolerations: [{operator: Exists}]
  containers: [{name: app, image: 'busybox:1.36', command: [nc, -ll, -p, '7', -e, head, -n1]}]
---
apiVersion: v1
kind: Service
metadata: {name: remote}
spec: {type: NodePort, selector: {app: remote}, ports: [{port: 7, nodePort: 30002}]}
---
# Makes the guest arm its watchdog.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: fenced}
spec:
  selector: {matchLabels: {app: fenced}}
  template:
    metadata: {labels: {app: fenced}}
    spec:
      nodeSelector: {kubernetes.io/hostname: vm}
      terminationGracePeriodSeconds: 1
      containers: [{name: app, image: 'busybox:1.36', command: [sleep, infinity]}]

apiVersion: v1
kind: ConfigMap
metadata: {name: ceph}
data:
  ceph.conf: |
    [global]
    fsid = ${FSID}
    mon host = ${MONITORS}
    keyring = /etc/ceph-keyring/keyring
    log to file = false
    mon cluster log to file = false
    # The rest suits a small host whose disk is shared.
    mon data avail crit = 1
    ms async op threads = 1
    osd op num shards = 1
    osd memory target = 939524096
    osd pool default pg autoscale mode = off
---
apiVersion: v1
kind: Secret
metadata: {name: admin}
stringData:
  keyring: |
    [client.admin]
    key = ${ADMIN_KEY}
---
apiVersion: v1
kind: Secret
metadata: {name: mon}
stringData:
  keyring: |
    [mon.]
    key = ${MONITOR_KEY}
    caps mon = "allow *"
    [client.admin]
    key = ${ADMIN_KEY}
    caps mds = "allow *"
    caps mon = "allow *"
    caps osd = "allow *"
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: tools}
spec:
  selector: {matchLabels: {app: tools}}
  template:
    metadata: {labels: {app: tools}}
    spec:
      nodeSelector: {kubernetes.io/hostname: server1}
      containers:
        - name: tools
          image: ${IMAGE}
          command: [sleep, 1d]
          volumeMounts:
            - {name: config, mountPath: /etc/ceph}
            - {name: keyring, mountPath: /etc/ceph-keyring}
      volumes:
        - {name: config, configMap: {name: ceph}}
        - {name: keyring, secret: {secretName: admin}}

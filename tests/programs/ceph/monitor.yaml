apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: "mon-${ID}"}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 200Mi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: "mon-${ID}"}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {app: "mon-${ID}"}}
  template:
    metadata: {labels: {app: "mon-${ID}"}}
    spec:
      nodeSelector: {kubernetes.io/hostname: "server${ID}"}
      priorityClassName: system-node-critical
      initContainers:
        - name: init-mon-fs
          image: ${IMAGE}
          command:
            - sh
            - -fec
            - |
              [ ! -e /data/mon/kv_backend ] || exit 0
              monmaptool --create --fsid ${FSID} ${MONMAP} /tmp/monmap
              ceph-mon --mkfs --id ${ID} --mon-data /data/mon --monmap /tmp/monmap
          volumeMounts: &mounts
            - {name: config, mountPath: /etc/ceph}
            - {name: keyring, mountPath: /etc/ceph-keyring}
            - {name: data, mountPath: /data}
      containers:
        - name: mon
          image: ${IMAGE}
          command: [ceph-mon, -d, "--id=${ID}", --mon-data=/data/mon, "--public-addr=${ADDRESS}", --public-bind-addr=$(POD_IP)]
          env: [{name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}]
          volumeMounts: *mounts
      volumes:
        - {name: config, configMap: {name: ceph}}
        - {name: keyring, secret: {secretName: mon}}
        - {name: data, persistentVolumeClaim: {claimName: "mon-${ID}"}}

apiVersion: apps/v1
kind: Deployment
metadata: {name: mds-a}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {app: mds-a}}
  template:
    metadata: {labels: {app: mds-a}}
    spec:
      nodeSelector: {kubernetes.io/hostname: server2}
      priorityClassName: system-cluster-critical
      containers:
        - name: mds
          image: ${IMAGE}
          command: [ceph-mds, -d, --id=a, --public-addr=$(POD_IP)]
          env: [{name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}]
          volumeMounts:
            - {name: config, mountPath: /etc/ceph}
            - {name: keyring, mountPath: /etc/ceph-keyring}
      volumes:
        - {name: config, configMap: {name: ceph}}
        - {name: keyring, secret: {secretName: mds}}

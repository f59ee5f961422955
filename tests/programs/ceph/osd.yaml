apiVersion: apps/v1
kind: Deployment
metadata: {name: "osd-${ID}"}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {app: "osd-${ID}"}}
  template:
    metadata: {labels: {app: "osd-${ID}"}}
    spec:
      priorityClassName: system-node-critical
      initContainers:
        - name: blkdevmapper
          image: ${IMAGE}
          command: [cp, -af, /claim, /osd/block]
          securityContext: {capabilities: {add: [MKNOD]}}
          volumeDevices: [{name: data, devicePath: /claim}]
          volumeMounts: [{name: bridge, mountPath: /osd}]
        - name: activate
          image: ${IMAGE}
          command: [ceph-bluestore-tool, prime-osd-dir, --dev, /osd/block, --path, /osd, --no-mon-config]
          securityContext: {privileged: true}
          volumeMounts: [{name: bridge, mountPath: /osd}]
      containers:
        - name: osd
          image: ${IMAGE}
          command:
            - ceph-osd
            - -d
            - --id=${ID}
            - --osd-data=/osd
            - --keyring=/osd/keyring
            - --crush-location=root=default host=${NODE}
            - --ms-learn-addr-from-peer=false
            - --public-addr=$(POD_IP)
          env: [{name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}]
          securityContext: {privileged: true}
          volumeMounts:
            - {name: bridge, mountPath: /osd}
            - {name: config, mountPath: /etc/ceph}
      volumes:
        - {name: data, persistentVolumeClaim: {claimName: "osd-${ID}"}}
        - {name: bridge, emptyDir: {medium: Memory}}
        - {name: config, configMap: {name: ceph}}

apiVersion: v1
kind: PersistentVolume
metadata: {name: "osd-${ID}"}
spec:
  storageClassName: disks
  capacity: {storage: 3Gi}
  accessModes: [ReadWriteOnce]
  volumeMode: Block
  local: {path: "${DEVICE}"}
  nodeAffinity:
    required:
      nodeSelectorTerms:
        - matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: ["${NODE}"]}]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: "osd-${ID}"}
spec:
  storageClassName: disks
  volumeName: osd-${ID}
  accessModes: [ReadWriteOnce]
  volumeMode: Block
  resources: {requests: {storage: 3Gi}}
---
# As in Rook, only an unprivileged init container gets the claim. It copies the device node for the privileged one.
apiVersion: batch/v1
kind: Job
metadata: {name: "osd-prepare-${ID}"}
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      initContainers:
        - name: blkdevmapper
          image: ${IMAGE}
          command: [cp, -a, /claim, /mnt/block]
          securityContext: {capabilities: {add: [MKNOD]}}
          volumeDevices: [{name: data, devicePath: /claim}]
          volumeMounts: [{name: bridge, mountPath: /mnt}]
      containers:
        - name: provision
          image: ${IMAGE}
          # The steps of `ceph-volume raw prepare`.
          command:
            - sh
            - -ec
            - |
              echo '{"cephx_secret": "${KEY}"}' | ceph osd new ${UUID} ${ID} -i -
              mkdir /tmp/osd
              ln -s /mnt/block /tmp/osd/block
              printf %s '${KEY}' >/tmp/key
              ceph-osd --mkfs --no-mon-config --id ${ID} --osd-uuid ${UUID} --osd-data /tmp/osd --keyfile /tmp/key
          securityContext: {privileged: true}
          volumeMounts:
            - {name: bridge, mountPath: /mnt}
            - {name: config, mountPath: /etc/ceph}
            - {name: keyring, mountPath: /etc/ceph-keyring}
      volumes:
        - {name: data, persistentVolumeClaim: {claimName: "osd-${ID}"}}
        - {name: bridge, emptyDir: {medium: Memory}}
        - {name: config, configMap: {name: ceph}}
        - {name: keyring, secret: {secretName: admin}}

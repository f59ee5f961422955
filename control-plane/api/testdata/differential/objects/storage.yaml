- only: [/metadata/name, /spec, /status]
  object:
    apiVersion: v1
    kind: PersistentVolumeClaim
    metadata: {name: data}
    spec:
      accessModes: [ReadWriteOnce]
      resources: {requests: {storage: 1Gi}}
      storageClassName: fast
      selector: {matchLabels: {tier: fast}}
      dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: nightly}
    status:
      phase: Bound
      accessModes: [ReadWriteOnce]
      capacity: {storage: 1Gi}
      allocatedResources: {storage: 1Gi}
      allocatedResourceStatuses: {storage: NodeResizePending}
# `iscsi` stands for all in-tree plugins.
- only:
    - /metadata/name
    - /spec/accessModes
    - /spec/capacity
    - /spec/claimRef
    - /spec/csi
    - /spec/hostPath
    - /spec/iscsi
    - /spec/mountOptions
    - /spec/nodeAffinity
    - /spec/persistentVolumeReclaimPolicy
    - /spec/storageClassName
    - /spec/volumeAttributesClassName
    - /spec/volumeMode
    - /status
  object:
    apiVersion: v1
    kind: PersistentVolume
    metadata: {name: csi}
    spec:
      accessModes: &modes [ReadWriteOnce]
      capacity: &capacity {storage: 1Gi}
      storageClassName: fast
      csi: {driver: csi.example.org, volumeHandle: a, nodePublishSecretRef: {namespace: default, name: s}}
    status: {phase: Available}
- only: [/spec/local, /spec/nodeAffinity]
  object:
    apiVersion: v1
    kind: PersistentVolume
    metadata: {name: local}
    spec:
      accessModes: *modes
      capacity: *capacity
      local: {path: /srv}
      nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: zone, operator: In, values: [a]}]}]}}
- only: [/spec/hostPath]
  object:
    apiVersion: v1
    kind: PersistentVolume
    metadata: {name: host}
    spec: {accessModes: *modes, capacity: *capacity, hostPath: {path: /srv, type: Directory}}
- only: [/spec/nfs]
  object:
    apiVersion: v1
    kind: PersistentVolume
    metadata: {name: nfs}
    spec: {accessModes: *modes, capacity: *capacity, nfs: {server: nfs.example.org, path: /export}}

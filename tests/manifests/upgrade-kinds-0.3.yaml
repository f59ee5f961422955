# An object of every kind that 0.3.0 added and does not create itself. No node or driver acts on them.
apiVersion: v1
kind: List
items:
  - apiVersion: config.pintle.io/v1alpha1
    kind: BGPNeighbor
    metadata: &name {name: stored}
    spec: {address: 198.18.0.254, peerASN: 64512, localASN: 64513, nodeSelector: {matchLabels: {no-such: node}}}
  - apiVersion: k8s.cni.cncf.io/v1
    kind: NetworkAttachmentDefinition
    metadata: &stored {name: stored, namespace: stored}
    spec: {config: '{"cniVersion": "1.0.0", "type": "macvlan", "master": "up0", "ipam": {"type": "static"}}'}
  - {apiVersion: snapshot.storage.k8s.io/v1, kind: VolumeSnapshotClass, metadata: *name, driver: stored, deletionPolicy: Retain}
  - apiVersion: snapshot.storage.k8s.io/v1
    kind: VolumeSnapshotContent
    metadata: *name
    spec: {driver: stored, deletionPolicy: Retain, source: {snapshotHandle: one}, volumeSnapshotRef: *stored}
  - apiVersion: snapshot.storage.k8s.io/v1
    kind: VolumeSnapshot
    metadata: *stored
    spec: {source: {volumeSnapshotContentName: stored}}

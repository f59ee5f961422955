# Objects of the kinds that kube-apiserver 1.34 does not serve, for the tests of Pintle alone.
- apiVersion: config.pintle.io/v1alpha1
  kind: ClusterConfig
  metadata: {name: cluster}
  spec:
    loadBalancerRanges: [198.51.100.240-198.51.100.250]
    nodeMonitorGracePeriod: 60s
    dns: {hosts: [{ip: 192.0.2.7, hostnames: [nas]}]}
- apiVersion: config.pintle.io/v1alpha1
  kind: BGPNeighbor
  metadata: {name: router}
  spec: {address: 192.0.2.1, peerASN: 64512, localASN: 64513, announce: [{type: PodCIDR}]}
- apiVersion: scheduling.pintle.io/v1alpha1
  kind: Queue
  metadata: {name: research}
  spec: {weight: 3, capability: {cpu: 64}}
- apiVersion: scheduling.k8s.io/v1alpha2
  kind: Workload
  metadata: {name: training}
  spec: {podGroupTemplates: [{name: workers, schedulingPolicy: {gang: {minCount: 2}}}]}
- apiVersion: scheduling.k8s.io/v1alpha2
  kind: PodGroup
  metadata: {name: workers}
  spec:
    podGroupTemplateRef: {workload: {workloadName: training, podGroupTemplateName: workers}}
    schedulingPolicy: {gang: {minCount: 2}}
- apiVersion: k8s.cni.cncf.io/v1
  kind: NetworkAttachmentDefinition
  metadata: {name: lan}
  spec: {config: '{"cniVersion": "1.0.0", "type": "macvlan"}'}
- apiVersion: policy.networking.k8s.io/v1alpha2
  kind: ClusterNetworkPolicy
  metadata: {name: metadata}
  spec: {tier: Admin, priority: 1, subject: {namespaces: {}}, egress: [{action: Deny, to: [{networks: [192.0.2.0/24]}]}]}
- apiVersion: snapshot.storage.k8s.io/v1
  kind: VolumeSnapshotClass
  metadata: {name: fast}
  driver: csi.example.org
  deletionPolicy: Retain
- apiVersion: snapshot.storage.k8s.io/v1
  kind: VolumeSnapshot
  metadata: {name: nightly}
  spec: {source: {volumeSnapshotContentName: nightly}}
- apiVersion: snapshot.storage.k8s.io/v1
  kind: VolumeSnapshotContent
  metadata: {name: nightly}
  spec:
    driver: csi.example.org
    deletionPolicy: Retain
    source: {snapshotHandle: "1"}
    volumeSnapshotRef: {namespace: default, name: nightly}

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
- apiVersion: scheduling.k8s.io/v1beta1
  kind: Workload
  metadata: {name: serving}
  spec: {podGroupTemplates: [{name: shards, schedulingPolicy: {gang: {minCount: 2}}, disruptionMode: {all: {}}}]}
- apiVersion: scheduling.k8s.io/v1beta1
  kind: PodGroup
  metadata: {name: shards}
  spec:
    workloadRef: {workloadName: serving, templateName: shards}
    schedulingPolicy: {gang: {minCount: 2}}
    disruptionMode: {all: {}}
- apiVersion: certificates.k8s.io/v1
  kind: ClusterTrustBundle
  metadata: {name: "example.com:pods:roots"}
  spec:
    signerName: example.com/pods
    trustBundle: |
      -----BEGIN CERTIFICATE-----
      MIIBLjCB4aADAgECAhR8FnMzyX3A6XBqSA7SUTtVPzr0szAFBgMrZXAwDDEKMAgG
      A1UEAwwBYTAgFw0yNzAxMDQxMzE4MzlaGA8yMTI2MTIxMTEzMTgzOVowDDEKMAgG
      A1UEAwwBYTAqMAUGAytlcAMhACN0BV2ybD+FLvuYLugd5XVfaTfp7jjKj6o4CHmh
      5ADko1MwUTAdBgNVHQ4EFgQUxDREPdAh5kacImqnIqx0fDFfVJUwHwYDVR0jBBgw
      FoAUxDREPdAh5kacImqnIqx0fDFfVJUwDwYDVR0TAQH/BAUwAwEB/zAFBgMrZXAD
      QQBZMgkVY+FxCNRZ/D7RN1Nd1duTnUg0Wi4jtiHRAlbUSB4KvnlpgfuEDuKaDwvH
      UL5CtN79Sn6u7oFUcgTMyFEE
      -----END CERTIFICATE-----
- apiVersion: certificates.k8s.io/v1
  kind: PodCertificateRequest
  metadata: {name: web}
  spec:
    signerName: example.com/pods
    podName: web
    podUID: "1"
    serviceAccountName: default
    serviceAccountUID: "2"
    nodeName: node1
    nodeUID: "3"
    stubPKCS10Request: MH8wMwIBADAAMCowBQYDK2VwAyEAI3QFXbJsP4Uu+5gu6B3ldV9pN+nuOMqPqjgIeaHkAOSgADAFBgMrZXADQQBk8XIIJKoyZbJohv60biA0jhFHpwACLLDtZZek44SRCkEP2V6In0Y/yUrgSSddeKDgtyYATxNUS8Me8qBMXn8J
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
- apiVersion: resource.k8s.io/v1
  kind: DeviceTaintRule
  metadata: {name: repair}
  spec: {deviceSelector: {driver: gpu.example.com, pool: a/b, device: gpu-0}, taint: {key: example.com/repair, effect: NoSchedule}}
- apiVersion: storagemigration.k8s.io/v1
  kind: StorageVersionMigration
  metadata: {name: deployments}
  spec: {resource: {group: apps, resource: deployments}}

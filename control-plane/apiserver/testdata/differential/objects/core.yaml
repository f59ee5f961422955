# This ConfigMap covers ObjectMeta for all kinds.
- object:
    apiVersion: v1
    kind: ConfigMap
    metadata:
      name: settings
      namespace: default
      labels: {app: web}
      annotations: {note: a}
      finalizers: [example.org/keep]
      ownerReferences: [{apiVersion: apps/v1, kind: Deployment, name: web, uid: "1", controller: true}]
    data: {other: a}
    binaryData: {blob: YQ==}
- skip: [/metadata]
  object: {apiVersion: v1, kind: ConfigMap, metadata: {name: immutable}, immutable: true, data: {a: a}, binaryData: {b: YQ==}}
- only: [/metadata/name, /data, /stringData, /type, /immutable]
  object: {apiVersion: v1, kind: Secret, metadata: {name: opaque}, data: {a: YQ==}, stringData: {b: b}}
- skip: [/metadata]
  object: {apiVersion: v1, kind: Secret, metadata: {name: tls}, type: kubernetes.io/tls, immutable: true, data: {tls.crt: YQ==, tls.key: YQ==}}
- only: [/data]
  object: {apiVersion: v1, kind: Secret, metadata: {name: docker}, type: kubernetes.io/dockerconfigjson, data: {.dockerconfigjson: e30=}}
- only: [/data]
  object: {apiVersion: v1, kind: Secret, metadata: {name: dockercfg}, type: kubernetes.io/dockercfg, data: {.dockercfg: e30=}}
- only: [/data]
  object: {apiVersion: v1, kind: Secret, metadata: {name: basic}, type: kubernetes.io/basic-auth, data: {username: YQ==}}
- only: [/data]
  object: {apiVersion: v1, kind: Secret, metadata: {name: ssh}, type: kubernetes.io/ssh-auth, data: {ssh-privatekey: YQ==}}
- only: [/metadata/annotations]
  object:
    apiVersion: v1
    kind: Secret
    metadata: {name: token, annotations: {kubernetes.io/service-account.name: default}}
    type: kubernetes.io/service-account-token
- only: [/metadata/name, /secrets, /imagePullSecrets, /automountServiceAccountToken]
  object:
    apiVersion: v1
    kind: ServiceAccount
    metadata: {name: robot}
    secrets: [{name: a}]
    imagePullSecrets: [{name: b}]
- only: &main [/metadata/name, /metadata/generation, /metadata/finalizers, /spec, /status]
  object:
    apiVersion: v1
    kind: Namespace
    metadata: {name: shop}
    spec: {finalizers: [example.org/keep]}
    status: {phase: Active, conditions: [{type: NamespaceContentRemaining, status: "False"}]}
- only: [/metadata/labels]
  object:
    apiVersion: v1
    kind: Namespace
    metadata:
      name: secure
      labels: {pod-security.kubernetes.io/warn: baseline, pod-security.kubernetes.io/warn-version: v1.30}
- only: *main
  object:
    apiVersion: v1
    kind: Node
    metadata: {name: node1}
    spec:
      podCIDR: 10.244.0.0/24
      podCIDRs: [10.244.0.0/24, "fd00::/64"]
      providerID: metal://1
      taints: [{key: dedicated, value: web, effect: NoSchedule}]
    status:
      capacity: {cpu: "2", pods: "110"}
      allocatable: {memory: 1Gi}
      addresses: [{type: InternalIP, address: 192.0.2.1}]
      conditions: [{type: Ready, status: "True"}]
- only: *main
  object:
    apiVersion: v1
    kind: LimitRange
    metadata: {name: limits, namespace: limited}
    spec:
      limits:
        - type: Container
          min: {cpu: 100m}
          max: {cpu: "2"}
          default: {cpu: "1"}
          defaultRequest: {cpu: 500m}
          maxLimitRequestRatio: {cpu: "4"}
        - {type: Pod, max: {memory: 1Gi}}
        - {type: PersistentVolumeClaim, min: {storage: 1Gi}}
- only: *main
  object:
    apiVersion: v1
    kind: ResourceQuota
    metadata: {name: quota, namespace: limited}
    spec:
      hard: {pods: "10", requests.cpu: "4"}
      scopes: [NotTerminating]
      scopeSelector: {matchExpressions: [{scopeName: PriorityClass, operator: In, values: [high]}]}
    status: {hard: {pods: "10"}, used: {pods: "1"}}
- only: *main
  object:
    apiVersion: coordination.k8s.io/v1
    kind: Lease
    metadata: {name: leader}
    spec: {holderIdentity: a, leaseDurationSeconds: 15, renewTime: "2020-01-01T00:00:00.000000Z"}
- skip: [/metadata]
  object:
    apiVersion: v1
    kind: Event
    metadata: {name: legacy}
    involvedObject: {kind: Pod, namespace: default, name: web}
    reason: Started
    message: Started container
    type: Normal
    count: 1
    source: {component: kubelet}
- only: [/metadata/name, /involvedObject/namespace, /eventTime, /series, /action, /reason, /message, /reportingComponent, /reportingInstance]
  object:
    apiVersion: v1
    kind: Event
    metadata: {name: series}
    involvedObject: {kind: Pod, namespace: default, name: web}
    eventTime: "2020-01-01T00:00:00.000000Z"
    series: {count: 2, lastObservedTime: "2020-01-01T00:01:00.000000Z"}
    action: Start
    reason: Started
    message: Started container
    reportingComponent: example.org/controller
    reportingInstance: a
- skip: [/metadata]
  object:
    apiVersion: events.k8s.io/v1
    kind: Event
    metadata: {name: new}
    regarding: {kind: Pod, namespace: default, name: web}
    eventTime: "2020-01-01T00:00:00.000000Z"
    series: {count: 2, lastObservedTime: "2020-01-01T00:01:00.000000Z"}
    action: Start
    reason: Started
    note: Started container
    type: Normal
    reportingController: example.org/controller
    reportingInstance: a
- only: [/metadata/name, /metadata/generation, /value, /globalDefault, /description, /preemptionPolicy]
  object: {apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, metadata: {name: high}, value: 1000}
- only: [/metadata/name, /metadata/generation, /handler, /overhead, /scheduling]
  object:
    apiVersion: node.k8s.io/v1
    kind: RuntimeClass
    metadata: {name: sandbox}
    handler: runc
    overhead: {podFixed: {cpu: 100m}}
    scheduling: {nodeSelector: {sandbox: "true"}, tolerations: [{key: sandbox, operator: Exists}]}

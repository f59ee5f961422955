- only: [/metadata/name, /metadata/generation, /spec]
  object:
    apiVersion: flowcontrol.apiserver.k8s.io/v1
    kind: FlowSchema
    metadata: {name: tenants}
    spec:
      priorityLevelConfiguration: {name: workload-low}
      matchingPrecedence: 700
      distinguisherMethod: {type: ByUser}
      rules:
        - subjects:
            - {kind: User, user: {name: tenant}}
            - {kind: Group, group: {name: tenants}}
            - {kind: ServiceAccount, serviceAccount: {namespace: tenant, name: app}}
          resourceRules:
            - {verbs: [get], apiGroups: [apps], resources: [deployments], namespaces: [tenant]}
            - {verbs: ["*"], apiGroups: ["*"], resources: ["*"], clusterScope: true}
          nonResourceRules:
            - {verbs: [get], nonResourceURLs: ["/metrics/*"]}
- only: [/metadata/name, /metadata/generation, /metadata/labels, /spec, /status]
  object:
    apiVersion: flowcontrol.apiserver.k8s.io/v1
    kind: PriorityLevelConfiguration
    metadata: {name: queuing}
    spec:
      type: Limited
      limited:
        nominalConcurrencyShares: 10
        lendablePercent: 20
        borrowingLimitPercent: 50
        limitResponse: {type: Queue, queuing: {queues: 16, handSize: 4, queueLengthLimit: 20}}
    status:
      conditions: [{type: Checked, status: "True", reason: Test, lastTransitionTime: "2020-01-01T00:00:00Z"}]
- only: [/spec]
  object:
    apiVersion: flowcontrol.apiserver.k8s.io/v1
    kind: PriorityLevelConfiguration
    metadata: {name: rejecting}
    spec: {type: Limited, limited: {limitResponse: {type: Reject}}}

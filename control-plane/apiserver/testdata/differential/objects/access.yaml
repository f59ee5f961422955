- only: &role [/metadata/name, /metadata/generation, /rules, /aggregationRule]
  object:
    apiVersion: rbac.authorization.k8s.io/v1
    kind: Role
    metadata: {name: reader}
    rules: [{apiGroups: [""], resources: [pods], resourceNames: [web], verbs: [get]}]
- only: *role
  object:
    apiVersion: rbac.authorization.k8s.io/v1
    kind: ClusterRole
    metadata: {name: reader}
    rules: [{nonResourceURLs: [/healthz], verbs: [get]}]
    aggregationRule: {clusterRoleSelectors: [{matchLabels: {reader: "true"}}]}
- only: &binding [/metadata/name, /roleRef, /subjects]
  object:
    apiVersion: rbac.authorization.k8s.io/v1
    kind: RoleBinding
    metadata: {name: readers}
    roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: reader}
    subjects: &subjects
      - {kind: ServiceAccount, name: robot, namespace: default}
      - {apiGroup: rbac.authorization.k8s.io, kind: User, name: alice}
- only: *binding
  object:
    apiVersion: rbac.authorization.k8s.io/v1
    kind: ClusterRoleBinding
    metadata: {name: readers}
    roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: reader}
    subjects: *subjects
- only: &main [/metadata/name, /metadata/labels, /spec, /status]
  object:
    apiVersion: certificates.k8s.io/v1
    kind: CertificateSigningRequest
    metadata: {name: alice}
    spec: &request
      request: LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlIS01ISUNBUUF3RURFT01Bd0dBMVVFQXd3RllXeHBZMlV3V1RBVEJnY3Foa2pPUFFJQkJnZ3Foa2pPUFFNQgpCd05DQUFRQ3VBMzJHTktuWnV4LzB5TVpTbUpSbGRsdG91L2psOEtYS3FGc3lNc1g3OVFHSlIrVUNUMTY0MUZTCjBMMnpuWmtCdlVCd0hJaENRdE9QeWtud2tzVkxvQUF3Q2dZSUtvWkl6ajBFQXdJRFNBQXdSUUlnU1dPSEtSU0IKalR2YmJXQjhaMU01dFY4dWozL1FVbllOQUs0VkVlSHJvNlVDSVFDWXBFQlQvYjBKK0F6S3ZIeThGeU8yTURzRgo1b05GRGlUMlVtRE02eDdzdnc9PQotLS0tLUVORCBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0K
      signerName: example.org/signer
      expirationSeconds: 3600
      usages: [client auth]
    status: {conditions: [{type: Failed, status: "True", reason: Test}]}
- only: [/status]
  subresource: approval
  object:
    apiVersion: certificates.k8s.io/v1
    kind: CertificateSigningRequest
    metadata: {name: approved}
    spec: *request
    status: {conditions: [{type: Approved, status: "True", reason: Test}]}
- only: *main
  object: {apiVersion: authentication.k8s.io/v1, kind: SelfSubjectReview, metadata: {}}
- only: *main
  object: {apiVersion: authentication.k8s.io/v1, kind: TokenReview, metadata: {}, spec: {token: invalid, audiences: [web]}}
- only: *main
  object:
    apiVersion: authorization.k8s.io/v1
    kind: SubjectAccessReview
    metadata: {}
    spec:
      user: alice
      resourceAttributes:
        verb: list
        resource: pods
        labelSelector: {requirements: [{key: app, operator: In, values: [web]}]}
        fieldSelector: {requirements: [{key: spec.nodeName, operator: In, values: [node1]}]}
- only: *main
  object:
    apiVersion: authorization.k8s.io/v1
    kind: LocalSubjectAccessReview
    metadata: {}
    spec: {groups: [people], resourceAttributes: {namespace: default, verb: get, resource: pods}}
- only: *main
  object:
    apiVersion: authorization.k8s.io/v1
    kind: SelfSubjectAccessReview
    metadata: {}
    spec: {nonResourceAttributes: {verb: get, path: /healthz}}
- only: [/spec]
  object: {apiVersion: authorization.k8s.io/v1, kind: SelfSubjectRulesReview, metadata: {}, spec: {namespace: default}}

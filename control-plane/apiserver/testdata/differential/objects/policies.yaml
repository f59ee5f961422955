- only: &main [/metadata/name, /metadata/generation, /spec, /status]
  # Pintle does not parse it as a JSONPath, a difference that only some samples would show.
  skip: [/status/typeChecking/expressionWarnings/0/fieldRef]
  object:
    apiVersion: admissionregistration.k8s.io/v1
    kind: ValidatingAdmissionPolicy
    metadata: {name: limits.example.org}
    spec:
      paramKind: {apiVersion: example.org/v1, kind: Limit}
      matchConstraints:
        resourceRules:
          - {apiGroups: [example.org], apiVersions: [v1], operations: [CREATE], resources: [things], resourceNames: [a]}
      matchConditions: [{name: limited, expression: has(params.max)}]
      variables: [{name: size, expression: int(object.spec.size)}]
      validations:
        - expression: variables.size <= params.max
          message: too large
          messageExpression: "'above ' + string(params.max)"
          reason: Forbidden
      auditAnnotations: [{key: size, valueExpression: string(variables.size)}]
    status:
      observedGeneration: 1
      typeChecking:
        expressionWarnings: [{fieldRef: "spec.validations[0].expression", warning: undefined field}]
      conditions:
        - {type: Checked, status: "True", reason: Done, message: done, lastTransitionTime: "2026-01-01T00:00:00Z"}
- only: *main
  object:
    apiVersion: admissionregistration.k8s.io/v1
    kind: ValidatingAdmissionPolicyBinding
    metadata: {name: named}
    spec:
      policyName: absent.example.org
      validationActions: [Deny, Audit]
      paramRef: {name: limit, namespace: default, parameterNotFoundAction: Deny}
      matchResources:
        namespaceSelector: {matchLabels: {limited: "yes"}}
        excludeResourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [pods]}]
- only: [/spec/paramRef]
  object:
    apiVersion: admissionregistration.k8s.io/v1
    kind: ValidatingAdmissionPolicyBinding
    metadata: {name: selected}
    spec:
      policyName: absent.example.org
      validationActions: [Warn]
      paramRef: {selector: {matchLabels: {limit: "yes"}}, parameterNotFoundAction: Allow}
- only: *main
  object:
    apiVersion: admissionregistration.k8s.io/v1
    kind: MutatingAdmissionPolicy
    metadata: {name: sizes.example.org}
    spec:
      reinvocationPolicy: IfNeeded
      paramKind: {apiVersion: example.org/v1, kind: Limit}
      matchConstraints:
        resourceRules: [{apiGroups: [example.org], apiVersions: [v1], operations: [CREATE], resources: [things]}]
      matchConditions: [{name: unsized, expression: "!has(object.spec.size)"}]
      variables: [{name: size, expression: params.max}]
      mutations:
        - patchType: ApplyConfiguration
          applyConfiguration: {expression: "Object{spec: Object.spec{size: variables.size}}"}
        - patchType: JSONPatch
          jsonPatch: {expression: "[JSONPatch{op: 'add', path: '/spec/limited', value: true}]"}
- only: *main
  object:
    apiVersion: admissionregistration.k8s.io/v1
    kind: MutatingAdmissionPolicyBinding
    metadata: {name: named}
    spec:
      policyName: absent.example.org
      paramRef: {name: limit, parameterNotFoundAction: Allow}
      matchResources:
        resourceRules: [{apiGroups: [example.org], apiVersions: [v1], operations: [UPDATE], resources: [things]}]

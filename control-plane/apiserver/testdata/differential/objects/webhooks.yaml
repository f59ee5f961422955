- only: &webhooks [/metadata/name, /metadata/generation, /webhooks]
  object:
    apiVersion: admissionregistration.k8s.io/v1
    kind: MutatingWebhookConfiguration
    metadata: {name: service}
    webhooks:
      - name: first.example.org
        admissionReviewVersions: [v1, v1beta1]
        sideEffects: None
        reinvocationPolicy: IfNeeded
        clientConfig:
          service: {namespace: default, name: hook, path: /mutate, port: 8443}
          caBundle: Y2E=
        rules: &rules
          - {operations: [CREATE, UPDATE], apiGroups: [example.org], apiVersions: [v1], resources: [a, a/status]}
        namespaceSelector: {matchLabels: {team: a}}
        objectSelector: {matchExpressions: [{key: app, operator: In, values: [web]}]}
- only: *webhooks
  object:
    apiVersion: admissionregistration.k8s.io/v1
    kind: ValidatingWebhookConfiguration
    metadata: {name: direct}
    webhooks:
      - name: first.example.org
        admissionReviewVersions: [v1]
        sideEffects: NoneOnDryRun
        failurePolicy: Ignore
        matchPolicy: Exact
        timeoutSeconds: 5
        matchConditions: [{name: named, expression: "object.metadata.name != ''"}]
        clientConfig: {url: "https://127.0.0.1:1/validate"}
        rules: *rules
- refused: true
  object:
    apiVersion: admissionregistration.k8s.io/v1
    kind: ValidatingWebhookConfiguration
    metadata: {name: wildcards}
    webhooks:
      - name: two.segments
        admissionReviewVersions: [v2, v2]
        sideEffects: Some
        clientConfig: {url: "http://user@127.0.0.1:1/a?b#c"}
        rules:
          - {operations: ["*", CREATE], apiGroups: ["*", a], apiVersions: ["*", ""], resources: ["*/*", a]}
          - {operations: [PATCH], apiGroups: [a], apiVersions: [v1], resources: ["a/*", a/b, "*/c", d/c, "*", e]}
      - name: two.segments
        admissionReviewVersions: [v1]
        sideEffects: None
        clientConfig: {service: {namespace: "", name: hook, path: "a//B"}}

# kube-apiserver writes the status of APIServices itself, so the stored one is local and has the status it would get.
- object:
    apiVersion: apiregistration.k8s.io/v1
    kind: APIService
    metadata: {name: v1.local.example.com}
    spec: {group: local.example.com, version: v1, groupPriorityMinimum: 1000, versionPriority: 100}
    status:
      conditions:
        - type: Available
          status: "True"
          reason: Local
          message: Local APIServices are always available
          lastTransitionTime: "2026-01-01T00:00:00Z"
- refused: true
  object:
    apiVersion: apiregistration.k8s.io/v1
    kind: APIService
    metadata: {name: v1.remote.example.com}
    spec:
      group: remote.example.com
      version: v1
      groupPriorityMinimum: 20001
      versionPriority: 1001
      service: {namespace: default, name: extension, port: 0}
      caBundle: Y2E=
      insecureSkipTLSVerify: true

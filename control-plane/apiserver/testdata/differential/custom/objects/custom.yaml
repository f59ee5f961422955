- skip: [/metadata/generateName]
  object:
    apiVersion: differential.example/v1
    kind: Scalar
    metadata: {name: base, labels: {a: b}}
    spec: {text: abc, count: 4, ratio: 1.5, step: 0.5, port: 80, quantity: 1Mi, all: 2, any: 1.2.3.4, one: {a: a}, formats: {}}
- skip: [/metadata]
  object:
    apiVersion: differential.example/v1
    kind: Structure
    metadata: {name: base}
    spec:
      replicas: 1
      atomic: [b]
      set: [1, 2]
      ports: [{port: 80, tags: [a]}, {port: 81}]
      labels: {a: b}
      selector: {a: b}
      groups: {a: {}}
      defaulted: {inner: {}}
      open: {closed: {}, more: {a: 1}}
      resource: {apiVersion: v1, kind: Pod, metadata: {name: a, labels: {a: b}}, spec: {a: [1]}}
      template: {}
    status: {phase: Ready, replicas: 1, ports: [{port: 80}]}
- only: [/spec, /status, /metadata/name]
  skip: [/spec/resource/metadata/managedFields, /spec/resource/metadata/ownerReferences]
  object:
    apiVersion: differential.example/v1
    kind: Rule
    metadata: {name: base}
    spec:
      min: 1
      id: a
      mode: slow
      ratio: 1
      divisor: 2
      surge: 10%
      timeout: 1h
      since: "2020-01-01T00:00:00Z"
      day: "2020-01-01"
      key: aGk=
      address: 10.0.0.1
      memory: 1Mi
      labels: {a: longer}
      set: [1, 2]
      steps: [1, 2]
      members: [{name: a}, {name: b, weight: 2}]
      resource: {apiVersion: v1, kind: Pod, metadata: {name: a}}
    status: {ready: 1}
- createdIn: v0
  skip: [/metadata]
  object:
    apiVersion: differential.example/v1
    kind: Rule
    metadata: {name: ratcheted}
    spec:
      min: -1
      max: 5
      id: far too long
      mode: legacy
      ratio: 0.25
      timeout: 3 days
      labels: {a: "", b: far too long}
      set: [1, 1, 101]
      steps: [-9, -10]
      members: [{name: A, weight: 1}, {name: b, weight: 20}]
    status: {ready: -1, note: too long}

# Objects that the base objects refer to. Both servers keep them for the whole run.
- {apiVersion: v1, kind: ServiceAccount, metadata: {name: default}}
- {apiVersion: v1, kind: ServiceAccount, metadata: {name: other}, automountServiceAccountToken: false}
- {apiVersion: v1, kind: Namespace, metadata: {name: limited}}
- {apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, metadata: {name: other}, value: 1}
- apiVersion: v1
  kind: Pod
  metadata: {name: unbound}
  spec: {containers: [{name: app, image: "app:1"}]}

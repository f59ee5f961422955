# The example controller as a pod. It runs the binary at /opt/greeter/greeter of its node.
apiVersion: v1
kind: ServiceAccount
metadata: {name: greeter, namespace: default}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: greeter}
rules:
  - {apiGroups: [example.com], resources: [greetings], verbs: [list, watch]}
  - {apiGroups: [example.com], resources: [greetings/status], verbs: [patch]}
  - {apiGroups: [""], resources: [configmaps], verbs: [create, list, patch, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: greeter}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: greeter}
subjects: [{kind: ServiceAccount, name: greeter, namespace: default}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: greeter, namespace: default}
spec:
  selector: {matchLabels: {app: greeter}}
  template:
    metadata: {labels: {app: greeter}}
    spec:
      serviceAccountName: greeter
      containers:
        - name: greeter
          image: debian:12
          command: [/greeter]
          volumeMounts: [{name: binary, mountPath: /greeter, readOnly: true}]
      volumes: [{name: binary, hostPath: {path: /opt/greeter/greeter, type: File}}]

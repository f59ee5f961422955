# For control-plane/ui/page-tests/end-to-end.js, which looks for these strings.
apiVersion: v1
kind: Secret
metadata: {name: database}
stringData: {password: value-of-a-secret}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: client
  annotations:
    note: <img src="/annotation" onerror="document.title='injected'">
spec:
  selector: {matchLabels: {app: client}}
  template:
    metadata: {labels: {app: client}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: client
        image: busybox:1.36
        env:
        - {name: TOKEN, value: value-of-a-variable}
        - {name: PASSWORD, valueFrom: {secretKeyRef: {name: database, key: password}}}
        command:
        - sh
        - -c
        - |
          echo '<script>document.title="injected"</script><img src="/log">'
          while sleep 0.5; do
            timeout 1 wget -q -O /dev/null http://web-api && echo served
            timeout 1 wget -q -O /dev/null http://orphan 2>/dev/null
          done
---
apiVersion: v1
kind: Service
metadata: {name: orphan}
spec:
  selector: {app: nothing}
  ports: [{port: 80}]
---
apiVersion: v1
kind: Pod
metadata: {name: too-big}
spec:
  containers:
  - name: app
    image: busybox:1.36
    resources: {requests: {cpu: "4000"}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: viewer}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}
subjects: [{apiGroup: rbac.authorization.k8s.io, kind: User, name: viewer}]

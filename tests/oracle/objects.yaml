# The objects that the pods refer to.
apiVersion: v1
kind: ConfigMap
metadata: {name: settings}
data: {colour: green, dotted.key: "two\nlines"}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: single}
data: {ONLY: one}
---
apiVersion: v1
kind: Secret
metadata: {name: login}
stringData: {password: sesame}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {clusterIP: 10.96.0.80, selector: {app: none}, ports: [{name: http, port: 80}, {name: udp-port, port: 81, protocol: UDP}]}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: robot}
---
apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata: {name: runc}
handler: runc
---
apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata: {name: absent}
handler: absent

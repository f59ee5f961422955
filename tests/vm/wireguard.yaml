apiVersion: v1
kind: Pod
metadata: {name: client, labels: {app: client}}
spec:
  nodeName: server
  terminationGracePeriodSeconds: 0
  containers: [{name: echo, image: 'busybox:1.36', command: [nc, -ll, -p, '7', -e, cat]}]
---
apiVersion: v1
kind: Pod
metadata: {name: pod, labels: {app: pod}}
spec:
  nodeName: worker
  terminationGracePeriodSeconds: 0
  containers: [{name: echo, image: 'busybox:1.36', command: [nc, -ll, -p, '7', -e, cat]}]
---
apiVersion: v1
kind: Pod
metadata: {name: host, labels: {app: host}}
spec:
  nodeName: worker
  hostNetwork: true
  terminationGracePeriodSeconds: 0
  containers: [{name: echo, image: 'busybox:1.36', command: [nc, -ll, -p, '7', -e, cat]}]
---
apiVersion: v1
kind: Service
metadata: {name: pod-snat, annotations: {pintle.io/forwarding: snat}}
spec: {type: NodePort, ipFamilyPolicy: RequireDualStack, clusterIP: 10.96.0.7, selector: {app: pod}, ports: [{port: 7, nodePort: 30001}]}
---
apiVersion: v1
kind: Service
metadata: {name: pod-dsr, annotations: {pintle.io/forwarding: dsr}}
spec: {type: NodePort, ipFamilyPolicy: RequireDualStack, selector: {app: pod}, ports: [{port: 7, nodePort: 30002}]}
---
apiVersion: v1
kind: Service
metadata: {name: host-snat, annotations: {pintle.io/forwarding: snat}}
spec: {type: NodePort, ipFamilyPolicy: RequireDualStack, selector: {app: host}, ports: [{port: 7, nodePort: 30003}]}
---
apiVersion: v1
kind: Service
metadata: {name: host-dsr, annotations: {pintle.io/forwarding: dsr}}
spec: {type: NodePort, ipFamilyPolicy: RequireDualStack, selector: {app: host}, ports: [{port: 7, nodePort: 30004}]}

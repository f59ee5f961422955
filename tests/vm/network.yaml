apiVersion: v1
kind: Pod
metadata: {name: server, labels: {app: server}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: server
    image: busybox:1.36
    ports: [{containerPort: 80, hostPort: 8080}]
    command: ["sh", "-c", "mkdir /www; hostname > /www/index.html; httpd -p 81 -h /www; exec httpd -f -p 80 -h /www"]
---
# Limited, so that packets go both ways to a pod: straight into the server, and waiting for their turn here.
apiVersion: v1
kind: Pod
metadata:
  name: client
  labels: {app: client}
  annotations: {kubernetes.io/ingress-bandwidth: 100M, kubernetes.io/egress-bandwidth: 100M}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: client
    image: busybox:1.36
    command: ["sleep", "1000000"]
---
apiVersion: v1
kind: Service
metadata: {name: server}
spec:
  type: LoadBalancer
  ipFamilyPolicy: RequireDualStack
  clusterIP: 10.96.0.80
  clusterIPs: [10.96.0.80, "fd00:96::80"]
  selector: {app: server}
  ports: [{port: 80, nodePort: 30080}]
---
# Datagrams: the node's own DNS server by way of a Service.
apiVersion: v1
kind: Service
metadata: {name: names}
spec:
  clusterIP: 10.96.0.53
  ports: [{port: 53, protocol: UDP}]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: names, labels: {kubernetes.io/service-name: names}}
addressType: IPv4
endpoints: [{addresses: [10.96.0.10]}]
ports: [{port: 53, protocol: UDP}]

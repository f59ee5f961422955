# What tests/cluster/upgrade/features.rs keeps running through an upgrade, beside the pods of its load.
apiVersion: v1
kind: Service
metadata: {name: announced}
spec:
  type: LoadBalancer
  loadBalancerIP: 198.18.0.241
  selector: {app: load}
  ports: [{port: 80, nodePort: 30080}]
---
apiVersion: networking.k8s.io/v1
kind: ServiceCIDR
metadata: {name: added}
spec: {cidrs: [10.200.0.0/24]}
---
apiVersion: config.pintle.io/v1alpha1
kind: BGPNeighbor
metadata: {name: tor}
spec:
  address: 198.18.0.254
  peerASN: 64512
  localASN: 64513
  passwordSecret: bgp
  holdTimeSeconds: 60
  announce: [{type: LoadBalancer, cidrs: [198.19.0.0/24]}]
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Cluster
  names: {plural: widgets, kind: Widget}
  versions:
    - name: v1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, properties: {size: {type: integer, default: 3}}}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: isolated}
spec:
  podSelector: {matchLabels: {app: isolated}}
  policyTypes: [Ingress, Egress]
---
apiVersion: v1
kind: Pod
metadata: {name: isolated, labels: {app: isolated}}
spec:
  nodeName: worker
  containers: [{name: main, image: "busybox:1.36", command: [httpd, -f]}]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 16Mi}}
---
# Has a device, and serves a built-in volume on a second network.
apiVersion: v1
kind: Pod
metadata: {name: holder, annotations: {k8s.v1.cni.cncf.io/networks: lan}}
spec:
  nodeSelector: {kubernetes.io/hostname: worker}
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
  containers:
    - name: main
      image: busybox:1.36
      command: [httpd, -f, -h, /data]
      resources: {limits: {example.com/gpu: "1"}}
      volumeMounts: [{name: data, mountPath: /data}]
---
# Makes the worker arm its watchdog. The pod above does not, because its volume is tied to the node.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: fenced}
spec:
  selector: {matchLabels: {app: fenced}}
  template:
    metadata: {labels: {app: fenced}}
    spec:
      nodeSelector: {kubernetes.io/hostname: worker}
      containers: [{name: main, image: "busybox:1.36", command: [sleep, infinity]}]
---
apiVersion: v1
kind: Service
metadata: {name: at-the-worker, annotations: {metallb.io/address-pool: own}}
spec:
  type: LoadBalancer
  selector: {app: load}
  ports: [{port: 8081, targetPort: 80}]
---
apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata: {name: guarded}
spec:
  tier: Admin
  priority: 0
  subject: {pods: {namespaceSelector: {}, podSelector: {matchLabels: {app: guarded}}}}
  ingress: [{action: Deny, from: [{namespaces: {}}]}]
---
apiVersion: v1
kind: Pod
metadata: {name: guarded, labels: {app: guarded}}
spec:
  nodeName: worker
  containers: [{name: main, image: "busybox:1.36", command: [httpd, -f, -p, "80"]}]
---
# Only the worker has this handler.
apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata: {name: added}
handler: youki

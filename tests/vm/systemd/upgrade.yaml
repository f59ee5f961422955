# Pods whose cgroup values follow different rules of the kubelet.
apiVersion: v1
kind: Pod
metadata: {name: sidecar}
spec:
  terminationGracePeriodSeconds: 1
  initContainers:
  - {name: unlimited, image: 'busybox:1.36', command: [sleep, infinity], restartPolicy: Always}
  containers:
  - name: app
    image: busybox:1.36
    command: [sleep, infinity]
    resources: {limits: {cpu: 500m, memory: 64Mi}}
---
apiVersion: v1
kind: Pod
metadata: {name: pod-level}
spec:
  terminationGracePeriodSeconds: 1
  resources: {requests: {cpu: 250m, memory: 32Mi}, limits: {cpu: 1, memory: 96Mi}}
  containers:
  - name: app
    image: busybox:1.36
    command: [sleep, infinity]
---
apiVersion: v1
kind: Pod
metadata: {name: guaranteed}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: app
    image: busybox:1.36
    command: [sleep, infinity]
    resources: {limits: {cpu: 500m, memory: 32Mi}}
---
apiVersion: v1
kind: Pod
metadata: {name: besteffort}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: app
    image: busybox:1.36
    command: [sleep, infinity]

# An object of every kind that 0.6.0 added and does not create itself. None affects a pod.
apiVersion: resource.k8s.io/v1
kind: DeviceTaintRule
metadata: {name: stored}
spec:
  deviceSelector: {driver: no-such.example.com}
  taint: {key: example.com/stored, effect: NoSchedule}
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: guarding.example.com}
spec: {preventPodSchedulingIfMissing: true}
---
apiVersion: storagemigration.k8s.io/v1
kind: StorageVersionMigration
metadata: {name: stored}
spec: {resource: {group: "", resource: limitranges}}
---
apiVersion: certificates.k8s.io/v1
kind: PodCertificateRequest
metadata: {name: stored, namespace: stored}
spec:
  signerName: example.com/signer
  podName: gone
  podUID: gone
  serviceAccountName: default
  serviceAccountUID: gone
  nodeName: gone
  nodeUID: gone
  stubPKCS10Request: MH8wMwIBADAAMCowBQYDK2VwAyEAIrXY2ibW38/tUv+HvT3wLy3R2bxwDJFI4yQ//CL93S2gADAFBgMrZXADQQAsJz9cWNJbr6voCuI0qsoNlGSzsbP1MTYgO1xQ+YFVjLNX/CUWNooYxBlF2KpXk5RO4+VZNB13q5ph8HV3R7YL

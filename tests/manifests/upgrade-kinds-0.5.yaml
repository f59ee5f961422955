# An object of every kind that 0.5.0 added and does not create itself. It selects no pod.
apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata: {name: stored}
spec:
  tier: Admin
  priority: 10
  subject: {namespaces: {matchLabels: {no-such: namespace}}}
  egress: [{action: Accept, to: [{domainNames: ["*.example.com"]}]}, {action: Deny, to: [{networks: [192.0.2.0/24]}]}]

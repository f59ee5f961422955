# NetworkPolicy fails closed. Sourced by guest.sh while the pods `client` and `server` run.
# The default route moves to a table that only packets of pods and of the node's address use.
outside ip link set lo up
outside ip address add 198.19.0.1/32 dev lo
ip route add default via 198.18.0.254 table 100
ip route del default
for source in 198.18.0.1 10.244.0.0/16; do ip rule add from $source table 100 priority 40000; done
far='wget -q -O- http://198.19.0.1/'
query='nslookup -type=a server.default.svc.cluster.local.'
check source-routing-carries-pods k exec client -- timeout 5 $far
k apply -f - <<'END'
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: closed, labels: {test: policy}}
spec: {podSelector: {matchLabels: {app: client}}, policyTypes: [Egress]}
---
apiVersion: v1
kind: Pod
metadata: {name: twice, labels: {test: policy}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - {name: app, image: 'busybox:1.36', command: [httpd, -f, -h, /etc], ports: [{name: http, containerPort: 80}]}
  - {name: sidecar, image: 'busybox:1.36', command: [httpd, -f, -h, /etc, -p, '90'], ports: [{name: http, containerPort: 90}]}
END
check policy-holds-with-source-routing blocked policy-egress k exec client -- timeout 3 $far
check strict-policy-closes-dns blocked policy-egress k exec client -- timeout 3 $query
ip route add default via 198.18.0.254
for source in 198.18.0.1 10.244.0.0/16; do ip rule del from $source table 100; done
ip route flush table 100
outside ip address del 198.19.0.1/32 dev lo

k apply -f - <<'END'
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: named, labels: {test: policy}}
spec:
  podSelector: {matchLabels: {app: client}}
  policyTypes: [Egress]
  egress:
  - ports: [{port: 53, protocol: UDP}]
    to: [{namespaceSelector: {}, podSelector: {matchLabels: {k8s-app: kube-dns}}}]
  - ports: [{port: http}]
END
check rule-for-kube-dns-opens-dns k exec client -- timeout 5 $query
first_port_only() {
    at=$(k get pod twice -o 'jsonpath={.status.podIP}') && timeout 5 wget -q -O- "http://$at:90/hostname" &&
        k exec client -- timeout 5 wget -q -O- "http://$at/hostname" &&
        blocked policy-egress k exec client -- timeout 2 wget -q -O- "http://$at:90/hostname"
}
check policy-port-name-means-the-first-port first_port_only
node_reaches_isolated_pod() { timeout 5 wget -q -O- "http://[$pod]:81/" && timeout 5 wget -q -O- http://10.96.0.80/; }
check node-reaches-an-isolated-pod node_reaches_isolated_pod
k apply -f - <<'END'
apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata: {name: names, labels: {test: policy}}
spec:
  tier: Admin
  priority: 1
  subject: {pods: {podSelector: {matchLabels: {app: client}}}}
  egress:
  - {action: Accept, to: [{domainNames: ['*.default.pod.cluster.local']}]}
END
allowed_by_name() {
    at=$(k get pod twice -o 'jsonpath={.status.podIP}' | tr . -) &&
        k exec client -- timeout 5 wget -q -O- "http://$at.default.pod.cluster.local.:90/hostname"
}
check cluster-policy-allows-a-domain-name allowed_by_name
k delete clusternetworkpolicies,networkpolicies,pods -l test=policy --wait=false

# Of two Nodes with overlapping podCIDRs, only the first gets a route.
k create -f - <<'END'
apiVersion: v1
kind: Node
metadata: {name: owner}
spec: {podCIDR: 10.244.9.0/24}
status: {addresses: [{type: InternalIP, address: 198.18.0.76}]}
---
apiVersion: v1
kind: Node
metadata: {name: newcomer}
spec: {podCIDR: 10.244.9.0/25}
status: {addresses: [{type: InternalIP, address: 198.18.0.77}]}
END
overlap_ignored() {
    pintle status | grep 'ignoring podCIDR 10.244.9.0/25' && ip route get 10.244.9.2 | grep 'via 198.18.0.76'
}
check overlapping-pod-cidr-gets-no-route overlap_ignored
k delete nodes owner newcomer --wait=false

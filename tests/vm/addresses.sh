# Address ownership. Sourced by guest.sh.
addresses_refused() {
    ports=$(seq 100 | sed 's/.*/{name: p&, port: &}/' | tr '\n' ,)
    for spec in 'clusterIP: 10.96.0.10, ports: [{port: 53, protocol: UDP}]' \
        'externalIPs: [10.244.0.1], ports: [{port: 6443}]' \
        "externalIPs: [$(seq 100 | sed 's/^/198.19.0./' | tr '\n' ,)], ports: [$ports]"; do
        printf '%s\n' --- 'apiVersion: v1' 'kind: Service' 'metadata: {name: thief}' "spec: {$spec}"
    done | k create --validate=false -f - >/tmp/refusals 2>&1
    grep 'already allocated' /tmp/refusals && grep 'is reserved' /tmp/refusals && grep 'the limit is' /tmp/refusals
}
check reserved-addresses-and-oversized-services-refused addresses_refused
k run thief --image=busybox:1.36 --overrides='{"spec": {"containers": [{"name": "thief", "image": "busybox:1.36",
    "command": ["sleep", "9999"], "ports": [{"containerPort": 80, "hostPort": 6443}]}]}}'
# kubectl itself connects to that port.
host_port_withheld() { k get events --field-selector=reason=AddressReserved | grep pod/thief; }
check host-port-leaves-the-api-alone host_port_withheld
k delete pod thief --grace-period=1

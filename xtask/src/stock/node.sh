#!/bin/sh
# The init of a stock node, with kubeadm's settings where the lab allows. See stock.rs for its variables.
set -eu
cd "$DIR"

# Restarts a program that exits, as systemd would.
service() {
    while :; do
        status=0
        "$@" >>"/var/log/$1.log" 2>&1 || status=$?
        echo "$1 exited with status $status"
        sleep 1
    done &
}

mkdir -p /run/cni
cat >/run/cni/10-stock.conflist <<END
{"cniVersion": "1.0.0", "name": "stock", "plugins": [
  {"type": "ptp", "ipam": {"type": "host-local", "dataDir": "/run/cni-ipam", "ranges": [[{"subnet": "$POD_CIDR"}]], "routes": [{"dst": "0.0.0.0/0"}]}},
  {"type": "portmap", "capabilities": {"portMappings": true}}]}
END
echo 1 >/proc/sys/net/ipv4/ip_forward
printf %s "$ROUTES" | ip -batch -
iptables -t nat -A POSTROUTING -s 10.244.0.0/16 ! -d 10.244.0.0/16 -j MASQUERADE

# Without the controllers, which a hybrid host binds to cgroup v1, pods run without limits, as they do on Pintle.
limits=false no_limits=true enforced=
if grep -qw cpu /sys/fs/cgroup/cgroup.controllers && grep -qw memory /sys/fs/cgroup/cgroup.controllers; then
    limits=true no_limits=false enforced=pods
fi

cat >/run/containerd.toml <<END
version = 2
disabled_plugins = ['io.containerd.internal.v1.opt']
grpc = { address = '$DIR/run/containerd.sock' }
[plugins.'io.containerd.grpc.v1.cri']
sandbox_image = 'docker.io/library/pause:1'
disable_cgroup = $no_limits
restrict_oom_score_adj = true
# The defaults of containerd 2.
enable_unprivileged_ports = true
enable_unprivileged_icmp = true
cni = { bin_dir = '$CNI_PLUGINS', conf_dir = '/run/cni' }
END
service containerd --config /run/containerd.toml

if [ "$ADDRESS" = "$SERVER" ]; then
    service etcd --data-dir /var/lib/etcd --snapshot-count 10000 --listen-peer-urls http://127.0.0.1:2380 \
        --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379
    service kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address "$ADDRESS" --allow-privileged \
        --tls-cert-file "$PKI/apiserver.crt" --tls-private-key-file "$PKI/apiserver.key" --client-ca-file "$PKI/ca.crt" \
        --authorization-mode Node,RBAC --enable-admission-plugins NodeRestriction --service-cluster-ip-range 10.96.0.0/16 \
        --kubelet-client-certificate "$PKI/admin.crt" --kubelet-client-key "$PKI/admin.key" --kubelet-preferred-address-types InternalIP \
        --service-account-issuer https://kubernetes.default.svc.cluster.local \
        --service-account-key-file "$PKI/apiserver.crt" --service-account-signing-key-file "$PKI/apiserver.key"
fi

# The other programs would back off for seconds if they started before the API.
until curl --silent --fail --noproxy '*' --max-time 5 --cacert "$PKI/ca.crt" --output /dev/null "https://$SERVER:6443/readyz"; do
    sleep 0.1
done

if [ "$ADDRESS" = "$SERVER" ]; then
    service kube-controller-manager --kubeconfig "$PKI/kube-controller-manager.conf" --bind-address 127.0.0.1 \
        --use-service-account-credentials --root-ca-file "$PKI/ca.crt" --service-account-private-key-file "$PKI/apiserver.key" \
        --flex-volume-plugin-dir /run/flex
    service kube-scheduler --kubeconfig "$PKI/kube-scheduler.conf" --bind-address 127.0.0.1
fi

# The disk is shared with the host, so it is no reason to evict pods or remove images.
cat >/run/kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {x509: {clientCAFile: "$PKI/ca.crt"}}
containerRuntimeEndpoint: "unix://$DIR/run/containerd.sock"
clusterDNS: [10.96.0.10]
clusterDomain: cluster.local
cgroupsPerQOS: $limits
enforceNodeAllocatable: [$enforced]
failSwapOn: false
volumePluginDir: /run/flex
evictionHard: {memory.available: 100Mi, nodefs.available: 64Mi}
imageGCHighThresholdPercent: 100
END
service kubelet --config /run/kubelet.yaml --kubeconfig "$PKI/node-$NODE.conf" --node-ip "$ADDRESS"
# shellcheck disable=SC2086 # one word for each flag
service kube-proxy --kubeconfig "$PKI/kube-proxy.conf" $KUBE_PROXY_FLAGS
wait

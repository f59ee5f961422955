# WireGuard between two VMs. Sourced by guest.sh; xtask/src/vm/wireguard.rs checks the capture of eth0.
#
#   outside ── 198.18.0.0/24 ── server ── eth0, 198.18.1.0/24 ── worker
#      └────────────────── eth1, 198.18.2.0/24, for DSR replies ───┘
addresses() { # LINK SUBNET [WRAPPER]
    $3 ip address add "198.18.$2.$guest/24" dev "$1" && $3 ip address add "2001:db8:$2::$guest/64" dev "$1" nodad && $3 ip link set "$1" up
}
addresses eth0 1
in_pod() { ip netns exec "$(ls /run/netns | grep cni-pintle)" "$@"; }
device() { wg show interfaces; }
start() {
    pintle "$@" >>/tmp/log 2>&1 </dev/null &
    echo $! >/tmp/pid
}
stop() { kill -9 "$(cat /tmp/pid)"; }
import() { pintle image import /vm/busybox-1.36.tar; }
status() { pintle status | tee /tmp/status; for text; do grep -q "$text" /tmp/status || return 1; done; }
state() { wg; ip route; pintle status; pintle net drops; tail -n 20 /tmp/log; }
no_traces() { ! { ip link; ip route; ip -6 route; } | grep -E 'wg|blackhole'; }
behind_a_router() {
    peer=$((3 - guest))
    ip route replace 198.18.1.0/24 via "198.18.1.$peer" dev eth0 onlink &&
        ip route add "2001:db8:1::$peer" via "2001:db8:1::$peer" dev eth0 onlink
}
# In a namespace of its own, so that none of Pintle's programs is on it.
plain_wireguard() { # PEER
    for number in 1 2; do printf '%016d%016d' $number 0 | base64 >/tmp/key$number; done
    ip netns add plain && ip link add plain0 mtu 1440 type wireguard &&
        wg set plain0 listen-port 51820 private-key "/tmp/key$guest" \
            peer "$(wg pubkey <"/tmp/key$1")" endpoint "198.18.1.$1:51820" allowed-ips 198.18.3.0/24 &&
        ip link set plain0 netns plain && addresses plain0 3 'ip netns exec plain'
}

# The worker runs the server's commands until that VM is gone.
if [ "$guest" = 2 ]; then
    ip link delete up0
    addresses eth1 2
    ip route add default via 198.18.2.1
    ip route add default via 2001:db8:2::1
    mkfifo /tmp/command /tmp/result
    nc -ll -p 7000 -e sh -c 'head -n 1 >/tmp/command; cat /tmp/result' &
    # A child's exit would interrupt `read`.
    while command=$(cat /tmp/command); do
        eval "$command" >/tmp/output 2>&1
        echo "status $?" | cat /tmp/output - >/tmp/result
    done &
    # QEMU keeps the carrier up when its peer exits.
    for _ in $(seq 60); do ping -c 1 198.18.2.1 && break; done >/dev/null
    while ping -c 10 198.18.2.1; do :; done >/dev/null
    echo "vm: done"
    poweroff -f
fi
worker() { echo "$*" | nc 198.18.1.2 7000 | tee /tmp/remote && grep -qx 'status 0' /tmp/remote; }
both() { eval "$*" && worker "$*"; }
require() { check "$@" || { state; worker state; poweroff -f; }; }
switch() { k patch clusterconfig cluster --type=merge -p "{\"spec\": {\"wireGuard\": $1}}"; }
encrypted() { both "status '1 of 1 peers have a session' 'verified: 2 over WireGuard'"; }

ip link set eth1 netns outside
addresses eth1 2 outside
outside ip route add default via 198.18.0.1
outside ip route add default via 2001:db8::1
sysctl -qw net.ipv4.conf.all.rp_filter=1
grep Cidr /vm/config.yaml >/tmp/config.yaml
start_server() { start up --node-name server --bind 198.18.1.1 --config /tmp/config.yaml; }
start_server
require server-up import
require worker-booted worker true
invite() { token=$(pintle token create | grep -o '[^ ]*@sha256:[0-9a-f]*' | head -n 1) && [ -n "$token" ]; }
require token-created invite
worker start agent --node-name worker --join 198.18.1.1:6443 --token "$token"
require worker-up worker import
require applied k apply --validate=false -f /vm/wireguard.yaml
require pods-ready k wait --for=condition=Ready pods --all
set -- $(k get pod pod -o 'jsonpath={.status.podIPs[*].ip}')
pod4=$1 pod6=$2

if [ -n "${rounds:-}" ]; then
    switch true
    require encrypted encrypted
    plain_wireguard 2
    worker 'plain_wireguard 1; in_pod iperf3 -sD; ip netns exec plain iperf3 -sD'
    rate() { "$@" -t 4 -O 1 -f k $flag | awk '/receiver/ { print $7 }'; }
    pods() { of_pods=$(rate in_pod iperf3 -c "$pod4"); }
    plain() { of_plain=$(rate ip netns exec plain iperf3 -c 198.18.3.2); }
    for flag in '' --reverse; do
        : >/tmp/ratios
        for round in $(seq "$rounds"); do
            if [ $((round % 2)) = 0 ]; then pods; plain; else plain; pods; fi
            echo "round $round: pods $of_pods kbit/s, plain WireGuard $of_plain kbit/s"
            awk "BEGIN { print $of_pods / $of_plain }" >>/tmp/ratios || echo "vm: fail measured"
        done
        sort /tmp/ratios | awk -v "flag=$flag" '{ all[NR] = $1 } END {
            printf "pods / plain WireGuard, %s: median %.2f, range %.2f to %.2f\n", flag ? "netkit to veth" : "veth to netkit",
                (all[int((NR + 1) / 2)] + all[int(NR / 2) + 1]) / 2, all[1], all[NR] }'
    done
    finish
fi

# Connections to echo servers, which stay open to the end.
mkdir /tmp/in /tmp/echo
# `nc` listens with a backlog of 2. With SYN cookies, the kernel resets some of the connections that overflow it.
both 'sysctl -qw net.ipv4.tcp_syncookies=0 && in_pod sysctl -qw net.ipv4.tcp_syncookies=0'
connect() { # NAME WRAPPER ADDRESS PORT
    mkfifo "/tmp/in/$1"
    # Opened before the fork, or the first payload could be lost.
    { $2 nc "$3" "$4" <&3 2>&1 & } 3<>"/tmp/in/$1" >"/tmp/echo/$1"
}
connect_family() { # SUFFIX POD SERVER WORKER
    connect "podToPod$1" in_pod "$2" 7
    connect "podToHost$1" in_pod "$4" 7
    connect "podToNodePort$1" in_pod "$4" 30001
    connect "hostToPod$1" '' "$2" 7
    connect "snatToPod$1" outside "$3" 30001
    connect "dsrToPod$1" outside "$3" 30002
    connect "snatToHost$1" outside "$3" 30003
    connect "dsrToHost$1" outside "$3" 30004
}
connect_all() { # SUFFIX
    connect_family "4$1" "$pod4" 198.18.1.1 198.18.1.2
    connect_family "6$1" "$pod6" 2001:db8:1::1 2001:db8:1::2
    connect "clusterIP$1" in_pod 10.96.0.7 7
}
# Several full segments each.
send() { for pipe in /tmp/in/*; do printf 'payload-%s.%4000s\n' "${pipe##*/}" "$1" 1<>"$pipe"; done; }
echoed() { ! grep -L " $1\$" /tmp/echo/* | grep .; }
# A broken connection fails only once.
exchange() {
    send "$1"
    check "connections-work-$1" echoed "$1" && return
    for file in $(echoed "$1"); do tail -c 80 "$file"; rm "$file" "/tmp/in/${file##*/}"; done
    both state
}
reaches() { echo payload-once. | $1 timeout 5 nc "$2" "$3" | grep once; }
served() {
    for port in 30001 30002 30003 30004; do
        reaches outside 198.18.1.1 $port && reaches outside 2001:db8:1::1 $port || return 1
    done
}
require services-served served
connect_all ''
exchange in-clear
names=$(cd /tmp/in && echo *)

switch true
send during-the-switch
require encrypted encrypted
worker ": capture-begin $names;"
exchange after-switching-on
connect_all New
exchange when-opened-encrypted
pod_mtu() { both "in_pod cat /sys/class/net/eth0/mtu | grep -x $1"; }
check pod-mtu-lowered pod_mtu 1440
no_xdp() { ! ip link show eth0 | grep xdp; }
check xdp-not-attached no_xdp
check dsr-keeps-the-client-address worker '[ $(in_pod netstat -tn | grep -cE "(198.18.0.254|2001:db8::fe):.*ESTABLISHED") = 4 ]'
fragments() { for to in "$pod4" "$pod6" 198.18.1.2 2001:db8:1::2; do in_pod ping -c 1 -s 3000 "$to" || return 1; done; }
check fragments-pass fragments
yes payload-bulk. | head -c 500000 >/tmp/bulk
copies() { echo "$*" && $1 timeout 30 nc "$2" "$3" </tmp/bulk | cmp - /tmp/bulk; }
bulk() {
    copies in_pod "$pod6" 7 && copies in_pod 198.18.1.2 7 && copies outside 198.18.1.1 30001 &&
        copies outside 198.18.1.1 30002 && copies outside 2001:db8:1::1 30002 && copies outside 198.18.1.1 30004
}
check bulk-transfers-pass bulk
# From one node, since the echo servers have a short backlog.
check net-check-passes pintle net check --local --skip-external
traced() { pintle net trace client "$pod4:7" | grep 'over WireGuard'; }
check trace-names-wireguard traced

keys() { wg show "$(device)" public-key && wg show "$(device)" peers; }
keys >/tmp/keys
k annotate nodes --all pintle.io/wireguard-rotate=now
send during-the-rotation
rotated() { ! keys | grep -Ff /tmp/keys && encrypted; }
require keys-rotated rotated
exchange after-a-rotation
# Without its first and last byte, which the kernel clamps.
private() { ! { k get nodes,events -A -o yaml; cat /tmp/log; } | grep -F "$(wg show "$(device)" private-key | cut -c 3-40)"; }
check private-key-stays-private private

worker 'ip link delete $(device)'
exchange after-a-repair
keys >/tmp/keys
k delete service kubernetes
exchange after-deleting-the-api-service
both stop
exchange without-agents

# The worker's pod gateway gets a direct route, as from a routing daemon. Not the pod: the kernel soon aborts
# a connection of the host whose segments TC drops.
ip link delete "$(device)"
ip route add "${pod4%.*}.1" via 198.18.1.2
send without-a-device
dropped() {
    ! reaches in_pod "${pod4%.*}.1" 7 && pintle net drops | grep '^unencrypted  *[1-9]' && ! grep -l without-a-device /tmp/echo/*
}
check dropped-without-a-device dropped
ip route delete "${pod4%.*}.1"
start_server
require device-restored status '1 of 1 peers have a session'
exchange after-a-restart
same_keys() { keys | cmp - /tmp/keys; }
check keys-survive-a-restart same_keys

# An expired key is rotated, now that every agent can learn of it.
worker 'touch -t 200001010000 /var/lib/pintle/agent/wireguard.key; start agent --node-name worker'
expired() { ! same_keys && encrypted; }
require expired-key-rotated expired

k apply --validate=false -f - <<EOF
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: server-node}
spec:
  podSelector: {matchLabels: {app: pod}}
  ingress: [{from: [{ipBlock: {cidr: 198.18.1.1/32}}, {ipBlock: {cidr: '2001:db8::fe/128'}}]}]
EOF
isolated() {
    ! reaches in_pod "$pod4" 7 && ! reaches outside 198.18.1.1 30002 &&
        reaches '' "$pod4" 7 && reaches outside 198.18.1.1 30001 && reaches outside 2001:db8:1::1 30002
}
check policy-sees-the-same-sources isolated
k delete networkpolicy server-node
exchange after-a-policy

worker ': capture-end'
switch false
send during-the-switch
require direct-again both "status 'verified: 2 direct' && no_traces && ! ls /var/lib/pintle/agent/wireguard*"
exchange after-switching-off
check pod-mtu-restored pod_mtu 1500

# As between racks: the kernel refuses a next hop that is itself behind a gateway, so the nodes use VXLAN.
both behind_a_router
require over-vxlan both "status 'verified: 2 over VXLAN'"
rm /tmp/in/* /tmp/echo/*
connect_all Vxlan
exchange over-vxlan
switch true
send during-the-switch
require encrypted-again encrypted
worker ": capture-begin $(cd /tmp/in && echo *);"
exchange after-switching-from-vxlan
worker ': capture-end'
switch false
require over-vxlan-again both "status 'verified: 2 over VXLAN'"
exchange after-switching-back-to-vxlan

switch true
require encrypted-before-down encrypted

# As behind NAT that forwards no port: the server cannot reach the worker's InternalIP, and its packets have another source.
worker 'stop; sleep 1; ip address add 198.18.9.2/32 dev eth0; start agent --node-name worker --node-ip 198.18.9.2'
moved() { wg show "$(device)" allowed-ips | grep 198.18.9.2; }
require worker-behind-nat moved
# A new route makes the agent reconcile the device.
one_sided() {
    ip route add 198.18.8.0/24 dev up0 && ip route delete 198.18.8.0/24 && sleep 1 &&
        wg show "$(device)" endpoints | grep 198.18.1.2:8473 && reaches in_pod "$pod4" 7 && reaches in_pod 198.18.9.2 7
}
check one-reachable-end-is-enough one_sided
check down-removes-wireguard worker 'clean && no_traces'

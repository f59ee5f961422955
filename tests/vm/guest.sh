#!/bin/sh
# First process of the test VM: a Debian kernel with every controller on cgroup v2.
# Prints "vm: pass NAME" or "vm: fail NAME" per check; `cargo xtask vm` reads the console.
export PATH=/usr/bin:/bin:/sbin HOME=/root
# A short run of kubectl needs neither garbage collection nor a second thread.
export GOGC=off GOMAXPROCS=1
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
mkdir -p /dev/pts /dev/shm /run /tmp /var/lib /etc/pintle
mount -t devpts devpts /dev/pts
mount -t tmpfs tmp /tmp
mount -t tmpfs run /run
# Overlay's upper directory needs a file system with xattrs that is not the initramfs.
mount -t tmpfs -o size=1g lib /var/lib
mount -t cgroup2 cgroup2 /sys/fs/cgroup
mount -t bpf bpf /sys/fs/bpf
mount -t securityfs securityfs /sys/kernel/security
modprobe -a MODULES 2>/tmp/modprobe || cat /tmp/modprobe
hostname vm
ln -s /run /var/run
# The shell would take busybox's, which knows no network namespaces.
ip() { /usr/bin/ip "$@"; }
ip link set lo up

# The uplink leads to a machine outside, which has no way to pods but by way of the node.
ip netns add outside
outside() { ip netns exec outside "$@"; }
ip link add up0 type veth peer name eth0 netns outside
ip address add 198.18.0.1/24 dev up0 && ip address add 2001:db8::1/64 dev up0 nodad && ip link set up0 up
outside ip address add 198.18.0.254/24 dev eth0
outside ip address add 2001:db8::fe/64 dev eth0 nodad
outside ip link set eth0 up
ip route add default via 198.18.0.254
ip route add default via 2001:db8::fe
mkdir /www && echo 'a server outside' >/www/index.html && outside httpd -h /www

k() { kubectl --kubeconfig /etc/pintle/admin.kubeconfig "$@"; }
# Unlike `apply`, this does not parse the OpenAPI document, which takes ten seconds here.
k_create() { k create --validate=false "$@"; }
# The default tests run the suite `short`, which has the first checks of each feature.
is_short() { [ "${suite:-}" = short ]; }
check() { # NAME COMMAND...: tried for up to 180 s
    name=$1; shift
    i=0
    while [ $i -lt 90 ]; do
        if "$@" >/tmp/out 2>&1; then echo "vm: pass $name"; return 0; fi
        i=$((i + 1)); sleep 2
        # An attempt computes for seconds, which the tests beside this one would lose.
        if is_short; then i=$((i + 1)); sleep 3; fi
    done
    echo "vm: fail $name"
    cat /tmp/out
    k get pods,events -A -o wide
    return 1
}
drops() { pintle net drops | awk -v reason="$1" '$1 == reason {count = $2} END {print count + 0}'; }
blocked() { # REASON COMMAND...: the command fails, and the node counts a drop for that reason
    reason=$1 counted=$(drops "$1"); shift
    ! "$@" && [ "$(drops "$reason")" -gt "$counted" ]
}
cgroup_of() { # POD: its cgroup directory
    uid=$(k get pod "$1" -o 'jsonpath={.metadata.uid}')
    find /sys/fs/cgroup -type d -name "*pod$uid*" | head -n 1
}
clean() {
    pintle down && ! ls -d /sys/fs/cgroup/pintle-* 2>/dev/null && ! ls -d /sys/fs/bpf/pintle-* 2>/dev/null &&
        ! ip -o link | grep ': pt' && ! grep pintle- /sys/kernel/security/apparmor/profiles
}
finish() {
    check down-leaves-nothing clean
    echo "vm: done"
    poweroff -f
}

case $(uname -r) in
6.1.*) pairs=veth ;;
*) pairs=netkit ;;
esac
echo "vm: kernel $(uname -r), controllers $(cat /sys/fs/cgroup/cgroup.controllers)"
# The kernel passes its parameter `suite` on as a variable.
if [ "${suite:-}" = limits ]; then . /vm/limits.sh; finish; fi
if [ "${suite:-}" = saturation ]; then . /vm/saturation.sh; fi
if [ "${suite:-}" = fencing ]; then . /vm/fencing.sh; fi
if [ "${suite:-}" = wireguard ]; then . /vm/wireguard.sh; finish; fi
if [ "${suite:-}" = arm64 ]; then . /vm/arm64.sh; fi
if ALL_CHECKS; then . /vm/isolation.sh; fi
if ! pintle up --node-name vm --config /vm/config.yaml --detach; then
    cat /var/lib/pintle/pintle.log
    echo "vm: fail up"
    poweroff -f
fi
echo "vm: pass up"
pintle image import /vm/busybox-1.36.tar
k_create -f /vm/network.yaml
pods=2

reachable() { wget -q -O- "http://$(k get service web-api -o 'jsonpath={.spec.clusterIP}')/" | grep nginx:1.27; }
three_ready() { [ "$(k get deployment web-api -o 'jsonpath={.status.readyReplicas}')" = 3 ]; }
if ! is_short; then
    pintle image import /vm/nginx-1.27.tar
    k apply -f /vm/web.yaml
    pods=5
    check web-reachable reachable
    check web-three-ready three_ready
fi

connected() { [ "$(ip -o link show type $pairs | grep -c ': pt')" = $pods ] && pintle status | grep "connected by $pairs"; }
check "pods-connected-by-$pairs" connected

# By a name, by a Service's and a pod's own IPv6 address, to somebody outside, and with datagrams.
from_a_pod() {
    pod=$(k get pod server -o 'jsonpath={.status.podIPs[1].ip}') && k exec client -- sh -ec "
        for at in server '[fd00:96::80]' '[$pod]:81' 198.18.0.254; do timeout 5 wget -q -O- http://\$at/ | grep server; done
        nslookup server.default.svc.cluster.local 10.96.0.53"
}
check services-and-pods-reached-by-a-pod from_a_pod
# By a node port and a load balancer's address of both families, and by the pod's own port of the node.
from_outside() {
    for at in 198.18.0.1:30080 '[2001:db8::1]:30080' 198.18.0.240 '[2001:db8::f0]' 198.18.0.1:8080; do
        outside timeout 5 wget -q -O- "http://$at/" | grep server || return 1
    done
}
check services-reached-from-outside from_outside
k_create -f /vm/policy.yaml
check policy-denies-a-stranger blocked policy-ingress outside timeout 2 wget -q -O- http://198.18.0.1:30080/
only_what_is_allowed() {
    k exec client -- timeout 5 wget -q -O- http://server/ &&
        blocked policy-ingress k exec client -- timeout 2 wget -q -O- "http://[$pod]:81/"
}
check policy-allows-a-port-to-a-pod only_what_is_allowed
if [ "${suite:-}" = arm64 ]; then finish_arm64; fi
if ALL_CHECKS; then
    for script in policy seccomp addresses; do . /vm/$script.sh; done
fi

lives() { # changes when the node is lost for a moment, or a pod replaced or restarted
    k get node vm -o 'jsonpath={.status.conditions[?(@.type=="Ready")].lastTransitionTime}' &&
        k get pods -o 'jsonpath={range .items[*]} {.metadata.uid} {.status.containerStatuses[*].restartCount}{end}'
}
heartbeat() { k get lease vm -n kube-node-lease -o 'jsonpath={.spec.renewTime}'; }
undisturbed() { # the heartbeats go on, nothing was lost, and writes work
    next=$(heartbeat) && [ "$next" != "$last" ] && [ "$(lives)" = "$before" ] &&
        k create configmap "written-at-$(date +%s)"
}
# Not further back than that: certificates begin an hour before they are made.
set_clock() { # NAME HOURS: forward by so many
    last=$(heartbeat)
    date -s "@$(($(date +%s) + $2 * 3600))"
    check "clock-$1" undisturbed
}
# Of Pintle alone, so once is enough.
if [ $pairs = veth ]; then
    before=$(lives)
    set_clock an-hour-ahead 1
    if ! is_short; then
        set_clock an-hour-behind -2
        set_clock right-again 1
    fi
fi
. /vm/resources.sh
k delete -f /vm/web.yaml -f /vm/network.yaml -f /vm/policy.yaml --wait=false --ignore-not-found

. /vm/resize.sh

k_create -f /vm/limits.yaml
limits_condition() { ! k get node vm -o yaml | grep -q 'not on cgroup v2'; }
is_short || check limits-enforced-on-this-host limits_condition
oom_killed() {
    k get pod memory-hog -o 'jsonpath={.status.containerStatuses[0].lastState.terminated.reason} {..restartCount}' |
        grep '^OOMKilled [1-9]'
}
check memory-limit-oom-killed-and-restarted oom_killed
oom_explained() {
    answer=$(pintle why pod/memory-hog)
    [ $? = 3 ] && echo "$answer" | grep '^OutOfMemory: ' && echo "$answer" | grep 'its memory limit is 32Mi'
}
check why-explains-the-oom-kill oom_explained
throttled() {
    dir=$(cgroup_of cpu-hog) && [ -n "$dir" ] &&
        find "$dir" -name cpu.stat -exec grep -h '^nr_throttled' {} + | grep -v ' 0$'
}
check cpu-limit-throttled throttled
cgroup_metrics() {
    k get --raw /api/v1/nodes/vm/proxy/metrics/cadvisor | grep 'container="hog".*pod="cpu-hog"' >/tmp/series &&
        grep '^container_cpu_cfs_throttled_periods_total{.*} [1-9]' /tmp/series &&
        grep '^container_spec_cpu_quota{.*} 10000$' /tmp/series &&
        grep '^container_memory_cache{' /tmp/series &&
        grep '^container_memory_failures_total{.*"pgfault".*} [1-9]' /tmp/series &&
        [ -e "$(cgroup_of cpu-hog)/io.stat" ]
}
check cgroup-metrics-reported cgroup_metrics
bandwidth_limited() { ip link | grep 'qdisc tbf'; }
check bandwidth-limited bandwidth_limited
bomb_stopped() {
    dir=$(cgroup_of fork-bomb) && [ -n "$dir" ] &&
        find "$dir" -name pids.events -exec grep -h '^max' {} + | grep -v ' 0$'
}
check fork-bomb-stopped-at-pids-max bomb_stopped
check node-still-answers k get nodes
k delete -f /vm/limits.yaml --wait=false --grace-period=1

. /vm/confinement.sh

finish

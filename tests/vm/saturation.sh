# Sourced by guest.sh in a boot of its own: three servers whose pods saturate the CPUs, the memory and one slow disk.
# The servers are network namespaces, so they share all three.
until [ -e /dev/nvme0n1 ]; do sleep 1; done
verify() { # NAME COMMAND...: must succeed at the first attempt
    name=$1 && shift
    if "$@" >/tmp/out 2>&1; then echo "vm: pass $name"; else echo "vm: fail $name"; fi
    cat /tmp/out
}
require() { check "$@" || { tail -n 30 /tmp/log?; poweroff -f; }; }
verify disk-is-scheduled-as-an-sd-card sh -c 'echo mq-deadline >/sys/block/nvme0n1/queue/scheduler'
mount -t ext4 /dev/nvme0n1 /var/lib
# The kernel cannot reclaim the pages of a program in the initramfs.
mv /usr/bin/pintle /var/lib/pintle && sync

ip link add lan type bridge && ip address add 198.18.5.254/24 dev lan && ip link set lan up
k() { kubectl --kubeconfig /var/lib/s1/kubeconfig "$@"; }
on() { # SERVER ARGUMENT...
    dir=s$1 && shift
    nsenter -n"/run/netns/$dir" /var/lib/pintle "$@" --data-dir "/var/lib/$dir/data" --run-dir "/run/$dir"
}
invite() { token=$(on 1 token create --role server) && [ -n "$token" ]; }
for n in 1 2 3; do
    ip netns add s$n
    ip link add port$n type veth peer name eth0 netns s$n && ip link set port$n master lan up
    for step in 'link set lo up' "address add 198.18.5.$n/24 dev eth0" 'link set eth0 up' 'route add default via 198.18.5.254'; do
        ip -n s$n $step
    done
    mkdir -p /sys/fs/cgroup/s$n/host /var/lib/s$n
    printf '%s\n' "nodeName: s$n" "bind: 198.18.5.$n" "cgroupParent: /sys/fs/cgroup/s$n" \
        "kubeconfig: /var/lib/s$n/kubeconfig" >/tmp/config$n
    [ $n = 1 ] || require "s$n-invited" invite
    (
        echo 0 >/sys/fs/cgroup/s$n/host/cgroup.procs
        on $n up --config /tmp/config$n ${token:+--join 198.18.5.1:6443 --token "$token"}
    ) >/tmp/log$n 2>&1 </dev/null &
    require "s$n-up" grep -qx ready /tmp/log$n
    require "s$n-has-the-image" on $n image import /vm/busybox-1.36.tar
    # Emulated, each start of kubectl takes seconds.
    kubectl --kubeconfig /var/lib/s$n/kubeconfig proxy --port 800$n >/dev/null 2>&1 &
done
three_voters() { [ "$(on 1 member list | grep -cE ' (leader|voter) ')" = 3 ]; }
require three-voters three_voters

api() { echo "http://127.0.0.1:800$1/api/v1/namespaces/${3:-default}/$2"; } # SERVER RESOURCE [NAMESPACE]
post() { wget -qO /dev/null --header 'Content-Type: application/yaml' --post-data "$2" "$1"; }
write() { post "$(api "$1" configmaps)" '{apiVersion: v1, kind: ConfigMap, metadata: {generateName: w-}}'; }
for n in 1 2 3; do require "s$n-writes" write $n; done
pid() { head -n 1 "/run/s$1/pintle.lock"; }
pids="$(pid 1) $(pid 2) $(pid 3)"

# A critical pod is never evicted, and keeps its BestEffort OOM score.
create() { # SERVER NAME SCRIPT
    post "$(api "$1" pods kube-system)" "{apiVersion: v1, kind: Pod, metadata: {name: $2-$1}, spec: {nodeName: s$1,
        priorityClassName: system-cluster-critical, terminationGracePeriodSeconds: 1,
        containers: [{name: app, image: 'busybox:1.36', command: [sh, -c, '$3']}]}}"
}
load() { for n in 1 2 3; do create $n "$1" "$2" || return 1; done; }
pods() { for n in 1 2 3; do cat /sys/fs/cgroup/s$n/pintle-*/besteffort/"$1"; done; } # FILE
now() { cut -d . -f 1 /proc/uptime; }
writes_go_on() { # for a minute and at least ten rounds, through each server, without a retry
    began=$(now) rounds=0 failed=0 slowest=0
    while [ $rounds -lt 10 ] || [ "$(now)" -lt $((began + 60)) ]; do
        for n in 1 2 3; do
            at=$(now)
            write $n || failed=$((failed + 1))
            [ $(($(now) - at)) -le $slowest ] || slowest=$(($(now) - at))
        done
        rounds=$((rounds + 1))
    done
    echo "$((3 * rounds)) writes, $failed failed, the slowest in $slowest s"
    grep some /proc/pressure/*
    [ $failed = 0 ]
}

priorities() { # the sync thread is ahead of the others, and no pod has inherited that
    thread=$(grep -lx pintle-sync /proc/"$(pid 1)"/task/*/comm | cut -d / -f 5)
    pod=$(cat /sys/fs/cgroup/s1/pintle-*/besteffort/pod*/*/cgroup.procs | head -n 1)
    found=$(for it in "$thread" "$(pid 1)" "$pod"; do echo "$(cut -d ' ' -f 19 "/proc/$it/stat") $(ionice -p "$it")"; done)
    echo "$found" && [ "$(echo "$found" | grep -c '^-5 realtime')$(echo "$found" | grep -v realtime | grep -c '^0 ')" = 12 ] &&
        grep '^VmLck:[[:space:]]*[1-9]' "/proc/$(pid 1)/status"
}

# Each load stays while the next is added.
verify spinners-created load spin 'for i in $(seq 16); do while :; do :; done & done; wait'
spinning() { [ "$(pods pids.current | awk '$1 > 16' | wc -l)" = 3 ]; }
require pods-spin spinning
verify store-has-priority-and-code-is-locked priorities
verify writes-beside-saturated-cpus writes_go_on

verify writers-created load write 'while :; do dd if=/dev/zero of=/synced bs=64k count=16 conv=fsync; done 2>/dev/null &
    while :; do dd if=/dev/zero of=/buffered bs=1M count=300; done 2>/dev/null'
writing() { [ "$(pods io.stat | grep -cE 'wbytes=[0-9]{8}')" = 3 ]; }
require pods-write writing
verify writes-beside-a-saturated-disk writes_go_on

# The OOM killer would end a whole container, and its back-off the pressure, so the pod takes all but a little and holds it.
verify hog-created create 1 hog 'available() { awk "/^MemAvailable/ {print int(\$2 / 1024)}" /proc/meminfo; };
    while :; do mib=$(($(available) / 4)); if [ $mib -gt 10 ]; then dd if=/dev/zero bs=${mib}M count=1 | sleep 9999 & sleep $((mib / 20 + 2)); else sleep 2; fi; done'
memory_is_full() { [ "$(awk '/^MemAvailable/ {print $2}' /proc/meminfo)" -lt 100000 ]; }
check pods-fill-the-memory eval 'sleep 4; memory_is_full'
verify writes-beside-full-memory writes_go_on

unharmed() { on 1 member list && three_voters && [ "$(pid 1) $(pid 2) $(pid 3)" = "$pids" ] && kill -0 $pids; }
verify no-server-was-lost unharmed
grep -hiE 'leader|elect' /tmp/log? | tail -n 20
echo "vm: done"
poweroff -f

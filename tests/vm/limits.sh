# Sourced by guest.sh in a boot of its own, which has a disk: requests and limits, as the kernel enforces them.
mount -o remount,nsdelegate,memory_recursiveprot /sys/fs/cgroup # as systemd mounts it
until [ -e /dev/nvme0n1 ]; do sleep 1; done
mount -t ext4 /dev/nvme0n1 /var/lib
mkdir -p /var/lib/log /var/log && mount --bind /var/lib/log /var/log
fallocate -l 512M /var/lib/swap && mkswap /var/lib/swap >/dev/null && swapon /var/lib/swap
echo always >/sys/kernel/mm/transparent_hugepage/enabled
kib() { awk "/^$1:/ {print \$2}" /proc/meminfo; }

up() { # [SETTING]: starts or restarts the node
    if [ -n "${agent:-}" ]; then
        kill "$agent"
        while grep -qs . "/proc/$agent/cmdline"; do sleep 1; done
    fi
    printf 'nodeName: vm\n%s\n' "${1:-}" >/etc/pintle/config.yaml
    pintle up --config /etc/pintle/config.yaml --detach >/dev/null || { echo "vm: fail up"; poweroff -f; }
    agent=$(head -n 1 /run/pintle/pintle.lock)
}
up
pintle image import /vm/busybox-1.36.tar
# Emulated, each start of kubectl takes seconds.
k proxy >/dev/null 2>&1 &
pods=http://127.0.0.1:8001/api/v1/namespaces/default/pods
check api-answers wget -qO- $pods

container() { echo "{name: $1, image: 'busybox:1.36', command: [sh, -c, '$2'], ${3:-}}"; } # NAME SCRIPT [FIELDS]
create() { # POD SCRIPT [CONTAINER_FIELDS [POD_FIELDS]]
    wget -qO /dev/null --header 'Content-Type: application/yaml' --post-data "apiVersion: v1
kind: Pod
metadata: {name: $1}
spec: {restartPolicy: Never, terminationGracePeriodSeconds: 1, containers: [$(container app "$2" "${3:-}")], ${4:-}}" $pods
}
has() { wget -U vm -qO- "$pods/$1" | sed 's/.*"status":{/{/' | tee /dev/stderr | grep -Eq "$2"; } # POD PATTERN
prints() { cut -d ' ' -f 4- /var/log/pods/default_"$1"_*/*/0.log | tee /dev/stderr | grep -qx "$2"; } # POD LINE
uid_of() { set -- /var/log/pods/default_"$1"_* && echo "${1##*_}"; }
cgroup_of() { find /sys/fs/cgroup -maxdepth 3 -name "pod$(uid_of "$1")"; }
shim_of() { echo /sys/fs/cgroup/pintle-*-shims/"$(uid_of "$1")"; }
holds() { # VALUES FILE...
    expected=$1 && shift && set -- $(cat "$@") && echo "$*" && [ "$*" = "$expected" ]
}
counter() { awk "/^$1 / {print \$2}" "$2"; }
ln -s /proc/self/fd/2 /dev/stderr
idle='exec sleep 9999'

# The values of pods and containers.
small='resources: {limits: {cpu: 200m, memory: 24Mi}}'
allocate='dd if=/dev/zero of=/dev/null bs=64M count=1 && echo allocated'
create init "$idle" "$small" "initContainers: [$(container big "$allocate")]"
create sidecar "$idle" "$small" "initContainers: [$(container big "$allocate; $idle" 'restartPolicy: Always')]"
create zero "$idle" "$small" "initContainers: [$(container big "$allocate" 'resources: {limits: {cpu: 0, memory: 0}}')]"
unlimited() { prints "$1" allocated && holds 'max max 100000' "$(cgroup_of "$1")/memory.max" "$(cgroup_of "$1")/cpu.max"; }
for pod in init sidecar zero; do check "unlimited-container-lifts-the-pods-limit-$pod" unlimited $pod; done

create shared "cd /sys/fs/cgroup; echo \$(cat memory.max cpu.max); cat cgroup.controllers cpuset.cpus.effective; $idle" \
    'volumeMounts: [{name: ram, mountPath: /ram}]' \
    'resources: {limits: {cpu: 300m, memory: 64Mi}}, volumes: [{name: ram, emptyDir: {medium: Memory}}]'
check pod-level-limits-reach-the-container prints shared '67108864 30000 100000'
all_controllers() { prints shared "$(cat /sys/fs/cgroup/cgroup.controllers)" && prints shared 0-1; }
check container-has-every-controller all_controllers
k get pod shared -o json | sed 's/"64Mi"/"96Mi"/; /"resourceVersion"/d' |
    k replace --raw /api/v1/namespaces/default/pods/shared/resize -f - >/dev/null
grown() { holds 100663296 "$(cgroup_of shared)"/*/memory.max && grep 'ram tmpfs .*size=98304k' /proc/mounts; }
check pod-level-resize-reaches-the-container-and-its-tmpfs grown

# Transparent huge pages.
small_shim() {
    shim=$(head -n 1 "$(shim_of shared)/cgroup.procs") && grep -E '^(Pss_Anon|AnonHugePages):' "/proc/$shim/smaps_rollup" &&
        grep -q '^AnonHugePages: *0 kB' "/proc/$shim/smaps_rollup"
}
check shim-has-no-huge-page small_shim && cat /tmp/out
check container-may-use-huge-pages grep '^THP_enabled:.1' "/proc/$(cat "$(cgroup_of shared)"/*/cgroup.procs)/status"

# Swap.
create swapper "dd if=/dev/zero bs=24M count=1 | { head -c 1 >/dev/null; echo full; $idle; }" \
    'resources: {requests: {memory: 256Mi}}'
check swapper-runs prints swapper full
swapper=$(echo "$(cgroup_of swapper)"/*/)
reclaim() { echo 24M 2>/dev/null >"$swapper/memory.reclaim"; }
reclaim
check no-swap-without-a-limit holds '0 0' "$swapper/memory.swap.max" "$swapper/memory.swap.current"

# A restart corrects running pods. This one is pinned, and lacks cpuset as if that had been delegated since.
pinned=$(head -n 1 "$swapper/cgroup.procs")
echo -cpuset >"$(cgroup_of swapper)/cgroup.subtree_control" && taskset -p 2 "$pinned" >/dev/null
up 'memorySwap: {swapBehavior: LimitedSwap}'
swaps() {
    reclaim
    holds $((65536 * $(kib SwapTotal) / $(kib MemTotal) * 4096)) "$swapper/memory.swap.max" &&
        [ "$(cat "$swapper/memory.swap.current")" -gt 0 ]
}
check limited-swap-follows-the-request swaps
still_pinned() { [ -e "$swapper/cpuset.cpus" ] && grep '^Cpus_allowed_list:.1$' "/proc/$pinned/status"; }
check adopted-pod-gains-cpuset-and-stays-pinned still_pinned
k delete pods --all >/dev/null

# Each of these runs out of memory in another way.
guaranteed() { echo "resources: {limits: {cpu: 300m, memory: $1}}"; }
create processes 'for i in $(seq 30); do dd if=/dev/zero bs=2M count=1 | sleep 9999 & done; wait' "$(guaranteed 24Mi)"
create shm 'dd if=/dev/zero of=/dev/shm/file bs=64k' "$(guaranteed 24Mi)" 'shareProcessNamespace: true'
create pod-level 'tail /dev/zero' '' "$(guaranteed 24Mi)"
create in-init "$idle" '' "initContainers: [$(container big 'tail /dev/zero' "$(guaranteed 24Mi)")]"
create in-hook "$idle" "$(guaranteed 24Mi), lifecycle: {postStart: {exec: {command: [tail, /dev/zero]}}}"
create at-start "$idle" "$(guaranteed 200Ki)"
create one-byte "$idle" "$(guaranteed 512m)"
explained() { has "$1" '"phase":"Failed"' && has "$1" "$2" && pintle why "pod/$1" | tee /dev/stderr | grep '^OutOfMemory: '; }
for pod in processes shm pod-level in-init in-hook at-start; do check "oom-kill-named-$pod" explained $pod OOMKilled; done
check limit-too-low-for-a-cgroup-named explained one-byte 'memory limit too low'
create victim "echo runs; $idle"
check victim-runs prints victim runs
echo f >/proc/sysrq-trigger # the kernel kills as if the machine had no memory left
check oom-kill-named-node explained victim OOMKilled
system_oom() { wget -qO- "${pods%/*}/events" | grep -o 'System OOM encountered, victim process: sleep'; }
check system-oom-event system_oom

# A container that delegates its controllers, and outlives an OOM kill below them. Delegation fails while the first
# probe is in the container's own cgroup, and BusyBox's sed would hide that error.
create nested 'cd /sys/fs/cgroup`cut -d : -f 3 /proc/self/cgroup` && mkdir init job && echo 1 >init/cgroup.procs &&
    until echo `sed "s/[^ ]*/+&/g" cgroup.controllers` >cgroup.subtree_control; do sleep 1; done && echo 8M >job/memory.max &&
    sh -c "echo 0 >job/cgroup.procs; exec tail /dev/zero"; echo job $?; touch /ready; until [ -e /end ]; do sleep 1; done; exit 3' \
    'securityContext: {privileged: true}, readinessProbe: {exec: {command: [ls, /ready]}, periodSeconds: 2, timeoutSeconds: 10}'
probed() { prints nested 'job 137' && has nested '"ready":true'; }
check exec-probe-in-nested-cgroups probed
check exec-in-nested-cgroups k exec nested -- grep -x '0::/pintle-.*/pod.*/init' /proc/self/cgroup
check privileged-container-keeps-the-hosts-cgroup-options grep 'cgroup2 .*nsdelegate,memory_recursiveprot' /proc/mounts
k exec nested -- touch /end
check nested-oom-kill-is-not-the-containers has nested '"exitCode":3,[^}]*"reason":"Error"'

# Output costs the shim, within its own limits.
create noisy 'yes ""' 'resources: {limits: {cpu: 50m, memory: 8Mi}}'
bounded() {
    shim=$(shim_of noisy) && holds '10000 100000 268435456' "$shim/cpu.max" "$shim/memory.max" &&
        [ "$(counter nr_throttled "$shim/cpu.stat")" -gt 0 ] && [ "$(counter file "$shim/memory.stat")" -gt 1000000 ] &&
        [ "$(counter max "$(cgroup_of noisy)/memory.events")" = 0 ]
}
check logging-is-charged-to-the-shim-and-bounded bounded
k delete pods --all >/dev/null

# Six pods of 100m against one of 600m, on one CPU.
for pod in 1 2 3 4 5 6 big; do
    create "spin-$pod" 'trap "exec busybox taskset 1 sh -c \"while :; do :; done\"" USR1; echo waits; sleep 9999 & wait' \
        "resources: {requests: {cpu: $([ $pod = big ] && echo 600m || echo 100m)}}"
done
all_wait() { [ "$(cat /var/log/pods/default_spin-*/*/0.log | grep -c waits)" = 7 ]; }
check spinners-run all_wait
big=$(cgroup_of spin-big)
check weights-are-linear holds '47 24 4' "$big/../cpu.weight" "$big/cpu.weight" "$(cgroup_of spin-1)/cpu.weight"
for list in "$big"/../pod*/*/cgroup.procs; do kill -USR1 "$(head -n 1 "$list")"; done
half() {
    own=$(counter usage_usec "$big/cpu.stat") all=$(counter usage_usec "$big/../cpu.stat")
    sleep 5
    share=$((100 * ($(counter usage_usec "$big/cpu.stat") - own) / ($(counter usage_usec "$big/../cpu.stat") - all + 1)))
    echo "$share %" && [ $share -ge 46 ] && [ $share -le 54 ]
}
sleep 3
check half-of-the-requests-get-half-of-the-cpu half && cat /tmp/out
k delete pods --all >/dev/null

# Pods have 220Mi together, and are evicted when less than 100Mi of that is available.
up "systemReserved: {memory: $(($(kib MemTotal) - 220 * 1024))Ki}"
create reader "dd if=/dev/zero of=/data bs=1M count=160 conv=fsync; for i in 1 2 3; do dd if=/data of=/dev/null bs=1M; done; echo read; $idle"
cached() { prints reader read && [ "$(counter file "$(cgroup_of reader)/memory.stat")" -gt $((150 << 20)) ]; }
check reader-fills-the-page-cache cached
create hoarder "dd if=/dev/zero of=/ram/data bs=1M count=130; $idle" 'volumeMounts: [{name: ram, mountPath: /ram}]' \
    'volumes: [{name: ram, emptyDir: {medium: Memory}}]'
check tmpfs-pages-evict-their-pod has hoarder 'low on resource: memory.*"phase":"Failed".*"reason":"Evicted"'
sleep 12 # more than the interval of the eviction signals
check page-cache-evicts-no-pod has reader '"phase":"Running"'

# A `cgroupParent` whose own parent enables no controller.
pintle down >/dev/null && agent=
mkdir -p /sys/fs/cgroup/outer/inner
up 'cgroupParent: /sys/fs/cgroup/outer/inner'
create deep 'cat /sys/fs/cgroup/memory.max' "$small"
check limits-below-a-nested-cgroup-parent prints deep 25165824

# Part of guest.sh: what protects the node and its pods from other pods. web.yaml must be running.
field() { k get "$1" -o "jsonpath=$2"; }
run_pod() { # NAME SCRIPT [CONTAINER_FIELDS [POD_FIELDS]]
    k_create -f - <<END
apiVersion: v1
kind: Pod
metadata: {name: $1, labels: {test: resources}}
spec: {restartPolicy: Never, terminationGracePeriodSeconds: 1, ${4:-}
  containers: [{name: app, image: "busybox:1.36", ${3:-} command: [sh, -c, '$2']}]}
END
}
is_ready() { k wait --for=condition=Ready --timeout=2s pod "$@"; }

# config.yaml reserves 256Mi and 100m, and evicts below 1Gi.
reserved() {
    kib=$(awk '/^MemTotal/ {print $2}' /proc/meminfo)
    [ "$(cat /sys/fs/cgroup/pintle-*/burstable/../memory.max)" = $(((kib - 262144) * 1024)) ] &&
        [ "$(field node/vm '{.status.allocatable.cpu}')" = 1900m ]
}
check reserved-resources-enforced reserved
is_short && return

spin='busybox taskset 1 sh -c "while :; do :; done"'
run_pod deaf 'trap "" TERM; sleep 9999' '' 'shareProcessNamespace: true,'
run_pod burstable "$spin" 'resources: {requests: {cpu: 900m}},'
run_pod best-effort "$spin"
check resource-pods-run is_ready deaf burstable best-effort

# This script is init, whose SIGTERM ends a shim after the grace period.
shim_cgroup=$(echo /sys/fs/cgroup/pintle-*-shims/"$(field pod/deaf '{.metadata.uid}')")
shim=$(head -n 1 "$shim_cgroup/cgroup.procs")
score() { cat "/proc/$1/oom_score_adj"; }
oom_scores() {
    agent=$(head -n 1 /run/pintle/pintle.lock)
    scores="$(score "$agent") $(score "$shim") $(k exec deaf -- cat /proc/self/oom_score_adj)"
    echo "$scores" && [ "$scores" = '-999 -998 1000' ]
}
check oom-scores-of-agent-shim-and-exec oom_scores
open_files() { [ "$(k exec deaf -- sh -c 'ulimit -n')" = 1048576 ]; }
check open-file-limit-raised open_files
kill -TERM "$shim"

cpu_used() { awk '/^usage_usec/ {print $2}' "$1/cpu.stat"; }
cpu_share() {
    one=$(cgroup_of burstable) other=$(cgroup_of best-effort)
    a=$(cpu_used "$one") b=$(cpu_used "$other")
    sleep 5
    a=$(($(cpu_used "$one") - a)) b=$(($(cpu_used "$other") - b))
    share=$((1000 * a / (a + b)))
    # The weights are 36 and 1.
    echo "$share per mille" && [ $share -ge 960 ]
}
check request-of-900m-gets-96-percent-against-best-effort cpu_share && cat /tmp/out
k delete pod burstable best-effort --wait=false

web_pods() { k get pods -l app=web-api -o 'jsonpath={.items[*].status.containerStatuses[*].containerID}'; }
web_before=$(web_pods) web=$(field service/web-api '{.spec.clusterIP}')
until [ -e /tmp/evicted ]; do
    wget -q -O /dev/null "http://$web/" && echo ok || echo lost
    sleep 0.5
done >/tmp/requests &
client=$!
run_pod memory-eater 'exec tail /dev/zero'
evicted() {
    field pod/memory-eater '{.status.phase} {.status.reason} {.status.message}' |
        grep '^Failed Evicted The node was low on resource: memory. Threshold quantity: 1Gi'
}
check memory-eater-evicted evicted && cat /tmp/out
# A second victim would be evicted by the time that the condition clears.
pressure_over() {
    k get events | grep NodeHasInsufficientMemory && [ -z "$(field node/vm '{.spec.taints}')" ]
}
check memory-pressure-comes-and-goes pressure_over
touch /tmp/evicted && wait $client
web_untouched() { [ "$(sort -u /tmp/requests)" = ok ] && [ "$(web_pods)" = "$web_before" ] && three_ready; }
check web-answers-during-eviction web_untouched

shim_gone() { [ -n "$shim" ] && ! grep -q . "/proc/$shim/cmdline" "$shim_cgroup/cgroup.procs"; }
check shim-exits-on-sigterm-from-init shim_gone
k delete pod -l test=resources --wait=false

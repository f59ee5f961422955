# Part of guest.sh, after resources.sh: in-place resize, as the cgroups show it.
run_pod resized 'dd if=/dev/zero of=/dev/shm/held bs=1000000 count=40; exec sleep 9999' \
    'resources: {requests: {cpu: 100m, memory: 16Mi}, limits: {cpu: 200m, memory: 64Mi}},'
resize() { # CONTAINER_RESOURCES [POD_FIELDS]; this kubectl has no --subresource
    k get pod resized -o json |
        k patch --local -f - -o json -p "
            metadata: {resourceVersion: null}
            spec: {${2:-} containers: [{name: app, resources: {$1}}]}" |
        k replace --raw /api/v1/namespaces/default/pods/resized/resize -f - >/dev/null
}
progress() { field pod/resized '{.status.conditions[?(@.type=="PodResizeInProgress")].message}'; }
limits_are() { # CONTAINER POD: each as "CPU_WEIGHT CPU_QUOTA MEMORY_MIB"
    dir=$(cgroup_of resized) id=$(field pod/resized '{.status.containerStatuses[0].containerID}')
    found=$(for it in "$dir/${id#pintle://}" "$dir"; do
        echo "$(cat "$it/cpu.weight") $(cut -d ' ' -f 1 "$it/cpu.max") $(($(cat "$it/memory.max") >> 20));"
    done)
    echo $found && [ "$(echo $found)" = "$1; $2;" ]
}
holds_memory() { [ "$(k exec resized -- stat -c %s /dev/shm/held)" = 40000000 ] && limits_are '17 20000 64' '4 20000 64'; }
check resize-pod-runs holds_memory

resize 'requests: {cpu: 500m}, limits: {cpu: 1, memory: 128Mi}'
check resize-grows-the-cgroups limits_are '59 100000 128' '20 100000 128'
is_short && return

resize 'limits: {cpu: 500m, memory: 24Mi}'
kept() { progress | grep 'memory limit (25165824) below current usage' && limits_are '59 100000 128' '20 100000 128'; }
check resize-keeps-the-limit-above-the-usage kept
k exec resized -- rm /dev/shm/held
check resize-shrinks-once-memory-is-free limits_are '59 50000 24' '20 50000 24'

resize '' 'resources: {requests: {cpu: 1, memory: 32Mi}, limits: {cpu: 2, memory: 96Mi}},'
check resize-of-pod-level-resources limits_are '59 50000 24' '39 200000 96'
reported() {
    [ -z "$(progress)" ] && [ "$(field pod/resized '{.status.observedGeneration} {.status.resources.limits.memory} {.status.containerStatuses[0].resources.limits.memory} {.status.containerStatuses[0].restartCount}')" = '4 96Mi 24Mi 0' ]
}
check resize-reported-without-a-restart reported
k delete pod resized --wait=false

# Pods keep their limits whatever systemd does. Sourced by guest.sh.
#
# systemd owns the root cgroup. It rewrites cgroup.subtree_control there when it reloads or a unit's needs
# change, which has cost other runtimes their cpuset controller, swap limits and device rules.

boot_1() {
    echo 'vm.nr_hugepages = 4' >/etc/sysctl.d/huge-pages.conf
    check huge-pages-are-reserved systemctl restart systemd-sysctl
    install_node pintle_*.deb
    # Only an empty cgroup can be removed.
    check empty-node-is-reloaded reload
    check pods-are-created create cgroups.yaml
    check pods-start ready guaranteed burstable besteffort
    verify_pods start
    verify server-is-protected-beside-the-pods prints '200,0' paste -d , /sys/fs/cgroup/pintle.service/{cpu.weight,memory.swap.max}
    snapshot >before

    local action
    for action in reload restart reload_while_stopped; do
        check "$action" "$action"
        eventually "$action-keeps-exec" inside guaranteed true
        within 30 "$action-keeps-processes-and-values" is_unchanged
        verify_pods "$action"
        verify_new_pod "$action"
    done
}

boot_2() {
    eventually starts-at-boot units_are active inactive
    local pod
    for pod in guaranteed burstable besteffort; do
        eventually "reboot-restarts-$pod" inside $pod true
    done
    within 30 reboot-restores-values has_the_same_values
    verify_pods reboot
    verify_new_pod reboot
}

# The transient unit makes systemd enable cpuset and io, and then release them.
reload() {
    systemctl daemon-reload && systemctl daemon-reexec &&
        systemd-run --wait -p AllowedCPUs=0 -p IOWeight=50 true
}
restart() { timeout 400 systemctl restart pintle; }
# Without Pintle's Delegate=yes, no running unit needs cpuset or io.
reload_while_stopped() { systemctl stop pintle && reload && restart; }

snapshot() {
    cgroup_files cgroup.{procs,controllers,subtree_control} cpu.{max,weight} cpuset.cpus.effective io.weight \
        memory.{max,swap.max,oom.group} pids.max hugetlb.2MB.max
}
is_unchanged() { snapshot | diff before -; }

# A reboot changes the PIDs and container IDs. It may also change the memory size, by a few pages.
stable() { sed -E '/cgroup.procs/d; \|pintle-\w+/memory.max|d; s|(/pod[^/]+)/[^/]+/|\1/CONTAINER/|' | sort; }
has_the_same_values() { diff <(stable <before) <(snapshot | stable); }

verify_pods() { # STAGE
    verify_pod "$1" guaranteed 20 '50000 100000,67108864,2097152'
    verify_pod "$1" burstable 10 '100000 100000,100663296,0'
    verify_pod "$1" besteffort 1 'max 100000,max,0'
}

verify_pod() { # STAGE POD WEIGHT LIMITS
    local limits=(cpu.max memory.max hugetlb.2MB.max)
    verify "$1-$2-pod-limits" prints "$3,$4" pod_values "$2" cpu.weight "${limits[@]}"
    verify "$1-$2-container-is-confined" prints "$4,0
$(</sys/fs/cgroup/cgroup.controllers)
(enforce)
Operation not permitted" inside "$2" "
        echo after-$1 >/proc/1/fd/1
        cd /sys/fs/cgroup
        paste -d , ${limits[*]} memory.swap.max
        grep 'cpuset cpu io memory hugetlb pids' cgroup.controllers
        cut -d ' ' -f 2 /proc/1/attr/current
        mknod /dev/fuse-$1 c 10 229
        head -c 0 /dev/zero /dev/fuse-$1 2>&1 >/dev/null | sed 's/.*: //'"
    within 30 "$1-$2-logs" logged "$2" "^after-$1$"
}

# Its buffer would fit into the host's swap.
verify_new_pod() { # STAGE
    check "$1-new-pod-is-created" create - <<'END'
apiVersion: v1
kind: Pod
metadata: {name: new}
spec:
  restartPolicy: Never
  containers:
  - name: app
    image: busybox:1.36
    workingDir: /sys/fs/cgroup
    command: [sh, -c, 'paste -d , cpu.max memory.max cpuset.cpus.effective; dd if=/dev/zero of=/dev/null bs=64M count=1']
    resources: {limits: {cpu: 700m, memory: 32Mi}}
END
    within 60 "$1-oom-kill-is-named" prints OOMKilled get pod/new '{.status.containerStatuses[0].state.terminated.reason}'
    verify "$1-new-pod-has-its-limits" prints '70000 100000,33554432,0-1' kubectl logs new
    check "$1-new-pod-is-deleted" kubectl delete pod new
}

# The upgrade from the last release keeps the processes and cgroup values of running pods, and `pintle upgrade` works under
# systemd. Sourced by guest.sh.

boot_1() {
    local pods=(sidecar pod-level guaranteed besteffort) pod before server
    install_node last/pintle_*.deb
    check pods-are-created create upgrade.yaml
    check pods-start ready "${pods[@]}"
    before=$(processes) server=$(systemctl show -P MainPID pintle)

    check package-upgrades dpkg --install pintle_*.deb
    eventually upgrade-restarts-the-server restarted "$server"
    within 30 unlimited-sidecar-lifts-the-pod-limits prints 'max 100000,max' pod_values sidecar cpu.max memory.max
    within 30 container-keeps-its-limits prints '50000 100000,67108864' container_values sidecar cpu.max memory.max
    within 30 pod-weight-is-linear prints 20 pod_values guaranteed cpu.weight
    within 30 pod-limits-reach-the-container prints '100000 100000,100663296' container_values pod-level cpu.max memory.max
    for pod in "${pods[@]}"; do
        within 30 "$pod-has-cpuset-and-no-swap" prints 0-1,0 container_values "$pod" cpuset.cpus.effective memory.swap.max
        verify "$pod-shim-is-outside-the-pod" shim_is_outside "$pod"
    done
    verify upgrade-keeps-every-process prints "$before" processes
    roll
    verify roll-keeps-every-process prints "$before" processes

    # The shims are still those of the last release.
    inside guaranteed 'dd if=/dev/zero of=/dev/null bs=64M count=1' >/dev/null 2>&1
    within 60 adopted-shim-names-an-oom-kill prints OOMKilled \
        get pod/guaranteed '{.status.containerStatuses[0].lastState.terminated.reason}'
    within 60 adopted-shim-restarts-the-container prints 33554432 container_values guaranteed memory.max
    check pods-are-deleted kubectl delete pods --all --timeout=200s
    within 30 no-cgroup-is-left prints '' find /sys/fs/cgroup/pintle-* -type d -name '*-*-*-*-*'
}

roll() {
    local staged=/var/lib/pintle/upgrade/pintle
    cat /usr/bin/pintle - <<<next >/next && (cd / && sha256sum next >SHA256SUMS)
    check roll-succeeds pintle upgrade /next --timeout 10m
    check unit-restarts-before-finalizing timeout 400 systemctl restart pintle
    verify staged-binary-runs test "/proc/$(head -n 1 /run/pintle/pintle.lock)/exe" -ef "$staged"
    verify finalize-explains-the-package sh -c 'pintle upgrade --finalize 2>&1 | grep "package manager"'
    check rollback-succeeds pintle upgrade --rollback --timeout 10m
    verify unit-never-failed prints 0 systemctl show -P NRestarts pintle
}

# The PIDs of the containers and shims, and the restart counts.
processes() {
    cgroup_files cgroup.procs | sed 's/.*://' | sort -n && get pods '{..restartCount}'
}

shim_is_outside() { # POD
    local pid
    pid=$(cat /sys/fs/cgroup/pintle-*-shims/"$(pod_uid "$1")"/cgroup.procs) &&
        prints pintle-shim cat "/proc/$pid/comm" && test ! -e "$(pod_cgroup "$1")/shim"
}

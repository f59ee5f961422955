# A trial of what else an administrator does on the machine, with one reboot. Sourced by guest.sh.
source ./rounds.sh

# The reboot shows whether the former worker returns as a server.
join_cluster() { # ADDRESS SERVER_TOKEN AGENT_TOKEN
    await_host
    preflight
    # Docker must not be the first to turn forwarding on.
    check docker-stops systemctl stop docker
    check forwarding-is-off sysctl net.ipv4.ip_forward=0
    PINTLE_TOKEN=$3 check worker-joins timeout 900 pintle agent --systemd --join "$1" --node-name worker
    verify only-the-agent-is-enabled prints 'disabled enabled' enabled_units
    check docker-starts systemctl start docker
    check docker-imports-an-image docker_import images/busybox-1.36.tar
    check docker-has-its-network docker_reaches_the_lan
    check worker-is-reset pintle reset --yes
    verify reset-leaves-docker-its-network docker_reaches_the_lan
    verify reset-disables-the-unit prints 'disabled disabled' enabled_units
    # A reset by release 0.4.0 left it so.
    check former-unit-is-enabled systemctl enable pintle-agent
    local proxy='http://user:pa$word@127.0.0.1:9'
    HTTPS_PROXY=$proxy join_as_server "$@"
    verify unit-has-the-proxy grep -zxF "HTTPS_PROXY=$proxy" "/proc/$(systemctl show -P MainPID pintle)/environ"
    verify only-the-server-is-enabled prints 'enabled disabled' enabled_units
    check former-node-is-deleted kubectl delete node worker
    # A machine that was promoted with release 0.4.0 boots with both.
    check both-units-are-enabled systemctl enable pintle-agent
}

last_checks() {
    within 60 only-the-server-runs units_are active inactive
    verify check-accepts-a-running-node pintle check
    verify unit-stops-before-the-data-disk eval 'systemctl show -P After pintle | grep var-lib-pintle.mount'
    apparmor
    check node-goes-down eval 'pintle down >down.out 2>&1'
    verify down-mentions-forwarding grep forwarding down.out
    verify down-leaves-docker-its-network docker_reaches_the_lan
    verify down-ends-the-iscsi-session prints '' ls /sys/class/iscsi_session
    verify down-releases-the-watchdog prints 0 cat /sys/module/ipmi_watchdog/refcnt
    verify down-resets-no-link prints 1 cat /sys/class/net/eno1/carrier_up_count
    check down-releases-the-data-disk umount /var/lib/pintle
    verify machine-has-a-record ls /etc/pintle/machine-*.json
    check reset-needs-no-disk pintle reset --yes
    verify reset-disables-both-units prints 'disabled disabled' enabled_units
    verify reset-deletes-the-record prints '' find /etc/pintle -name 'machine-*'
}

preflight() {
    host_state >before
    verify check-passes eval 'pintle check | tee check.out'
    cat check.out
    verify check-changes-nothing eval 'host_state | diff before -'
    verify check-names-the-driver grep -w igb check.out
    verify check-accepts-the-watchdog grep -E 'watchdog +ok .*IPMI' check.out
    check port-is-taken systemd-run --unit squatter --socket-property ListenStream=6443 true
    verify check-finds-a-taken-port eval '{ ! pintle check; } | grep " failed .*6443"'
    check port-is-released systemctl stop squatter.socket
}

host_state() {
    find /{etc,var/lib,run}/pintle /sys/fs/bpf /sys/fs/cgroup/pintle* 2>&1
    ip -o link
    nft --stateless list ruleset 2>/dev/null
    sysctl net.ipv4.conf
}

apparmor() {
    verify exec-is-confined exec_is_confined
    check profile-is-removed eval 'aa-remove-unknown | grep pintle-'
    within 60 status-names-the-unconfined-pod status_has 'apparmor +degraded .*writer'
    verify exec-loads-the-profile-again exec_is_confined
    verify status-still-names-the-pod status_has 'apparmor +degraded .*writer'
}

# This Docker loads no OCI layout, so it gets the image's layer, which is the largest blob.
docker_import() { tar -xOf "$1" "$(tar -tvf "$1" | sort -nk 3 | awk 'END { print $NF }')" | docker import - busybox:1.36; }

exec_is_confined() { inside writer 'cat /proc/self/attr/current' | grep '^pintle-.* (enforce)'; }
enabled_units() { echo $(systemctl is-enabled pintle pintle-agent); }
docker_reaches_the_lan() { docker run --rm --pull never busybox:1.36 ping -c 1 -W 30 198.18.0.254; }

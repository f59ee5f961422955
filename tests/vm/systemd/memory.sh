# Prints the memory figures of docs/performance.md under each setting of transparent huge pages. Sourced by guest.sh.

SLEEPERS=30

boot_1() {
    check package-installs dpkg --install pintle_*.deb
    # The default. Addresses decide which mappings can have huge pages.
    check addresses-are-randomized tee /proc/sys/kernel/randomize_va_space <<<2
    measure always
    check node-is-reset pintle reset --yes
    measure madvise
}

measure() { # SETTING
    check "huge-pages-are-$1" tee /sys/kernel/mm/transparent_hugepage/enabled <<<"$1"
    check unit-starts timeout 400 systemctl start pintle
    sleep 15
    report "$1: empty node" "$(server)"

    # As `cargo xtask bench journey --alone`: the demo, a restart, and an idle period.
    check images-import pintle image import images/{nginx-1.27,busybox-1.36}.tar
    check demo-is-created create tests/manifests/web.yaml
    check demo-starts kubectl rollout status deployment/web-api --timeout=200s
    check unit-restarts timeout 400 systemctl restart pintle
    sleep 15
    report "$1: node after the demo" "$(server)"
    report "$1: shim, median of 3" "$(median_shim)"

    # As `cargo xtask bench runtime`, but with fewer pods, and the daemon includes the control plane.
    local before
    before=$(total)
    check sleepers-are-created kubectl create deployment sleep --image=busybox:1.36 --replicas=$SLEEPERS -- \
        sh -c 'trap exit TERM; sleep infinity & wait'
    check sleepers-start kubectl rollout status deployment/sleep --timeout=300s
    sleep 15
    report "$1: shim, median of $((SLEEPERS + 3))" "$(median_shim)"
    echo "vm: $1: growth of node and shims per pod: PSS $((($(total) - before) / SLEEPERS)) KiB"
}

server() { systemctl show -P MainPID pintle; }
shims() { busybox pidof pintle-shim; }
kib() { awk -v "field=$1:" '$1 == field { print $2 }' "/proc/$2/smaps_rollup"; } # FIELD PID
sizes() { for pid; do echo "$(kib Pss "$pid") $pid"; done; }
total() { sizes "$(server)" $(shims) | awk '{ sum += $1 } END { print sum }'; }
median_shim() { sizes $(shims) | sort -n | awk '{ pids[NR] = $2 } END { print pids[int((NR + 1) / 2)] }'; }

report() { # NAME PID
    [ -e "/proc/$2/smaps_rollup" ] || abort
    echo "vm: $1: PSS $(kib Pss "$2") KiB, anonymous $(kib Pss_Anon "$2") KiB, huge pages $(kib AnonHugePages "$2") KiB"
}

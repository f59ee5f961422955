#!/bin/bash
# guest.sh FUNCTION [ARGUMENT...], in the VM of `cargo xtask vm --systemd`: calls a function of this file, or of the script
# that /vm/part names. Files in /vm persist across boots. xtask/src/vm/console.rs reads the lines that start with "vm: ".
set -u -o pipefail
export HOME=/root KUBECONFIG=/etc/pintle/admin.kubeconfig SYSTEMD_PAGER= SYSTEMD_COLORS=0
# kubectl starts faster under emulation without threads and garbage collection.
export GOGC=off GOMAXPROCS=1
cd /vm || exit 1

add_swap() {
    fallocate -l 512M /swap && chmod 600 /swap && mkswap /swap && swapon /swap && echo '/swap none swap' >>/etc/fstab
}

install_node() { # DEB
    check package-installs dpkg --install "$1"
    start_node
}

start_node() {
    check unit-starts timeout 400 systemctl enable --now pintle
    check image-imports pintle image import images/busybox-1.36.tar
}

units_are() { # SERVER_STATE AGENT_STATE
    prints "$1" systemctl show -P ActiveState pintle && prints "$2" systemctl show -P ActiveState pintle-agent
}

restarted() { # OLD_PID
    local pid
    pid=$(systemctl show -P MainPID pintle)
    [ "$pid" != "$1" ] && [ "/proc/$pid/exe" -ef /usr/bin/pintle ] && units_are active inactive
}

has_lease() { ip route show default | grep 198.18.0.254; }
status_has() { { pintle status || true; } | grep -E "$1"; } # PATTERN

get() { kubectl get --request-timeout=60s "$1" -o "jsonpath=$2"; }
create() { kubectl create --validate=false -f "$1"; }
ready() { kubectl wait --for=condition=Ready --timeout=200s "${@/#/pod/}"; } # POD...
inside() { kubectl exec "$1" -c app -- sh -ec "$2"; }                        # POD SCRIPT
logged() { kubectl logs "$1" -c app | grep -E "$2"; }                        # POD PATTERN

pod_uid() { basename /var/log/pods/default_"$1"_* | cut -d _ -f 3; }
pod_cgroup() { find /sys/fs/cgroup/pintle-* -type d -name "pod$(pod_uid "$1")" | grep .; }

# Print the contents of cgroup files, separated by commas.
pod_values() (cd "$(pod_cgroup "$1")" && paste -d , "${@:2}")               # POD FILE...
container_values() { inside "$1" "cd /sys/fs/cgroup; paste -d , ${*:2}"; } # POD FILE...

# Prints PATH:LINE for the files of these names in all of Pintle's cgroups.
cgroup_files() { grep -r "${@/#/--include=}" . /sys/fs/cgroup/pintle-* | sort; }

prints() { # EXPECTED COMMAND...
    local actual
    actual=$("${@:2}") && [ "$actual" = "$1" ] && return
    echo "${*:2}: expected '$1', got '$actual'"
    return 1
}

test_passes() { # TEST_BINARY ARGUMENTS..., which select one test
    CARGO_MANIFEST_DIR=/vm CARGO_TARGET_DIR=/vm timeout 600 "$@" --nocapture --test-threads=1 2>&1 | tee /run/test.out &&
        grep -q 'ok. 1 passed' /run/test.out && ! grep -q skipped: /run/test.out
}

# Each takes NAME COMMAND...
verify() { within 0 "$@"; }                # must succeed at the first attempt
check() { verify "$@" || abort; }          # the same, and a failure ends the test
eventually() { within 300 "$@" || abort; } # is retried, and a failure ends the test

within() { # SECONDS NAME COMMAND...
    local deadline=$((SECONDS + $1)) name=$2
    until "${@:3}" >/run/check.out 2>&1; do
        if ((SECONDS >= deadline)); then
            echo "vm: fail $name"
            cat /run/check.out
            return 1
        fi
        sleep 2
    done
    echo "vm: pass $name (at $SECONDS s)"
}

abort() { exit 1; }

# The host calls this after a failure.
describe() {
    systemctl --failed
    systemctl list-jobs
    ip address
    ip route
    pintle status
    tail -n 15 /var/log/pods/*/*/*.log
    timeout 60 kubectl get pods,events -A -o wide
    dmesg | tail -n 100
    timeout 20 sync
}

# Boot N calls boot_N, and the host reboots the machine if there is a boot_N+1.
next_boot() {
    local boot
    echo >>boots
    boot=$(wc -l <boots)
    echo "vm: boot $boot, kernel $(uname -r)"
    ((boot > 1)) || check swap-is-added add_swap
    check host-has-swap grep ^/swap /proc/swaps
    check host-has-only-cgroup-v2 prints cgroup2fs stat -f -c %T /sys/fs/cgroup
    check host-has-apparmor systemctl is-active apparmor
    eventually host-has-a-lease has_lease
    "boot_$boot"
    if declare -F "boot_$((boot + 1))" >/dev/null; then
        echo "vm: reboot"
    fi
}

source "./$(<part).sh" && declare -F "$1" >/dev/null || exit 1
"$@"
echo "vm: done"

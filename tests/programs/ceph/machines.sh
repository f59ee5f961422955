# The machines: server1 to server3 on the lab, and the workers vm1 and vm2. Besides those of lib.sh, the variables are:
#   IMAGE, POSTGRES_IMAGE            Debian's Ceph and PostgreSQL, on all nodes
#   VM_PORT                          where xtask/src/programs/ceph.rs takes requests for the VMs
#   PINTLE_DATA_DIR, PINTLE_RUN_DIR  those of server1, whose `pintle` is on the PATH
#   RUN_DIRS                         the run directories of all servers, separated by colons
# shellcheck shell=bash

# vm NAME run LINE: runs a line of Bash there.
# vm NAME reboot|power-off|power-on: prints when that began, in milliseconds since 1970.
vm() {
  local status
  {
    echo "$*" >&3
    read -r status <&3
    if [ "$status" = ok ]; then cat <&3; else cat <&3 >&2 && false; fi
  } 3<>"/dev/tcp/127.0.0.1/$VM_PORT"
}

# template FILE: prints a manifest with the exported variables filled in.
template() { envsubst <"$SOURCE/$1"; }

# seconds_between MILLISECONDS TIMESTAMP
seconds_between() {
  local end
  [ -n "$2" ] || { echo "expected a timestamp" >&2; return 1; }
  end=$(date -d "$2" +%s%3N) && echo $(((end - $1 + 500) / 1000))
}

boot_id() { kubectl get node "$1" -o 'jsonpath={.status.nodeInfo.bootID}'; }

has_rebooted() { # NODE OLD_BOOT_ID
  local boot
  boot=$(boot_id "$1") && [ "$boot" != "$2" ]
}

set_fencing() { kubectl patch clusterconfig cluster --type=merge -p "{\"spec\": {\"fencing\": $1}}"; } # true|false

# is_disarmed NODE: no process has its watchdog open.
is_disarmed() { prints '' vm "$1" run 'find /proc/[0-9]*/fd -lname "/dev/watchdog*" 2>/dev/null; true'; }

# is_armed NODE: its watchdog runs, and all other nodes are its witnesses.
is_armed() { vm "$1" run 'pintle status | grep "fencing .*armed, timeout .* 4 witnesses respond"'; }

# fenced_at NODE: prints when Pintle gave it the taint, or nothing.
fenced_at() { kubectl get node "$1" -o 'jsonpath={.spec.taints[?(@.key=="node.kubernetes.io/out-of-service")].timeAdded}'; }

# Prints the ID of each container of each running pod.
containers() {
  kubectl get pods --field-selector status.phase=Running \
    -o 'jsonpath={range .items[*]}{.metadata.name} {.status.containerStatuses[*].containerID} {.status.containerStatuses[*].restartCount}{"\n"}{end}'
}

# The next release is the binary under test with this at its end.
release_mark='next release'

# Prints how many machines run the next release.
upgraded_machines() {
  local dir name
  {
    for dir in ${RUN_DIRS//:/ }; do tail -c ${#release_mark} "/proc/$(head -n 1 "$dir/pintle.lock")/exe" && echo; done
    for name in vm1 vm2; do vm $name run "tail -c ${#release_mark} /proc/\$(head -n 1 /run/pintle/pintle.lock)/exe | tr -cd 'a-z '"; done
  } | awk -v mark="$release_mark" '$0 == mark {count++} END {print count + 0}'
}

upgrade() {
  mkdir release
  cp "$(command -v pintle)" release/pintle
  printf %s "$release_mark" >>release/pintle
  (cd release && sha256sum pintle >SHA256SUMS)
  prints 0 upgraded_machines
  pintle upgrade --timeout 5m "$HOME/release/pintle"
  pintle upgrade --timeout 5m --finalize
  prints 5 upgraded_machines
}

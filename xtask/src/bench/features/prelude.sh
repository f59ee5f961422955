# shellcheck shell=bash
# The functions of the scripts in rows.yaml. A script runs in a directory that lasts for its trial, with these variables:
#
#   NS, N, I       the namespace, the size, and the index of a loop
#   KUBECONFIG     the administrator's
#   SERVER         the directory of Pintle's server, with `data` and `log`; MACHINES has those of all nodes
#   NODE_PID       the process of Pintle's last node
unset BASH_ENV
export GOGC=1000 RESTIC_REPOSITORY=repository RESTIC_CACHE_DIR=cache RESTIC_PASSWORD=benchmark

# within CGROUP COMMAND...
within() (
    echo $BASHPID >"$1/cgroup.procs"
    shift
    exec "$@"
)

# A command on the server. Its CPU time counts.
pintle() { within "$SERVER_CGROUP" "$BINARY" "$@" --data-dir "$SERVER/data" --run-dir "$SERVER/run"; }

# A load generator in a plain tool's script. Its CPU time does not count.
unmeasured() { within "$CLIENT_CGROUP" "$@"; }

k() { kubectl --namespace "$NS" "$@"; }

# Repeats a command until it succeeds. The script's timeout ends that.
retry() { until "$@" >/dev/null 2>&1; do sleep 0.01; done; }

# exits STATUS COMMAND...
exits() {
    local expected=$1 status=0
    shift
    "$@" || status=$?
    [ $status = "$expected" ]
}

# Fails unless the standard input is this text.
is() {
    local found
    found=$(cat)
    [ "$found" = "$1" ] || { echo "expected $1, found $found" >&2 && false; }
}

# The directory of the built-in volume of the claim `data`, on the node that has it now.
volume() {
    local name machine
    name=$(k get pvc data -o 'jsonpath={.spec.volumeName}')
    for machine in ${MACHINES//:/ }; do
        if [ -d "$machine/data/volumes/$name/data" ]; then echo "$machine/data/volumes/$name"; fi
    done
}

# files KIB: gives that volume N files of random data, 100 to a directory, and links to it as `volume`.
files() {
    local first
    ln -s "$(volume)" volume
    for ((first = 0; first < N; first += 100)); do
        mkdir "volume/data/$first"
        head -c $((100 * $1))K /dev/urandom | split -d -b "$1K" - "volume/data/$first/"
    done
    sync -f volume/data
}

# memory FIELD: a field of the last node's /proc/PID/status, in KiB.
memory() { awk -v field="$1:" '$1 == field {print $2}' "/proc/$NODE_PID/status"; }

# The longest time for which the server has frozen a pod to copy its volume, in seconds.
longest_freeze() {
    grep 'copied a volume in use' "$SERVER/log" | grep -o 'frozen=[^ ]*' |
        sed 's/frozen=//; s/ms/e-3/; s/µs/e-6/; s/s//' | sort -g | tail -n 1
}

# routes NEXT_HOP COUNT: whether the router has so many routes via that address.
routes() { [ "$(nsenter --net="$ROUTER_NETNS" ip route show root 198.19.0.0/16 | grep -c "via $1 ")" = "$2" ]; }

# The network namespace of the pod `main`.
pod_netns() { echo /run/netns/cni-pintle-*-"$(k get pod main -o 'jsonpath={.metadata.uid}')"; }

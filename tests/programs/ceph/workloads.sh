# The checks of the database and of the shared volume in workloads.yaml.
# shellcheck shell=bash

sql() { kubectl exec writer -- psql --quiet --no-align --tuples-only --command "$1"; }

# Prints TIMESTAMP ID SERVER_START for each commit that the writer has seen acknowledged.
commits() { kubectl logs writer --timestamps | awk '$2 == "committed" {print $1, $3, $4}'; }

# Prints how many connections the writer has committed through.
connections() { kubectl logs writer | awk '$1 == "committed" && !seen[$3, $4]++ {count++} END {print count + 0}'; }

server_start() { sql 'SELECT extract(epoch FROM pg_postmaster_start_time())'; }

commits_of() { commits | awk -v start="$1" '$3 "" == start ""'; } # SERVER_START

has_commits() { (($(commits_of "$1" | wc -l) >= $2)); } # SERVER_START COUNT

# await_database NODE: PostgreSQL runs there on the kernel's RBD client, and commits 50 further rows.
await_database() {
  local start
  eventually prints "$1 True" kubectl get pod db-0 -o 'jsonpath={.spec.nodeName} {.status.conditions[?(@.type=="Ready")].status}'
  eventually server_start
  start=$(server_start)
  eventually has_commits "$start" $(($(commits_of "$start" | wc -l) + 50))
  prints "$1 true" kubectl get volumeattachments \
    -o 'jsonpath={range .items[?(@.spec.source.persistentVolumeName=="db")]}{.spec.nodeName} {.status.attached}{end}'
  kubectl exec db-0 -- grep -E '^/dev/rbd[0-9]+ /var/lib/postgresql/data ext4 rw' /proc/mounts
}

# database_logged PATTERN: the running server has logged this.
database_logged() { kubectl logs db-0 | grep "$1"; }

# seconds_until_resumed MILLISECONDS: from then until the first commit of the running server.
seconds_until_resumed() { seconds_between "$1" "$(commits_of "$(server_start)" | awk 'NR == 1 {print $1}')"; }

# check_rows OCCASION: the table has each row whose commit was acknowledged. IDs are random, so no later row can stand in for a lost one.
check_rows() {
  local count missing
  commits | cut -d ' ' -f 2 | sort >committed || return
  sql 'SELECT id FROM writes' | sort >stored || return
  count=$(wc -l <committed) missing=$(comm -23 committed stored | wc -l)
  ((count > 0 && missing == 0)) || { echo "$missing of $count committed rows are missing after $1"; return 1; }
  result "all $count committed rows are there after $1"
}

# reboot_database OCCASION: reboots vm1, where PostgreSQL must shut down before its volume goes, and start again.
reboot_database() {
  local boot began seconds
  boot=$(boot_id vm1)
  began=$(vm vm1 reboot)
  eventually has_rebooted vm1 "$boot"
  await_database vm1
  database_logged 'database system was shut down at'
  seconds=$(seconds_until_resumed "$began")
  result "writes resumed $seconds s after the $1 began"
  check_rows "the $1"
  share_files "$1"
}

# in_share NODE SCRIPT: runs it in the shared volume, as that node mounts it.
in_share() {
  local pod
  pod=$(kubectl get pods -l app=share --field-selector "spec.nodeName=$1" -o name) &&
    kubectl exec "$pod" -- sh -ec "cd /share; $2"
}

# share_files OCCASION: each VM writes a file to CephFS, and then both read all files that were written so far.
share_files() {
  local name file
  for name in vm1 vm2; do
    file=${1// /-}-$name
    eventually in_share $name 'grep " /share ceph rw" /proc/mounts'
    in_share $name "head -c 300000 /dev/urandom >/dev/shm/file; dd if=/dev/shm/file of=$file bs=100000 conv=fsync status=none
      sha256sum </dev/shm/file" | sed "s/-\$/$file/" >>shared.sums
  done
  for name in vm1 vm2; do
    prints "$(<shared.sums)" in_share $name "sha256sum $(cut -d ' ' -f 3 shared.sums | xargs)"
  done
  result "vm1 and vm2 both read all $(wc -l <shared.sums) shared files after the $1"
}

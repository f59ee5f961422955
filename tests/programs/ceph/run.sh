# PostgreSQL on Ceph's RBD keeps its rows through an upgrade, a reboot and a power loss, and two nodes share CephFS.
# shellcheck shell=bash source-path=SCRIPTDIR
. "$SOURCE/../lib.sh"
. "$SOURCE/machines.sh"
. "$SOURCE/storage.sh"
. "$SOURCE/workloads.sh"
eventually_seconds=600

step "three monitors form a quorum at their ClusterIPs"
start_monitors

step "three OSDs start on block claims"
start_osds

step "the pools, the MDS and the CSI drivers start"
create_volumes
start_drivers

step "PostgreSQL commits to an RBD image that the kernel of vm1 maps"
kubectl cordon vm2
template workloads.yaml | kubectl apply -f -
await_database vm1
kubectl uncordon vm2
check_rows "the start"

step "vm1 and vm2 share a ReadWriteMany volume"
share_files start

step "an upgrade restarts no container"
set_fencing true
eventually is_armed vm1
containers | tee containers.before | grep "^db-0 .*://"
upgrade
containers | diff containers.before -
await_database vm1
prints 1 connections
check_rows "the upgrade"
share_files upgrade

step "without fencing, the same pod starts again after a reboot of vm1"
set_fencing false
eventually is_disarmed vm1
pod=$(kubectl get pod db-0 -o 'jsonpath={.metadata.uid}')
reboot_database "reboot without fencing"
prints "$pod" kubectl get pod db-0 -o 'jsonpath={.metadata.uid}'

step "with fencing, the watchdog lets a shutdown of vm1 finish"
set_fencing true
eventually is_armed vm1
# A boot may take longer than the time to fence.
kubectl cordon vm2
reboot_database "reboot with fencing"
kubectl uncordon vm2

step "vm1 loses power and is fenced, and PostgreSQL recovers on vm2"
eventually is_armed vm1
prints '' fenced_at vm1
began=$(vm vm1 power-off)
await_database vm2
database_logged 'database system was not properly shut down'
seconds=$(seconds_between "$began" "$(fenced_at vm1)")
result "vm1 was fenced $seconds s after the power loss"
seconds=$(seconds_until_resumed "$began")
result "writes resumed $seconds s after the power loss (target: 60 s)"
check_rows "the power loss"

step "vm1 returns, loses its taint and releases the image"
vm vm1 power-on >/dev/null
eventually prints '' kubectl get node vm1 -o 'jsonpath={.spec.taints}'
eventually has_released_image vm1
share_files return

step "a drain moves PostgreSQL back to vm1"
kubectl drain vm2 --ignore-daemonsets --timeout=10m
await_database vm1
database_logged 'database system was shut down at'
eventually has_released_image vm2
check_rows "the drain"

step "the check of the rows notices a missing one"
sql "DELETE FROM writes WHERE id = '$(head -n 1 committed)'"
fails_with '^1 of [0-9]+ committed rows' check_rows "the deletion"

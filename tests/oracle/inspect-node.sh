#!/bin/sh
# Prints what a privileged node agent sees of a later pod and can do to it, as lines of `NAME: VALUE`. The arguments are
# that pod's UID and container ID. /plain, /read-only, /slave and /shared are mounts of /var/lib/kubelet/pods.
uid=$1 id=${2#*://}
for mount in plain read-only slave shared; do
    for file in empty-dir/disk/file empty-dir/memory/file configmap/map/colour secret/secret/password; do
        echo "pods.$mount.$file: $(cat "/$mount/$uid/volumes/kubernetes.io~$file" 2>/dev/null)"
    done
done
disk=/shared/$uid/volumes/kubernetes.io~empty-dir/disk
echo "pods.mode: $(stat -c '%A %u:%g' "$disk")"
for entry in etc-hosts containers/c; do
    echo "pods.has.$entry: $([ -e "/slave/$uid/$entry" ] && echo yes)"
done

pid=$(grep -ls "ORACLE_POD=$uid" /proc/[0-9]*/environ | cut -d / -f 3 | sort -n | head -n 1)
mkdir "$disk/hot" && mount -t tmpfs none "$disk/hot" && echo plugged >"$disk/hot/file"
echo "hot-plug: $(cat "/proc/$pid/root/disk/hot/file")"
umount "$disk/hot"

# The flags of the host's mounts that hold the container's.
for point in / /memory; do
    device=$(awk -v at=$point '$5 == at { print $3 }' "/proc/$pid/mountinfo")
    echo "host-mount.$point: $(awk -v device="$device" '$3 == device { sub(/,relatime/, "", $6); print $6; exit }' /proc/1/mountinfo)"
done

cgroup=$(sed -n 's/^0:://p' "/proc/$pid/cgroup")
echo "cgroup.ends-with-id: $(echo "$cgroup" | grep -c "/$id\$")"
# Without these controllers, the stock kubelet creates no cgroups for pods.
if grep -qw memory /sys/fs/cgroup/cgroup.controllers; then
    echo "cgroup.path: $(echo "$cgroup" | sed "s/.*kubepods/kubepods/; s/$uid/UID/")"
fi
echo "cgroup.programs: $(bpftool cgroup show "/sys/fs/cgroup$cgroup" | awk 'NR > 1 { print $2, $3 }' | xargs)"

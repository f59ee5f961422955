# `iscsi` volumes on tgt, with open-iscsi and multipathd. Sourced by guest.sh.

prefix=iqn.2026-01.io.pintle.test
password=twelve-letters

boot_1() {
    check tools-are-hidden mv /usr/sbin/{iscsiadm,multipath} .
    install_node pintle_*.deb
    check secret-is-created kubectl create secret generic chap \
        --from-literal={node.session,discovery.sendtargets}.auth.{username=user,password=$password}
    pod files "{name: v, persistentVolumeClaim: {claimName: files}}" >pod-files.yaml
    { volume files Filesystem "lun: 1, fsType: xfs, $chap" && cat pod-files.yaml; } >files.yaml
    check claim-is-created create files.yaml
    within 60 missing-iscsiadm-is-explained warned files 'iscsiadm is not installed on the node; hint: install open-iscsi'
    check target-starts start_target
    shared_session
    refusals
    check logs-are-read eval '(journalctl --unit pintle && kubectl get events -A && cat /var/lib/pintle/agent/mounts/*.json) >logs'
    verify password-is-not-logged eval "! grep $password logs"
    crash
    multipath
}

chap="targetPortal: 127.0.0.1, iqn: '$prefix:chap', chapAuthSession: true, chapAuthDiscovery: true, secretRef: {name: chap}"

shared_session() {
    {
        volume raw Block "lun: 2, $chap"
        pod raw "{name: v, persistentVolumeClaim: {claimName: raw}}" 'volumeDevices: [{name: v, devicePath: /dev/v}]'
        pod reader1 "{name: v, iscsi: {lun: 3, readOnly: true, $chap}}"
        pod reader2 "{name: v, iscsi: {lun: 3, readOnly: true, $chap}}"
    } >shared.yaml
    check pods-are-created create shared.yaml
    check pods-start ready files raw reader1 reader2
    verify luns-share-a-session prints '1 3' counts
    verify blank-lun-is-formatted inside files 'grep " /v xfs rw" /proc/mounts; echo kept >/v/file'
    verify fsgroup-is-applied prints 2000 inside files 'stat -c %g /v'
    verify block-volume-takes-writes inside raw 'echo raw | dd of=/dev/v conv=fsync'
    verify block-data-reaches-the-target prints raw head -c 3 lun2
    verify existing-data-is-read-only prints old inside reader1 'cat /v/file; ! touch /v/x'
    verify volumes-are-attached prints 'true true' get volumeattachments '{.items[*].status.attached}'
    check pods-are-deleted kubectl delete pod raw reader1
    within 60 other-luns-stay prints '1 2' counts
    verify other-reader-stays prints old inside reader2 'dd if=/v/file iflag=direct status=none'
}

refusals() {
    {
        pod guest "{name: v, iscsi: {targetPortal: 127.0.0.1, iqn: '$prefix:chap', lun: 2}}"
        pod absent "{name: v, iscsi: {lun: 9, $chap}}"
        pod table "{name: v, iscsi: {lun: 4, $chap}}"
        pod blank "{name: v, iscsi: {lun: 5, readOnly: true, $chap}}"
    } >refused.yaml
    check refused-pods-are-created create refused.yaml
    within 60 session-needs-its-credentials warned guest 'other CHAP credentials'
    within 60 absent-lun-is-explained warned absent 'the target has no LUN 9'
    within 60 partitioned-lun-is-not-formatted warned table 'has a dos partition table'
    within 60 read-only-lun-is-not-formatted warned blank 'cannot mount unformatted disk'
    check refused-pods-are-deleted kubectl delete -f refused.yaml
    within 60 refused-luns-are-removed prints '1 2' counts
}

crash() {
    local pid
    pid=$(systemctl show -P MainPID pintle)
    check node-is-killed kill -9 "$pid"
    within 120 node-returns restarted "$pid" || abort
    within 60 volume-outlives-the-agent prints kept inside files 'cat /v/file'
    check last-pods-are-deleted kubectl delete pod files reader2
    within 60 session-ends-with-its-last-lun prints '0 0' counts
    verify credentials-are-removed eval "! grep -r $password /etc/iscsi /var/lib/iscsi"
    verify host-records-are-unchanged eval 'host_records | diff records -'
    verify read-only-lun-is-unchanged md5sum -c lun3.md5
    within 60 volumes-are-detached prints '' get volumeattachments '{.items[*].metadata.name}'
    check pod-is-created-again create pod-files.yaml
    check pod-starts-again ready files
    verify data-is-kept prints kept inside files 'cat /v/file'
}

# The target admits one initiator, and the first portal is down.
multipath() {
    check multipathd-starts start_multipathd
    pod paths "{name: v, iscsi: {targetPortal: '127.0.0.1:3299', portals: [127.0.0.1, '[::1]:3260'], iqn: '$prefix:acl', lun: 1,
        initiatorName: '$prefix:pod', iscsiInterface: custom}}" >paths.yaml
    check multipath-pod-is-created create paths.yaml
    check multipath-pod-starts ready paths
    within 60 each-portal-has-a-session prints '3 3' counts
    verify multipath-device-is-mounted inside paths 'grep -E "^/dev/(mapper/|dm-).* /v ext4 rw" /proc/mounts'
    verify interface-is-copied eval "cat /var/lib/iscsi/ifaces/pintle-* | grep 'iface.mtu = 1400'"
    within 60 status-names-the-missing-path status_has 'iscsi paths +degraded .*127.0.0.1:3299'
    check portal-returns tgt portal new --param portal=127.0.0.1:3299
    within 180 missing-path-is-added prints '4 4' counts
    within 60 status-has-no-missing-path eval 'pintle status >status && ! grep -E "iscsi paths +degraded" status'
    check all-pods-are-deleted kubectl delete pod paths files
    within 60 all-sessions-end prints '0 0' counts
    within 10 interface-is-removed prints custom ls /var/lib/iscsi/ifaces
    within 10 no-record-is-left prints '' ls /var/lib/pintle/agent/mounts
}

# Prints the numbers of sessions and of disks.
counts() { echo "$(find /sys/class/iscsi_session -mindepth 1 | wc -l) $(find /sys/block -name 'sd*' | wc -l)"; }
warned() { kubectl get events --field-selector "involvedObject.name=$1" | grep -F "$2"; } # POD TEXT

pod() { # NAME VOLUME [USE]
    local use='volumeMounts: [{name: v, mountPath: /v}]'
    cat <<END
---
apiVersion: v1
kind: Pod
metadata: {name: $1}
spec:
  nodeName: vm
  terminationGracePeriodSeconds: 0
  automountServiceAccountToken: false
  securityContext: {fsGroup: 2000}
  volumes: [$2]
  containers: [{name: app, image: "busybox:1.36", command: [sleep, "3600"], ${3:-$use}}]
END
}

volume() { # NAME MODE SOURCE
    cat <<END
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: $1}
spec: {capacity: {storage: 1Mi}, accessModes: [ReadWriteOnce], volumeMode: $2, iscsi: {$3}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: $1}
spec: {volumeName: $1, storageClassName: "", accessModes: [ReadWriteOnce], volumeMode: $2, resources: {requests: {storage: 1Mi}}}
END
}

host_records() {
    iscsiadm -m discoverydb -t st -p 127.0.0.1 -o show -S && iscsiadm -m node -T "$prefix:chap" -p 127.0.0.1:3260,1 -o show -S
}

tgt() { tgtadm --lld iscsi --mode "$1" --op "${@:2}"; }

start_target() (
    set -e
    modprobe -a iscsi_tcp sd_mod
    systemctl start iscsid tgt
    truncate -s 320M lun1
    truncate -s 16M lun{2..6}
    mkdir old && echo old >old/file
    mkfs.ext4 -q -d old lun3
    md5sum lun3 >lun3.md5
    printf 'n\np\n1\n\n\nw\n' | busybox fdisk lun4 || true
    until tgt target new --tid 1 -T "$prefix:chap"; do sleep 1; done
    for lun in {1..5}; do tgt logicalunit new --tid 1 --lun "$lun" -b "/vm/lun$lun"; done
    tgt target bind --tid 1 -I ALL
    tgt account new --user user --password "$password"
    tgt account bind --tid 1 --user user
    tgt account bind --user user
    tgt target new --tid 2 -T "$prefix:acl"
    tgt logicalunit new --tid 2 --lun 1 -b /vm/lun6
    tgt target bind --tid 2 --initiator-name "$prefix:pod"
    ./iscsiadm -m iface -I custom -o new
    ./iscsiadm -m iface -I custom -o update -n iface.mtu -v 1400
    ./iscsiadm -m discoverydb -t st -p 127.0.0.1 -o new
    ./iscsiadm -m node -T "$prefix:chap" -p 127.0.0.1:3260,1 -o new
    PATH=$PATH:/vm host_records >records
    mv iscsiadm /usr/sbin
)

start_multipathd() (
    set -e
    tgt account unbind --user user
    mv multipath /sbin
    modprobe -a dm-multipath dm-service-time
    printf 'defaults {\n find_multipaths yes\n}\n' >/etc/multipath.conf
    systemctl start multipathd
)

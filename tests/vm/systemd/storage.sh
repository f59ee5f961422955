# Snapshots by reflink, and `nfs` volumes on the kernel's NFS server. Sourced by guest.sh.

volumes=/var/lib/pintle/volumes

boot_1() {
    mkdir -p $volumes
    truncate -s 400M xfs.img
    check xfs-is-created mkfs.xfs -q -m reflink=1 xfs.img
    check xfs-mounts mount -o loop,prjquota xfs.img $volumes
    install_node pintle_*.deb
    reflinks
    nfs
}

reflinks() {
    check writer-is-created create tests/manifests/snapshot-source.yaml
    check writer-starts ready writer
    local before
    before=$(used_mib)
    check copies-are-created create tests/manifests/snapshot-copies.yaml
    within 90 copies-show-one-moment prints Succeeded get pod/reader '{.status.phase}' || abort
    verify snapshot-says-reflink prints reflink get volumesnapshot/first '{.metadata.annotations.local\.pintle\.io/copy-method}'
    verify copies-have-quotas prints $'/restored is limited\n/cloned is limited' logged reader '^/.* is limited'
    rm $volumes/*/data/more
    within 10 copies-share-their-blocks eval '(($(used_mib) - before < 16))'
    verify writer-is-thawed prints 0 pod_values writer cgroup.freeze
    journalctl --unit pintle | grep 'copied a volume in use'
    check copies-are-deleted kubectl delete pod,pvc,volumesnapshot --all
    within 60 no-data-is-left prints '' ls $volumes
}

nfs() {
    check nfs-server-starts start_nfs_server
    check nfs-pods-are-created create storage.yaml
    within 90 nfs-4-takes-writes grep -c . /srv/shared/log || abort
    check nfs-pods-start ready nfs-claim nfs-inline
    verify nfs-mount-options-apply inside nfs-claim 'grep " /v3 nfs .*vers=3" /proc/mounts; grep " /v4 nfs4 " /proc/mounts'
    verify nfs-3-takes-writes inside nfs-claim 'echo three >/v3/shared/three'
    verify nfs-keeps-the-owner-and-ignores-fsgroup prints $'1000:1000\n0:0' stat -c %u:%g /srv/shared/three /srv/shared
    verify nfs-is-shared-read-only-by-subpath prints three inside nfs-inline 'cat /data/three; ! touch /data/x'
    within 60 nfs-refusal-is-explained eval '{ pintle why pod/nfs-absent || true; } | grep mount.nfs'

    check nfs-server-stops rpc.nfsd 0
    check node-restarts-while-nfs-hangs timeout 120 systemctl restart pintle
    local lines
    lines=$(wc -l </srv/shared/log)
    check nfs-server-returns rpc.nfsd --grace-time 10 --lease-time 10 2
    within 120 nfs-writes-resume eval '(($(wc -l </srv/shared/log) > lines))'
    verify nfs-pod-was-not-restarted prints 0 get pod/nfs-claim '{.status.containerStatuses[0].restartCount}'
    check nfs-pods-are-deleted kubectl delete --timeout=90s -f storage.yaml
    verify nfs-is-unmounted eval '! grep -E " nfs4? " /proc/mounts'
    verify nfs-data-is-kept grep three /srv/shared/three
}

used_mib() { sync -f $volumes && df -m --output=used $volumes | tail -n 1; }

start_nfs_server() (
    set -e
    mkdir -m 777 /srv/shared
    echo '/srv 127.0.0.1(rw,no_subtree_check,fsid=1)' >/etc/exports
    printf '[nfsd]\ngrace-time=10\nlease-time=10\n' >>/etc/nfs.conf
    systemctl start rpcbind nfs-server
)

# The .deb and the tarball: installation, shutdown, removal and volume quotas. Sourced by guest.sh.

boot_1() {
    check checksums-match sha256sum --check SHA256SUMS
    check package-installs dpkg --install pintle_*.deb
    check install-starts-nothing units_are inactive inactive
    check completions-and-man-pages ls /usr/share/{bash-completion/completions/pintle,zsh/vendor-completions/_pintle} \
        /usr/share/fish/vendor_completions.d/pintle.fish /usr/share/man/man1/pintle{,-up,-agent,-snapshot-save}.1.gz
    check failed-join-is-reported join_fails
    check failed-join-enables-nothing eval '! systemctl is-enabled pintle-agent'
    check starts-with-the-example-config timeout 400 pintle up --systemd --load-balancer-range 198.18.0.240/29
    check api-reports-the-commit api_reports_the_commit
    check image-imports pintle image import images/{nginx-1.27,busybox-1.36}.tar
    check web-applies kubectl apply --validate=false -f tests/manifests/web.yaml
    eventually web-reachable web_reachable
    identity >identity

    # dpkg runs the same steps for a reinstallation as for an upgrade.
    echo 'maxPods: 77' >>/etc/pintle/config.yaml
    local before server
    before=$(pods) server=$(systemctl show -P MainPID pintle)
    request_until /run/upgraded >requests 2>&1 &
    check package-upgrades dpkg --install pintle_*.deb
    eventually upgrade-restarts-the-server restarted "$server"
    eventually edited-config-is-kept-and-read prints 77 get node/vm '{.status.capacity.pods}'
    eventually web-reachable-after-upgrade web_reachable
    touch /run/upgraded && wait
    check upgrade-leaves-pods-untouched prints "$before" pods
    check upgrade-loses-no-request prints ok sort -u requests

    # PostgreSQL's volume is on the root file system, which has no project quotas.
    check postgres-imports pintle image import images/postgres-15.tar
    check postgres-applies kubectl apply --validate=false -f tests/manifests/postgres.yaml
    eventually postgres-commits commits_exceed 4
    eventually unenforced-size-is-reported event_exists VolumeSizeNotEnforced data-postgres-0

    check db-applies kubectl apply --validate=false -f tests/manifests/shutdown.yaml
    eventually db-starts prints start cat /srv/db
    # Units stop in reverse order, so this one sees what Pintle leaves for systemd to wait for.
    check witness-starts systemd-run --remain-after-exit -p Before=pintle.service \
        -p 'ExecStop=-/bin/sh -c "busybox pidof nginx pintle-shim >/vm/survivors"' true
}

boot_2() {
    local acknowledged
    acknowledged=$(wc -l </srv/acknowledged)
    eventually starts-at-boot units_are active inactive
    eventually web-reachable-after-reboot web_reachable
    eventually reboot-stops-pods-gracefully prints 'start hook term clean start' paste -sd ' ' /srv/db
    check reboot-waits-for-no-shim prints '' cat survivors
    check reboot-keeps-the-flags prints 198.18.0.240/29 get clusterconfig/cluster '{.spec.loadBalancerRanges[0]}'
    check reboot-keeps-the-cluster prints "$(<identity)" identity

    eventually postgres-commits-after-reboot commits_exceed "$((acknowledged + 2))"
    eventually reboot-keeps-every-committed-row rows_are_kept
    check writer-stops kubectl delete pod writer

    check package-removes dpkg --remove pintle
    check removal-stops-the-units units_are inactive inactive
    eventually removal-cleans-the-host prints '' leftovers
    check removal-keeps-the-config grep -x 'maxPods: 77' /etc/pintle/config.yaml
    check package-purges dpkg --purge pintle
    check purge-deletes-the-config test ! -e /etc/pintle/config.yaml

    # The same objects and images come back, so removal kept the data.
    check tarball-installs timeout 600 sh install.sh pintle-*.tar.gz
    check install-script-enables-the-unit systemctl is-enabled pintle
    check install-script-runs-again timeout 600 sh install.sh pintle-*.tar.gz
    eventually web-reachable-from-the-kept-data web_reachable
    check removal-keeps-the-cluster prints "$(<identity)" identity
    eventually removal-keeps-every-committed-row rows_are_kept

    check postgres-is-deleted kubectl delete statefulset/postgres pvc/data-postgres-0
    eventually postgres-volume-is-deleted no_volumes
    project_quota xfs -f
    project_quota ext4 -F -I 256 -O quota,project
    late_quota
}

# Quotas are enabled on a disk that already has data.
late_quota() {
    local volumes=/var/lib/pintle/volumes
    check disk-mounts-without-quotas mount -o loop xfs.img $volumes
    check unlimited-claims-apply kubectl apply --validate=false -f tests/manifests/quota.yaml
    eventually unlimited-claim-takes-6-mib fill a/first 6
    check unlimited-pod-is-deleted kubectl delete pod quota
    check disk-unmounts umount $volumes
    check disk-mounts-with-quotas mount -o loop,prjquota xfs.img $volumes
    check limited-pod-applies kubectl apply --validate=false -f tests/manifests/quota.yaml
    eventually limited-claim-takes-1-mib fill a/second 1
    check earlier-files-count is_full a/second 6
}

# Two claims of 8 MiB on a disk with project quotas.
project_quota() { # FILE_SYSTEM MKFS_OPTION...
    local fs=$1 volumes=/var/lib/pintle/volumes
    truncate -s 320M "$fs.img"
    check "$fs-is-created" "mkfs.$fs" -q "${@:2}" "$fs.img"
    check "$fs-mounts" mount -o loop,prjquota "$fs.img" $volumes
    check "$fs-claims-apply" kubectl apply --validate=false -f tests/manifests/quota.yaml
    eventually "$fs-takes-6-mib" fill a/first 6
    check "$fs-refuses-12-mib" is_full a/second 6
    check "$fs-limits-each-claim-separately" fill b/first 6
    check "$fs-usage-is-reported" usage_is b 6
    check "$fs-claim-expands" kubectl patch pvc a -p '{"spec":{"resources":{"requests":{"storage":"16Mi"}}}}'
    eventually "$fs-claim-has-grown" prints 16Mi get pvc/a '{.status.capacity.storage}'
    check "$fs-takes-12-mib" fill a/second 6
    check "$fs-refuses-18-mib" is_full a/third 6
    check "$fs-is-not-reported-as-unenforced" eval '! event_exists VolumeSizeNotEnforced a'
    check "$fs-claims-are-deleted" kubectl delete -f tests/manifests/quota.yaml
    eventually "$fs-volumes-are-deleted" no_volumes
    check "$fs-unmounts" umount $volumes
}

fill() { kubectl exec quota -- dd if=/dev/zero "of=/$1" bs=1M "count=$2" conv=fsync; } # FILE MIB
is_full() { { ! fill "$@"; } 2>&1 | grep -E 'No space left|quota exceeded'; }
no_volumes() { prints '' kubectl get pv -o name && prints '' find /var/lib/pintle/volumes -name 'pvc-*'; }
event_exists() { kubectl get events -o name --field-selector "reason=$1,involvedObject.name=$2" | grep .; }
commits_exceed() { [ "$(wc -l </srv/acknowledged)" -gt "$1" ]; }

usage_is() { # CLAIM MIB
    local bytes
    bytes=$(kubectl get --raw /api/v1/nodes/vm/proxy/metrics | grep -oP "^kubelet_volume_stats_used_bytes.*=\"$1\"} \K.+") &&
        prints "$2" echo $((bytes >> 20))
}

rows_are_kept() {
    sort /srv/acknowledged >/run/expected &&
        kubectl exec postgres-0 -- psql -Atc 'select id from rows' | sort >/run/rows &&
        prints '' comm -23 /run/expected /run/rows
}

identity() { get deployment/web-api '{.metadata.uid}'; }
web_address() { get service/web-api '{.spec.clusterIP}'; }
fetch() { timeout 60 busybox wget -q -O- "http://$1/" | grep nginx:1.27; }
web_reachable() { fetch "$(web_address)" && prints 3 get deployment/web-api '{.status.readyReplicas}'; }

# Changes when a pod is replaced or a container restarted.
pods() {
    get pods '{range .items[*]}{.metadata.uid} {.status.podIP} {.status.containerStatuses[*].restartCount} {end}' &&
        busybox pidof nginx
}

request_until() { # FILE
    local address
    address=$(web_address)
    until [ -e "$1" ]; do
        fetch "$address" >/dev/null && echo ok || echo lost
        sleep 1
    done
}

join_fails() {
    { ! timeout 400 pintle agent --systemd --join 127.0.0.1:1; } 2>&1 | grep 'Pintle is not running' &&
        systemctl reset-failed
}

api_reports_the_commit() {
    local commit
    commit=$(pintle version | grep -oP '^commit \K.+') &&
        kubectl get --raw /version | grep -E "\"gitCommit\": ?\"${commit#unknown}\""
}

leftovers() {
    busybox pidof nginx pintle pintle-shim pintle-sockets
    ip -o link | grep ': pt'
    grep pintle /proc/mounts
    find /usr/bin /sys/fs/{cgroup,bpf} /etc/systemd/system/multi-user.target.wants -maxdepth 1 -name 'pintle*'
}

# The functions that xtask/src/vm/systemd/trial.rs calls. Sourced by guest.sh, and by the other trials, which replace some.

join_cluster() { # ADDRESS SERVER_TOKEN AGENT_TOKEN
    await_host
    join_as_server "$@"
}

last_checks() {
    within 120 docker-still-runs systemctl is-active docker
}

await_host() {
    eventually host-has-a-lease has_lease
    eventually data-disk-is-mounted mountpoint /var/lib/pintle
    check docker-runs systemctl start docker
}

join_as_server() { # ADDRESS TOKEN
    check machine-is-fit pintle check
    PINTLE_TOKEN=$2 check server-joins timeout 900 pintle server --systemd --join "$1"
    check image-imports pintle image import images/busybox-1.36.tar
}

# Waits for everything else, so that Pintle lacks only the missing resources.
await_boot() { # MISSING
    eventually systemd-starts-pintle test -L /run/systemd/units/invocation:pintle.service
    eventually systemd-starts-the-card test -L /run/systemd/units/invocation:ifup@eno1.service
    [[ $* =~ Disk ]] || eventually data-disk-is-mounted mountpoint /var/lib/pintle
    [[ $* =~ Lease|Carrier ]] || eventually host-has-a-lease has_lease
}

# With a reset RTC, systemd would advance the clock to this file's time, and the error would be only seconds.
delete_saved_time() {
    check timesyncd-stops systemctl stop systemd-timesyncd
    check saved-time-is-deleted eval 'rm /var/lib/systemd/timesync/clock && sync /var/lib/systemd/timesync'
}

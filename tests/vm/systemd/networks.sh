# The rows of tests/cluster/topologies.rs that need netkit, bonds, VLANs or WireGuard. Sourced by guest.sh.

boot_1() {
    check package-installs dpkg --install pintle_*.deb
    check modules-load modprobe --all bonding 8021q wireguard
    export PINTLE_BIN=/usr/bin/pintle
    unset KUBECONFIG
    local tests test
    tests=$(./cluster --list topologies::vm:: | sed -n 's/: test$//p')
    check topologies-are-listed test -n "$tests"
    for test in $tests; do
        verify "$test" test_passes ./cluster --ignored --exact "$test"
    done
}

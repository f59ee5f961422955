# Tests of tests/privileged against the installed node: see tests/harness/installed.rs. Sourced by guest.sh.

# Each filter must match one test.
TESTS=(
    conformance::
    debug::ephemeral_containers
    devices::a_pod_gets_its_devices
    image_volumes::an_image_volume_is_read_only
    life_cycle::a_restart_adopts
    local_volumes::a_claim_keeps_its_data
    pod_spec::a_field_that_cannot_be_honoured
    pod_spec::seccomp
    resize::
    starts::
)

boot_1() {
    check package-installs dpkg --install pintle_*.deb
    # The test of devices opens /dev/fuse.
    check fuse-loads modprobe fuse
    export PINTLE_TEST_INSTALLED=1
    local test
    for test in "${TESTS[@]}"; do
        verify "$test" test_passes ./privileged "$test"
    done
}

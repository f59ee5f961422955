# The checks of `cargo xtask vm --arm64`. Sourced by guest.sh, which runs its network checks before `finish_arm64`.
# `page` (in KiB) and `btf` are kernel parameters.
check "pages-have-$page-KiB" grep -m 1 "^KernelPageSize: *$page kB" /proc/self/smaps
echo 0123456789abcdef0123456789abcdef >/etc/machine-id

refused() { # WORD...
    ! pintle up --node-name vm --detach >/tmp/refusal 2>&1 || return 1
    cat /tmp/refusal
    for word; do grep -q "$word" /tmp/refusal || return 1; done
}
mount -t tmpfs hidden /sys/kernel/btf
if [ "$btf" = yes ]; then
    check linux-6.1-without-btf-refused refused CONFIG_DEBUG_INFO_BTF
    umount /sys/kernel/btf
    # Without /sbin/modprobe, the kernel cannot load them again.
    rmmod overlay bridge cls_bpf
    check missing-modules-refused refused CONFIG_OVERLAY_FS CONFIG_BRIDGE CONFIG_NET_CLS_BPF
    modprobe -a overlay bridge cls_bpf
fi

node_described() {
    k get nodes -l kubernetes.io/arch=arm64 -o 'jsonpath={..architecture} {..capacity.cpu} {..systemUUID}' |
        grep -x "arm64 2 $(cat /etc/machine-id)"
}
# A 32-bit program that exits with the sum of two error numbers: of set_tls, which seccomp must allow, and of
# socket(AF_ALG, invalid flags), which it must deny.
arm32_filtered() {
    k exec -i client -- sh <<'END'
busybox xxd -r -p >/call <<HEX
7f454c4601010100 0000000000000000 02002800 01000000 54004000 34000000 00000000 00000005 34002000 0100000000000000
01000000 00000000 00004000 00000000 00010000 00010000 05000000 00000100
057000e3 0f7040e3 000000ef 0040a0e1
2600a0e3 011aa0e3 197100e3 000000ef
040080e0 000060e2 0170a0e3 000000ef
HEX
chmod +x /call; /call; code=$?; echo "exit code $code"; [ $code = 1 ]
END
}
memory_hint() { pintle status | grep cgroup_enable=memory; }
memory_limited() { k get pod memory-hog -o yaml | grep 'reason: OOMKilled'; }
usage_reported() { k get --raw /api/v1/nodes/vm/proxy/metrics/resource | grep '^container_memory_working_set_bytes{.*} [1-9]'; }

finish_arm64() {
    awk '/^Name:/ { name = $2 } /^RssAnon:/ && name ~ /pintle|shim/ { print "vm: memory of", name, $2, $3 }' /proc/[0-9]*/status
    check node-described node_described
    check arm32-filtered arm32_filtered
    check usage-reported usage_reported
    if grep -q cgroup_disable=memory /proc/cmdline; then
        check disabled-memory-cgroup-explained memory_hint
    fi
    sed '/^---/q' /vm/limits.yaml | k apply -f -
    check memory-limit-enforced memory_limited
    finish
}

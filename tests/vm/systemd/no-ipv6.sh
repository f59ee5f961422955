# A trial on a kernel without IPv6, without rounds. Sourced by guest.sh.
source ./rounds.sh

last_checks() {
    verify kernel-has-no-ipv6 test ! -e /proc/sys/net/ipv6
    # The repair shows that the routes were reconciled while another node's route existed.
    local cidr
    cidr=$(get node/server3 '{.spec.podCIDR}')
    check route-is-deleted ip route delete "$cidr"
    within 120 route-is-repaired eval "ip route show $cidr | grep ."
    check logs-are-read eval '(journalctl --unit pintle && kubectl get events -A && pintle status) >logs'
    verify no-repair-fails eval '! grep -E "os error 9[57]|RepairFailed|repairs +degraded" logs'
}

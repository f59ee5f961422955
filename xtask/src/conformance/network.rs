//! The selection for `--network`: SIG Network's tests outside `[Conformance]`.

/// The groups that test the data path, as a regular expression. The others test cloud firewalls,
/// Ingress controllers, kube-dns and performance.
pub(super) const GROUPS: &str = r"\[sig-network\] (Services|ESIPP|Networking [^I]|NetworkPolicy|Conntrack|KubeProxy|NoSNAT|SCTP|EndpointSlice|DNS should|\[Feature:IPv6DualStack)";

/// Part of the names of the tests that need a dual-stack cluster.
pub(super) const DUAL_STACK: &str = "[Feature:IPv6DualStack";

/// The tests that cannot run here, by parts of their names, with the reason.
const EXCLUDED: [(&[&str], &str); 9] = [
    (
        &["should provide Internet connection"],
        "needs the Internet",
    ),
    (
        &[
            "[Provider:GCE]",
            "standard-tier load balancer",
            "internal type load balancer",
            "LB health check interval",
            "load balancer cleanup finalizer",
        ],
        "needs a cloud provider",
    ),
    (
        &["should handle updates to ExternalTrafficPolicy"],
        "expects node addresses in 10.0.0.0/8, as on GCE",
    ),
    (
        &["[Feature:SCTPConnectivity]"],
        "SCTP: loads the kernel module; Pintle has no SCTP Services",
    ),
    (
        &["[Feature:SCTP]"],
        "SCTP: inspects kernel modules or iptables rules in the mount namespace of PID 1",
    ),
    (
        &[
            "should check kube-proxy urls",
            "should recreate its iptables rules",
            "should set TCP CLOSE_WAIT timeout",
        ],
        "inspects kube-proxy's ports, iptables rules or netfilter's conntrack table",
    ),
    (
        &["should work after restarting"],
        "deletes the pods of kube-proxy or kube-apiserver",
    ),
    (
        &[
            "should support configurable pod resolv.conf",
            "connection reset issue #74839",
        ],
        "needs an image that Debian's sources do not provide",
    ),
    (
        &["pod-Service(hostNetwork): udp"],
        "skips itself on every cluster",
    ),
];

pub(super) fn reason_not_to_run(test: &str) -> Option<&'static str> {
    let mut excluded = EXCLUDED.iter();
    let found = excluded.find(|(parts, _)| parts.iter().any(|part| test.contains(part)));
    found.map(|(_, reason)| *reason)
}

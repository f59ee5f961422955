//! What the kernel gives the data path, as lines of `pintle status` and `pintle check`.
//!
//! Probes that create anything run in a network namespace of their own. The kernel may load modules for them.

use std::net::Ipv4Addr;

use netlink_packet_route::link::InfoKind;
use pintle_proto::admin::{Check, Health};
use pintle_util::error::chain;

use crate::cidr::ClusterCidr;
use crate::netlink::Netlink;
use crate::service::{has_tcx, probe_ending, probe_programs};
use crate::{netns, nft};

pub use pintle_ebpf_abi::OVERLAY_PORT;
pub use pintle_ebpf_abi::link::WIREGUARD_PORT;

fn check(name: &str, health: Health, detail: String, hint: &str) -> Check {
    pintle_view::health::check("data path", name, health, detail, hint)
}

/// The lines that both commands have. `has_netkit` is `None` if Pintle connects no pods.
pub(crate) fn features(has_netkit: Option<bool>) -> Vec<Check> {
    let packets = if has_tcx() {
        "programs attached via TCX, alongside any third-party programs"
    } else {
        "programs attached via clsact filters; TCX requires Linux 6.6"
    };
    let mut checks = vec![check("packets", Health::Ok, packets.to_owned(), "")];
    if let Some(has_netkit) = has_netkit {
        let pods = if has_netkit {
            "new pods are connected by netkit"
        } else {
            "new pods are connected by veth; netkit requires Linux 6.10 with CONFIG_NETKIT"
        };
        checks.push(check("pods", Health::Ok, pods.to_owned(), ""));
    }
    checks.push(match probe_ending() {
        Ok(()) => {
            let detail = "aborted when their backend is lost".to_owned();
            check("connections", Health::Ok, detail, "")
        }
        Err(error) => check(
            "connections",
            Health::Degraded,
            format!("hang until the TCP timeout when their backend is lost: {error}"),
            "use a kernel with CONFIG_INET_DIAG_DESTROY",
        ),
    });
    let jit = std::fs::read_to_string("/proc/sys/net/core/bpf_jit_enable");
    if jit.is_ok_and(|jit| jit.trim() == "0") {
        checks.push(check(
            "compiler",
            Health::Degraded,
            "the JIT is disabled, so BPF programs run slowly".to_owned(),
            "sysctl -w net.core.bpf_jit_enable=1",
        ));
    }
    checks
}

/// Probes for a node that need not run. `without_wireguard` is the health of a kernel that lacks it.
pub fn probe(pods: ClusterCidr, connects_pods: bool, without_wireguard: Health) -> Vec<Check> {
    let mut checks = Vec::new();
    if pods.v6.is_some() && !crate::network::has_ipv6() {
        let detail = "the pod CIDR is dual-stack, but the kernel has no IPv6".to_owned();
        checks.push(check(
            "IPv6",
            Health::Failed,
            detail,
            "boot without ipv6.disable=1",
        ));
    }
    let links = || {
        let mut netlink = Netlink::open().map_err(std::io::Error::other)?;
        let has_netkit = has_tcx() && netlink.has_netkit();
        let lines = connects_pods.then(|| modules(&mut netlink, pods, without_wireguard));
        Ok((connects_pods.then_some(has_netkit), lines))
    };
    match netns::create().and_then(|it| netns::within(&it, links)?) {
        Ok((has_netkit, lines)) => {
            checks.extend(features(has_netkit));
            checks.extend(lines.into_iter().flatten());
        }
        Err(error) => checks.push(check(
            "pods",
            Health::Failed,
            format!("failed to create a network namespace: {}", chain(&error)),
            "run outside a container, and check the sysctl user.max_net_namespaces",
        )),
    }
    checks
}

/// Whether the verifier accepts the BPF programs.
pub fn programs(dual_stack: bool) -> Check {
    let Err(error) = probe_programs(dual_stack) else {
        return check(
            "programs",
            Health::Ok,
            "the verifier accepts them".to_owned(),
            "",
        );
    };
    // The verifier's log follows the first line.
    let detail = chain(&error).lines().take(1).collect();
    let hint = "use Linux 6.1 or newer, and let no lockdown or seccomp filter forbid bpf(2)";
    check("programs", Health::Failed, detail, hint)
}

/// Changes the calling thread's network namespace.
fn modules(netlink: &mut Netlink, pods: ClusterCidr, without_wireguard: Health) -> Vec<Check> {
    let line = |name, health, problem: Option<String>, options: &str| match problem {
        Some(detail) => {
            let hint = format!("use a kernel with {options}, and install its modules");
            check(name, health, detail, &hint)
        }
        None => check(name, Health::Ok, "available".to_owned(), ""),
    };
    let nat = nft::install::<Ipv4Addr>("probe", pods.v4, pods.v4, &[]).err();
    let nat = nat.map(|error| format!("pods would reach only the cluster: {error}"));
    let mut lacks = |kind, effect: &str| netlink.lacks_link(kind).then(|| effect.to_owned());
    let vxlan = lacks(
        InfoKind::Vxlan,
        "missing: pods would not reach nodes behind a router",
    );
    let mut checks = vec![
        line(
            "masquerade",
            Health::Degraded,
            nat,
            "CONFIG_NFT_NAT and CONFIG_NFT_MASQ",
        ),
        line("vxlan", Health::Degraded, vxlan, "CONFIG_VXLAN"),
    ];
    if without_wireguard != Health::Ok {
        let effect = "missing: in a cluster with `wireGuard`, pods would reach no other node";
        let problem = lacks(InfoKind::Wireguard, effect);
        checks.push(line(
            "wireguard",
            without_wireguard,
            problem,
            "CONFIG_WIREGUARD",
        ));
    }
    checks
}

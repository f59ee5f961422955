//! Probes for the kernel modules that the pod network needs.
//!
//! A probe is an invalid request. The kernel loads the module to judge it, and has another error if there is none.

use std::path::Path;

use futures_util::StreamExt;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::InfoKind;
use netlink_packet_route::tc::{TcAttribute, TcHandle, TcMessage};
use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_REQUEST, NetlinkMessage};
use rtnetlink::{LinkMessageBuilder, LinkUnspec};

use super::Netlink;
use crate::netns;

/// The modules that the kernel is known to lack, with their options. CNI plugins need only the bridge from Pintle.
pub fn missing_modules(connects_pods: bool, has_tcx: bool) -> Vec<&'static str> {
    let mut missing = Vec::new();
    let Ok(mut netlink) = Netlink::open() else {
        return missing;
    };
    if netlink.lacks_link(InfoKind::Bridge) {
        missing.push("bridge (CONFIG_BRIDGE)");
    }
    if !connects_pods {
        return missing;
    }
    if !(has_tcx && netlink.has_netkit()) && netlink.lacks_link(InfoKind::Veth) {
        missing.push("veth (CONFIG_VETH)");
    }
    let is_loaded = |module| Path::new("/sys/module").join(module).exists();
    if !has_tcx && !["sch_ingress", "cls_bpf"].into_iter().all(is_loaded) {
        missing.extend(missing_for_tc("clsact", "bpf"));
    }
    missing
}

/// A filter needs a real qdisc, so this probe has a network namespace of its own.
fn missing_for_tc(qdisc: &str, filter: &str) -> Option<&'static str> {
    const LOOPBACK: i32 = 1;
    let namespace = netns::create().ok()?;
    let mut netlink = netns::within(&namespace, Netlink::open).ok()?.ok()?;
    let mut lacks = |request: fn(TcMessage) -> RouteNetlinkMessage, kind: &str, minor| {
        let mut message = TcMessage::with_index(LOOPBACK);
        message.header.parent = TcHandle::new(TcHandle::CLSACT.major, minor);
        message.attributes = vec![TcAttribute::Kind(kind.to_owned())];
        let mut message = NetlinkMessage::from(request(message));
        message.header.flags = NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE;
        let responses = netlink.handle.request(message);
        let result = netlink.run("probe for tc", async { Ok(responses?.count().await) });
        let errno = result.err().and_then(|it| it.source.raw_os_error());
        matches!(errno, Some(libc::ENOENT | libc::EOPNOTSUPP))
    };
    if lacks(RouteNetlinkMessage::NewQdisc, qdisc, TcHandle::CLSACT.minor) {
        return Some("sch_ingress (CONFIG_NET_SCH_INGRESS)");
    }
    let new_filter = |mut message: TcMessage| {
        // The protocol: any but zero.
        message.header.info = 1;
        RouteNetlinkMessage::NewFilter(message)
    };
    lacks(new_filter, filter, TcHandle::MIN_INGRESS).then_some("cls_bpf (CONFIG_NET_CLS_BPF)")
}

impl Netlink {
    /// Ethernet drivers refuse a zero address, so they create no link.
    pub(crate) fn lacks_link(&mut self, kind: InfoKind) -> bool {
        let link = LinkMessageBuilder::<LinkUnspec>::new_with_info_kind(kind).address(vec![0; 6]);
        self.add_link("probe for a link type".to_owned(), link.build())
            .is_err_and(|it| it.source.raw_os_error() == Some(libc::EOPNOTSUPP))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probes_tell_known_kinds_from_unknown_ones_and_create_nothing() {
        if pintle_lab::root_or_skip().is_none() {
            return;
        }
        let probe = || {
            let mut netlink = Netlink::open().unwrap();
            let before = netlink.links().unwrap();
            assert!(missing_modules(true, false).is_empty());
            assert!(netlink.lacks_link(InfoKind::Other("unknown".to_owned())));
            assert!(missing_for_tc("unknown", "bpf").unwrap().contains("sch_"));
            assert!(
                missing_for_tc("clsact", "unknown")
                    .unwrap()
                    .contains("cls_")
            );
            assert_eq!(netlink.links().unwrap(), before);
        };
        netns::within(&netns::create().unwrap(), probe).unwrap();
    }
}

//! The BPF responder after its agent has stopped: it answers ARP and NDP until an authentic frame revokes the lease.

use std::collections::BTreeMap;

use aya::maps::{HashMap, Map, MapData};
use pintle_ebpf_abi::Entry;
use pintle_ebpf_abi::announce::{ANNOUNCED, ETHER_TYPE, Lease, Message, REVOKE, Voter};
use pintle_kube_types::external::Reserved;

use super::uplink::{NEAR, ip, link};
use super::*;
use crate::network::announce::{Condition, Fitness, Situation, Speaker};
use crate::service::{Uplink, pins};
use crate::sys::packet::FrameSocket;

const KEY: u8 = 7;

/// Runs a speaker until it holds the address.
async fn claim(bpffs_dir: &Path, address: IpAddr) {
    let fitness = Fitness {
        can_serve: true,
        health: Condition::Holds,
        is_leaving: false,
    };
    let uplink = Uplink::of(NEAR.into());
    let situation = Situation {
        node: &k8s_openapi::api::core::v1::Node::default(),
        has_peers: false,
        has_key: true,
        bgp: &pintle_kube_types::bgp::NodeConfig::default(),
        uplink: uplink.as_ref(),
        reserved: &Reserved::default(),
        services: &BTreeMap::new(),
        slices: &[],
        fitness,
        api: Some((address, fitness)),
    };
    let mut speaker = Speaker::open(bpffs_dir, "0000abcd", [KEY; 16], 1, situation.plan()).unwrap();
    while !speaker.is_settled() {
        speaker.step().await;
    }
    assert_eq!(speaker.problems(), []);
}

/// Whether a client without a neighbour entry learns a MAC address within this time.
fn solicit(client: &Namespace, address: IpAddr) {
    ip(client, format!("neigh flush to {address}"));
    let sent = client.run(move || Probe::socket_for(address)?.send_to(b"", (address, 9)));
    sent.unwrap();
}

fn is_resolved(client: &Namespace, address: IpAddr) -> bool {
    let mut show = std::process::Command::new("ip");
    show.args(["neigh", "show", &address.to_string(), "nud", "reachable"]);
    client.run(move || !show.output().unwrap().stdout.is_empty())
}

fn resolve(client: &Namespace, address: IpAddr) {
    solicit(client, address);
    let wait = Wait::default().until(&address.to_string(), || is_resolved(client, address));
    wait.unwrap();
}

fn revoke(sender: &Namespace, key: u8, [address_0, address_1]: [u64; 2], tenure: u64) {
    let key = u64::from_le_bytes([key; 8]);
    let mut message = Message {
        address_0,
        address_1,
        tenure,
        kind: REVOKE,
        ..Message::default()
    };
    message.tag = Voter {
        key_0: key,
        key_1: key,
        ..Voter::default()
    }
    .tag(&message);
    let frame = [
        &[0xff; 6][..],
        &[2; 6],
        &ETHER_TYPE.to_be_bytes(),
        &message.to_bytes(),
    ]
    .concat();
    sender.run(move || {
        let index = nix::net::if_::if_nametoindex("eth0").unwrap();
        FrameSocket::open().unwrap().send(index, &frame).unwrap();
    });
}

#[test]
fn only_a_node_on_the_link_can_revoke_a_lease() {
    let Some(test) = TestNode::new("announce") else {
        return;
    };
    let (host, outside, pod) = (Namespace::new(), Namespace::new(), Namespace::new());
    link(&host, &outside);
    for (namespace, interface, number) in [(&host, "uplink", 1), (&outside, "eth0", 2)] {
        ip(
            namespace,
            format!("address add 198.51.100.{number}/24 dev {interface}"),
        );
        ip(
            namespace,
            format!("address add 2001:db8::{number}/64 dev {interface} nodad"),
        );
    }
    let config = test.config();
    let data_path = host.run(move || DataPath::open(&config).unwrap());
    let state = tempfile::tempdir().unwrap();
    let node = build(&host, state.path(), Some(data_path.clone()));
    attach(&host, &node, "a", &pod);
    let mut synchroniser = test.synchroniser(data_path);
    host.run(move || {
        std::fs::write("/proc/sys/net/ipv4/conf/all/arp_ignore", "2").unwrap();
        synchroniser.set_uplink(Uplink::of(NEAR.into()));
        assert_eq!(synchroniser.apply([ClusterChange::Synced]).problem, None);
    });
    let leases = MapData::from_pin(pins::of(&test.config().bpffs_dir, ANNOUNCED)).unwrap();
    let leases: HashMap<_, [u64; 2], <Lease as Entry>::Bytes> =
        Map::HashMap(leases).try_into().unwrap();
    for (address, own) in [
        ("2001:db8::12:34f0", "2001:db8::1"),
        ("198.51.100.240", "198.51.100.1"),
    ] {
        let (address, bpffs_dir): (IpAddr, _) = (address.parse().unwrap(), test.config().bpffs_dir);
        let groups = host.run(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build();
            runtime.unwrap().block_on(claim(&bpffs_dir, address));
            std::fs::read_to_string("/proc/thread-self/net/igmp6").unwrap()
        });
        assert_eq!(groups.contains("01ff1234f0"), address.is_ipv6(), "{groups}");
        let (key, lease) = leases.iter().next().unwrap().unwrap();
        let tenure = Lease::from_bytes(lease).tenure;
        revoke(&outside, KEY + 1, key, tenure);
        revoke(&outside, KEY, key, tenure - 1);
        revoke(&pod, KEY, key, tenure);
        resolve(&outside, address);
        revoke(&outside, KEY, key, tenure);
        // The node responds to a later request for its own address.
        solicit(&outside, address);
        resolve(&outside, own.parse().unwrap());
        assert!(!is_resolved(&outside, address), "{address}");
    }
}

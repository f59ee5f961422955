//! Decides the device's peers. Pure.
//!
//! Nodes report their own keys and InternalIPs. An InternalIP that two of them claim stays with the peer that has it in
//! the kernel. Otherwise it goes to the node that reported it first, or to neither if that is unknown.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use pintle_ebpf_abi::link::WIREGUARD_PORT;
use pintle_kube_types::wireguard::PublicKey;
use pintle_util::sort::CollectTree as _;

use super::{Settings, Tunnel};
use crate::netlink::wireguard::{Peer, Peers};
use crate::network::PeerRoute;

pub(super) fn peers(settings: &Settings, routes: &[PeerRoute], present: &Peers) -> (Peers, Tunnel) {
    let mut claims = BTreeMap::<IpAddr, Vec<&PeerRoute>>::new();
    for route in routes {
        for address in route.addresses() {
            claims.entry(address).or_default().push(route);
        }
    }
    let holders: BTreeMap<&IpNet, &Peer> = present
        .values()
        .flat_map(|peer| peer.allowed.iter().map(move |cidr| (cidr, peer)))
        .collect_tree();
    let own = settings.key.as_ref().map(|it| it.public);
    let (mut peers, mut tunnel) = (Peers::new(), Tunnel::default());
    tunnel.addresses.clone_from(&settings.addresses);
    tunnel.claimed.extend(claims.keys());
    tunnel.is_contested = claims.values().any(|it| it.len() > 1);
    for route in routes {
        let name = &route.name;
        let mut report = |problem: String| {
            let problems = tunnel.problems.entry(name.clone()).or_default();
            problems.push(format!("node {name} {problem}"));
        };
        let Some(&key) = settings.peers.get(name) else {
            report("has published no key".to_owned());
            continue;
        };
        if own == Some(key) || peers.contains_key(&key) {
            report("has the key of another node".to_owned());
            tunnel.is_contested = true;
            continue;
        }
        let mut peer = uncontested(route);
        for address in route.addresses() {
            let (claimants, holder) = (&claims[&address], holders.get(&IpNet::from(address)));
            let is_owner = owner(settings, address, claimants, holder.copied()) == Some(name);
            if !is_owner || settings.addresses.contains(&address) {
                peer.allowed.remove(&address.into());
                report(format!("shares the InternalIP {address} with another node"));
                tunnel.is_contested = true;
            }
        }
        peers.insert(key, peer);
        tunnel.peers.insert(name.clone(), key);
    }
    (peers, tunnel)
}

fn uncontested(route: &PeerRoute) -> Peer {
    let pods = route.ipv6.map(|it| IpNet::V6(it.pods)).into_iter();
    let pods = pods.chain([IpNet::V4(route.pods)]);
    Peer {
        endpoint: Some((route.endpoint(), WIREGUARD_PORT).into()),
        allowed: pods
            .chain(route.addresses().map(IpNet::from))
            .collect_tree(),
    }
}

/// Applies a change of some nodes' routes or keys, and returns their peers before and after. An unchanged endpoint is
/// left out, since the kernel may have learned a better one. `None`, and no change, if any key or address is contested.
pub(super) fn update(
    tunnel: &mut Tunnel,
    settings: &Settings,
    [before, after]: [&[PeerRoute]; 2],
) -> Option<[Peers; 2]> {
    let (mut wanted, part) = peers(settings, after, &Peers::new());
    let known = |route: &PeerRoute| Some((*tunnel.peers.get(&route.name)?, uncontested(route)));
    let mut present: Peers = before.iter().filter_map(known).collect_tree();
    let released: BTreeSet<IpAddr> = before.iter().flat_map(PeerRoute::addresses).collect_tree();
    let mut keys = wanted.keys().filter(|it| !present.contains_key(it));
    let mut addresses = part.claimed.difference(&released);
    if tunnel.is_contested
        || part.is_contested
        || keys.any(|it| tunnel.endpoints.contains_key(it))
        || addresses.any(|it| tunnel.claimed.contains(it))
    {
        return None;
    }
    for route in before {
        tunnel.problems.remove(&route.name);
        if let Some(key) = tunnel.peers.remove(&route.name) {
            tunnel.endpoints.remove(&key);
        }
    }
    for address in &released {
        tunnel.claimed.remove(address);
    }
    tunnel.claimed.extend(part.claimed);
    tunnel.peers.extend(part.peers);
    tunnel.problems.extend(part.problems);
    for (key, peer) in &mut wanted {
        tunnel.endpoints.insert(*key, peer.endpoint);
        if let Some(known) = present
            .get_mut(key)
            .filter(|it| it.endpoint == peer.endpoint)
        {
            (known.endpoint, peer.endpoint) = (None, None);
        }
    }
    Some([present, wanted])
}

fn owner<'a>(
    settings: &Settings,
    address: IpAddr,
    claimants: &[&'a PeerRoute],
    holder: Option<&Peer>,
) -> Option<&'a String> {
    if let [only] = claimants {
        return Some(&only.name);
    }
    let mut all = claimants.iter().copied();
    let mut first = all
        .clone()
        .filter(|it| !settings.late.contains(&(it.name.clone(), address)));
    let first = first.next().filter(|_| first.next().is_none());
    let held = holder.and_then(|peer| all.find(|it| peer.allowed.contains(&IpNet::V4(it.pods))));
    Some(&held.or(first)?.name)
}

/// The endpoints that follow from the Nodes.
pub(super) type Endpoints = BTreeMap<PublicKey, Option<SocketAddr>>;

/// Keeps the endpoint that the kernel learned from a peer's packets, while the peer has a session and its Node names
/// the same address as `before`. Behind NAT no other one may work. Returns the endpoints that were planned.
pub(super) fn keep_roamed(
    peers: &mut Peers,
    present: &Peers,
    live: &BTreeSet<PublicKey>,
    before: &Endpoints,
) -> Endpoints {
    let mut planned = Endpoints::new();
    for (key, peer) in peers {
        planned.insert(*key, peer.endpoint);
        if live.contains(key) && before.get(key).is_none_or(|it| *it == peer.endpoint) {
            let learned = present.get(key).and_then(|it| it.endpoint);
            peer.endpoint = learned.or(peer.endpoint);
        }
    }
    planned
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// Each node is the last byte of its address and the bytes of its key, 0 for none. This node has address 9.
    fn plan(nodes: &[(u8, u8)], present: &Peers) -> (Peers, Vec<String>) {
        plan_with(Settings::default(), nodes, present)
    }

    fn plan_with(
        mut settings: Settings,
        nodes: &[(u8, u8)],
        present: &Peers,
    ) -> (Peers, Vec<String>) {
        settings.addresses.push([192, 0, 2, 9].into());
        let mut routes = Vec::new();
        for (number, &(address, key)) in nodes.iter().enumerate() {
            let name = format!("n{number}");
            settings
                .peers
                .extend((key != 0).then(|| (name.clone(), PublicKey([key; 32]))));
            routes.push(PeerRoute {
                name,
                pods: format!("10.244.{number}.0/24").parse().unwrap(),
                address: [192, 0, 2, address].into(),
                external: None,
                ipv6: None,
            });
        }
        let (peers, tunnel) = peers(&settings, &routes, present);
        (peers, tunnel.problems.into_values().flatten().collect())
    }

    fn allowed(peers: &Peers) -> Vec<String> {
        peers
            .values()
            .map(|it| format!("{:?}", it.allowed))
            .collect()
    }

    #[test]
    fn an_older_node_cannot_take_an_address_even_during_a_rotation() {
        let (before, problems) = plan(&[(1, 1), (2, 2)], &Peers::new());
        assert!(problems.is_empty());
        let (after, problems) = plan(&[(2, 1), (2, 3)], &before);
        assert_eq!(
            allowed(&after),
            ["{10.244.0.0/24}", "{10.244.1.0/24, 192.0.2.2/32}"]
        );
        assert_eq!(
            problems,
            ["node n0 shares the InternalIP 192.0.2.2 with another node"]
        );
    }

    #[test]
    fn a_new_peer_gives_a_contested_address_to_the_node_that_had_it_first() {
        let settings = Settings {
            late: vec![("n0".to_owned(), [192, 0, 2, 2].into())],
            ..Settings::default()
        };
        let (peers, _) = plan_with(settings.clone(), &[(2, 1), (2, 2)], &Peers::new());
        assert_eq!(
            allowed(&peers),
            ["{10.244.0.0/24}", "{10.244.1.0/24, 192.0.2.2/32}"]
        );
        let (swapped, problems) = plan_with(settings, &[(2, 1), (1, 2)], &peers);
        assert_eq!(allowed(&swapped)[0], "{10.244.0.0/24, 192.0.2.2/32}");
        assert!(problems.is_empty());
    }

    #[test]
    fn a_learned_endpoint_stays_until_the_session_ends_or_the_node_moves() {
        let key = PublicKey([1; 32]);
        let (mut present, _) = plan(&[(1, 1)], &Peers::new());
        let before = Endpoints::from([(key, present[&key].endpoint)]);
        present.get_mut(&key).unwrap().endpoint = "203.0.113.1:40000".parse().ok();
        for (address, is_live, before, expected) in [
            (1, true, &before, "203.0.113.1:40000"),
            // After a restart of the agent.
            (1, true, &Endpoints::new(), "203.0.113.1:40000"),
            (1, false, &before, "192.0.2.1:8473"),
            (2, true, &before, "192.0.2.2:8473"),
        ] {
            let (mut peers, _) = plan(&[(address, 1)], &present);
            let live = BTreeSet::from_iter(is_live.then_some(key));
            let planned = keep_roamed(&mut peers, &present, &live, before);
            assert_eq!(peers[&key].endpoint, expected.parse().ok());
            assert_eq!(planned[&key].unwrap().port(), WIREGUARD_PORT);
        }
    }

    #[test]
    fn updates_equal_a_full_plan_and_leave_only_contests_to_it() {
        let mut random = StdRng::seed_from_u64(1);
        let (mut settings, mut routes) = (Settings::default(), BTreeMap::new());
        settings.addresses.push([192, 0, 2, 9].into());
        let (mut device, mut tunnel) = peers(&settings, &[], &Peers::new());
        let mut updates = 0;
        for step in 0..2_000 {
            let (mut before, mut after) = (Vec::new(), Vec::new());
            for number in BTreeSet::from([(); 2].map(|()| random.random_range(0..5))) {
                let name = format!("n{number}");
                before.extend(routes.remove(&name));
                settings.peers.remove(&name);
                let [address, key] = [(); 2].map(|()| random.random_range(0..16));
                if key > 2 {
                    settings.peers.insert(name.clone(), PublicKey([key; 32]));
                }
                after.extend((address > 3).then(|| PeerRoute {
                    name,
                    pods: format!("10.244.{number}.0/24").parse().unwrap(),
                    address: [192, 0, 2, address].into(),
                    external: None,
                    ipv6: None,
                }));
            }
            routes.extend(after.iter().map(|it| (it.name.clone(), it.clone())));
            let all: Vec<_> = routes.values().cloned().collect();
            let (mut planned, mut full) = peers(&settings, &all, &device);
            full.endpoints =
                keep_roamed(&mut planned, &device, &BTreeSet::new(), &Endpoints::new());
            if let Some([present, wanted]) = update(&mut tunnel, &settings, [&before, &after]) {
                device.retain(|key, _| wanted.contains_key(key) || !present.contains_key(key));
                for (key, peer) in wanted
                    .into_iter()
                    .filter(|(key, it)| present.get(key) != Some(it))
                {
                    let known = device.entry(key).or_default();
                    (known.endpoint, known.allowed) =
                        (peer.endpoint.or(known.endpoint), peer.allowed);
                }
                assert_eq!((&device, &tunnel), (&planned, &full), "step {step}");
                updates += 1;
            } else {
                assert!(tunnel.is_contested || full.is_contested, "step {step}");
                (device, tunnel) = (planned, full);
            }
        }
        assert!(updates > 200, "{updates}");
    }

    #[test]
    fn contested_addresses_and_keys_go_to_no_new_peer() {
        for (nodes, count) in [
            (&[(2, 1), (2, 0)][..], 2),
            (&[(9, 1)], 1),
            (&[(9, 1), (2, 1)], 2),
        ] {
            let (peers, problems) = plan(nodes, &Peers::new());
            assert_eq!(allowed(&peers), ["{10.244.0.0/24}"]);
            assert_eq!(problems.len(), count, "{problems:?}");
        }
    }
}

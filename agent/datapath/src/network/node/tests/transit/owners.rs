//! A frontend shares its port with the host's sockets and with masqueraded flows. A tuple belongs to its first sender.

use pintle_ebpf_abi::Entry;
use pintle_ebpf_abi::host_flows::{HOST_FLOWS, HostFlow, HostFlowKey};

use super::ports::VETH;
use super::wire::{bind, pass};
use super::*;

/// Netfilter picks the port at random, so a rule of the test picks it for the servers' ports from 5000 to 5999.
fn masquerade_to_the_node_port(transit: &Transit) {
    let rules = format!(
        "add table inet test
         add chain inet test out {{ type nat hook postrouting priority 99; }}
         add rule inet test out udp dport 5000-5999 masquerade to :{NODE_PORT}"
    );
    nft(&transit.sites[NEAR].host, &rules);
}

fn age_host_flows(transit: &Transit, seconds: u32) {
    let pin = crate::service::pins::of(&transit.sites[NEAR].pins, HOST_FLOWS);
    let map = Map::from_map_data(MapData::from_pin(pin).unwrap()).unwrap();
    let mut map = aya::maps::HashMap::<_, HostFlowKey, [u8; 12]>::try_from(map).unwrap();
    for (key, bytes) in map.iter().flatten().collect::<Vec<_>>() {
        let mut flow = HostFlow::from_bytes(bytes);
        flow.expires = flow.expires.saturating_sub(seconds);
        map.insert(&key, &flow.to_bytes(), 0).unwrap();
    }
}

/// A flow that leaves the node from the NodePort.
struct Outbound {
    client: UdpSocket,
    server: UdpSocket,
    to: SocketAddr,
    source: SocketAddr,
}

impl Outbound {
    fn open(client: &UdpSocket, server: &Netns, to: SocketAddr) -> Self {
        let server = bind(server, to.ip(), to.port());
        let source = pass(client, to, &server);
        assert_eq!(source.port(), NODE_PORT);
        Self {
            client: client.try_clone().unwrap(),
            server,
            to,
            source,
        }
    }

    /// The server sends first.
    fn check(&self) {
        eprintln!("{} to {}", self.source, self.to);
        pass(&self.server, self.source, &self.client);
        assert_eq!(pass(&self.client, self.to, &self.server), self.source);
    }
}

#[test]
fn the_hosts_flows_keep_their_replies_whether_they_are_older_or_newer_than_a_frontend() {
    let Some(mut transit) = Transit::new("owners-host", VETH, VETH) else {
        return;
    };
    let (near, near_addresses) = transit.attach(NEAR, PodRequest::default());
    let (far, backend) = transit.attach(FAR, PodRequest::default());
    masquerade_to_the_node_port(&transit);
    let both_families = IpAddr::from(FRONT.1);
    let own = each(FRONT).map(|it| {
        transit.sites[NEAR]
            .host
            .run(|| UdpSocket::bind((it, NODE_PORT)).unwrap())
    });
    for socket in &own {
        socket.set_read_timeout(Some(WAIT)).unwrap();
    }
    let masqueraded = each(FRONT).map(|it| bind(&near, it, 0));
    let outside = transit.client.clone();
    let open = |offset: u16| {
        let mut flows = Vec::new();
        for (clients, server, addresses, port) in [
            (&masqueraded, &outside, CLIENT, 5_000),
            (&own, &outside, CLIENT, 6_000),
            (&own, &near, near_addresses, 6_000),
        ] {
            let targets = each(addresses).into_iter().zip(port + offset..);
            flows.extend(
                targets
                    .zip(clients)
                    .map(|(to, client)| Outbound::open(client, server, to.into())),
            );
        }
        flows
    };
    let mut flows = open(0);
    transit.set_backend(backend, "snat");
    flows.extend(open(10));
    flows.iter().for_each(Outbound::check);

    // Other ports of the same machine reach the Service, which has received none of the replies.
    let service = bind(&far, both_families, 80);
    for front in each(FRONT) {
        pass(
            &bind(&outside, front, 0),
            (front, NODE_PORT).into(),
            &service,
        );
    }
    age_host_flows(&transit, 125);
    for flow in &flows {
        pass(&flow.server, flow.source, &service);
    }
}

#[test]
fn a_recreated_service_takes_over_the_clients_of_the_hosts_listener() {
    let Some(mut transit) = Transit::new("owners-listener", VETH, VETH) else {
        return;
    };
    let (far, backend) = transit.attach(FAR, PodRequest::default());
    transit.set_backend(backend, "snat");
    let ClusterChange::Service(name, _) = both(&[], &[]).remove(0) else {
        panic!("the first change is the Service");
    };
    let Site { host, services, .. } = &mut transit.sites[NEAR];
    host.run(|| services.apply(vec![ClusterChange::Service(name, None)]));
    let front = SocketAddr::from((FRONT.0, NODE_PORT));
    let listener = bind(host, front.ip(), NODE_PORT);
    let client = bind(&transit.client, front.ip(), 0);
    let source = pass(&client, front, &listener);
    pass(&listener, source, &client);

    transit.set_backend(backend, "snat");
    pass(&client, front, &bind(&far, front.ip(), 80));
}

#[test]
fn a_client_of_a_frontend_keeps_its_tuple_when_the_host_sends_to_it() {
    let Some(mut transit) = Transit::new("owners-client", VETH, VETH) else {
        return;
    };
    let pods = [NEAR, FAR].map(|site| transit.attach(site, PodRequest::default()));
    masquerade_to_the_node_port(&transit);
    for ((pod, backend), offset) in pods.iter().zip(0..) {
        transit.set_backend(*backend, "snat");
        let rivals = [
            (&pods[NEAR].0, 5_000 + offset),
            (&transit.sites[NEAR].host, 6_000 + offset),
        ];
        for (rival, port) in rivals {
            for (front, address) in each(FRONT).into_iter().zip(each(CLIENT)) {
                let frontend = SocketAddr::new(front, NODE_PORT);
                let (client, service) = (bind(&transit.client, front, port), bind(pod, front, 80));
                let seen = pass(&client, frontend, &service);
                let rival = bind(rival, front, NODE_PORT);
                let moved = pass(&rival, (address, port).into(), &client);
                assert_ne!(moved, frontend);
                pass(&client, moved, &rival);
                assert_eq!(pass(&client, frontend, &service), seen);
                assert_eq!(pass(&service, seen, &client), frontend);
            }
        }
    }
}

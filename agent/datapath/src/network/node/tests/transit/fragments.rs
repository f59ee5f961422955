//! Fragments of translated datagrams (RFC 4787, REQ-14).

use super::ports::{CLUSTER_IP, VETH};
use super::wire::{Ip, bind, expect, pass, send_raw};
use super::*;

/// Sends datagrams in every order of three fragments, and one in 50 fragments from last to first. All have the same
/// identification.
#[track_caller]
fn check_orders(sender: &Netns, ends: [SocketAddr; 2], receiver: &UdpSocket) -> SocketAddr {
    eprintln!("{ends:?}");
    let to = ends[1].ip();
    for order in [
        [2, 1, 0],
        [0, 1, 2],
        [2, 0, 1],
        [0, 2, 1],
        [1, 2, 0],
        [1, 0, 2],
    ] {
        let data = pattern(2_500 + 3 * order[0] + order[1]);
        let parts = Ip::udp(ends, &data).fragments(7, 1_200);
        send_raw(sender, to, &order.map(|it| parts[it].clone()));
        expect(receiver, &data);
    }
    let data = pattern(59_000);
    let mut parts = Ip::udp(ends, &data).fragments(7, 1_200);
    parts.reverse();
    send_raw(sender, to, &parts);
    expect(receiver, &data)
}

fn check_external_client(transit: &mut Transit) {
    for (site, port) in [(NEAR, 2_000), (FAR, 2_001)] {
        let (pod, addresses) = transit.attach(site, PodRequest::default());
        transit.set_backend(addresses, "snat");
        for family in 0..2 {
            let [client, front] = [CLIENT, FRONT].map(|it| each(it)[family]);
            let (socket, server) = (bind(&transit.client, client, port), bind(&pod, client, 80));
            let ends = [(client, port).into(), (front, NODE_PORT).into()];
            let seen = check_orders(&transit.client, ends, &server);
            assert_eq!(pass(&server, seen, &socket), ends[1]);
            let own = bind(&transit.sites[NEAR].host, front, 81);
            check_orders(&transit.client, [ends[0], (front, 81).into()], &own);
        }
    }
}

#[test]
fn fragments_arrive_in_any_order_also_after_a_flood_of_incomplete_datagrams() {
    let Some(mut transit) = Transit::new("fragments-order", VETH, VETH) else {
        return;
    };
    transit.set_backend(NODES[FAR], "snat");
    let ends = [(CLIENT.0, 1_999).into(), (FRONT.0, NODE_PORT).into()];
    let datagram = Ip::udp(ends, &pattern(3_000));
    let orphans: Vec<_> = (100..4_000)
        .map(|id| datagram.fragments(id, 1_200).remove(1))
        .collect();
    send_raw(&transit.client, FRONT.0.into(), &orphans);
    check_external_client(&mut transit);
}

/// The client's machine sends for the backend, whose own node would put the fragments in order.
#[test]
fn a_pod_gets_a_services_reply_in_any_order() {
    let Some(mut transit) = Transit::new("fragments-reply", VETH, VETH) else {
        return;
    };
    let (pod, addresses) = transit.attach(NEAR, PodRequest::default());
    let (far, backend) = transit.attach(FAR, PodRequest::default());
    transit.set_backend(backend, "snat");
    transit.sites[NEAR]
        .host
        .sysctl("ipv4/conf/all/rp_filter", "0")
        .unwrap();
    for family in 0..2 {
        let [own, to, backend] = [addresses, CLUSTER_IP, backend].map(|it| each(it)[family]);
        let (socket, frontend) = (bind(&pod, own, 0), SocketAddr::new(to, 80));
        let seen = pass(&socket, frontend, &bind(&far, to, 80));
        assert_eq!(
            check_orders(&transit.client, [(backend, 80).into(), seen], &socket),
            frontend
        );
    }
}

#[test]
fn fragments_from_a_vpn_pass_the_hosts_firewall_in_any_order() {
    let front = (Kind::Tun, 1_420);
    if let Some(mut transit) = Transit::with("fragments-vpn", front, VETH, HostFirewall::Enforce) {
        check_external_client(&mut transit);
    }
}

#[test]
fn a_service_without_endpoints_refuses_a_fragmented_datagram() {
    let Some(mut transit) = Transit::new("fragments-refused", VETH, VETH) else {
        return;
    };
    let (pod, _) = transit.attach(NEAR, PodRequest::default());
    let Site { host, services, .. } = &mut transit.sites[NEAR];
    host.run(|| services.apply(both(&[], &[])));
    for (client, frontend, port) in [
        (&pod, CLUSTER_IP, 80),
        (&transit.client, CLUSTER_IP, 80),
        (&transit.client, FRONT, NODE_PORT),
    ] {
        for to in each(frontend) {
            let socket = bind(client, to, 0);
            socket.connect((to, port)).unwrap();
            socket.send(&pattern(3_200)).unwrap();
            let error = socket.recv(&mut [0]).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "{to}");
        }
    }
}

/// VXLAN verifies the outer checksum in software, and leaves the sum of the whole packet for the receiver to use.
#[test]
fn translated_fragments_keep_the_sum_that_their_link_computed() {
    let Some(mut transit) = Transit::new("fragments-sum", VETH, (Kind::Vxlan, 1_500)) else {
        return;
    };
    for site in &transit.sites {
        finish_checksums(&site.host, "under");
    }
    let (pod, addresses) = transit.attach(FAR, PodRequest::default());
    transit.set_backend(addresses, "snat");
    let request = PodRequest {
        per_packet: true,
        ..PodRequest::default()
    };
    let (near, _) = transit.attach(NEAR, request);
    // The replies to the external client also lose a hop.
    for (client, frontend, port) in [(&near, CLUSTER_IP, 80), (&transit.client, FRONT, NODE_PORT)] {
        for to in each(frontend) {
            let (socket, server) = (bind(client, to, 0), bind(&pod, to, 80));
            let seen = pass(&socket, (to, port).into(), &server);
            server.send_to(&pattern(6_000), seen).unwrap();
            assert_eq!(expect(&socket, &pattern(6_000)), (to, port).into());
        }
    }
}

//! What pods send and get of which none of the node's sockets knows, as virtual machines in them do.

use pintle_ebpf_abi::ONLY_CLUSTER_IPS;

use super::*;
use crate::observe::LiveMaps;
use crate::service::Uplink;

/// As of a virtual machine in the pod, which has no socket for them. Nobody has seen who opened them.
#[test]
fn connections_that_a_pod_forwards_go_on_as_their_openers_may() {
    with_programs("packets-forwarded", |programs| {
        // Nobody may reach such a pod, or it may reach nobody.
        let isolate = |ingress, egress, settled| {
            let pod = Pod {
                ifindex: 1,
                ingress,
                egress,
                settled,
                ..Pod::default()
            };
            let mut loaded = programs.data_path.inner.loaded.lock();
            let pods = &mut loaded.maps.pods;
            pods.insert(&wire(POD), &pod.to_bytes(), 0).unwrap();
        };
        // The ports of the pod and of the other side, and whether the pod speaks.
        let passes = |[own, other]: [u16; 2], speaks: bool| {
            let (ends, ports, name) = if speaks {
                ([POD, BACKEND], [own, other], program::POD_EGRESS)
            } else {
                ([BACKEND, POD], [other, own], program::POD_INGRESS)
            };
            let packet = Packet {
                ports,
                flags: ACK,
                ..first_packet(ends[0], ends[1], 0)
            };
            programs.in_kernel(name, &packet.frame()).0 == OK
        };
        let now = crate::sys::clock::monotonic_seconds().unwrap();
        isolate(1, 0, now);
        assert!(passes([40_001, 443], true) && passes([40_001, 443], false));
        assert!(passes([40_002, 443], false), "the other side speaks first");
        assert!(!passes([80, 40_001], false) && !passes([80, 40_001], true));
        isolate(1, 0, 0);
        assert!(!passes([40_003, 443], false), "it may be no answer");
        assert!(passes([40_003, 443], true) && passes([40_003, 443], false));
        isolate(0, 1, now);
        assert!(!passes([40_004, 443], true) && !passes([40_004, 443], false));
        assert!(!passes([80, 40_002], true), "it may be no answer");
        assert!(passes([80, 40_002], false) && passes([80, 40_002], true));
    });
}

/// From a socket that the node's programs do not see. The endpoint answers the pod, which hears the Service.
#[test]
fn a_pod_asks_a_cluster_ip_packet_by_packet() {
    check("packets-cluster-ip", packet(), |programs, packet| {
        let asked = Packet {
            receiver: [0; 6],
            source: OPEN,
            destination: SERVICE,
            ports: [CLIENT_PORT, SERVICE_PORT],
            flags: SYN,
            ..packet
        };
        let got = programs.ask(&asked)?;
        let later = Packet {
            flags: ACK,
            ..asked.clone()
        };
        prop_assert_eq!(programs.ask(&later)?.ports, got.ports);
        let back = |asked: &Packet| Packet {
            source: asked.destination,
            destination: asked.source,
            ports: [asked.ports[1], asked.ports[0]],
            flags: SYN | ACK,
            ..asked.clone()
        };
        let (verdict, out) = programs.in_kernel(program::POD_ANSWERS, &back(&got).frame());
        prop_assert_eq!(verdict, OK);
        prop_assert_eq!(essence(&out), essence(&back(&asked).frame()));

        // What a router says of the packet, and what the pod says of the answer.
        let plain = |packet: &Packet| Packet {
            options: 0,
            protocol: TCP,
            ..packet.clone()
        };
        let asked = plain(&asked);
        let got = programs.ask(&asked)?;
        for (name, goes, ends, quoted, wanted_ends, wanted) in [
            (
                program::POD_ANSWERS,
                OK,
                [NODE, OPEN],
                got.clone(),
                [NODE, OPEN],
                asked.clone(),
            ),
            (
                program::POD_EGRESS,
                REDIRECT,
                [OPEN, SERVICE],
                back(&asked),
                [OPEN, BACKEND],
                back(&got),
            ),
        ] {
            let (verdict, out) = programs.in_kernel(name, &error(ends, &quoted));
            prop_assert_eq!(verdict, goes);
            prop_assert_eq!(essence(&out), essence(&error(wanted_ends, &wanted)));
        }
        Ok(())
    });
}

/// At a node port of the pod's node, and at an external address. The pod itself may be the endpoint, and answers whom
/// it takes for the node.
#[test]
fn a_pod_asks_other_addresses_of_services_packet_by_packet() {
    with_programs("packets-other-addresses", |programs| {
        let mut loaded = programs.data_path.inner.loaded.lock();
        let addresses = &mut loaded.maps.addresses;
        for (address, whose) in [(NODE, OWN_ADDRESS), (EXTERNAL, EXTERNAL_ADDRESS)] {
            addresses.insert(&wire(address), &whose, 0).unwrap();
        }
        drop(loaded);
        for service in [NODE, EXTERNAL] {
            let asked = first_packet(OPEN, service, CLIENT_PORT);
            let got = programs.ask(&asked).unwrap();
            let back = |asked: &Packet| Packet {
                source: asked.destination,
                destination: asked.source,
                ports: [asked.ports[1], asked.ports[0]],
                flags: SYN | ACK,
                ..asked.clone()
            };
            let (verdict, out) = programs.in_kernel(program::POD_ANSWERS, &back(&got).frame());
            assert_eq!(verdict, OK);
            assert_eq!(essence(&out), essence(&back(&asked).frame()));

            // Its own endpoint, at another port.
            let slot = BackendKey {
                service: 1,
                slot: 0,
            };
            let backend = Backend {
                address: wire(OPEN),
                port: BACKEND_PORT.to_be(),
                flags: 0,
            };
            let mut loaded = programs.data_path.inner.loaded.lock();
            let backends = &mut loaded.maps.backends;
            let (slot, backend) = (slot.to_bytes(), backend.to_bytes());
            backends.insert(&slot, &backend, 0).unwrap();
            drop(loaded);
            let asked = first_packet(OPEN, service, CLIENT_PORT + 1);
            let (verdict, out) = programs.in_kernel(program::POD_EGRESS, &asked.frame());
            assert_eq!(verdict, REDIRECT);
            let got = Packet {
                source: service,
                destination: OPEN,
                ports: [u16::from_be_bytes([out[34], out[35]]), BACKEND_PORT],
                ..asked.clone()
            };
            assert_eq!(essence(&out), essence(&got.frame()));
            let (verdict, out) = programs.in_kernel(program::POD_EGRESS, &back(&got).frame());
            assert_eq!(verdict, REDIRECT);
            assert_eq!(essence(&out), essence(&back(&asked).frame()));
        }
        // Nobody is asked at the node's other ports.
        let frame = Packet {
            ports: [CLIENT_PORT, NODE_PORT],
            ..first_packet(OPEN, NODE, 0)
        }
        .frame();
        let answer = programs.in_kernel(program::POD_EGRESS, &frame);
        assert_eq!(answer, (OK, frame));
    });
}

/// What its kernel asks of neighbours and routers, of which there are none.
#[test]
fn what_a_pod_says_to_its_link_is_counted() {
    with_programs("packets-link", |programs| {
        let [own, all, router] = ["fe80::1", "ff02::2", "fd00::1"].map(|ip| ip.parse().unwrap());
        let frame = error6([own, all], [router, own], [1, 2]);
        assert_eq!(programs.in_kernel(program::POD_EGRESS, &frame).0, SHOT);
        let maps = LiveMaps::open(&programs.data_path.inner.bpffs_dir).unwrap();
        assert!(maps.reasons().unwrap().contains(&(Reason::OfLink, 1)));
    });
}

/// As when a load balancer that pods have asked until now becomes a Service's, and is one no more.
#[test]
fn connections_of_pods_stay_with_whom_they_were_opened_to() {
    with_programs("packets-kept", |programs| {
        let data_path = &programs.data_path;
        let has_external = |has: bool| {
            let external = has.then_some(wire(EXTERNAL));
            data_path
                .set_addresses(
                    None,
                    &[].into(),
                    external.into_iter(),
                    &FurtherAddresses::default(),
                )
                .unwrap();
            let loaded = data_path.inner.loaded.lock();
            loaded.maps.addresses.get(&wire(EXTERNAL), 0).is_ok()
        };
        let uplink = Uplink::of(NODE.into()).unwrap();
        // Once no Service is to be reached but at its ClusterIP.
        let is_quiet = || {
            let outside = data_path.set_uplink(Some(&uplink), Reach::ClusterIps);
            assert_eq!(outside.unwrap().how, None);
            let loaded = data_path.inner.loaded.lock();
            loaded.maps.quiet.get(&ONLY_CLUSTER_IPS, 0).unwrap() == 1
        };
        let is_translated = |service, port, flags| {
            let packet = Packet {
                flags,
                ..first_packet(OPEN, service, port)
            };
            let frame = packet.frame();
            let (verdict, out) = programs.in_kernel(program::POD_EGRESS, &frame);
            // Past the stack to the endpoint, or by way of it.
            assert!([OK, REDIRECT].contains(&verdict));
            out != frame
        };
        let at = |address| FrontendKey {
            address: wire(address),
            port: SERVICE_PORT.to_be(),
            protocol: TCP,
            scope: INSIDE,
        };
        assert!(has_external(true));
        programs.serve(at(SERVICE), 1, 0);
        programs.serve(at(EXTERNAL), 2, 0);
        assert!(!is_translated(EXTERNAL, 1, ACK), "from before the Service");
        assert!(
            is_translated(SERVICE, 1, ACK),
            "forgotten, so it is refused"
        );
        assert!(is_translated(EXTERNAL, 2, SYN) && is_translated(EXTERNAL, 2, ACK));

        let mut loaded = data_path.inner.loaded.lock();
        let frontends = &mut loaded.maps.frontends;
        frontends.remove(&at(EXTERNAL).to_bytes()).unwrap();
        drop(loaded);
        assert!(has_external(false) && !is_quiet());
        assert!(is_translated(EXTERNAL, 2, ACK), "from before that");
        assert!(!is_translated(EXTERNAL, 3, SYN) && !is_translated(EXTERNAL, 3, ACK));
        let is_new = !is_translated(EXTERNAL, 2, SYN) && !is_translated(EXTERNAL, 2, ACK);
        assert!(is_new, "another one from the same port");
        assert!(!has_external(false) && is_quiet());
    });
}

/// That way its policies would not be asked.
#[test]
fn a_pod_reaches_no_endpoint_by_a_service_that_is_gone() {
    with_programs("packets-gone", |programs| {
        let asked = first_packet(OPEN, SERVICE, CLIENT_PORT);
        programs.ask(&asked).unwrap();
        let key = FrontendKey {
            address: wire(SERVICE),
            port: SERVICE_PORT.to_be(),
            protocol: TCP,
            scope: INSIDE,
        };
        let mut loaded = programs.data_path.inner.loaded.lock();
        loaded.maps.frontends.remove(&key.to_bytes()).unwrap();
        drop(loaded);
        let frame = asked.frame();
        let answer = programs.in_kernel(program::POD_EGRESS, &frame);
        assert_eq!(answer, (OK, frame));
    });
}

#[test]
fn fragments_go_to_a_cluster_ip_and_come_back() {
    check("packets-cluster-ip-parts", packet(), |programs, packet| {
        let first = Packet {
            receiver: [0; 6],
            source: OPEN,
            destination: SERVICE,
            ports: [CLIENT_PORT, SERVICE_PORT],
            protocol: UDP,
            fragment: MORE,
            payload: vec![1; 16],
            ..packet.clone()
        };
        let got = programs.ask(&first)?;
        let rest = |first: &Packet| Packet {
            fragment: 3,
            payload: packet.payload.clone(),
            ..first.clone()
        };
        let (verdict, out) = programs.in_kernel(program::POD_EGRESS, &rest(&first).frame());
        prop_assert_eq!(verdict, OK);
        prop_assert_eq!(essence(&out), essence(&rest(&got).frame()));
        let back = |asked: &Packet| Packet {
            source: asked.destination,
            destination: asked.source,
            ports: [asked.ports[1], asked.ports[0]],
            ..asked.clone()
        };
        for (part, wanted) in [
            (back(&got), back(&first)),
            (rest(&back(&got)), rest(&back(&first))),
        ] {
            let (verdict, out) = programs.in_kernel(program::POD_ANSWERS, &part.frame());
            prop_assert_eq!(verdict, OK);
            prop_assert_eq!(essence(&out), essence(&wanted.frame()));
        }
        Ok(())
    });
}

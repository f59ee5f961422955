//! Direct server return between two nodes that both run the data path.

use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrIn, bind, connect, socket};
use pintle_kube_types::balancing::FORWARDING as FORWARDING_MODE;

use super::uplink::{FAR, NEAR, NODE_PORT, changes, ip, link};
use super::*;
use crate::service::cluster::fixtures::annotated;
use crate::service::{PeerRole, Uplink, teardown};

const SECONDARY: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 77);

/// The NodePort under DSR, with one backend on the near node.
fn direct(backend: Ipv4Addr) -> Vec<ClusterChange> {
    let mut changes = changes(&[backend]);
    changes[0] = annotated(changes[0].clone(), FORWARDING_MODE, "dsr");
    if let ClusterChange::EndpointSlice(_, Some(slice)) = &mut changes[1] {
        let endpoints = &mut std::sync::Arc::make_mut(slice).endpoints;
        endpoints.as_mut().unwrap()[0].node_name = Some("near".to_owned());
    }
    changes
}

/// The client address that the backend reports, over TCP and over UDP, via the far node's port.
fn seen_from(host: &Namespace, source: Ipv4Addr) -> [Result<String, ErrorKind>; 2] {
    host.run(move || {
        [SockType::Stream, SockType::Datagram].map(|kind| {
            let client = socket(AddressFamily::Inet, kind, SockFlag::SOCK_CLOEXEC, None).unwrap();
            let address = |ip, port| SockaddrIn::from(std::net::SocketAddrV4::new(ip, port));
            // Only reads, writes and timeouts are used, which are the same for both protocols.
            let mut client = TcpStream::from(client);
            client.set_write_timeout(Some(WAIT)).unwrap();
            client.set_read_timeout(Some(WAIT)).unwrap();
            bind(client.as_raw_fd(), &address(source, 0)).unwrap();
            connect(client.as_raw_fd(), &address(FAR, NODE_PORT))
                .map_err(|errno| io::Error::from(errno).kind())?;
            if kind == SockType::Datagram {
                client.write_all(b"hi").unwrap();
            }
            let mut reply = [0; 32];
            let length = client.read(&mut reply).map_err(|error| error.kind())?;
            Ok(String::from_utf8_lossy(&reply[..length]).into_owned())
        })
    })
}

#[test]
fn a_node_reaches_its_own_backends_via_another_node_from_a_secondary_address() {
    if !is_root() {
        return;
    }
    let Some(test) = TestNode::new("direct-secondary") else {
        return;
    };
    let state = tempfile::tempdir().unwrap();
    let [near, far, pod] = [(); 3].map(|()| Namespace::new());
    link(&near, &far);
    ip(&near, format!("address add {SECONDARY}/32 dev uplink"));
    ip(&far, format!("route add {SECONDARY} dev eth0"));
    ip(&far, format!("route add 10.244.7.0/24 via {NEAR}"));
    far.run(|| set_sysctl(FORWARDING, "1").unwrap());
    near.run(|| std::fs::write("/proc/sys/net/ipv4/conf/all/rp_filter", "1").unwrap());
    let far_pins = PathBuf::from(format!("{}-far", test.config().bpffs_dir.display()));
    let mut nodes = [(&near, NEAR, FAR), (&far, FAR, NEAR)].map(|(host, own, peer)| {
        let mut config = test.config();
        if own == FAR {
            config.bpffs_dir.clone_from(&far_pins);
        }
        let data_path = host.run(move || DataPath::open(&config).unwrap());
        let uplink = host.run(move || Uplink::of(own.into()).unwrap());
        let mut services = test.synchroniser(data_path.clone());
        services.set_uplink(Some(uplink));
        services.set_peers(Changes::complete([(peer.into(), PeerRole::Node)]));
        (host, data_path, Some(services))
    });
    let node = build(&near, state.path(), Some(nodes[0].1.clone()));
    let pod_ip = attach(&near, &node, "uid", &pod);

    let seen = [(&pod, pod_ip), (&near, NEAR)].map(|(backend, address)| {
        backend.serve(80);
        backend.serve_datagrams(80);
        for (host, _, slot) in &mut nodes {
            let mut services = slot.take().unwrap();
            *slot = Some(host.run(move || {
                assert_eq!(services.apply(direct(address)).problem, None);
                services
            }));
        }
        [NEAR, SECONDARY].map(|source| seen_from(&near, source))
    });
    far.run(move || teardown(&far_pins).unwrap());
    let snat = || [Ok(FAR.to_string()), Ok(FAR.to_string())];
    assert_eq!(seen, [[snat(), snat()], [snat(), snat()]]);
}

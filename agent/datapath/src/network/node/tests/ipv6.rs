//! Pods, Services and NetworkPolicies over IPv6, on a node that has both families.

use super::uplink::{FAR, NEAR, NODE_PORT, changes, ip, link};
use super::*;
use crate::service::Uplink;
use crate::service::cluster::fixtures::adjusted;

pub(super) const NEAR_6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);
pub(super) const FAR_6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 2);
pub(super) const SERVICE: Ipv6Addr = Ipv6Addr::new(0xfd00, 0x96, 0, 0, 0, 0, 0, 0x80);
/// The world sends it to the node, which does not have it.
const EXTERNAL: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 1, 0, 0, 0, 0, 1);

/// The address of IPv6 that goes with one of the node's range.
pub(super) fn second(address: Ipv4Addr) -> Ipv6Addr {
    let [.., last] = address.octets();
    Ipv6Addr::new(0xfd00, 0x244, 0, 3, 0, 0, 0, last.into())
}

impl Namespace {
    /// Answers every connection and datagram that comes by IPv6 with the caller's address.
    pub(super) fn serve_6(&self, port: u16) {
        let any = (Ipv6Addr::UNSPECIFIED, port).into();
        self.serve_at(any);
        self.serve_datagrams_at(any);
    }

    fn ask_6(&self, address: Ipv6Addr, port: u16) -> io::Result<String> {
        self.run(move || {
            let mut stream = TcpStream::connect_timeout(&SocketAddr::from((address, port)), WAIT)?;
            assert_eq!(stream.peer_addr()?, SocketAddr::from((address, port)));
            let mut answer = String::new();
            stream.read_to_string(&mut answer)?;
            Ok(answer)
        })
    }

    /// Asks by a datagram, and answers who did and what.
    fn send_6(&self, address: Ipv6Addr, port: u16) -> io::Result<(SocketAddr, String)> {
        self.run(move || {
            let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))?;
            socket.set_read_timeout(Some(WAIT))?;
            socket.send_to(b"hi", (address, port))?;
            let mut answer = [0; 64];
            let (length, from) = socket.recv_from(&mut answer)?;
            Ok((
                from,
                String::from_utf8_lossy(&answer[..length]).into_owned(),
            ))
        })
    }
}

/// The node port Service with an address of IPv6 and endpoints there.
pub(super) fn both(endpoints: &[Ipv4Addr], endpoints_6: &[Ipv6Addr]) -> Vec<ClusterChange> {
    let mut all = Vec::new();
    for change in changes(endpoints) {
        match change {
            ClusterChange::Service(key, Some(service)) => {
                let mut service = std::sync::Arc::unwrap_or_clone(service);
                let spec = service.spec.as_mut().unwrap();
                spec.cluster_ips.as_mut().unwrap().push(SERVICE.to_string());
                all.push(ClusterChange::Service(key, Some(service.into())));
            }
            ClusterChange::EndpointSlice(key, Some(slice)) => {
                let mut second = (*slice).clone();
                second.address_type = "IPv6".to_owned();
                let ready = |address: &Ipv6Addr| endpoint(&address.to_string(), true, true, false);
                second.endpoints = Some(endpoints_6.iter().map(ready).collect());
                let name = format!("{key}-6");
                all.push(ClusterChange::EndpointSlice(name, Some(second.into())));
                all.push(ClusterChange::EndpointSlice(key, Some(slice)));
            }
            other => all.push(other),
        }
    }
    all
}

fn check(name: &str, open: fn(&ServiceConfig) -> Result<DataPath, DataPathError>) {
    if !is_root() {
        return;
    }
    let Some(test) = TestNode::new(name) else {
        return;
    };
    let state = tempfile::tempdir().unwrap();
    let (host, a, b) = (Namespace::new(), Namespace::new(), Namespace::new());
    let outside = Namespace::new();
    link(&host, &outside);
    host.run(|| connect_outside(&mut Netlink::open().unwrap(), "uplink", NEAR_6, FAR_6));
    outside.run(|| connect_outside(&mut Netlink::open().unwrap(), "eth0", FAR_6, NEAR_6));
    let config = test.config();
    let data_path = host.run(move || open(&config).unwrap());
    let node = build(&host, state.path(), Some(data_path.clone()));
    let a_ip = second(attach(&host, &node, "uid-a", &a));
    let b_ip = attach(&host, &node, "uid-b", &b);
    for machine in [&a, &b, &outside] {
        machine.serve_6(80);
    }
    b.serve_6(81);
    let b_6 = second(b_ip);
    assert_eq!(a.ask_6(b_6, 80).unwrap(), a_ip.to_string(), "pod to pod");
    assert_eq!(b.ask_6(a_ip, 80).unwrap(), b_6.to_string(), "and back");
    let gateway = second(Ipv4Addr::new(10, 244, 7, 1)).to_string();
    assert_eq!(host.ask_6(a_ip, 80).unwrap(), gateway, "host to pod");
    assert_eq!(
        a.ask_6(FAR_6, 80).unwrap(),
        NEAR_6.to_string(),
        "to the world"
    );

    let mut services = test.synchroniser(data_path.clone());
    let mut services = host.run(move || {
        let uplink = Uplink::of(NEAR.into()).unwrap();
        assert_eq!(uplink.address_6, Some(NEAR_6));
        services.set_uplink(Some(uplink));
        assert_eq!(services.apply(both(&[b_ip], &[b_6])).problem, None);
        services
    });
    assert_eq!(
        a.ask_6(SERVICE, 80).unwrap(),
        a_ip.to_string(),
        "by the Service"
    );
    assert_eq!(b.ask_6(SERVICE, 80).unwrap(), b_6.to_string(), "to itself");
    let (from, answer) = a.send_6(SERVICE, 80).unwrap();
    assert_eq!(from, SocketAddr::from((SERVICE, 80)), "the Service answers");
    assert_eq!(answer, a_ip.to_string());
    let client = FAR_6.to_string();
    assert_eq!(
        outside.ask_6(NEAR_6, NODE_PORT).unwrap(),
        client,
        "the node port"
    );
    assert_eq!(outside.send_6(NEAR_6, NODE_PORT).unwrap().1, client);
    let by_ipv4 = outside.ask((NEAR, NODE_PORT)).unwrap();
    assert!(by_ipv4.ends_with(&FAR.to_string()), "{by_ipv4}");

    // An endpoint elsewhere sees the node.
    let mut services = host.run(move || {
        assert_eq!(services.apply(both(&[FAR], &[FAR_6])).problem, None);
        services
    });
    assert_eq!(
        outside.ask_6(NEAR_6, NODE_PORT).unwrap(),
        NEAR_6.to_string()
    );
    assert_eq!(
        outside.send_6(NEAR_6, NODE_PORT).unwrap().1,
        NEAR_6.to_string()
    );
    let mut nobody = both(&[], &[]);
    let service = adjusted(nobody.remove(0), |spec| {
        spec.external_ips = Some(vec![EXTERNAL.to_string()]);
    });
    nobody.insert(0, service);
    let _services = host.run(move || {
        assert_eq!(services.apply(nobody).problem, None);
        services
    });
    let refused = a.ask_6(SERVICE, 80).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::ConnectionRefused, "no endpoints");
    ip(&outside, "-6 route add 2001:db8:1::1 via 2001:db8::1");
    let refused = outside.ask_6(EXTERNAL, 80).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::ConnectionRefused, "nor outside");
    let refused = outside.run(|| {
        let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).unwrap();
        socket.set_read_timeout(Some(WAIT)).unwrap();
        socket.connect((EXTERNAL, 80)).unwrap();
        socket.send(b"hi").unwrap();
        socket.recv(&mut [0; 8]).unwrap_err()
    });
    assert_eq!(
        refused.kind(),
        ErrorKind::ConnectionRefused,
        "nor datagrams"
    );

    super::policy::isolate(&host, &data_path, "uid-b");
    assert_eq!(a.ask_6(b_6, 80).unwrap(), a_ip.to_string(), "allowed");
    let probes = [a.tcp((b_6, 81)), b.tcp((a_ip, 80))];
    let verdicts = probes.map(|it| it.counted_by(|| data_path.drops_6(b_6)));
    assert_eq!(verdicts, [Blocked; 2]);
    assert_eq!(host.ask_6(b_6, 81).unwrap(), gateway, "its own node may");
}

#[test]
fn pods_services_and_policies_have_ipv6_too() {
    check("ipv6", DataPath::open);
}

#[test]
fn so_they_have_before_linux_6_6() {
    check("ipv6-clsact", DataPath::open_without_tcx);
}

//! Pods follow the uplink's GSO size, and packets over 64 KiB arrive whole, also at a pod with a bandwidth limit.

use super::*;
use crate::netlink::GsoSize;

const BIG: GsoSize = GsoSize {
    ipv4: 196_608,
    ipv6: 131_072,
};

fn gso_size(at: &Namespace, name: &str) -> GsoSize {
    let link = links(at).into_iter().find(|link| link.name == name);
    link.unwrap().gso_size
}

fn set_uplink(host: &Namespace, size: GsoSize) {
    host.run(move || {
        let mut netlink = Netlink::open().unwrap();
        let link = netlink.link("uplink").unwrap().unwrap();
        size.apply(&mut netlink, &link).unwrap();
    });
}

/// Sends a pattern with a half-close, and checks what arrives.
fn transfer(from: &Namespace, to: &Namespace, address: Ipv4Addr) {
    let data: Vec<u8> = (0..=250).collect::<Vec<_>>().repeat(64 << 10);
    let listener = to.run(|| TcpListener::bind("0.0.0.0:0").unwrap());
    let port = listener.local_addr().unwrap().port();
    let mut stream = from.run(move || TcpStream::connect((address, port)).unwrap());
    let mut received = Vec::new();
    thread::scope(|scope| {
        scope.spawn(|| {
            stream.set_write_timeout(Some(WAIT)).unwrap();
            stream.write_all(&data).unwrap();
            stream.shutdown(std::net::Shutdown::Write).unwrap();
        });
        let (mut accepted, _) = listener.accept().unwrap();
        accepted.set_read_timeout(Some(WAIT)).unwrap();
        accepted.read_to_end(&mut received).unwrap();
    });
    assert!(received == data, "{} bytes arrived", received.len());
}

#[test]
fn pods_follow_the_gso_size_of_the_uplink() {
    if !is_root() {
        return;
    }
    let Some(test) = TestNode::new("big-tcp") else {
        return;
    };
    let state = tempfile::tempdir().unwrap();
    let [router, host, a, b, limited] = [(); 5].map(|()| Namespace::new());
    let (own, gateway) = (Ipv4Addr::new(192, 0, 2, 1), Ipv4Addr::new(192, 0, 2, 254));
    super::overlay::connect(&router, &host, own, gateway, "node");
    let config = test.config();
    let data_path = host.run(move || DataPath::open(&config).unwrap());
    let start = || build(&host, state.path(), Some(data_path.clone()));
    let sizes = || {
        [
            gso_size(&a, "eth0"),
            gso_size(&host, &link_name(INSTANCE, "a")),
        ]
    };

    let a_ip = attach(&host, &start(), "a", &a);
    assert_eq!(sizes(), [GsoSize::default(); 2]);

    set_uplink(&host, BIG);
    // Before Linux 6.3, the kernel takes only the size of IPv6.
    let enabled = gso_size(&host, "uplink");
    assert_eq!(enabled.ipv6, BIG.ipv6);
    // The pod's loopback has not waited for the uplink, and the host's is unchanged.
    assert_eq!(gso_size(&a, "lo").ipv4, enabled.ipv4);
    assert_eq!(gso_size(&host, "lo"), GsoSize::default());
    transfer(&a, &a, Ipv4Addr::LOCALHOST);
    let node = start();
    attach(&host, &node, "a", &a);
    assert_eq!(sizes(), [enabled; 2]);

    let b_ip = attach(&host, &node, "b", &b);
    let limits = Bandwidth {
        ingress: Some(1_000_000_000),
        egress: Some(1_000_000_000),
    };
    let limited_ip = attach_with(&host, &node, "limited", &limited, limits);
    transfer(&a, &b, b_ip);
    transfer(&a, &limited, limited_ip);
    transfer(&limited, &a, a_ip);
    transfer(&a, &router, gateway);

    drop(node);
    set_uplink(&host, GsoSize::default());
    attach(&host, &start(), "a", &a);
    assert_eq!(sizes(), [GsoSize::default(); 2]);
}

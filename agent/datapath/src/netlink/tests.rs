//! The known failure modes of netlink clients, each in a network namespace of its own.

use std::net::Ipv6Addr;
use std::process::Command;
use std::time::Duration;

use libc::NETLINK_ROUTE;
use rtnetlink::MulticastGroup;
use rtnetlink::sys::Socket;

use super::*;

const LOOPBACK: u32 = 1;

/// Moves the test's thread to a new namespace.
fn isolated() -> Option<Netlink> {
    if !(pintle_needs::root() && pintle_needs::programs(&["ip"])) {
        return None;
    }
    pintle_lab::Netns::bare().unwrap().enter().unwrap();
    Some(Netlink::open().unwrap())
}

async fn next(notifications: &mut Notifications) -> Notification {
    let next = tokio::time::timeout(Duration::from_secs(30), notifications.next());
    next.await.unwrap().unwrap().remove(0)
}

#[tokio::test]
async fn an_undecodable_attribute_hides_no_link_address_or_notification() {
    let Some(mut netlink) = isolated() else {
        return;
    };
    let mut notifications = Notifications::open(&[MulticastGroup::Link]).unwrap();
    let script = r"bad=$(printf 'lo:\377')
        ip link set lo alias $bad up
        ip address add 192.0.2.1 dev lo label $bad";
    let status = Command::new("sh").args(["-ec", script]).status();
    assert!(status.unwrap().success());
    let link = netlink.link("lo").unwrap().unwrap();
    assert_eq!((link.is_up, link.mtu, &link.alias), (true, 65_536, &None));
    assert!(netlink.links().unwrap().contains(&link));
    let addresses = netlink.addresses(LOOPBACK).unwrap();
    assert!(addresses.contains(&Ipv4Addr::new(192, 0, 2, 1)));
    let notification = next(&mut notifications).await;
    assert!(matches!(notification, Notification::Decoded(_)));
}

#[test]
fn an_undecodable_link_kind_and_a_failed_dump_are_errors() {
    let kind = raw::encode_attribute(libc::IFLA_INFO_KIND, b"\xff\0").unwrap();
    let info = raw::encode_attribute(libc::IFLA_LINKINFO, &kind).unwrap();
    let link = raw::encode(libc::RTM_NEWLINK, 0, &[vec![0; 16], info].concat()).unwrap();
    let error = transport::decodable(raw::messages(&link).next().unwrap()).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    let done = raw::encode(raw::DONE, 0, &(-libc::EMSGSIZE).to_ne_bytes()).unwrap();
    let error = raw::messages(&done).next().unwrap().status().unwrap_err();
    assert_eq!(error.raw_os_error(), Some(libc::EMSGSIZE));
}

#[tokio::test]
async fn long_dumps_are_complete_and_an_overflow_is_reported() {
    let Some(mut netlink) = isolated() else {
        return;
    };
    let mut notifications = Notifications::open(&[MulticastGroup::Ipv4Route]).unwrap();
    for number in 0..10_000 {
        let route = Route::<Ipv4Addr> {
            destination: Ipv4Addr::from_bits(0x0a00_0000 + number).into(),
            via: Via::Unreachable { metric: 1 },
            source: None,
        };
        netlink.add_route(&route).unwrap();
    }
    for _ in 0..2 {
        assert_eq!(netlink.routes().unwrap().len(), 10_000);
    }
    assert!(matches!(next(&mut notifications).await, Notification::Lost));
    let notification = next(&mut notifications).await;
    assert!(matches!(notification, Notification::Decoded(_)));
}

#[test]
fn errors_keep_their_errno_and_the_connection_usable() {
    let Some(mut netlink) = isolated() else {
        return;
    };
    let error = netlink.add_bridge("lo").unwrap_err();
    assert_eq!(error.source.raw_os_error(), Some(libc::EEXIST));
    rustix::net::sockopt::set_socket_send_buffer_size(netlink.transport.socket(), 1).unwrap();
    let unsent = netlink.set_alias(LOOPBACK, &"x".repeat(30_000));
    assert_eq!(
        unsent.unwrap_err().source.raw_os_error(),
        Some(libc::EMSGSIZE)
    );
    assert_eq!(netlink.link("absent").unwrap(), None);
    assert_eq!(netlink.link("lo").unwrap().unwrap().index, LOOPBACK);
}

#[test]
fn the_socket_accepts_only_the_kernel_and_closes_on_drop() {
    let Some(mut netlink) = isolated() else {
        return;
    };
    let port = netlink.transport.socket().local_addr().unwrap();
    let sent = Socket::new(NETLINK_ROUTE)
        .unwrap()
        .send_to(&[0; 16], &port, 0);
    assert_eq!(sent.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
    let bind = || Socket::new(NETLINK_ROUTE).unwrap().bind(&port);
    assert!(bind().is_err());
    drop(netlink);
    bind().unwrap();
}

#[tokio::test]
async fn the_filter_drops_only_our_own_additions() {
    if isolated().is_none() {
        return;
    }
    let groups = [
        MulticastGroup::Link,
        MulticastGroup::Ipv4Route,
        MulticastGroup::Neigh,
    ];
    for (command, is_reported) in [
        ("link add ours1 type veth peer name ours2", true),
        ("link set ours1 up", false),
        ("link set ours1 alias pod", false),
        ("route add 192.0.2.1 dev ours1 proto 112", false),
        ("route add 192.0.2.2 dev ours1", true),
        ("route add default dev ours1 proto 112", true),
        ("route del 192.0.2.1", true),
        ("neigh add 192.0.2.1 dev ours1 lladdr 2:0:0:0:0:1", false),
        ("neigh del 192.0.2.1 dev ours1", true),
        ("link set ours1 down", true),
        ("link del ours1", true),
        ("link add our up type bridge", true),
    ] {
        let mut filtered = Notifications::open(&groups)
            .unwrap()
            .without_additions("ours");
        let status = Command::new("ip").args(command.split(' ')).status();
        assert!(status.unwrap().success(), "{command}");
        let wait = Duration::from_millis(if is_reported { 5_000 } else { 20 });
        let heard = tokio::time::timeout(wait, filtered.next()).await;
        assert_eq!(heard.is_ok(), is_reported, "{command}: {heard:?}");
    }
}

#[test]
fn the_blackholes_of_bgp_leave_that_of_wireguard_alone() {
    let Some(mut netlink) = isolated() else {
        return;
    };
    let route = Route::<Ipv4Addr> {
        destination: "10.244.0.0/16".parse().unwrap(),
        via: Via::Blackhole {
            metric: 0x8000_abcd,
        },
        source: None,
    };
    netlink.add_route(&route).unwrap();
    for (addresses, expected) in [
        ("203.0.113.1 203.0.113.2 2001:db8::1", 4),
        ("203.0.113.2", 2),
        ("", 1),
    ] {
        let addresses = addresses
            .split_whitespace()
            .map(|it| it.parse().unwrap())
            .collect();
        crate::network::set_blackholes("0000abcd", &addresses).unwrap();
        let all = [
            netlink.routes().unwrap(),
            netlink.routes_of::<Ipv6Addr>().unwrap(),
        ]
        .concat();
        assert_eq!(
            all.iter()
                .filter(|it| it.header.kind == RouteType::BlackHole)
                .count(),
            expected
        );
    }
}

/// No kernel has routes or addresses for Unix sockets, so it responds as it does for IPv6 with `ipv6.disable=1`.
#[test]
fn a_family_that_the_kernel_lacks_has_no_routes_or_addresses() {
    let Some(mut netlink) = isolated() else {
        return;
    };
    netlink.set_up(LOOPBACK).unwrap();
    let route: Route = Route {
        destination: "192.0.2.0/24".parse().unwrap(),
        via: Via::Link(LOOPBACK),
        source: None,
    };
    netlink.add_route(&route).unwrap();
    let mut request = [0; 12];
    request[0] = u8::from(AddressFamily::Unix);
    let unfiltered = raw::dump(NETLINK_ROUTE, libc::RTM_GETROUTE, &request);
    assert!(!unfiltered.unwrap().is_empty());
    for (family, count) in [(AddressFamily::Inet, 1), (AddressFamily::Unix, 0)] {
        assert_eq!(netlink.routes_in(family).unwrap().len(), count);
        assert_eq!(netlink.all_addresses(family).unwrap().len(), count);
    }
}

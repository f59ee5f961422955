//! The entry point of the fuzz target.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::decode;
use crate::peer::{Config, Peer, Restart};
use crate::session::Session;

pub(crate) const LOCAL: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
pub(crate) const RESTART: Restart = Restart {
    has_restarted: true,
    has_forwarded: true,
};

/// An eBGP peer in AS 64512 with a route of each family.
pub(crate) fn peer() -> Peer {
    let ipv6 = |host| Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, host);
    let addresses = [IpAddr::from([198, 19, 0, 1]), ipv6(0xf0).into()];
    Peer {
        config: Config {
            address: (Ipv4Addr::LOCALHOST, 0).into(),
            peer_asn: 64512,
            local_asn: 64513,
            router_id: LOCAL,
            password: None,
            hold_time: 9,
            restart_time: 120,
            next_hop_v4: None,
            next_hop_v6: Some(ipv6(1)),
            link_local: None,
        },
        routes: addresses.map(|it| (it.into(), Arc::default())).into(),
    }
}

/// Feeds a router's bytes to a session. The first byte is the size of each read, less one.
///
/// # Panics
/// If the session panics, sends a malformed message, would spin, or passes control characters on to the operator.
pub fn session(input: &[u8]) {
    let Some((size, stream)) = input.split_first() else {
        return;
    };
    let mut now = Instant::now();
    let mut session = Session::new(peer(), LOCAL.into(), RESTART, now).expect("a valid peer");
    for bytes in stream.chunks(usize::from(*size) + 1) {
        now += Duration::from_millis(50);
        match session
            .receive(bytes, now)
            .and_then(|()| session.advance(now))
        {
            Ok(deadline) => assert!(deadline > now),
            Err(error) => {
                assert!(!error.to_string().contains(char::is_control));
                return check_framing(&session.fail(&error).unwrap_or_default());
            }
        }
        check_framing(session.output());
        session.consume_output(session.output().len());
    }
    check_framing(&session.cease().expect("valid routes"));
}

fn check_framing(mut output: &[u8]) {
    while !output.is_empty() {
        assert!(matches!(decode::frame(&mut output), Ok(Some(_))));
    }
}

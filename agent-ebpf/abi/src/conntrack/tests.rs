//! Tests of the state machine.

use super::*;
use crate::mix;

/// Two endpoints, and the record between them. Side 0 is the client.
#[derive(Clone, Copy)]
struct Peers {
    flags: [u32; 2],
    next: [u32; 2],
}

impl Peers {
    fn connected(seed: u64) -> Self {
        let next = [mix(seed), mix(!seed)].map(|it| (it >> 32) as u32);
        let flags = [at(CURRENT | OPENING, next[0]), CURRENT | OPENING | REPLY];
        let mut peers = Self { flags, next };
        assert_eq!(peers.send(1, SYN | ACK, 1).phase(), Phase::Unanswered);
        assert_eq!(peers.send(0, ACK, 0).phase(), Phase::Established);
        for step in 0..seed % 50 {
            let random = (mix(seed << 8 | step) >> 32) as u32;
            let side = (random & 1) as usize;
            peers.send(side, PSH | ACK, random >> 9);
            peers.send(1 - side, ACK, 0);
        }
        peers
    }

    fn send(&mut self, side: usize, control: u8, length: u32) -> Pair {
        self.next[side] = self.next[side].wrapping_add(length);
        self.stray(side, control, 0)
    }

    fn stray(&mut self, side: usize, control: u8, offset: i32) -> Pair {
        let (own, other) = (self.flags[side], self.flags[1 - side]);
        let (end, ack) = (
            self.next[side].wrapping_add_signed(offset),
            self.next[1 - side],
        );
        let pair = Pair { own, other }.after(Segment { control, end, ack });
        (self.flags[side], self.flags[1 - side]) = (pair.own, pair.other);
        pair
    }
}

fn each(test: impl Fn(Peers, usize)) {
    for seed in 0..500 {
        (0..2).for_each(|side| test(Peers::connected(seed), side));
    }
}

#[test]
fn an_exact_rst_or_two_fins_close_a_connection() {
    each(|mut peers, side| {
        peers.stray(side, ACK, -1);
        assert_eq!({ peers }.send(side, RST, 0).phase(), Phase::Closed);
        assert_eq!(peers.send(side, FIN | ACK, 1).phase(), Phase::Established);
        assert_eq!({ peers }.stray(side, RST, -1).phase(), Phase::Closed);
        assert_eq!(peers.send(1 - side, FIN | ACK, 1).phase(), Phase::Closed);
        assert_eq!(peers.send(side, ACK, 0).tcp_timeout(), TRANSITORY_TIMEOUT);
    });
}

#[test]
fn a_segment_outside_the_window_changes_nothing() {
    each(|mut peers, side| {
        let before = peers.flags;
        for control in [ACK, RST, FIN | ACK, PSH | ACK] {
            for offset in [-100_000_000, 1 << 26, i32::MAX] {
                peers.stray(side, control, offset);
            }
        }
        assert_eq!(peers.flags, before);
    });
}

#[test]
fn a_challenge_ack_undoes_an_inexact_rst_or_a_syn() {
    each(|mut peers, side| {
        for (control, offset) in [(RST, 1), (RST, -1_000), (RST, 1 << 16), (SYN, 1 << 30)] {
            assert!(peers.stray(side, control, offset).tcp_timeout() >= PARTIAL_TIMEOUT);
            assert!(peers.send(1 - side, ACK, 0).tcp_timeout() >= TCP_TIMEOUT);
        }
    });
}

#[test]
fn a_record_follows_endpoints_that_reopen_its_tuple() {
    each(|mut peers, side| {
        peers.send(side, FIN | ACK, 1);
        peers.send(0, SYN, 1 << 30);
        peers.send(1, SYN | ACK, 1 << 31);
        assert!(peers.send(0, ACK, 0).tcp_timeout() >= TCP_TIMEOUT);
        assert_eq!(peers.send(side, RST, 0).phase(), Phase::Closed);
    });
}

#[test]
fn a_udp_flow_is_updated_once_a_second_unless_its_state_changes() {
    const BEGAN: u32 = 1_000;
    let flags = CURRENT | BEGAN << LAST;
    let pair = |own, other| Pair {
        own: flags | own,
        other: flags | other,
    };
    let one_way = pair(EVICTABLE, EVICTABLE | REPLY | OPENING);
    for (flow, age, timeout) in [
        (one_way, 0, UDP_TIMEOUT),
        (one_way, 500, UDP_TIMEOUT),
        (pair(0, REPLY), 1, UDP_TIMEOUT),
        (pair(REPLY, 0), 1, UDP_TIMEOUT),
        (pair(0, REPLY), 2, UDP_STREAM_TIMEOUT),
    ] {
        assert!(flow.is_udp_steady(BEGAN + age, timeout), "{flow:?}");
        assert!(!flow.is_udp_steady(BEGAN + age, timeout - 1), "{flow:?}");
    }
    let first_reply = pair(EVICTABLE | REPLY | OPENING, EVICTABLE);
    let without_room = pair(EVICTABLE, EVICTABLE | REPLY);
    for flow in [first_reply, without_room] {
        assert!(!flow.is_udp_steady(BEGAN, u32::MAX), "{flow:?}");
    }
}

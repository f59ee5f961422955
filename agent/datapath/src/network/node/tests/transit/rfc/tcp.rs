//! RFC 5382 and its updates in RFC 7857, and what RFC 5961 needs from a middlebox.

use super::*;

const FIN: u8 = 0x01;
pub(super) const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;
/// The least idle timeout of an established connection in RFC 5382.
const ESTABLISHED: u32 = 124 * 60;
/// Offsets from the expected sequence number.
const IN_WINDOW: u32 = 1_000;
const OUT_OF_WINDOW: [u32; 2] = [1 << 30, 3 << 30];

#[test]
fn tcp_follows_rfc_5382_5961_and_7857() {
    check(
        "rfc-tcp",
        &[
            ("5382 REQ-2", a_handshake_is_retransmitted, ALL),
            ("5382 REQ-2", either_end_half_closes, ALL),
            ("5382 REQ-2a", both_ends_open_at_once, ALL),
            ("5382 REQ-3", only_the_peer_matches, ALL),
            ("5382 REQ-5, 6", an_idle_connection_lasts, ALL),
            (
                "5382 REQ-7; 7857 4, 9",
                mappings_are_distinct_and_random,
                FORWARDED,
            ),
            ("5382 REQ-8", an_idle_connection_lasts, HAIRPIN),
            ("5382 REQ-9, 10", errors_are_translated_and_end_nothing, ALL),
            ("5961 3; 7857 2.2", blind_resets_end_nothing, ALL),
            ("5961 3", a_reset_in_the_window_is_challenged, ALL),
            ("5961 4", a_blind_syn_is_challenged, ALL),
            ("5961 4", a_restarted_client_reconnects, ALL),
            ("5961 5", blind_data_and_fins_end_nothing, ALL),
            ("7857 2", a_syn_reopens_a_closed_connection, ALL),
            ("7857 2.1, 2.2", transitory_states_expire, TIMED),
        ],
    );
}

struct Connection<'a> {
    nat: &'a Nat<'a>,
    mapping: Mapping,
    /// The next sequence number of each end.
    next: [u32; 2],
}

impl<'a> Connection<'a> {
    #[track_caller]
    fn syn(nat: &'a Nat<'a>, ends: [SocketAddr; 2], first: u32) -> Self {
        let mapping = nat.open(&Ip::tcp(ends, SYN, [first, 0], &[]));
        // The server's numbers soon wrap around.
        Self {
            nat,
            mapping,
            next: [first + 1, first.wrapping_sub(110)],
        }
    }

    #[track_caller]
    fn accept(mut self) -> Self {
        self.send(S, SYN | ACK, &[]);
        self.send(C, ACK, &[]);
        self.exchange();
        self
    }

    #[track_caller]
    fn open(nat: &'a Nat<'a>) -> Self {
        Self::syn(nat, nat.new_tuple(), 100).accept()
    }

    fn numbers(&self, from: usize, flags: u8, offset: u32) -> [u32; 2] {
        let acknowledged = if flags & ACK == 0 {
            0
        } else {
            self.next[1 - from]
        };
        [self.next[from].wrapping_add(offset), acknowledged]
    }

    /// Asserts that a segment at this offset from the next sequence number arrives.
    #[track_caller]
    fn send_at(&self, from: usize, flags: u8, offset: u32, data: &[u8]) -> Ip {
        let numbers = self.numbers(from, flags, offset);
        self.nat.pass(self.mapping, from, |ends| {
            Ip::tcp(ends, flags, numbers, data)
        })
    }

    #[track_caller]
    fn send(&mut self, from: usize, flags: u8, data: &[u8]) -> Ip {
        let arrived = self.send_at(from, flags, 0, data);
        let length = u32::try_from(data.len()).unwrap() + u32::from(flags & (SYN | FIN) != 0);
        self.next[from] = self.next[from].wrapping_add(length);
        arrived
    }

    /// Sends a segment that may arrive, be rejected or be dropped.
    fn inject(&self, from: usize, flags: u8, offset: u32, data: &[u8]) {
        let (hosts, marker) = (self.nat.hosts, self.nat.flow());
        let numbers = self.numbers(from, flags, offset);
        hosts[from].send(&Ip::tcp(self.mapping[from], flags, numbers, data));
        for end in [from, 1 - from] {
            hosts[end].send(&Ip::udp(marker[end], b"marker"));
            hosts[1 - end].receive_if(|it| it.protocol == UDP);
        }
    }

    /// The server sends first, since the client's segment might create a new mapping.
    #[track_caller]
    fn exchange(&mut self) {
        self.send(S, ACK, b"220\r\n");
        self.send(C, ACK, b"PORT 198,18,0,9,7,208\r\n");
        self.send(S, ACK, &[]);
    }

    #[track_caller]
    fn assert_established(&mut self) {
        self.nat.idle(ESTABLISHED);
        self.exchange();
    }

    fn close(&mut self) {
        self.send(C, FIN | ACK, &[]);
        self.send(S, FIN | ACK, &[]);
        self.send(C, ACK, &[]);
    }

    fn is_tracked(&self, flags: u8) -> bool {
        self.nat.is_translated(&Ip::tcp(
            self.mapping[S],
            flags,
            self.numbers(S, flags, 0),
            &[],
        ))
    }
}

fn a_handshake_is_retransmitted(nat: &Nat<'_>) {
    let connection = Connection::syn(nat, nat.new_tuple(), 100);
    for _ in 0..2 {
        nat.idle(30);
        connection.send_at(C, SYN, u32::MAX, &[]);
        connection.send_at(S, SYN | ACK, 0, &[]);
    }
    connection.accept().assert_established();
}

fn either_end_half_closes(nat: &Nat<'_>) {
    for first in [C, S] {
        let mut connection = Connection::open(nat);
        connection.send(first, FIN | ACK, &[]);
        for _ in 0..5 {
            connection.send(1 - first, ACK, b"more");
            connection.send(first, ACK, &[]);
            nat.idle(50);
        }
        connection.send(1 - first, FIN | ACK, &[]);
        connection.send(first, ACK, &[]);
        // The last ACK was lost.
        nat.idle(20);
        connection.send_at(1 - first, FIN | ACK, u32::MAX, &[]);
        connection.send(first, ACK, &[]);
    }
}

fn both_ends_open_at_once(nat: &Nat<'_>) {
    let mut connection = Connection::syn(nat, nat.new_tuple(), 100);
    connection.send(S, SYN, &[]);
    for from in [C, S] {
        connection.send_at(from, SYN | ACK, u32::MAX, &[]);
    }
    connection.exchange();
    connection.assert_established();
}

fn only_the_peer_matches(nat: &Nat<'_>) {
    let mut connection = Connection::open(nat);
    let [server, mapped] = connection.mapping[S];
    assert!(!nat.is_translated(&Ip::tcp(
        [(server.ip(), 99).into(), mapped],
        SYN,
        [1, 0],
        &[]
    )));
    connection.exchange();
}

fn an_idle_connection_lasts(nat: &Nat<'_>) {
    let mut connection = Connection::open(nat);
    connection.assert_established();
    connection.assert_established();
}

fn mappings_are_distinct_and_random(nat: &Nat<'_>) {
    let syn = |_| Connection::syn(nat, nat.new_tuple(), 100);
    let opening: Vec<_> = (0..20).map(syn).collect();
    let mappings: Vec<_> = opening.into_iter().map(|it| it.accept().mapping).collect();
    udp::assert_well_chosen(&mappings);
}

fn errors_are_translated_and_end_nothing(nat: &Nat<'_>) {
    let mut connection = Connection::open(nat);
    for from in [C, S] {
        let arrived = connection.send(from, ACK, b"data");
        icmp::reject(nat, connection.mapping, from, &arrived);
    }
    connection.assert_established();
}

fn survives(nat: &Nat<'_>, flags: u8, data: &[u8]) {
    for offset in OUT_OF_WINDOW {
        let mut connection = Connection::open(nat);
        for from in [C, S] {
            connection.inject(from, flags, offset, data);
        }
        connection.assert_established();
    }
}

fn blind_resets_end_nothing(nat: &Nat<'_>) {
    survives(nat, RST, &[]);
    survives(nat, RST | ACK, &[]);
}

fn blind_data_and_fins_end_nothing(nat: &Nat<'_>) {
    survives(nat, ACK, b"forged");
    survives(nat, FIN | ACK, &[]);
}

fn a_reset_in_the_window_is_challenged(nat: &Nat<'_>) {
    for from in [C, S] {
        let mut connection = Connection::open(nat);
        connection.send_at(from, RST, IN_WINDOW, &[]);
        connection.send(1 - from, ACK, &[]);
        connection.assert_established();
    }
}

fn a_blind_syn_is_challenged(nat: &Nat<'_>) {
    let mut connection = Connection::open(nat);
    connection.send_at(C, SYN, OUT_OF_WINDOW[0], &[]);
    connection.send(S, ACK, &[]);
    connection.assert_established();
}

fn a_restarted_client_reconnects(nat: &Nat<'_>) {
    let mut old = Connection::open(nat);
    old.send_at(C, SYN, OUT_OF_WINDOW[0], &[]);
    old.send(S, ACK, &[]);
    old.send(C, RST, &[]);
    let first = old.next[C] + OUT_OF_WINDOW[0];
    Connection::syn(nat, old.mapping[C], first)
        .accept()
        .assert_established();
}

fn a_syn_reopens_a_closed_connection(nat: &Nat<'_>) {
    let mut old = Connection::open(nat);
    old.close();
    Connection::syn(nat, old.mapping[C], 1 << 20)
        .accept()
        .assert_established();
}

fn transitory_states_expire(nat: &Nat<'_>) {
    let [slow, unanswered] = [(); 2].map(|()| Connection::syn(nat, nat.new_tuple(), 100));
    let [mut closed, mut reset] = [(); 2].map(|()| Connection::open(nat));
    closed.close();
    reset.send(C, RST, &[]);
    nat.idle(100);
    let mut slow = slow.accept();
    nat.idle(140);
    assert!(!unanswered.is_tracked(SYN | ACK));
    assert!(!closed.is_tracked(ACK));
    assert!(!reset.is_tracked(ACK));
    slow.exchange();
}

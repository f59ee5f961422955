//! Gives a new connection its source port and its record.
//!
//! A client keeps its port where it keeps its address and the tuple is free. Otherwise the search has four steps:
//!
//! 1. unused ports from 61000 on, which sockets and masquerading leave alone;
//! 2. unused lower ports;
//! 3. any port whose connection has closed, although the backend may hold it in `TIME_WAIT`;
//! 4. also those of unanswered connections.
//!
//! A client with a privileged port looks for another such port in place of the first step (RFC 4787, REQ-3a), because an
//! NFS server refuses all others.
//!
//! The `extern` functions are global, so that the verifier checks each of them once.

mod cursor;

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::conntrack::{EVICTABLE, RESET, TRANSITORY_TIMEOUT, UDP_TIMEOUT};
use pintle_ebpf_abi::{
    ESTABLISHED, FINISHED, LOWEST_PORT, MOVED, OF_POD, OPENING, Reason, UNTOUCHED,
};

use crate::argument::{checked, checked_mut};
use crate::backend::{ANY_PORT, PREVIOUS};
use crate::conntrack::record::{self, CREATED, FULL, TAKEN, create_record};
use crate::conntrack::{Translation, recent};
use crate::packet::Packet;
use crate::table::seconds;
use crate::tuple::{copy, is_tcp, reversed};
use crate::{drops, events, ports};
use cursor::Cursor;

// The first attempt of each step. Attempt 0 is for the wanted port.
const HIGH: u32 = 1;
const LOW: u32 = 32;
const CLOSED: u32 = 120;
const UNANSWERED: u32 = 248;
/// With 60 000 ports in use, one SYN in 10^8 finds none in so many attempts.
const ATTEMPTS: u32 = 376;
/// The attempts that a search still makes while a backend has no ports left.
const LAST_ATTEMPTS: u32 = 16;
/// The seconds for which an unanswered connection keeps its port even then.
const GRACE: u32 = 2;

/// Completes the flow that [`backend`](crate::backend) has planned. False: the packet must be dropped, and is counted.
#[inline(always)]
pub(crate) fn bind(ctx: &TcContext, packet: &Packet, new: &mut Translation) -> bool {
    bind_port(ctx.skb.skb, packet, new) != 0
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn bind_port(skb: *mut __sk_buff, packet: &Packet, new: &mut Translation) -> u32 {
    let (Some(packet), Some(new)) = (checked(packet), checked_mut(new)) else {
        return 0;
    };
    if new.flow.flags & ESTABLISHED != 0 {
        return 1;
    }
    let (end, _) = packet.sequence(&TcContext::new(skb));
    let (mut outcome, mut attempt) = (TAKEN, 0);
    for _ in 0..ATTEMPTS {
        attempt = propose_port(new, attempt);
        if attempt >= ATTEMPTS {
            break;
        }
        if new.flow.flags & UNTOUCHED != 0
            || vacate_port(new, attempt) != 0 && ports::is_free(skb, new)
        {
            outcome = create_record(new, end);
            if outcome != TAKEN {
                break;
            }
        }
        attempt += 1;
    }
    report_binding(new, outcome)
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn report_binding(new: &Translation, outcome: u32) -> u32 {
    let Some(new) = checked(new) else {
        return 0;
    };
    if outcome == TAKEN || outcome == FULL {
        let reason = if outcome == FULL {
            Reason::TableFull
        } else {
            Reason::NoPort
        };
        let pod = if new.flow.flags & OF_POD == 0 {
            0
        } else {
            new.key.source
        };
        drops::note(reason, &new.key, pod, 0);
        return 0;
    }
    if outcome == CREATED && new.flow.flags & MOVED == 0 {
        events::tell_of_translation(&new.key, &new.flow);
    }
    1
}

/// Sets the port to try, and returns the attempt, which skips the steps that have just failed for this backend.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn propose_port(new: &mut Translation, mut attempt: u32) -> u32 {
    let Some(new) = checked_mut(new) else {
        return ATTEMPTS;
    };
    let is_wanted = attempt == 0 && new.flow.source_port != ANY_PORT;
    if is_wanted && new.flow.flags & PREVIOUS == 0 {
        return 0;
    }
    let own_port = u16::from_be(new.key.source_port);
    let is_privileged = (1..LOWEST_PORT).contains(&own_port);
    if is_privileged && attempt < LOW {
        new.flow.source_port = cursor::privileged(own_port).to_be();
        return attempt.max(HIGH);
    }
    let Some(cursor) = Cursor::of(new) else {
        return ATTEMPTS;
    };
    let now = seconds();
    if is_wanted && cursor.is_hurried(now) {
        // Every port is in `TIME_WAIT`, and the backend lets this client reopen its own.
        return 0;
    }
    match attempt {
        0 => attempt = HIGH,
        LOW if !is_privileged => cursor.high_resumes = cursor.high_resumes.max(now + 1),
        _ if attempt == ATTEMPTS - LAST_ATTEMPTS => cursor.note_exhaustion(),
        _ => {}
    }
    if attempt < LOW && now < cursor.high_resumes {
        attempt = LOW;
    }
    // A flood towards a backend without ports must not cost a whole search for each packet.
    if attempt == LOW && cursor.is_exhausted() {
        attempt = ATTEMPTS - LAST_ATTEMPTS;
    }
    // UDP has no sequence numbers, so only a random port makes its replies hard to forge.
    let port = if attempt >= CLOSED || !is_tcp(&new.key) {
        cursor::random(attempt < LOW)
    } else if attempt < LOW {
        cursor.next_high(attempt - HIGH, now)
    } else {
        cursor.next_low(attempt - LOW, now)
    };
    new.flow.source_port = port.to_be();
    attempt
}

/// Returns 1 if no other connection has the tuple of the replies, after removing one that this attempt may displace.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn vacate_port(new: &Translation, attempt: u32) -> u32 {
    let Some(new) = checked(new) else {
        return 0;
    };
    let (reply, now) = (&new.flow.reverse(new.key.protocol), seconds());
    let takes_closed = attempt >= CLOSED
        || attempt == 0 && new.flow.flags & PREVIOUS != 0
        || attempt >= LOW && is_tcp(reply) && Cursor::of(new).is_some_and(|it| it.is_hurried(now));
    if !takes_closed && recent::has_any(reply) {
        return 0;
    }
    // A local backend's own flow would take the translated packets for its replies.
    if attempt == 0
        && new.flow.flags & OF_POD != 0
        && record::get(&reversed(reply)).is_some_and(|it| it.expires >= now)
    {
        return 0;
    }
    let Some(holder) = record::get(reply) else {
        return 1;
    };
    let (flags, expires) = (holder.value.flags, holder.expires);
    let is_own = holder.value.reverse(reply.protocol) == new.key;
    if is_own && flags & OPENING != 0 && expires > now {
        // Another CPU is tracking the same connection.
        return 1;
    }
    // A reply direction without its original is left over.
    let is_over = expires < now || is_own && record::get(&copy(&new.key)).is_none();
    let timeout = if is_tcp(reply) {
        TRANSITORY_TIMEOUT
    } else {
        UDP_TIMEOUT
    };
    // After the client's RST, only the timeout shows here that the connection is closed.
    let is_closed =
        is_tcp(reply) && (flags & (FINISHED | RESET) != 0 || expires <= now + UDP_TIMEOUT);
    let gives_way = flags & EVICTABLE != 0
        && (takes_closed && is_closed && expires <= now + timeout
            || attempt >= UNANSWERED && expires + GRACE < now + timeout);
    u32::from((is_over || gives_way) && record::remove_record(reply, flags, expires) != 0)
}

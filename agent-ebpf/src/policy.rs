//! NetworkPolicies: which packets of an isolated pod pass.
//!
//! Watches PODS, which says whose rules a pod has, and REMOTES, PORTS and GENERATION, to which the
//! agent compiles the policies:
//!
//! ```text
//!   rule set, address  ──longest prefix──▶  set of ports, protocol, port  ──longest prefix──▶  allowed
//! ```
//! A rule set that selects pods or nodes finds its set of ports by their [identity](pintle_ebpf_abi::identity).
//! Only who opens a connection needs to be allowed to; VERDICTS remembers who that was, so that the
//! answers pass and a packet of a known flow costs one lookup. Answers to nothing are dropped, and so
//! is what a pod sends as if it had a connection: they would open flows that the rules do not allow.
//! VERDICTS evicts, so [`established`] flows are also known by other means.
//! When the policies have changed, each flow is judged again by the rules for its opener. If they deny a flow of datagrams,
//! the other side may open it anew. Nobody has followed the
//! TCP connections of a pod without policies. Once it has some, its sockets tell who opened them, and of those
//! that it only forwards, as for a virtual machine in it, their ports do. A pod's own [`node`] may always connect to it,
//! and unless the pod is [`STRICT`], the pod to the node. ClusterNetworkPolicies compile to the same rule sets, and their
//! [`variants`].
//! Who reacts next: [`drops`](crate::drops) hears of what is dropped, and DROPS counts it by pod.

pub(crate) mod deferred;
mod established;
mod fragment;
pub(crate) mod node;
mod opener;
mod subject;
mod variants;

use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::tiers::listed_protocol;
use pintle_ebpf_abi::{EVERY_PORT, FlowKey, NO_PORT, POD, Pod, REMOTE, Reason, STRICT, Verdict};

use crate::ip::{IPPROTO_SCTP, IPPROTO_TCP};
use crate::packet::{self, FROM_POD, MORE_FRAGMENTS, Packet};
use crate::table::seconds;
use crate::tag::noted;
use crate::{drops, maps};
use subject::Role;
pub(crate) use subject::Subject;

/// Seconds after which a connection has been heard of, if its ends are there: TCP asks who was silent for two
/// hours (`tcp_keepalive_time`), and again after 75 seconds.
const ALIVE: u32 = 7_800;
/// Beside a flow's state: the packet proves who opened it.
const CERTAIN: u32 = 2;

/// Where a packet goes, seen from the pod.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Way {
    /// To the pod.
    In,
    /// From it.
    Out,
}

/// Whether policies select the pod.
#[inline(always)]
pub(crate) fn is_isolated(pod: &Pod) -> bool {
    pod.ingress | pod.egress != 0
}

/// Whether the policies of the pod at `address` let the packet pass.
#[inline(always)]
pub(crate) fn permits(
    ctx: &TcContext,
    pod: &Pod,
    address: u32,
    packet: &Packet,
    subject: &Subject,
    way: Way,
) -> bool {
    if !is_isolated(pod) {
        return true;
    }
    let (remote, pod_port, remote_port) = match way {
        Way::In => (
            subject.source,
            subject.destination_port,
            subject.source_port,
        ),
        Way::Out => (
            subject.destination,
            subject.source_port,
            subject.destination_port,
        ),
    };
    let flow = FlowKey {
        source: address,
        destination: remote,
        source_port: pod_port,
        destination_port: remote_port,
        protocol: u32::from(subject.protocol),
    };
    let reason = if subject.role == Role::Rest {
        let rules = match way {
            Way::In => pod.ingress,
            Way::Out => pod.egress,
        };
        if fragment::allows_fragment(address, remote, packet.id, way as u32, rules) != 0 {
            return true;
        }
        Reason::NoConnection
    } else if let Err(reason) = judge(ctx, pod, &flow, packet, subject.role, way) {
        reason
    } else {
        if packet.is(MORE_FRAGMENTS) {
            fragment::track_fragment(address, remote, packet.id, way as u32);
        }
        return true;
    };
    maps::count_drop(address);
    // Told as who opened it would: also of an answer it says whose connection that was.
    let is_pods =
        reason == Reason::PolicyEgress || reason != Reason::PolicyIngress && way == Way::Out;
    let told = if is_pods {
        flow
    } else {
        FlowKey {
            source: flow.destination,
            destination: flow.source,
            source_port: flow.destination_port,
            destination_port: flow.source_port,
            protocol: flow.protocol,
        }
    };
    drops::note(reason, &told, address, 0);
    false
}

#[inline(always)]
fn judge(
    ctx: &TcContext,
    pod: &Pod,
    flow: &FlowKey,
    packet: &Packet,
    role: Role,
    way: Way,
) -> Result<(), Reason> {
    let generation = maps::generation();
    let now = seconds();
    let sender = match way {
        Way::In => REMOTE,
        Way::Out => POD,
    };
    let flags = || if packet.is_tcp() { packet.control } else { 0 };
    let state = if role == Role::Opens {
        sender | CERTAIN
    } else if let Some(known) = known(flow, now) {
        // SAFETY: elements of a map stay readable until the program ends; see `maps::verdict` for
        // what happens to one that is reused.
        let verdict = unsafe { known.read() };
        if verdict.generation == generation {
            if verdict.seen != now {
                // SAFETY: as above, for writing.
                unsafe { (&raw mut (*known).seen).write(now) };
            }
            if established::is_due(verdict.opener, sender, flags(), verdict.seen != now)
                && role != Role::Error
            {
                established::track(ctx, flow, sender, flags());
            }
            return Ok(());
        }
        verdict.opener | CERTAIN
    } else if let kept @ 1.. = established::kept_state(flow) {
        kept | CERTAIN
    } else {
        match role {
            Role::Error | Role::Answers => return Err(Reason::NoConnection),
            Role::Within => match opener::by_socket(ctx, flow) {
                Some(opener) => opener | CERTAIN,
                None if opener::by_ports(flow, sender) == sender => sender | CERTAIN,
                None if may_be_answer(pod, sender, now) => sender ^ 1,
                None => return Err(Reason::NoConnection),
            },
            _ if way == Way::In || now >= pod.settled => sender | CERTAIN,
            _ => sender,
        }
    };
    // The rest is the same whoever that was, also to the verifier.
    let mut state = noted(ctx, state);
    // What is remembered holds for this generation, and the rules may have changed between the look
    // at the pod and the one at that.
    let Some(pod) = maps::pod(flow.source) else {
        return Err(Reason::NoConnection);
    };
    let is_forwarded = || way == Way::In && packet::is_forwarded(ctx);
    let is_established = role == Role::Within || state > POD | CERTAIN;
    if !may_open(pod, flow, state & POD, is_established, is_forwarded) {
        // Either side may send the first datagram, so the one that did not may still be allowed to.
        let is_reversible =
            role == Role::Any && state & POD != sender && flow.protocol != u32::from(IPPROTO_SCTP);
        if !is_reversible || !may_open(pod, flow, sender, false, is_forwarded) {
            return Err(if state & POD == POD {
                Reason::PolicyEgress
            } else {
                Reason::PolicyIngress
            });
        }
        // A server's response passes too, but must not reopen the flow for the denied client.
        if opener::by_ports(flow, sender) != sender {
            return Ok(());
        }
        state = noted(ctx, sender | CERTAIN);
    }
    // The node's probes pass at any limit, and so do connections of the pod's own sockets, which hardly need the table.
    let is_limited = role == Role::Opens
        && packet.is_tcp()
        && (way == Way::Out || is_forwarded() || packet.is(FROM_POD));
    if is_limited && !established::has_room(flow.source) && !opener::is_local(ctx, flow) {
        return Err(Reason::TableFull);
    }
    if state & CERTAIN != 0 {
        established::record_verdict(flow, generation, now, state & !CERTAIN);
        if role != Role::Opens && role != Role::Error {
            established::track(ctx, flow, sender, flags());
        }
    }
    Ok(())
}

/// Whether the pod's rules allow this side to open the flow.
#[inline(always)]
fn may_open(
    pod: &Pod,
    flow: &FlowKey,
    opener: u32,
    is_established: bool,
    is_forwarded: impl Fn() -> bool,
) -> bool {
    let (rules, port) = if opener == POD {
        (pod.egress, flow.destination_port)
    } else {
        (pod.ingress, flow.source_port)
    };
    if rules == 0 || allows(rules, flow, port) {
        true
    } else if opener == POD && pod.flags & STRICT != 0 {
        variants::allow(flow, rules, pod.ifindex, is_established)
    } else {
        !is_forwarded() && node::has_address(flow.destination)
    }
}

/// What was decided of a flow, unless it is one that ends by silence and has.
#[inline(always)]
fn known(flow: &FlowKey, now: u32) -> Option<*mut Verdict> {
    let known = maps::verdict(flow)?;
    if flow.protocol == u32::from(IPPROTO_TCP) {
        return Some(known);
    }
    // SAFETY: as in `judge`.
    let seen = unsafe { (&raw const (*known).seen).read() };
    (now.saturating_sub(seen) <= established::idle_timeout(flow.protocol)).then_some(known)
}

#[inline(always)]
fn allows(rules: u32, flow: &FlowKey, port: u16) -> bool {
    match maps::allowed_ports(rules, flow.destination) {
        NO_PORT => false,
        EVERY_PORT => true,
        ports => maps::has_port(ports, listed_protocol(flow.protocol as u8).into(), port),
    }
}

/// Whether what seems to answer may pass, if whom it is for may have asked. Anybody can send such packets. So that
/// is for who may send as he likes; and for a while after the pod was isolated, for those who may not reach it: they
/// may have a connection from before, which it has nothing to say on.
#[inline(always)]
fn may_be_answer(pod: &Pod, sender: u32, now: u32) -> bool {
    if sender == POD {
        return pod.egress == 0;
    }
    pod.ingress == 0 || pod.settled != 0 && now < pod.settled + ALIVE
}

//! The accepted differences between the reference and Pintle, each with its reason. Pure.
//!
//! A rule names the situation and both outcomes. Where the reference misdelivers, it also requires that Pintle does not.

use nix::libc::{EADDRNOTAVAIL, ECONNREFUSED, ECONNRESET, EHOSTUNREACH, ENETUNREACH, EPERM, EPIPE};

use super::case::{Case, PINTLE, REFERENCE};
use super::choice;
use super::event::{Errno, Event, Peer};
use super::history::{Action, Change, End, Host, Port, Protocol, Shape, Step, Target};
use super::packets::SYN;
use super::trace::{Record, Trace};

/// How a history goes on after an accepted difference.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sequel {
    Continue,
    /// The step's socket is in another state in each cluster, so it is closed in both.
    CloseSocket,
    /// The clusters are in different states, so later steps cannot be compared.
    Stop,
}

/// A difference in the client's address, as the same server sees it in the reference and in Pintle.
struct SourceRule {
    name: &'static str,
    reason: &'static str,
    applies: fn(&Case<'_>, [Peer; 2]) -> bool,
}

struct Rule {
    name: &'static str,
    reason: &'static str,
    sequel: Sequel,
    applies: fn(&Case<'_>) -> bool,
}

const SHARED_NODE_PORT: &str = "shared-node-port";
const PROBE: &str = "probe";
const PROBE_REASON: &str = "A node connects to a removed TCP endpoint, to learn whether it must abort the connections to it.";

const SOURCE_RULES: &[SourceRule] = &[
    SourceRule {
        name: "no-snat",
        reason: "Pintle keeps the client's address wherever replies return without SNAT.",
        applies: |it, [reference, pintle]| {
            let host = it.client.host;
            let via_own_node = host
                .node()
                .is_some_and(|node| pintle == Peer::Host(Host::Node(node)));
            let is_senders = match it.client.target {
                // Once the flow has expired, a datagram to a client at a NodePort's number is a request to the Service.
                Target::Direct(server) => {
                    it.is_push()
                        && matches!(it.client.port, Port::Node(_))
                        && pintle == Peer::Host(server)
                }
                _ => pintle == Peer::Client || pintle == Peer::Host(host) || via_own_node,
            };
            matches!(reference, Peer::Host(Host::Node(_))) && is_senders
        },
    },
    SourceRule {
        name: "port-clash",
        reason: "Of two flows between one port and one backend, one gets another source port. Which flows clash depends on SNAT.",
        applies: |it, sources| {
            let is_push =
                |it: &Record| matches!(it.step, Step::On(_, Action::Send(End::Server, _)));
            // A burst uses up the ports that SNAT prefers.
            let is_snat_port = matches!(
                (it.client.host, it.client.port),
                (Host::Node(_), Port::High)
            ) && it
                .trace
                .records
                .iter()
                .any(|it| matches!(it.step, Step::Burst(_)));
            (it.shares_port()
                || is_snat_port
                || it.is_udp() && it.on_port().any(|it| is_push(it.0)))
                && sources.contains(&Peer::Client)
                && sources.contains(&Peer::Host(it.client.host))
        },
    },
    SourceRule {
        name: "hairpin",
        reason: "A pod that reaches itself sees the Service's address, and not the bridge's.",
        applies: |it, sources| {
            it.record.server(PINTLE) == Some(it.client.host)
                && matches!(sources, [Peer::Host(Host::Node(_)), Peer::Target(_)])
        },
    },
    SourceRule {
        name: "high-port",
        reason: "A pod's TCP connection that is translated per packet gets a high source port, so that other packets to the pod need no lookup.",
        applies: |it, sources| {
            !it.is_udp()
                && matches!(it.client.host, Host::Pod(_) | Host::MeshPod(_))
                && !matches!(it.client.target, Target::Direct(_))
                && sources == [Peer::Client, Peer::Host(it.client.host)]
        },
    },
];

const RULES: &[Rule] = &[
    Rule {
        name: choice::FIRST,
        reason: "A new flow may get any eligible endpoint.",
        sequel: Sequel::Continue,
        applies: choice::is_other_choice,
    },
    Rule {
        name: choice::LATER,
        reason: "The clusters have chosen different endpoints for this client, so Pintle is held to what follows from its own choice.",
        sequel: Sequel::Continue,
        applies: choice::follows_own_choice,
    },
    Rule {
        name: "tuple-in-use",
        reason: "TCP is translated at the socket, so a bound port has one connection to each backend, and not one to each Service address.",
        sequel: Sequel::CloseSocket,
        applies: |it| {
            it.is_at_socket()
                && !it.is_udp()
                && it.client.port != Port::Any
                && (it.shares_port() && it.fails_with(PINTLE, &[EADDRNOTAVAIL])
                    || it.fails_with(REFERENCE, &[EADDRNOTAVAIL]) && is_new_flow(it))
        },
    },
    Rule {
        name: "fails-at-once",
        reason: "A client gets an error at once if the Service has no endpoints or, inside the cluster, none that may serve it.",
        sequel: Sequel::Continue,
        applies: |it| {
            (it.client.host.node().is_some() || it.settings().is_some() && it.serving().is_empty())
                && it.is_rightly_unserved(PINTLE)
                && (it.fails_with(PINTLE, &[EPERM, ECONNREFUSED])
                    || it.events(PINTLE) == [Event::Refused(Errno(EPERM)), Event::NoAnswer])
                && (it.is_silent(REFERENCE)
                    || it.is_at_socket() && it.fails_with(REFERENCE, &[EPERM, ECONNREFUSED]))
        },
    },
    Rule {
        name: "excluded-source",
        reason: "Pintle drops a client outside the source ranges even while the Service has no endpoints. kube-proxy then rejects it.",
        sequel: Sequel::Continue,
        applies: |it| {
            it.is_excluded()
                && it.serving().is_empty()
                && it.fails_with(REFERENCE, &[ECONNREFUSED])
                && it.is_silent(PINTLE)
        },
    },
    Rule {
        name: "unallocated",
        reason: "Pintle rejects a ClusterIP without a Service. kube-proxy's iptables mode leaves it to the default route.",
        sequel: Sequel::CloseSocket,
        applies: |it| {
            matches!(it.client.target, Target::ClusterIp(_))
                && it.settings().is_none()
                && (it.is_request() && it.is_silent(REFERENCE)
                    || it.is_at_socket() && matches!(it.events(REFERENCE), [Event::Connected(..)]))
                && (it.fails_with(PINTLE, &[EHOSTUNREACH, ENETUNREACH])
// The kernel limits the rate of these errors.
 || it.events(PINTLE) == [Event::Refused(Errno(EHOSTUNREACH)), Event::NoAnswer])
        },
    },
    Rule {
        name: "stale-conntrack",
        reason: "netfilter misdelivers: an old entry of the tuple leads to a former endpoint, or to none. Pintle follows the Service.",
        sequel: Sequel::CloseSocket,
        applies: |it| {
            let is_stale = match it.record.server(REFERENCE) {
                Some(host) if it.is_udp() => {
                    let mut earlier = it.on_port().filter(|(request, target)| {
                        *target == it.client.target && request.server(REFERENCE) == Some(host)
                    });
                    !it.is_serving(host)
                        || earlier.any(|(request, target)| it.has_lost_endpoint(request, target))
                }
                Some(host) => !it.eligible().contains(&host),
                None => follows_change(it),
            };
            it.reuses_tuple() && is_stale && is_new_flow(it)
        },
    },
    Rule {
        name: "vanished-endpoint",
        reason: "Both send the first SYN on a tuple that was never closed to its former endpoint. If that is gone, Pintle's node says so.",
        sequel: Sequel::CloseSocket,
        applies: |it| {
            let has_vanished = it.on_port().any(|(earlier, target)| {
                target == it.client.target
                    && matches!(earlier.step, Step::On(_, Action::Vanish(End::Client)))
            });
            it.is_request()
                && has_vanished
                && follows_change(it)
                && it.is_silent(REFERENCE)
                && it.fails_with(PINTLE, &[EHOSTUNREACH, ENETUNREACH])
        },
    },
    Rule {
        name: "conntrack-clash",
        reason: "netfilter drops a first packet that races with another for one tuple. Pintle serves every client.",
        sequel: Sequel::CloseSocket,
        applies: |it| {
            (it.is_raced() || matches!(it.record.step, Step::Burst(_)))
                && it.is_served(PINTLE)
                && !it.is_served(REFERENCE)
                && it.record.server(REFERENCE) == it.record.server(PINTLE)
        },
    },
    Rule {
        name: "stray-segment",
        reason: "After a segment outside the window, netfilter may reset the connection or drop its packets. Pintle does neither.",
        sequel: Sequel::CloseSocket,
        applies: |it| {
            let is_stray = |it: &Record| matches!(it.step, Step::On(_, Action::Stray(..)));
            let is_reset = |side| it.fails_with(side, &[ECONNRESET]);
            match it.record.step {
                Step::On(_, Action::Stray(..)) => is_reset(REFERENCE) && it.is_silent(PINTLE),
                Step::On(_, action) if it.on_socket().any(is_stray) => {
                    let arrives = matches!(it.events(PINTLE), [Event::Read(..) | Event::Eof(..)]);
                    (it.is_silent(REFERENCE) || is_reset(REFERENCE))
                        && (arrives || matches!(action, Action::Reset(_)) && is_reset(PINTLE))
                }
                _ => false,
            }
        },
    },
    Rule {
        name: "masquerade-reopens",
        reason: "netfilter masquerades this pod's connection in both clusters. After a FIN it may take a stray SYN for a new one, which resets the old.",
        sequel: Sequel::CloseSocket,
        applies: |it| {
            let (Host::Pod(own) | Host::MeshPod(own)) = it.client.host else {
                return false;
            };
            matches!(it.client.target, Target::HostPort(node) if node != own)
                && matches!(it.record.step, Step::On(_, Action::Stray(_, SYN)))
                && it
                    .on_socket()
                    .any(|it| matches!(it.step, Step::On(_, Action::HalfClose(_))))
                && it.fails_with(PINTLE, &[ECONNRESET])
        },
    },
    Rule {
        name: "syn-after-removal",
        reason: "A SYN on a half-closed or challenged connection whose endpoint is removed opens a new one. netfilter would send it to the old endpoint.",
        sequel: Sequel::CloseSocket,
        applies: |it| {
            let opened = it.trace.records.iter().rfind(|earlier| {
                matches!(earlier.step, Step::Open(..))
                    && earlier.step.socket() == it.record.step.socket()
            });
            let is_doubted = |it: &Record| {
                matches!(
                    it.step,
                    Step::On(
                        _,
                        Action::HalfClose(_) | Action::Close(_) | Action::Stray(..)
                    )
                )
            };
            matches!(it.record.step, Step::On(_, Action::Stray(End::Client, SYN)))
                && it.on_socket().any(is_doubted)
                && opened
                    .and_then(|it| it.server(PINTLE))
                    .is_some_and(|host| !it.eligible().contains(&host))
                && it.is_silent(REFERENCE)
                && it.fails_with(PINTLE, &[ECONNRESET, ECONNREFUSED, EPIPE])
        },
    },
    Rule {
        name: "node-socket",
        reason: "A node's own UDP socket is translated at the socket, so its flow has no timeout, and ends with the socket or its next connect.",
        sequel: Sequel::CloseSocket,
        applies: |it| {
            let mut since = it.on_socket().take_while(|it| it.server(PINTLE).is_none());
            let chooses = it.last_request().is_none()
                || since.any(|it| matches!(it.step, Step::On(_, Action::Retarget(_))));
            let is_eligible = it
                .record
                .server(PINTLE)
                .is_some_and(|host| it.eligible().contains(&host))
                && it.events(PINTLE).len() == it.events(REFERENCE).len();
            let moves = chooses && (is_eligible || is_new_flow(it)) && it.stays(REFERENCE);
            it.is_at_socket()
                && it.is_udp()
                && (it.is_push() && is_push_delivered(it) || it.stays(PINTLE) || moves)
        },
    },
    Rule {
        name: "node-udp-connect",
        reason: "No hook sees the datagrams of a node's connected UDP socket, so source ranges refuse its connect.",
        sequel: Sequel::CloseSocket,
        applies: |it| {
            it.is_at_socket()
                && it.is_udp()
                && matches!(it.client.target, Target::LoadBalancer(_))
                && it.eligible().is_empty()
                && matches!(it.events(REFERENCE), [Event::Connected(..)])
                && it.fails_with(PINTLE, &[EPERM])
        },
    },
    Rule {
        name: "node-source-range",
        reason: "A node's unconnected UDP socket has no flow that could expire, so new source ranges apply to its next datagram.",
        sequel: Sequel::CloseSocket,
        applies: |it| {
            it.is_at_socket()
                && it.is_udp()
                && it.is_excluded()
                && it.reuses_tuple()
                && it.fails_with(PINTLE, &[EPERM])
        },
    },
    Rule {
        name: "node-mptcp-peer",
        reason: "Linux runs the connect hook on an MPTCP subflow and the getpeername hook on its parent, so a node's socket reports the backend.",
        sequel: Sequel::Continue,
        applies: |it| {
            it.shows_backend()
                && it.is_served(REFERENCE)
                && it.is_served(PINTLE)
                && it.record.server(REFERENCE) == it.record.server(PINTLE)
        },
    },
    Rule {
        name: SHARED_NODE_PORT,
        reason: "If a node's UDP sockets share a port by SO_REUSEADDR, the kernel picks one by the backend's address, and not by the Service's.",
        sequel: Sequel::Continue,
        applies: |it| {
            let replies = |side| {
                it.events(side)
                    .iter()
                    .filter(|it| matches!(it, Event::Datagram { .. }))
                    .count()
            };
            let is_at_other = |event: &Event| matches!(event, Event::Datagram { socket, .. } if Some(*socket) != it.record.step.socket());
            // As in `node-socket`, the socket may have kept its endpoint.
            let has_stayed = it.record.server(PINTLE).is_some_and(|host| {
                it.is_serving(host)
                    && it
                        .last_request()
                        .is_some_and(|it| it.0.server(PINTLE) == Some(host))
            });
            it.is_at_socket()
                && it.record.outcomes.iter().flatten().any(is_at_other)
                && (it.record.server(REFERENCE) == it.record.server(PINTLE) || has_stayed)
                && (it.is_push() || replies(REFERENCE) == replies(PINTLE))
        },
    },
    Rule {
        name: "equal-sockets",
        reason: "The kernel may give a datagram to either of two sockets with the same port and peer.",
        sequel: Sequel::Continue,
        applies: |it| {
            let receiver = |side| {
                it.events(side).iter().find_map(|event| match *event {
                    Event::Datagram { socket, from, .. } => Some((
                        socket,
                        from,
                        it.trace
                            .records
                            .iter()
                            .rfind(|it| it.step.socket() == Some(socket))?
                            .client?,
                    )),
                    _ => None,
                })
            };
            let is_twin = receiver(REFERENCE)
                .zip(receiver(PINTLE))
                .is_some_and(|(one, other)| {
                    one.0 != other.0 && (one.1, one.2) == (other.1, other.2)
                });
            is_twin
                && it.client.port != Port::Any
                && it.events(REFERENCE).len() == it.events(PINTLE).len()
                && it.record.server(REFERENCE) == it.record.server(PINTLE)
        },
    },
    Rule {
        name: "node-reconnect",
        reason: "A node's UDP socket keeps the source address of its first connect. For a Service that is the pods' gateway, which is masqueraded and expires.",
        sequel: Sequel::CloseSocket,
        applies: |it| {
            it.is_at_socket()
                && it.is_push()
                && it.client.connects
                && it.is_silent(PINTLE)
                && it.last_request().is_some_and(|(request, target)| {
                    matches!(target, Target::Direct(_))
                        && it.age(request).as_secs() >= 29
                        && request.accepted == ["port-clash"]
                })
        },
    },
    Rule {
        name: "former-snat-port",
        reason: "netfilter gives a UDP flow a second SNAT port after a race or an expiry, and drops what the server sends to the other.",
        sequel: Sequel::Continue,
        applies: |it| {
            let Some((request, target)) = it.last_request() else {
                return false;
            };
            let was_raced = matches!(request.step, Step::On(_, Action::Send(_, Shape::Raced)))
                && it.silence().is_some_and(|silence| silence.as_secs() < 32);
            let is_renewed = it.on_port().any(|(later, to)| {
                to == target && later.at > request.at && later.server(PINTLE).is_some()
            });
            // netfilter masquerades a pod's flow to a machine in Pintle too.
            let is_masqueraded = Host::PODS.contains(&it.client.host)
                && (request
                    .server(PINTLE)
                    .is_some_and(|it| Host::MACHINES.contains(&it))
                    || matches!(target, Target::HostPort(node) if it.client.host.node() != Some(node)));
            it.is_push()
                && ((was_raced || is_renewed) && is_push_delivered(it)
                    || was_raced && is_masqueraded && it.is_silent(PINTLE))
        },
    },
    Rule {
        name: "ended-flow",
        reason: "After a UDP flow has expired or lost its endpoint, the server's datagram is ordinary traffic to the address that it saw.",
        sequel: Sequel::CloseSocket,
        applies: |it| {
            let Some((request, target)) = it.last_request().filter(|_| it.is_push()) else {
                return false;
            };
            let is_translated = |side| {
                it.events(side).iter().any(|it| matches!(it, Event::Datagram { from, .. } if *from == Peer::Target(target)))
            };
            // The reference's entry may be that of an earlier flow, with a stream's timeout.
            let is_stale = it.on_port().any(|(earlier, to)| {
                to == target
                    && earlier.at < request.at
                    && earlier.server(REFERENCE).is_some()
                    && it.has_lost_endpoint(earlier, to)
            });
            let has_expired =
                it.age(request).as_secs() >= 29 && (is_stale || !is_translated(REFERENCE));
            (has_expired || it.has_lost_endpoint(request, target))
                && !is_translated(PINTLE)
                && it.reaches_no_backend(PINTLE)
        },
    },
    Rule {
        name: "reused-tuple",
        reason: "Once a UDP flow has expired, another from the same port to the same backend may get its tuple, and so the server's late datagram.",
        sequel: Sequel::CloseSocket,
        applies: |it| {
            let is_of_later_flow = |request: &Record| {
                let is_later = |target| {
                    it.on_port().any(|(later, to)| {
                        to == target
                            && later.at > request.at
                            && later.server(PINTLE) == request.server(PINTLE)
                    })
                };
                !it.is_silent(PINTLE)
                    && it.events(PINTLE).iter().all(|event| {
                        matches!(*event, Event::Datagram { from: Peer::Target(target), .. } if is_later(target))
                    })
            };
            it.is_push()
                && it.shares_port()
                && it.last_request().is_some_and(|(request, _)| {
                    it.age(request).as_secs() >= 29 && is_of_later_flow(request)
                })
        },
    },
    Rule {
        name: "node-port-cleanup",
        reason: "kube-proxy also deletes the entries of live UDP flows to another node's NodePort, and so loses their replies.",
        sequel: Sequel::Continue,
        applies: |it| {
            let is_other = |target| matches!(target, Target::NodePort(_, node) if it.client.host.node().is_some_and(|own| own != node));
            it.is_push() && it.on_port().any(|it| is_other(it.1)) && is_push_delivered(it)
                || is_other(it.client.target)
                    && it.silence().is_some_and(|it| it.as_secs() < 122)
                    && it.stays(PINTLE)
        },
    },
    Rule {
        name: "timeout-edge",
        reason: "Pintle counts timeouts in whole seconds, so a UDP flow may expire in one cluster just before the other.",
        sequel: Sequel::Stop,
        applies: |it| {
            let is_at_edge = it
                .silence()
                .is_some_and(|it| matches!(it.as_secs(), 29..32 | 119..122));
            let is_right = if it.is_push() {
                it.is_silent(PINTLE) || is_push_delivered(it)
            } else {
                it.stays(PINTLE) || is_new_flow(it)
            };
            it.is_udp() && is_at_edge && is_right
        },
    },
];

/// Whether Pintle treats the request as Kubernetes specifies for a new flow.
pub(super) fn is_new_flow(it: &Case<'_>) -> bool {
    it.is_request() && it.is_served(PINTLE) || it.is_rightly_unserved(PINTLE)
}

/// Whether the tuple was first used before the last change.
fn follows_change(it: &Case<'_>) -> bool {
    let first = it
        .on_port()
        .filter(|earlier| earlier.1 == it.client.target)
        .last();
    let change = it
        .trace
        .records
        .iter()
        .rfind(|it| matches!(it.step, Step::Change(_)));
    first
        .zip(change)
        .is_some_and(|(first, change)| first.0.at < change.at)
}

/// Whether Pintle delivers a server's datagram from an address that the client has sent to, and the reference does not.
fn is_push_delivered(it: &Case<'_>) -> bool {
    let is_right = |event: &Event| matches!(event, Event::Datagram { from: Peer::Target(target), .. } if it.on_port().any(|it| it.1 == *target));
    !it.is_silent(PINTLE)
        && it.events(PINTLE).iter().all(is_right)
        && !it.events(REFERENCE).iter().any(is_right)
}

/// Whether the event is an error on a socket that the player still holds in a deleted pod, where no process would see it.
fn is_in_deleted_pod(trace: &Trace, event: &Event) -> bool {
    let Event::Failed(socket, End::Server, ..) = *event else {
        return false;
    };
    let is_open = |it: &Record| matches!(it.step, Step::Open(opened, _) if opened == socket);
    trace.records.iter().rposition(is_open).is_some_and(|at| {
        let mut later = trace.records[at..].iter();
        matches!(trace.records[at].server(PINTLE), Some(Host::OwnPod(_)))
            && later.any(|it| matches!(it.step, Step::Change(Change::HostPort(_))))
    })
}

/// Whether a reply to a node's socket has reached the node's listener on that port, which knows of no Service. Any step
/// may be the one that reads it.
fn is_reply_at_listener(reference: &[Event], pintle: &[Event]) -> bool {
    let sender = |events: &[Event]| match *events {
        [
            Event::Request {
                at: at @ Host::Node(_),
                port: port @ (Port::Node(_) | Port::Host),
                from,
                bytes,
            },
        ] => Some(((at, port, bytes), from)),
        _ => None,
    };
    matches!(
        sender(reference).zip(sender(pintle)),
        Some(((one, Peer::Target(_)), (other, Peer::Host(_)))) if one == other
    )
}

/// The reason of the rule with this name.
pub(super) fn reason(name: &str) -> &'static str {
    let sources = SOURCE_RULES.iter().map(|it| (it.name, it.reason));
    let mut all = sources.chain(RULES.iter().map(|it| (it.name, it.reason)));
    all.find(|it| it.0 == name).map_or(PROBE_REASON, |it| it.1)
}

/// Adds the names of the rules that explain a step's outcomes to its record. Returns `None` if a difference remains.
pub(super) fn explain(trace: &Trace, record: &mut Record) -> Option<Sequel> {
    let was_endpoint = |host: Host| {
        let mut earlier = trace.changes();
        earlier.any(
            |it| matches!(it, Change::Endpoints(_, list) if list.iter().any(|it| it.0 == host)),
        )
    };
    let probes = record.outcomes[PINTLE].extract_if(
        ..,
        |it| matches!(*it, Event::Unsolicited(at) if was_endpoint(at)),
    );
    record
        .accepted
        .extend((probes.count() > 0).then_some(PROBE));
    if record.outcomes[REFERENCE] != record.outcomes[PINTLE] {
        for events in &mut record.outcomes {
            events.retain(|it| !is_in_deleted_pod(trace, it));
        }
    }
    let [reference, pintle] = &record.outcomes;
    if reference == pintle {
        return Some(Sequel::Continue);
    }
    if trace.history.protocol == Protocol::Udp && is_reply_at_listener(reference, pintle) {
        record.accepted.push(SHARED_NODE_PORT);
        return Some(Sequel::Continue);
    }
    let case = Case {
        trace,
        record,
        client: record.client?,
    };
    let by_source = |(one, other): (&Event, &Event)| match (*one, *other) {
        (
            Event::Request {
                at,
                port,
                from: seen,
                bytes,
            },
            Event::Request { from, .. },
        ) if *other
            == (Event::Request {
                at,
                port,
                from,
                bytes,
            }) =>
        {
            SOURCE_RULES
                .iter()
                .find(|it| (it.applies)(&case, [seen, from]))
                .map(|it| it.name)
        }
        _ => None,
    };
    let names: Option<Vec<_>> = reference
        .iter()
        .zip(pintle)
        .filter(|it| it.0 != it.1)
        .map(by_source)
        .collect();
    if let Some(names) = names.filter(|_| reference.len() == pintle.len()) {
        record.accepted.extend(names);
        record.accepted.dedup();
        return Some(Sequel::Continue);
    }
    // No situation excuses these.
    if pintle.iter().any(|event| {
        matches!(event, Event::Foreign(_) | Event::Unprivileged(_)) && !reference.contains(event)
    }) {
        return None;
    }
    let rule = RULES.iter().find(|it| (it.applies)(&case))?;
    record.accepted.push(rule.name);
    Some(rule.sequel)
}

#[cfg(test)]
mod tests;

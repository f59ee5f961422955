//! What must hold whichever endpoint a cluster chooses. Pure.
//!
//! Once the clusters have chosen differently for a client, the reference no longer says where its traffic goes.

use super::accepted::is_new_flow;
use super::case::{Case, PINTLE, REFERENCE};
use super::event::{Event, Peer};
use super::history::{Change, Host, Setting, Step, Target};
use super::trace::Record;

/// The names of the two rules.
pub(super) const FIRST: &str = "choice";
pub(super) const LATER: &str = "after-choice";

/// A UDP flow is alive for this many seconds after a datagram, with a margin for the clusters' clocks.
const UDP_ALIVE: u64 = 28;

/// Whether both clusters have served the request rightly, on different endpoints.
pub(super) fn is_other_choice(case: &Case<'_>) -> bool {
    case.eligible().len() > 1
        && case.is_served(REFERENCE)
        && case.is_served(PINTLE)
        && keeps_its_endpoint(case)
        && has_right_source(case)
}

/// Whether an earlier choice explains the difference, and Pintle does what follows from its own.
pub(super) fn follows_own_choice(case: &Case<'_>) -> bool {
    let mut earlier = case.on_port().map(|(record, _)| record);
    let has_diverged = earlier.any(|record| record.accepted.contains(&FIRST));
    if !has_diverged || !case.is_udp() {
        return false;
    }
    if case.is_request() {
        return (is_new_flow(case) || case.stays(PINTLE))
            && case.record.server(PINTLE).is_some()
            && keeps_its_endpoint(case)
            && has_right_source(case);
    }
    let Some((request, target)) = case.last_request().filter(|_| case.is_push()) else {
        return false;
    };
    let is_delivered = matches!(case.events(PINTLE), [Event::Datagram { from, .. }] if *from == Peer::Target(target));
    if case.has_lost_endpoint_in(PINTLE, request, target) {
        !is_delivered && case.reaches_no_backend(PINTLE)
    } else {
        is_delivered || case.age(request).as_secs() >= UDP_ALIVE && case.is_silent(PINTLE)
    }
}

fn keeps_its_endpoint(case: &Case<'_>) -> bool {
    let bound = bound_to(case).filter(|host| case.eligible().contains(host));
    bound.is_none_or(|host| case.record.server(PINTLE) == Some(host))
}

/// Policies see a pod's own address, and `externalTrafficPolicy: Local` keeps that of an outside client.
fn has_right_source(case: &Case<'_>) -> bool {
    let client = case.client;
    let is_kept = match client.host {
        Host::Outside(_) => {
            case.has(Setting::ExternalLocal) && !matches!(client.target, Target::ClusterIp(_))
        }
        Host::Node(_) => false,
        _ => true,
    };
    // A flow keeps the source that it was given before a change.
    let is_new = !case.is_udp() || !case.reuses_tuple();
    case.events(PINTLE).iter().all(|event| match *event {
        Event::Request { at, from, .. }
            if is_kept && is_new && at != client.host && Host::PODS.contains(&at) =>
        {
            from == Peer::Client || from == Peer::Host(client.host)
        }
        _ => true,
    })
}

/// The endpoint that session affinity or a live UDP flow ties the request to in Pintle.
fn bound_to(case: &Case<'_>) -> Option<Host> {
    let is_burst = |record: &Record| matches!(record.step, Step::Burst(_));
    let is_of_client = |record: &&Record| {
        let ends = record.client.map(|client| (client.host, client.target));
        ends == Some((case.client.host, case.client.target)) && record.server(PINTLE).is_some()
    };
    // Only the last change may lie in between, if it is one of the endpoints.
    let mut changes = 0;
    let recent = case.trace.records.iter().rev().take_while(|record| {
        changes += match record.step {
            Step::Change(Change::Endpoints(..)) => 1,
            Step::Change(_) => 2,
            _ => 0,
        };
        changes < 2
    });
    let recent: Vec<&Record> = recent.filter(is_of_client).collect();
    // A UDP flow from before the affinity has its own endpoint.
    let has_older = case.trace.records.iter().filter(is_of_client).count() > recent.len();
    let has_affinity = case.has(Setting::Affinity) && !(case.is_udp() && has_older);
    let is_alive = |record: &Record| {
        case.is_udp()
            && case.age(record).as_secs() < UDP_ALIVE
            && case
                .last_request()
                .is_some_and(|(last, _)| last.at == record.at)
    };
    let mut binding = recent.into_iter().filter(|record| {
        (has_affinity || is_alive(record)) && !is_burst(record) && !is_burst(case.record)
    });
    binding.next()?.server(PINTLE)
}

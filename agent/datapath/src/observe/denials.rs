//! Events of connections that NetworkPolicies do not allow.
//!
//! Watches what the BPF programs drop; changes Events of the pods whose policies it was, which is what
//! `kubectl describe pod` and `kubectl get events` show. Of one that is tried again and again there is an
//! Event a minute, and of one pod no more than some in a row and then one every five minutes: as many as the
//! control plane takes, which would else drop what the kubelet says of the pod. It counts those that are
//! alike. The time is that of the drops.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use pintle_ebpf_abi::{Dropped, Reason};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::cluster_policy::{Action, DENIED};
use pintle_kube_types::external::namespace_of;
use pintle_reason::{NO_INGRESS_RULE, TO_PORT};
use pintle_view::{Announcement, ClusterState, EventSink};

use super::names::{Names, protocol_name};
use super::tiers;
use crate::network::{Direction, Explainer, Ruling, isolating};

/// `reason` of the Events.
const REASON: &str = "NetworkPolicyDenied";
/// Seconds until the same is told again.
const AGAIN: u64 = 60;
/// Events of one pod in a row, and seconds for each further one.
const BURST: u64 = 5;
const REFILL: u64 = 300;

/// Makes the Events.
#[derive(Debug)]
pub struct Denials {
    state: ClusterState,
    events: EventSink,
    /// By the pod's address.
    told: HashMap<u32, Told>,
}

/// What was told of one pod.
#[derive(Debug, Default)]
struct Told {
    /// When all that was told would have been due, had each Event taken its [`REFILL`].
    due: u64,
    /// When each was told last.
    attempts: HashMap<Attempt, u64>,
}

/// What makes two denials the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Attempt {
    reason: u16,
    remote: u32,
    port: u16,
    protocol: u16,
}

impl Told {
    /// Whether to tell of an attempt at `now`, which counts as told then.
    fn take(&mut self, attempt: Attempt, now: u64) -> bool {
        self.attempts.retain(|_, last| now < *last + AGAIN);
        let may = self.due <= now + (BURST - 1) * REFILL;
        if self.attempts.contains_key(&attempt) || !may {
            return false;
        }
        self.attempts.insert(attempt, now);
        self.due = self.due.max(now) + REFILL;
        true
    }
}

impl Denials {
    /// Events by way of `events`, in the names of `state`.
    pub fn new(state: ClusterState, events: EventSink) -> Self {
        Self {
            state,
            events,
            told: HashMap::new(),
        }
    }

    /// Takes a drop, of whatever reason.
    pub(super) fn take(&mut self, dropped: &Dropped, address: &dyn Fn(u32) -> IpAddr) {
        if let Some((pod, reason, message)) = self.announce(dropped, address) {
            let announcement = Announcement {
                warning: true,
                reason,
                message,
                field_path: None,
            };
            self.events.pod(&pod, announcement);
        }
    }

    /// What to say of it, and of which pod, if anything.
    fn announce(
        &mut self,
        dropped: &Dropped,
        address: &dyn Fn(u32) -> IpAddr,
    ) -> Option<(Arc<Pod>, &'static str, String)> {
        let (direction, remote) = match Reason::of(dropped.reason)? {
            Reason::PolicyIngress => (Direction::Ingress, dropped.source),
            Reason::PolicyEgress => (Direction::Egress, dropped.destination),
            _ => return None,
        };
        let pod = pod_at(&self.state, address(dropped.pod))?;
        let attempt = Attempt {
            reason: dropped.reason,
            remote,
            port: dropped.destination_port,
            protocol: dropped.protocol,
        };
        let now = dropped.time / 1_000_000_000;
        self.told.retain(|_, told| now < told.due);
        if !self.told.entry(dropped.pod).or_default().take(attempt, now) {
            return None;
        }
        let namespace = pod.namespace();
        let policies = self.state.network_policies(namespace);
        let policies = isolating(&policies, &pod, direction);
        // Few, by what is said above.
        let names = Names::of(&self.state);
        let ends = (address(remote), address(dropped.destination));
        let ruling = self
            .ruling(&pod, direction, ends.0, dropped)
            .unwrap_or_default();
        let (reason, cause) = match ruling.decision.filter(|it| it.action == Action::Deny) {
            Some(rule) => (DENIED, format!("{rule} denies it{}", rule.reason)),
            None => (REASON, no_rule(direction, &policies)),
        };
        let mut message = format!(
            "Denied {}: {cause}",
            connection(dropped, direction, ends, &names, namespace)
        );
        if !ruling.domains.is_empty() {
            message += "; its domainNames allow only addresses that cluster DNS has given this pod";
            let dns_policy = pod.spec.as_ref().and_then(|it| it.dns_policy.as_deref());
            if let Some(other @ ("Default" | "None")) = dns_policy {
                message = format!("{message}, which has dnsPolicy {other}");
            }
        }
        Some((pod, reason, message))
    }

    fn ruling(
        &self,
        pod: &Pod,
        direction: Direction,
        remote: IpAddr,
        dropped: &Dropped,
    ) -> Option<Ruling> {
        if !tiers::has_rules(&self.state, pod, direction) {
            return None;
        }
        let key = format!(
            "{}/{}",
            pod.metadata.namespace.as_ref()?,
            pod.metadata.name.as_ref()?
        );
        let port = (
            u8::try_from(dropped.protocol).ok()?,
            u16::from_be(dropped.destination_port),
        );
        Explainer::of(&self.state, Vec::new()).ruling(&key, direction, (remote, port), &|_| false)
    }
}

/// Names only objects of `namespace`, whose users read the Event.
fn connection(
    dropped: &Dropped,
    direction: Direction,
    (remote, destination): (IpAddr, IpAddr),
    names: &Names,
    namespace: &str,
) -> String {
    let protocol = u8::try_from(dropped.protocol).unwrap_or_default();
    let port = u16::from_be(dropped.destination_port);
    let is_foreign = |key: &str| namespace_of(key) != namespace;
    let kind = protocol_name(protocol);
    let remote = if names.pod(remote).is_some_and(is_foreign) {
        format!("a Pod of another namespace ({remote})")
    } else {
        names.describe(remote)
    };
    match direction {
        Direction::Ingress => {
            let service = names.service_of(destination, port, protocol);
            let service = service.filter(|it| !is_foreign(it.trim_start_matches("Service ")));
            let service = service.map_or_else(String::new, |service| format!(" of {service}"));
            let at = match port {
                0 => String::new(),
                port => format!(" to port {port}{service}"),
            };
            format!("{kind} from {remote}{at}")
        }
        Direction::Egress if port == 0 => format!("{kind} to {remote}"),
        Direction::Egress => format!("{kind} {}", TO_PORT.with([&remote, &port])),
    }
}

fn no_rule(direction: Direction, policies: &[String]) -> String {
    let no_rule = |of: String| match direction {
        Direction::Ingress => NO_INGRESS_RULE.with([&of]),
        Direction::Egress => format!("no egress rule of {of} allows it"),
    };
    match policies {
        // They have changed since.
        [] => "NetworkPolicies do not allow it".to_owned(),
        [one] => no_rule(format!("NetworkPolicy {one}")),
        several => no_rule(format!("NetworkPolicies {}", several.join(", "))),
    }
}

/// The pod of this node with that address.
fn pod_at(state: &ClusterState, address: IpAddr) -> Option<Arc<Pod>> {
    let address = address.to_string();
    state.pods().into_iter().find(|pod| {
        let status = pod.status.iter();
        let mut ips = status.flat_map(|status| status.pod_ips.iter().flatten());
        ips.any(|ip| ip.ip == address)
    })
}

#[cfg(test)]
mod tests {
    use super::super::names::fixtures::cluster;
    use super::*;
    use pintle_view::Clock;

    fn dropped(reason: Reason, source: [u8; 4], port: u16, second: u64) -> Dropped {
        Dropped {
            time: second * 1_000_000_000,
            source: u32::from_ne_bytes(source),
            destination: u32::from_ne_bytes([10, 244, 0, 2]),
            destination_port: port.to_be(),
            protocol: 6,
            reason: reason as u16,
            pod: u32::from_ne_bytes([10, 244, 0, 2]),
            ..Dropped::default()
        }
    }

    fn v4(wire: u32) -> IpAddr {
        wire.to_ne_bytes().into()
    }

    fn denials() -> Denials {
        let (sink, _events) = EventSink::new("here", Clock::manual(0));
        Denials::new(cluster(), sink)
    }

    #[test]
    fn a_denial_says_who_wanted_what_and_which_policies_are_in_the_way() {
        let mut denials = denials();
        let mut said = |reason, source| {
            let said = denials.announce(&dropped(reason, source, 80, 10), &v4);
            said.map(|(pod, _, message)| (pod.metadata.name.clone().unwrap(), message))
        };
        let (pod, message) = said(Reason::PolicyIngress, [10, 244, 1, 4]).unwrap();
        assert_eq!(pod, "web");
        assert_eq!(
            message,
            "Denied TCP from Pod d/stranger (10.244.1.4) to port 80 of Service d/web: \
             no ingress rule of NetworkPolicies allow, deny allows it"
        );
        let (_, message) = said(Reason::PolicyIngress, [198, 51, 100, 9]).unwrap();
        assert!(message.starts_with("Denied TCP from 198.51.100.9 to port 80"));
        assert_eq!(said(Reason::NoEndpoints, [10, 244, 1, 3]), None);
    }

    #[test]
    fn a_denial_names_no_object_of_another_namespace() {
        let dropped = dropped(Reason::PolicyIngress, [10, 244, 1, 4], 80, 10);
        let ends = (v4(dropped.source), v4(dropped.destination));
        let names = Names::of(&cluster());
        assert_eq!(
            connection(&dropped, Direction::Ingress, ends, &names, "other"),
            "TCP from a Pod of another namespace (10.244.1.4) to port 80"
        );
    }

    #[test]
    fn a_flood_makes_few_events() {
        let mut denials = denials();
        let stranger = [10, 244, 1, 4];
        let mut is_told = |port, second| {
            let dropped = dropped(Reason::PolicyIngress, stranger, port, second);
            denials.announce(&dropped, &v4).is_some()
        };
        assert!(is_told(80, 100));
        assert!(!is_told(80, 130), "the same");
        assert!(is_told(80, 160));
        // A scan of ports.
        let told = (1..1000).filter(|port| is_told(*port, 200)).count();
        assert_eq!(told, 3);
        assert!(!is_told(80, 300));
        assert!(is_told(80, 450), "one after a while");
        assert!(!is_told(81, 451));
    }
}

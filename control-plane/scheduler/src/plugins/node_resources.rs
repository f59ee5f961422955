//! NodePorts, NodeResourcesFit and NodeResourcesBalancedAllocation: what depends on a node and the
//! sums over its pods.

use foldhash::HashSet;

use pintle_kube_types::access::HostPort;
use pintle_reason as reason;

use super::{MAX_SCORE, Unfit};
use crate::Scoring;
use crate::cluster::NodeInfo;
use crate::pod::PodInfo;
use crate::resources::Resources;

/// The first of the `wanted` ports that conflicts with one of the `taken`.
pub(crate) fn conflict<'a>(wanted: &'a [HostPort], taken: &[HostPort]) -> Option<&'a HostPort> {
    (wanted.iter()).find(|port| taken.iter().any(|other| port.conflicts_with(other)))
}

/// Pods with more resources than bits share the last one.
fn bit(index: usize) -> u32 {
    1 << index.min(31)
}

fn scalar(resources: &Resources, name: &str) -> i64 {
    resources.scalar.get(name).copied().unwrap_or(0)
}

/// The names of the fixed resources, then those of the others.
pub(crate) fn names(resources: &Resources) -> impl Iterator<Item = &str> {
    let fixed = ["cpu", "memory", "ephemeral-storage"].into_iter();
    fixed.chain(resources.scalar.keys().map(String::as_str))
}

/// The amount of any resource.
pub(crate) fn amount(resources: &Resources, name: &str) -> i64 {
    match name {
        "cpu" => resources.milli_cpu,
        "memory" => resources.memory,
        "ephemeral-storage" => resources.ephemeral,
        _ => scalar(resources, name),
    }
}

pub(crate) fn filter(pod: &PodInfo, node: &NodeInfo, claimed: &HashSet<String>) -> Option<Unfit> {
    if conflict(&pod.ports, &node.ports).is_some() {
        return Some(Unfit::Ports);
    }
    fit(pod, node, &node.requested, node.pod_count, claimed)
}

/// Whether the requests fit if the node had `pods` pods that request `used`. A plugin decides on those of the `claimed`
/// resources that the node lacks.
pub(crate) fn fit(
    pod: &PodInfo,
    node: &NodeInfo,
    used: &Resources,
    pods: i64,
    claimed: &HashSet<String>,
) -> Option<Unfit> {
    let (wanted, has) = (&pod.requests, &node.allocatable);
    let mut lacking = u32::from(pods >= node.max_pods);
    let mut resolvable = true;
    let mut check = |index: usize, wanted: i64, used: i64, has: i64| {
        if wanted > 0 && wanted > has.saturating_sub(used) {
            lacking |= bit(index);
            resolvable &= wanted <= has;
        }
    };
    if !wanted.is_zero() {
        check(1, wanted.milli_cpu, used.milli_cpu, has.milli_cpu);
        check(2, wanted.memory, used.memory, has.memory);
        check(3, wanted.ephemeral, used.ephemeral, has.ephemeral);
        for (index, (name, amount)) in wanted.scalar.iter().enumerate() {
            let has = scalar(has, name);
            if has > 0 || !claimed.contains(name) {
                check(4 + index, *amount, scalar(used, name), has);
            }
        }
    }
    (lacking != 0).then_some(Unfit::Resources {
        lacking,
        resolvable,
    })
}

/// The resources for the bits of [`Unfit::Resources`].
pub(crate) fn lacking_resources(pod: &PodInfo, lacking: u32) -> impl Iterator<Item = &str> {
    let all = std::iter::once("pods").chain(names(&pod.requests));
    all.enumerate()
        .filter(move |(index, _)| lacking & bit(*index) != 0)
        .map(|(_, name)| name)
}

/// The messages for those.
pub(crate) fn shortages(pod: &PodInfo, lacking: u32) -> impl Iterator<Item = String> {
    lacking_resources(pod, lacking).map(|name| match name {
        "pods" => reason::TOO_MANY_PODS.with([]),
        _ => reason::INSUFFICIENT.with([&name]),
    })
}

/// The sum of both scores, which have the weight 1.
pub(crate) fn score(pod: &PodInfo, node: &NodeInfo, scoring: Scoring) -> i16 {
    i16::try_from(allocation(pod, node, scoring) + balance(pod, node)).unwrap_or(0)
}

fn allocation(pod: &PodInfo, node: &NodeInfo, scoring: Scoring) -> i64 {
    let (mut sum, mut count) = (0, 0);
    let mut add = |used: i64, wanted: i64, has: i64| {
        if has > 0 {
            let used = used.saturating_add(wanted).clamp(0, has);
            let share = match scoring {
                Scoring::LeastAllocated => has - used,
                Scoring::MostAllocated => used,
            };
            sum += share * MAX_SCORE / has;
            count += 1;
        }
    };
    let has = &node.allocatable;
    add(node.weight.0, pod.weight.0, has.milli_cpu);
    add(node.weight.1, pod.weight.1, has.memory);
    if scoring == Scoring::MostAllocated {
        for (name, wanted) in pod.requests.scalar.iter().filter(|(_, it)| **it > 0) {
            add(scalar(&node.requested, name), *wanted, scalar(has, name));
        }
    }
    sum / count.max(1)
}

/// How much the pod evens out the node's use of CPU and memory: 75 for no change.
#[expect(
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    reason = "amounts are below 2^53, and the score is at most 100"
)]
fn balance(pod: &PodInfo, node: &NodeInfo) -> i64 {
    let (wanted, used, has) = (&pod.requests, &node.requested, &node.allocatable);
    if wanted.milli_cpu == 0 && wanted.memory == 0 {
        return 0;
    }
    let evenness = |cpu: i64, memory: i64| {
        if has.milli_cpu == 0 || has.memory == 0 {
            return MAX_SCORE;
        }
        let cpu = (cpu as f64 / has.milli_cpu as f64).min(1.0);
        let memory = (memory as f64 / has.memory as f64).min(1.0);
        ((1.0 - (cpu - memory).abs() / 2.0) * MAX_SCORE as f64) as i64
    };
    let after = evenness(
        used.milli_cpu.saturating_add(wanted.milli_cpu),
        used.memory.saturating_add(wanted.memory),
    );
    MAX_SCORE / 2 + (MAX_SCORE / 2 + after - evenness(used.milli_cpu, used.memory)) / 2
}

#[cfg(test)]
mod tests {
    use std::slice::from_ref;

    use super::*;

    #[test]
    fn ports_clash_by_protocol_number_and_address() {
        let port = |address: &str, protocol: &str, number| HostPort {
            address: (!address.is_empty()).then(|| address.to_owned()),
            protocol: protocol.to_owned(),
            number,
            target: 8080,
        };
        let clash = |wanted: &HostPort, taken: &HostPort| {
            conflict(from_ref(wanted), from_ref(taken)).is_some()
        };
        assert!(clash(&port("", "TCP", 80), &port("10.0.0.1", "TCP", 80)));
        assert!(!clash(
            &port("10.0.0.2", "TCP", 80),
            &port("10.0.0.1", "TCP", 80)
        ));
        assert!(!clash(&port("", "UDP", 80), &port("", "TCP", 80)));
        assert!(!clash(&port("", "TCP", 81), &port("", "TCP", 80)));
    }
}

//! A fault on one server leaves the other machines' nodes Ready and their traffic flowing, until the cluster has converged.

use std::ops::Range;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Result, bail, ensure};

use crate::chaos::client::{Client, NAMES, Site, name, ready, text};
use crate::chaos::lock;

#[derive(Debug, Default)]
pub(crate) struct Observed {
    /// The faults of a single server.
    faults: Vec<(usize, Range<Duration>)>,
    /// The value is the `lastTransitionTime` of a Ready node. It reveals a change between two samples.
    readiness: Vec<Sample>,
    /// The value is the error of a failed request.
    requests: Vec<Sample>,
}

#[derive(Debug)]
struct Sample {
    during: Range<Duration>,
    node: usize,
    value: Option<String>,
}

pub(crate) fn add_fault(observed: &Mutex<Observed>, server: usize, during: Range<Duration>) {
    lock(observed).faults.push((server, during));
}

pub(super) fn read_nodes(observed: &Mutex<Observed>, client: &mut Client) -> Result<()> {
    let began = client.now();
    let nodes = client.list("/api/v1/nodes")?;
    for (node, wanted) in NAMES.into_iter().enumerate() {
        let condition = nodes.iter().find(|it| name(it) == wanted).and_then(ready);
        let value = condition.map(|it| text(&it["lastTransitionTime"]).to_owned());
        lock(observed).readiness.push(Sample {
            during: began..client.now(),
            node,
            value,
        });
    }
    Ok(())
}

/// Passes a node's NodePort, its pod `front`, its DNS server and a ClusterIP, to a pod on a worker.
pub(super) fn request(site: &Site, node: usize) -> Result<()> {
    let body = site.fetch(node, 30080, "/cgi-bin/relay")?;
    ensure!(body == "hello", "unexpected response {body:?}");
    Ok(())
}

pub(super) fn probe(observed: &Mutex<Observed>, site: &Site, node: usize) -> Result<()> {
    let began = site.timeline.now();
    let result = request(site, node);
    let value = result.as_ref().err().map(|it| format!("{it:#}"));
    lock(observed).requests.push(Sample {
        during: began..site.timeline.now(),
        node,
        value,
    });
    result
}

pub(super) fn check(observed: &Observed) -> Result<String> {
    let (mut conditions, mut requests) = (0, 0);
    for (victim, fault) in &observed.faults {
        for node in (0..NAMES.len()).filter(|it| it != victim) {
            let applies = |it: &&Sample| {
                it.node == node
                    && fault.contains(&it.during.start)
                    && fault.contains(&it.during.end)
            };
            let subject = |it: &Sample| {
                format!(
                    "at {:.1?}, during a fault of {}, {}",
                    it.during.start, NAMES[*victim], NAMES[node]
                )
            };
            let mut first = None;
            for sample in observed.readiness.iter().filter(applies) {
                ensure!(sample.value.is_some(), "{} was not Ready", subject(sample));
                ensure!(
                    *first.get_or_insert(&sample.value) == &sample.value,
                    "{} had become Ready again",
                    subject(sample)
                );
                conditions += 1;
            }
            for sample in observed.requests.iter().filter(applies) {
                if let Some(error) = &sample.value {
                    bail!("{} failed a request: {error}", subject(sample));
                }
                requests += 1;
            }
        }
    }
    ensure!(
        conditions > 0 && requests > 0,
        "observed no bystander of a fault on one server"
    );
    Ok(format!(
        "{conditions} node conditions and {requests} requests during {} faults",
        observed.faults.len()
    ))
}

#[cfg(test)]
mod tests {
    use super::super::assert_fails;
    use super::*;

    #[test]
    fn only_the_victim_may_suffer() {
        let at = Duration::from_secs;
        let sample = |node, value: Option<&str>| Sample {
            during: at(1)..at(2),
            node,
            value: value.map(str::to_owned),
        };
        let with = |node, since, error| {
            check(&Observed {
                faults: vec![(0, at(0)..at(9))],
                readiness: vec![sample(3, Some("noon")), sample(node, since)],
                requests: vec![sample(3, None), sample(node, error)],
            })
        };
        with(0, None, Some("refused")).unwrap();
        assert_fails(with(3, None, None), "worker1 was not Ready");
        assert_fails(with(3, Some("later"), None), "Ready again");
        assert_fails(with(3, Some("noon"), Some("refused")), "failed a request");
    }
}

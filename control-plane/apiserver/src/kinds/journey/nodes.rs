//! The nodes' `/journey` page, their clocks, and each pod's phases on its own node.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use pintle_api::storage::timeline::Step;
use pintle_util::sort::CollectTree as _;
use serde::{Deserialize, Deserializer};

use super::subject::Subject;
use crate::kinds::node_pages::{NodePage, Outcome, Request, Response};

/// Pages that one request fetches for the pods' phases, and again for reachability.
pub(super) const MAX_PAGES: usize = 256;
/// The longest list in a page's query. Without the list, the page has everything in the namespace.
const MAX_LISTED: usize = 64;

pub(super) type Outcomes = BTreeMap<Request, Outcome<Page>>;

/// What a node knows about one namespace. Times are microseconds since the Unix epoch, on the node's clock.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Page {
    now_us: i64,
    #[serde(default, deserialize_with = "by_uid")]
    pods: HashMap<String, Pod>,
    #[serde(default)]
    pub(super) services_synced: bool,
    #[serde(default, deserialize_with = "by_name")]
    pub(super) services: HashMap<String, Service>,
}

impl NodePage for Page {
    const PATH: &'static str = "/journey";
    const TIMEOUT: Duration = Duration::from_secs(2);
    const TTL: Duration = Duration::from_millis(250);
    const SILENT_TTL: Duration = Duration::from_secs(10);
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Pod {
    uid: String,
    pub(super) received_us: Option<i64>,
    pub(super) ready_us: Option<i64>,
    #[serde(default)]
    pub(super) phases: Vec<Phase>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Phase {
    pub(super) name: String,
    pub(super) container: Option<String>,
    pub(super) image: Option<String>,
    pub(super) cached: Option<bool>,
    pub(super) start_us: i64,
    pub(super) end_us: Option<i64>,
    #[serde(default)]
    pub(super) attempts: u32,
    #[serde(default)]
    pub(super) failures: u32,
    pub(super) error: Option<String>,
}

#[derive(Deserialize)]
pub(super) struct Service {
    name: String,
    #[serde(default)]
    pub(super) programmed: bool,
    /// The addresses in the node's maps, and since when if that is known.
    #[serde(default, deserialize_with = "by_address")]
    pub(super) backends: HashMap<IpAddr, Option<i64>>,
    /// Ready endpoints that the node does not use.
    #[serde(default)]
    pub(super) unselected: HashSet<IpAddr>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Backend {
    address: IpAddr,
    since_us: Option<i64>,
}

fn by_uid<'de, D: Deserializer<'de>>(json: D) -> Result<HashMap<String, Pod>, D::Error> {
    let pods = Vec::<Pod>::deserialize(json)?.into_iter();
    Ok(pods.map(|it| (it.uid.clone(), it)).collect())
}

fn by_name<'de, D: Deserializer<'de>>(json: D) -> Result<HashMap<String, Service>, D::Error> {
    let services = Vec::<Service>::deserialize(json)?.into_iter();
    Ok(services.map(|it| (it.name.clone(), it)).collect())
}

fn by_address<'de, D: Deserializer<'de>>(
    json: D,
) -> Result<HashMap<IpAddr, Option<i64>>, D::Error> {
    let backends = Vec::<Backend>::deserialize(json)?.into_iter();
    Ok(backends.map(|it| (it.address, it.since_us)).collect())
}

/// Converts a node's times to the server's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct NodeClock {
    /// Microseconds by which the node is ahead.
    offset: i64,
    /// The most microseconds by which `offset` is wrong.
    pub(super) error: i64,
}

impl NodeClock {
    pub(super) fn of(response: &Response<Page>) -> Self {
        let [sent, received] =
            [response.sent, response.received].map(jiff::Timestamp::as_microsecond);
        Self::estimate(sent, response.page.now_us, received)
    }

    /// Clocks that may agree are taken to agree: an estimate would only add the round trip's jitter to their times.
    fn estimate(sent: i64, node: i64, received: i64) -> Self {
        let made = if (sent..=received).contains(&node) {
            node
        } else {
            sent.midpoint(received)
        };
        Self {
            offset: node.saturating_sub(made),
            error: (made - sent).abs().max((received - made).abs()),
        }
    }

    pub(super) fn convert(self, micros: i64) -> i64 {
        micros.saturating_sub(self.offset)
    }

    /// A step that has happened.
    pub(super) fn step(self, micros: Option<i64>) -> Step {
        micros.map_or(Step::Unknown, |micros| Step::At(self.convert(micros)))
    }
}

/// A parameter of a page's query. The values are UIDs, object names and addresses, which need no escaping.
pub(super) fn listed<T: ToString>(name: &str, values: &BTreeSet<T>) -> String {
    if values.len() > MAX_LISTED {
        return String::new();
    }
    let values: Vec<_> = values.iter().map(T::to_string).collect();
    format!("&{name}={}", values.join(","))
}

/// The pages with the selected pods' phases, by namespace and node.
pub(super) struct Plan<'a>(BTreeMap<(&'a str, &'a str), Request>);

/// A pod on its node, or why nothing is known.
pub(super) type Progress<'a> = Result<(&'a Pod, NodeClock), String>;

impl<'a> Plan<'a> {
    pub(super) fn new(subjects: &'a [Subject]) -> Self {
        let mut pods = BTreeMap::<_, BTreeSet<_>>::new();
        for pod in subjects.iter().filter(|it| !it.node.is_empty()) {
            let uids = pods.entry((&*pod.metadata.namespace, &*pod.node));
            uids.or_default().insert(&*pod.metadata.uid);
        }
        let mut requests = BTreeMap::new();
        for ((namespace, node), uids) in pods.into_iter().take(MAX_PAGES) {
            let request = Request {
                node: node.to_owned(),
                query: format!("namespace={namespace}&only=pods{}", listed("pod", &uids)),
            };
            requests.insert((namespace, node), request);
        }
        Self(requests)
    }

    pub(super) fn requests(&self) -> impl Iterator<Item = &Request> {
        self.0.values()
    }

    /// The responses that were requested before the newest step of one of their pods.
    pub(super) fn stale<'b>(
        &self,
        subjects: &'a [Subject],
        outcomes: &'b Outcomes,
    ) -> BTreeMap<&'b Request, &'b Arc<Response<Page>>> {
        let stale = subjects.iter().filter_map(|pod| {
            let request = self.0.get(&(&*pod.metadata.namespace, &*pod.node))?;
            let (request, outcome) = outcomes.get_key_value(request)?;
            let response = outcome.as_ref().ok()?;
            (response.sent.as_microsecond() < pod.newest_step()?).then_some((request, response))
        });
        stale.collect_tree()
    }

    /// `None` unless the subject is a bound pod.
    pub(super) fn progress<'b>(
        &self,
        pod: &'a Subject,
        outcomes: &'b Outcomes,
    ) -> Option<Progress<'b>> {
        if pod.node.is_empty() {
            return None;
        }
        let request = self.0.get(&(&*pod.metadata.namespace, &*pod.node));
        Some(match request.and_then(|request| outcomes.get(request)) {
            None => Err(format!(
                "not asked: a request asks at most {MAX_PAGES} nodes; select fewer pods"
            )),
            Some(Err(why)) => Err(why.clone()),
            Some(Ok(response)) => match response.page.pods.get(&pod.metadata.uid) {
                Some(found) => Ok((found, NodeClock::of(response))),
                None => Err("the node does not have the pod".to_owned()),
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_converted_time_is_within_the_stated_error() {
        for offset in [-3_600_000_000, -101, -40, 0, 7, 100, 5_000_000] {
            for made in [1000, 1010, 1050, 1100] {
                let clock = NodeClock::estimate(1000, made + offset, 1100);
                let converted = clock.convert(500 + offset);
                assert!((converted - 500).abs() <= clock.error && clock.error <= 100);
                assert!(offset != 0 || converted == 500);
            }
        }
        let absurd = NodeClock::estimate(1000, i64::MIN, 1100);
        assert_eq!(absurd.convert(i64::MAX), i64::MAX);
    }
}

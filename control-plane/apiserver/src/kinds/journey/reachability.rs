//! When the nodes had a pod's address in the maps of each Service that it is a ready endpoint of.
//!
//! Every node has every Service, so a large cluster is sampled: the cost of a request does not grow with it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use pintle_api::storage::hub::Hub;
use pintle_api::storage::key;
use pintle_api::storage::timeline::{Condition, ENDPOINT_SLICES, Slice, Step, Timeline, project};
use pintle_kube_types::access::prelude::*;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::nodes::{MAX_PAGES, NodeClock, Outcomes, Page, listed};
use super::subject::Subject;
use crate::kinds::node_pages::{Request, Response};

/// Ready nodes that are asked: the first by name.
const SAMPLE: usize = 32;
/// Nodes do not program a Service with this label, whatever its value.
const PROXY_NAME: &str = "service.kubernetes.io/service-proxy-name";

/// A pod as a ready endpoint of one Service.
struct Endpoint {
    since: Step,
    /// One for each IP family.
    addresses: BTreeSet<IpAddr>,
    headless: bool,
}

/// The selected pods' Services, and the pages that say whether they are programmed.
#[derive(Default)]
pub(super) struct Plan {
    /// By the pod's UID, then by the Service's name.
    endpoints: HashMap<Uuid, BTreeMap<String, Endpoint>>,
    /// By namespace.
    requests: BTreeMap<String, Vec<Request>>,
    nodes: usize,
}

/// How far a pod has come as an endpoint of one Service.
pub(super) struct Reachability<'a> {
    pub(super) service: &'a str,
    pub(super) endpoint: Step,
    pub(super) reachable: Step,
    pub(super) nodes: Counts,
    pub(super) headless: bool,
}

#[derive(Default, Serialize)]
pub(super) struct Counts {
    total: usize,
    asked: usize,
    programmed: usize,
    pending: usize,
    skipped: usize,
    unknown: usize,
}

/// An endpoint on one node.
enum State {
    Programmed(Step),
    Pending,
    Skipped,
    Unknown,
}

impl Plan {
    pub(super) async fn new(hub: &Hub, subjects: &[Subject]) -> Self {
        let mut namespaces = BTreeMap::<_, BTreeSet<Uuid>>::new();
        for pod in subjects.iter().filter(|it| it.kind == "Pod") {
            let pods = namespaces.entry(&*pod.metadata.namespace).or_default();
            pods.extend(pod.metadata.uid.parse::<Uuid>());
        }
        let (mut plan, mut sample, mut pages) = (Self::default(), None, 0);
        for (namespace, pods) in namespaces {
            let Some(query) = plan.add_endpoints(hub, namespace, &pods).await else {
                continue;
            };
            let nodes = sample.get_or_insert_with(|| plan.sample(hub));
            pages += nodes.len();
            if pages <= MAX_PAGES {
                let requests = nodes.iter().map(|node| Request {
                    node: node.clone(),
                    query: query.clone(),
                });
                let requests = requests.collect();
                plan.requests.insert(namespace.to_owned(), requests);
            }
        }
        plan
    }

    /// Finds the Services of a namespace's pods. Returns the query for the nodes, if they program any of them.
    async fn add_endpoints(
        &mut self,
        hub: &Hub,
        namespace: &str,
        pods: &BTreeSet<Uuid>,
    ) -> Option<String> {
        let scope = key::scope(ENDPOINT_SLICES, Some(namespace));
        let snapshot = hub.resource(ENDPOINT_SLICES).snapshot(&scope);
        let (mut services, mut addresses) = (BTreeSet::new(), BTreeSet::new());
        for entry in snapshot.entries {
            tokio::task::coop::consume_budget().await;
            let timeline = Timeline::of(&entry);
            let Some(Timeline::Endpoints(ready)) = timeline.as_deref() else {
                continue;
            };
            if !ready.pods().any(|uid| pods.contains(&uid)) {
                continue;
            }
            let value = entry.resident();
            let Some(slice) = project::<Slice<'_>>(&value) else {
                continue;
            };
            let Some(headless) = is_headless(hub, namespace, slice.service()) else {
                continue;
            };
            for (uid, address) in slice.ready().filter(|(uid, _)| pods.contains(uid)) {
                let Ok(address) = address.parse::<IpAddr>() else {
                    continue;
                };
                let (of_pod, since) = (self.endpoints.entry(uid).or_default(), ready.since(uid));
                let endpoint = of_pod.entry(slice.service().to_owned());
                let endpoint = endpoint.or_insert_with(|| Endpoint {
                    since,
                    addresses: BTreeSet::new(),
                    headless,
                });
                endpoint.since = endpoint.since.max(since);
                endpoint.addresses.insert(address);
                if !headless {
                    services.insert(slice.service().to_owned());
                    addresses.insert(address);
                }
            }
        }
        (!services.is_empty()).then(|| {
            let lists = listed("service", &services) + &listed("address", &addresses);
            format!("namespace={namespace}&only=services{lists}")
        })
    }

    /// Counts the nodes, and picks those to ask.
    fn sample(&mut self, hub: &Hub) -> Vec<String> {
        #[derive(Deserialize)]
        struct Node<'a> {
            #[serde(default, borrow)]
            status: Status<'a>,
        }
        #[derive(Default, Deserialize)]
        struct Status<'a> {
            #[serde(default, borrow)]
            conditions: Vec<Condition<'a>>,
        }
        let nodes = hub.resource(&key::resource("", "nodes")).snapshot("");
        self.nodes = nodes.entries.len();
        let ready = nodes.entries.iter().filter(|entry| {
            project::<Node<'_>>(&entry.resident())
                .is_some_and(|node| node.status.conditions.is_ready())
        });
        let names = ready.map(|entry| entry.object_key().to_owned());
        names.take(SAMPLE).collect()
    }

    pub(super) fn requests(&self) -> impl Iterator<Item = &Request> {
        self.requests.values().flatten()
    }

    pub(super) fn of(&self, pod: &Subject, outcomes: &Outcomes) -> Vec<Reachability<'_>> {
        let uid = pod.metadata.uid.parse::<Uuid>().ok();
        let endpoints = uid.and_then(|uid| self.endpoints.get(&uid));
        let mut all = Vec::new();
        for (service, endpoint) in endpoints.into_iter().flatten() {
            let (mut nodes, mut last) = (Counts::default(), None);
            let requests = self.requests.get(&pod.metadata.namespace);
            let requests = requests.filter(|_| !endpoint.headless);
            for request in requests.into_iter().flatten() {
                let state = match outcomes.get(request) {
                    Some(Ok(response)) => state(response, service, endpoint, pod.not_before()),
                    _ => State::Unknown,
                };
                nodes.asked += 1;
                match state {
                    State::Programmed(since) => {
                        nodes.programmed += 1;
                        last = last.max(Some(since));
                    }
                    State::Pending => nodes.pending += 1,
                    State::Skipped => nodes.skipped += 1,
                    State::Unknown => nodes.unknown += 1,
                }
            }
            if !endpoint.headless {
                nodes.total = self.nodes;
            }
            all.push(Reachability {
                service,
                endpoint: endpoint.since,
                reachable: last.filter(|_| nodes.pending == 0).unwrap_or(Step::Pending),
                nodes,
                headless: endpoint.headless,
            });
        }
        all
    }
}

/// Whether a Service has no ClusterIP or is left to another proxy; `None` if it does not exist.
fn is_headless(hub: &Hub, namespace: &str, name: &str) -> Option<bool> {
    let prefix = key::resource("", "services");
    let key = key::object(&prefix, Some(namespace), name);
    let service = hub.resource(&prefix).get(&key)?.resident().object().ok()?;
    let address = service.str_at(&["spec", "clusterIP"]);
    let proxy = service.label(PROXY_NAME);
    Some(proxy.is_some() || matches!(address, None | Some("" | "None")))
}

fn state(response: &Response<Page>, service: &str, endpoint: &Endpoint, not_before: i64) -> State {
    if !response.page.services_synced {
        return State::Unknown;
    }
    let Some(service) = response.page.services.get(service) else {
        return State::Pending;
    };
    let (clock, mut last) = (NodeClock::of(response), None);
    for address in &endpoint.addresses {
        match service.backends.get(address).filter(|_| service.programmed) {
            Some(since) => {
                let since = match clock.step(*since) {
                    // The address has stayed in the maps since an earlier pod had it.
                    Step::At(time) if time.saturating_add(clock.error) < not_before => {
                        Step::Unknown
                    }
                    since => since,
                };
                last = last.max(Some(since));
            }
            None if service.unselected.contains(address) => {}
            None => return State::Pending,
        }
    }
    last.map_or(State::Skipped, State::Programmed)
}

//! A substitute for the pod workers and the view, for more pods than their memory would allow.
//!
//! It receives everything that a real node does, and offers its pods and EndpointSlices to a server as a real node does.
//! It keeps them as JSON, and all nodes share one copy of equal slices. For a new pod it sends three Events and one status, where an
//! agent sends at least two statuses.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::LazyLock;
use std::time::Duration;

use bytes::Bytes;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use pintle_agent::session::{DeltaFilter, SessionHandle};
use pintle_proto::node::request::Request;
use pintle_proto::node::{Change, Delta, FinalizePod, Resource, UpdatePodStatus};
use pintle_view::{Announcement, ClusterState, ControlPlane as _, EventSink};
use serde_json::{Value, json};

const RETRY: Duration = Duration::from_millis(500);
const EVENTS: [(&str, &str); 3] = [
    (
        "Pulled",
        "Container image \"hollow:1\" already present on machine",
    ),
    ("Created", "Container created"),
    ("Started", "Container started"),
];

/// The version of each EndpointSlice that a node received last.
static SLICES: LazyLock<Mutex<HashMap<String, Bytes>>> = LazyLock::new(Mutex::default);

#[derive(Debug)]
pub(crate) struct Reporter {
    pub(crate) address: IpAddr,
    pub(crate) session: SessionHandle,
    pub(crate) state: ClusterState,
    pub(crate) events: EventSink,
    /// The keys of the pods that were reported as running.
    pub(crate) started: HashSet<String>,
    pub(crate) held: HashMap<(Resource, String), Bytes>,
}

impl DeltaFilter for Reporter {
    fn filter(&mut self, delta: &mut Delta) {
        if delta.snapshot {
            self.held.clear();
        }
        delta.changes.retain(|change| {
            let text = || str::from_utf8(&change.object).unwrap_or_default();
            match change.resource() {
                // The link keeps the digest that stands for them.
                Resource::PeerNode => return false,
                Resource::EndpointSlice => {
                    self.hold(change, shared_slice(change));
                    return false;
                }
                Resource::Pod => {
                    self.hold(change, Bytes::copy_from_slice(&change.object));
                    self.pod(&change.key, text());
                    return false;
                }
                Resource::Node if text().contains("NodeStatusUnknown") => {
                    println!("unreachable {}", change.key);
                }
                _ => {}
            }
            true
        });
    }

    fn objects(&self) -> Vec<Change> {
        let held = self.held.iter();
        held.map(|((resource, key), object)| Change {
            resource: (*resource).into(),
            key: key.clone(),
            object: object.clone(),
            ..Change::default()
        })
        .collect()
    }

    fn slice(&self, key: &str) -> Option<Bytes> {
        let name = (Resource::EndpointSlice, key.to_owned());
        self.held.get(&name).cloned()
    }
}

fn shared_slice(change: &Change) -> Bytes {
    let mut slices = SLICES.lock();
    let slice = slices.entry(change.key.clone()).or_default();
    if *slice != change.object {
        // A clone would keep the whole message alive.
        *slice = Bytes::copy_from_slice(&change.object);
    }
    slice.clone()
}

impl Reporter {
    fn hold(&mut self, change: &Change, object: Bytes) {
        let name = (change.resource(), change.key.clone());
        if object.is_empty() {
            self.held.remove(&name);
        } else {
            self.held.insert(name, object);
        }
    }

    fn pod(&mut self, key: &str, json: &str) {
        let is_deleted = json.contains("\"deletionTimestamp\"");
        if !is_deleted && !self.started.insert(key.to_owned()) {
            return;
        }
        let Ok(pod) = serde_json::from_str::<Pod>(json) else {
            return;
        };
        let meta = &pod.metadata;
        let [namespace, name, uid] =
            [&meta.namespace, &meta.name, &meta.uid].map(|it| it.clone().unwrap_or_default());
        let request = if is_deleted {
            Request::FinalizePod(FinalizePod {
                namespace,
                name,
                uid,
            })
        } else {
            for (reason, message) in EVENTS {
                let (message, field_path) =
                    (message.to_owned(), Some("spec.containers{main}".to_owned()));
                self.events.pod(
                    &pod,
                    Announcement {
                        warning: false,
                        reason,
                        message,
                        field_path,
                    },
                );
            }
            let status = self.running(&pod, &uid).to_string().into();
            Request::UpdatePodStatus(UpdatePodStatus {
                namespace,
                name,
                uid,
                status,
            })
        };
        let session = self.session.clone();
        tokio::spawn(async move {
            while let Err(error) = session.call(request.clone()).await {
                if error.is_gone() {
                    return;
                }
                if !error.is_retryable() {
                    return println!("refused {error}");
                }
                tokio::time::sleep(RETRY).await;
                session.connected().await;
            }
        });
    }

    fn running(&self, pod: &Pod, uid: &str) -> Value {
        let offset = u32::try_from(self.started.len() % 250).unwrap_or(0) + 1;
        let ip =
            crate::rooms::first_address(&self.state).map(|it| Ipv4Addr::from_bits(it + offset));
        let time = &pod.metadata.creation_timestamp;
        let conditions = ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady"].map(|type_| {
            json!({"type": type_, "status": "True", "lastTransitionTime": time, "observedGeneration": 1})
        });
        let resources = pod
            .spec
            .as_ref()
            .and_then(|it| it.containers.first()?.resources.as_ref());
        json!({
            "phase": "Running", "observedGeneration": 1, "startTime": time, "conditions": conditions,
            "hostIP": self.address, "hostIPs": [{"ip": self.address}],
            "podIP": ip, "podIPs": ip.map(|ip| json!([{"ip": ip}])),
            "containerStatuses": [{
                "name": "main", "image": "hollow:1", "imageID": format!("sha256:{:064}", 0),
                "containerID": format!("pintle://{uid:0>64}"), "ready": true, "started": true, "restartCount": 0,
                "state": {"running": {"startedAt": time}},
                "resources": resources, "allocatedResources": resources.map(|it| &it.requests),
            }],
        })
    }
}

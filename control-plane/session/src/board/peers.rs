//! What nodes need to enforce NetworkPolicies: the policies, and whom they speak of.
//!
//! Watches NetworkPolicies, namespaces and pods. Posts every policy, the UIDs and labels of all namespaces and, as long as
//! there is a policy, the labels of all pods with an address of their own; of those only what policies look at, so that a
//! pod's other changes are nobody's business. Who reacts next: each node's agent, which compiles the policies of its pods,
//! and deletes the logs that it keeps of a namespace that is gone.

use bytes::Bytes;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use pintle_client::{InformerEvent, PodView};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::cluster_dns::ClusterDns;
use serde_json::{Value, json};

use super::super::watched::Watched;
use super::{Board, Informers, State, json as encode};

const STRICT: &str = "pintle.io/strict-egress";

/// Marks a policy as strict, or with `None` as not strict, whatever its author wrote. An agent's checkpoint stores only
/// objects, so the mark keeps the policy strict after a restart.
fn mark(strict: Option<ClusterDns>, policy: &mut NetworkPolicy) {
    let annotations = &mut policy.metadata.annotations;
    if let Some(ClusterDns { address, pods }) = strict {
        let annotations = annotations.get_or_insert_default();
        annotations.insert(STRICT.to_owned(), format!("{address},{pods}"));
    } else if let Some(annotations) = annotations {
        annotations.remove(STRICT);
    }
}

impl State {
    /// Posts a policy of either kind. The peers come with the first one, and go with the last.
    pub(super) fn put_policy(
        &mut self,
        informers: &Informers,
        kind: Watched,
        key: &str,
        policy: Option<Bytes>,
    ) {
        let had_any = !self.policies.is_empty();
        if policy.is_some() {
            self.policies.insert(key.to_owned());
        } else {
            self.policies.remove(key);
        }
        let has_any = !self.policies.is_empty();
        if has_any && !had_any {
            // In one step with the policy, so that no node takes it to be about nobody.
            post_all(self, informers);
        }
        self.posts.put(kind, key, policy);
        if had_any && !has_any {
            self.posts.withdraw(Watched::PeerPod);
        }
    }
}

impl Board {
    pub(super) fn network_policy(&self, key: &str, _: &InformerEvent<NetworkPolicy>) {
        self.post_policy(key);
    }

    /// Posts a NetworkPolicy as it is now, with the current mark.
    pub(super) fn post_policy(&self, key: &str) {
        let informers = self.informers();
        let policy = informers.network_policies.get(key);
        let policy = policy.and_then(|policy| {
            let mut policy = NetworkPolicy::clone(&policy);
            mark(self.strict_dns(), &mut policy);
            encode(&policy)
        });
        self.post(|state| state.put_policy(informers, Watched::NetworkPolicy, key, policy));
    }

    pub(super) fn namespace(&self, key: &str, _: &InformerEvent<Namespace>) {
        self.peer(Watched::Namespace, key);
    }

    /// Posts an object as it is now: a pod only if there are policies.
    pub(super) fn peer(&self, kind: Watched, key: &str) {
        let informers = self.informers();
        self.post(|state| {
            if kind == Watched::Namespace || !state.policies.is_empty() {
                state.posts.put(kind, key, seen(informers, kind, key));
            }
        });
    }
}

/// Events that are still to come say the same again, which posts nothing.
fn post_all(state: &mut State, informers: &Informers) {
    for object in informers.pods.list() {
        let key = pintle_client::object_key(&object.metadata);
        state.posts.put(Watched::PeerPod, &key, pod(&object));
    }
}

fn seen(informers: &Informers, kind: Watched, key: &str) -> Option<Bytes> {
    match kind {
        Watched::Namespace => informers
            .namespaces
            .get(key)
            .map(|object| namespace(&object)),
        Watched::PeerPod => informers.pods.get(key).and_then(|object| pod(&object)),
        _ => None,
    }
}

fn namespace(namespace: &Namespace) -> Bytes {
    let metadata = &namespace.metadata;
    let object = json!({"metadata": {"name": metadata.name, "uid": metadata.uid, "labels": metadata.labels}});
    Bytes::from(object.to_string())
}

/// `None` for a pod that has no address, has its node's, or has given it back. As under the kubelet, a pod that has lost
/// its sandbox still lists the address that it had.
fn pod(pod: &PodView) -> Option<Bytes> {
    let (spec, status) = (pod.spec.as_ref()?, pod.status.as_ref()?);
    let mut addresses: Vec<&str> = status.pod_ips.iter().flatten().map(|ip| &*ip.ip).collect();
    if addresses.is_empty() {
        addresses.extend(status.pod_ip.as_deref());
    }

    let lacks_network = pod.condition_status("PodReadyToStartContainers") == "False";
    if addresses.is_empty() || pod.has_ended() || lacks_network || spec.host_network == Some(true) {
        return None;
    }
    let ports: Vec<Value> = spec
        .lasting_containers()
        .flat_map(|container| container.ports.iter().flatten())
        .filter(|port| port.name.is_some())
        .map(|port| {
            json!({
                "name": port.name,
                "containerPort": port.container_port,
                "protocol": port.protocol,
            })
        })
        .collect();
    let containers = if ports.is_empty() {
        json!([])
    } else {
        json!([{"name": "", "ports": ports}])
    };
    let addresses: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip})).collect();
    let metadata = &pod.metadata;
    let object = json!({
        "metadata": {
            "name": metadata.name,
            "namespace": metadata.namespace,
            "labels": metadata.labels,
        },
        "spec": {"nodeName": spec.node_name, "containers": containers},
        "status": {"podIPs": addresses},
    });
    Some(Bytes::from(object.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::core::v1::Pod;

    #[expect(clippy::needless_pass_by_value, reason = "callers write it in place")]
    fn told(status: Value, spec: Value) -> Option<Pod> {
        let mut object = json!({
            "metadata": {"name": "a", "namespace": "d", "labels": {"app": "web"},
                "annotations": {"x": "y"}, "resourceVersion": "7"},
            "spec": {"nodeName": "one", "containers": [
                {"name": "c", "ports": [
                    {"name": "http", "containerPort": 80, "protocol": "TCP"},
                    {"containerPort": 81},
                ]},
                {"name": "d"},
            ], "initContainers": [{"name": "i", "ports": [{"name": "setup", "containerPort": 82}]}]},
        });
        object["status"] = status;
        if spec.is_object() {
            object["spec"]["hostNetwork"] = spec["hostNetwork"].clone();
        }
        let object: PodView = serde_json::from_value(object).unwrap();
        pod(&object).map(|told| serde_json::from_slice(&told).unwrap())
    }

    #[test]
    fn a_pod_is_told_of_while_it_has_an_address_of_its_own() {
        let running = json!({"phase": "Running", "podIPs": [{"ip": "10.0.0.1"}]});
        let pod = told(running.clone(), Value::Null).unwrap();
        assert_eq!(pod.metadata.labels.unwrap()["app"], "web");
        assert_eq!(pod.metadata.annotations, None);
        assert_eq!(pod.status.unwrap().pod_ips.unwrap()[0].ip, "10.0.0.1");
        assert_eq!(pod.spec.as_ref().unwrap().node_name.as_deref(), Some("one"));
        let ports = pod.spec.unwrap().containers[0].ports.clone().unwrap();
        assert_eq!(ports.len(), 1);
        assert_eq!(ports[0].container_port, 80);

        assert_eq!(told(json!({"phase": "Pending"}), Value::Null), None);
        let ended = json!({"phase": "Succeeded", "podIPs": [{"ip": "10.0.0.1"}]});
        assert_eq!(told(ended, Value::Null), None);
        for (status, is_posted) in [("True", true), ("False", false)] {
            let mut waiting = running.clone();
            waiting["conditions"] =
                json!([{"type": "PodReadyToStartContainers", "status": status}]);
            assert_eq!(told(waiting, Value::Null).is_some(), is_posted);
        }
        assert_eq!(told(running, json!({"hostNetwork": true})), None);
    }
}

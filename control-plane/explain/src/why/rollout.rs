//! Rolling updates whose new pods wait for what the old ones hold, such as a node, a port, a volume or a quota.
//!
//! Stopping an old pod first is advised only if the new pod would then take its place. Otherwise it only causes an outage.

use pintle_kube_types::access::Meta as _;
use pintle_kube_types::lookup::{items, text};
use pintle_kube_types::{Quantity, resource_list};
use pintle_rest::Resource;
use serde_json::{Value, json};

use super::document::{Document, has_ended, plain};
use super::inquiry::{Inquiry, Need};
use super::pod::controlling_workload;
use super::storage::claim_names;
use super::words::some;
use super::workload::{replicas, selected_pods};
use super::{Cause, filters};

const TEMPLATE_HASH: &str = "pod-template-hash";

/// A rollout that stops no old pod until a new one is available.
pub(super) struct Surge {
    workload: Document,
    /// The pods of earlier revisions that are on a node.
    old: Vec<Document>,
}

fn keeps_old_pods(workload: &Document) -> bool {
    if workload.resource == Resource::DAEMON_SET {
        let surge = &workload["spec"]["updateStrategy"]["rollingUpdate"]["maxSurge"];
        return !surge.is_null() && !matches!(plain(surge).as_str(), "0" | "0%");
    }
    let strategy = &workload["spec"]["strategy"];
    let limit = &strategy["rollingUpdate"]["maxUnavailable"];
    // A percentage is rounded down.
    let unavailable = limit.as_i64().or_else(|| {
        let percent = limit.as_str().unwrap_or("25%").strip_suffix('%')?;
        Some(i64::from(percent.parse::<u8>().ok()?) * replicas(workload) / 100)
    });
    strategy["type"] != "Recreate" && unavailable == Some(0)
}

impl Surge {
    /// `new` is a pod or a ReplicaSet of the revision that waits.
    async fn of(inquiry: &mut Inquiry<'_>, new: &Document, kind: &str, name: &str) -> Option<Self> {
        let (resource, label) = match kind.to_lowercase().as_str() {
            "deployment" => (Resource::DEPLOYMENT, TEMPLATE_HASH),
            "daemonset" => (Resource::DAEMON_SET, "controller-revision-hash"),
            _ => return None,
        };
        let revision = new.meta.labels.get(label)?;
        let workload = inquiry.get(&resource, new.namespace(), name, Need::Detail);
        let workload = workload.await.found().filter(keeps_old_pods)?;
        let (mut old, mut placed) = (Vec::new(), 0);
        for object in selected_pods(inquiry, &workload).await.iter() {
            let pod = inquiry.decode(&Resource::POD, object)?;
            if pod["spec"]["nodeName"].is_string() && !has_ended(&pod) && !pod.is_deleted() {
                placed += 1;
                if pod
                    .meta
                    .labels
                    .get(label)
                    .is_some_and(|own| own != revision)
                {
                    old.push(pod);
                }
            }
        }
        if resource == Resource::DAEMON_SET {
            old.retain(|pod| pod["spec"]["nodeName"].as_str() == filters::only_node(new));
        } else if placed < replicas(&workload) {
            return None;
        }
        (!old.is_empty()).then_some(Self { workload, old })
    }

    async fn of_pod(inquiry: &mut Inquiry<'_>, pod: &Document) -> Option<Self> {
        let workload = controlling_workload(pod)?;
        let (kind, name) = workload.split_once('/')?;
        Self::of(inquiry, pod, kind, name).await
    }

    /// The rollout of an unschedulable pod that fits in the place of each old pod.
    pub(super) async fn for_node(inquiry: &mut Inquiry<'_>, pod: &Document) -> Option<Self> {
        let surge = Self::of_pod(inquiry, pod).await?;
        // The scheduler's later filters are not repeated here, but the old pods have passed them.
        let is_alike = |old: &Document| {
            let rules = ["affinity", "topologySpreadConstraints", "resourceClaims"];
            rules
                .iter()
                .all(|rule| pod["spec"][rule] == old["spec"][rule])
                && shared_claims(pod) == shared_claims(old)
        };
        let fits = surge.old.iter().all(is_alike)
            && filters::fits_in_place_of(inquiry, pod, &surge.old).await == Some(true);
        fits.then_some(surge)
    }

    /// The rollout of a pod whose volume is attached to the node of the only old pod.
    pub(super) async fn for_volume(inquiry: &mut Inquiry<'_>, pod: &Document) -> Option<Self> {
        let surge = Self::of_pod(inquiry, pod).await?;
        let [old] = &surge.old[..] else { return None };
        if old["spec"]["nodeName"] == pod["spec"]["nodeName"] {
            return None;
        }
        let held = shared_claims(old);
        for name in shared_claims(pod).iter().filter(|name| held.contains(name)) {
            let claim = inquiry
                .get(
                    &Resource::PERSISTENT_VOLUME_CLAIM,
                    pod.namespace(),
                    name,
                    Need::Detail,
                )
                .await;
            let is_exclusive = |claim: Document| {
                let modes = items(&claim["status"]["accessModes"]);
                !modes.is_empty() && modes.iter().all(|mode| !text(mode).ends_with("Many"))
            };
            if claim.found().is_some_and(is_exclusive) {
                return Some(surge);
            }
        }
        None
    }

    /// The rollout of a ReplicaSet whose pods fit a quota in the place of the old pods. `amounts` are the lists of the
    /// refusal: requested, used and limited.
    pub(super) async fn for_quota(
        inquiry: &mut Inquiry<'_>,
        set: &Document,
        amounts: [&str; 3],
    ) -> Option<Self> {
        let owner = set
            .meta
            .controller()
            .filter(|_| set.resource == Resource::REPLICA_SET)?;
        let surge = Self::of(inquiry, set, &owner.kind, &owner.name).await?;
        let fits = |(resource, _): (&str, &str)| {
            let [requested, mut used, limit] = amounts.map(|list| amount(list, resource));
            surge.old.iter().all(|old| {
                used = used.sub(&charge(&old["spec"], resource)).add(&requested);
                used <= limit
            })
        };
        let all_fit = pairs(amounts[0]).all(fits);
        all_fit.then_some(surge)
    }

    /// Makes the update strategy the first step. With `is_refused`, the step also restarts the rollout, because a
    /// ReplicaSet whose pods were refused would wait out its backoff while an old pod is gone.
    pub(super) fn advise(&self, inquiry: &Inquiry<'_>, cause: Cause, is_refused: bool) -> Cause {
        let field = if self.workload.resource == Resource::DAEMON_SET {
            "updateStrategy"
        } else {
            "strategy"
        };
        let mut patch =
            json!({"spec": {field: {"rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}}}});
        if is_refused {
            let now = format!("{:.0}", inquiry.now());
            patch["spec"]["template"] =
                json!({"metadata": {"annotations": {"kubectl.kubernetes.io/restartedAt": now}}});
        }
        let command = (self.workload).kubectl("patch", &["--type=merge", "-p", &patch.to_string()]);
        let old = some(self.old.iter().map(Document::name));
        cause
            .fact(format!("the new pod would fit in the place of an old one ({old}), which the update strategy keeps until the new pod is available"))
            .prefer(|cause| {
                cause
                    .step("Let the rollout stop an old pod first, and put the same strategy in your manifest", command)
                    .warns("each rollout then takes one pod out of service at a time, which interrupts a workload with one pod")
            })
    }
}

/// A pod's claims, without those of its ephemeral volumes.
fn shared_claims(pod: &Document) -> Vec<String> {
    let claims = claim_names(pod).into_iter();
    claims
        .filter_map(|(name, is_ephemeral)| (!is_ephemeral).then_some(name))
        .collect()
}

fn pairs(list: &str) -> impl Iterator<Item = (&str, &str)> {
    list.split(',').filter_map(|pair| pair.split_once('='))
}

/// A resource's amount in a list such as `pods=1,requests.cpu=2`.
fn amount(list: &str, resource: &str) -> Quantity {
    let found = pairs(list).find(|(name, _)| *name == resource);
    found
        .and_then(|(_, amount)| amount.parse().ok())
        .unwrap_or_default()
}

/// What a quota counts of a resource for a pod with this spec.
fn charge(spec: &Value, resource: &str) -> Quantity {
    let (field, name) = match resource.split_once('.') {
        _ if matches!(resource, "pods" | "count/pods") => return Quantity::from_milli(1000),
        Some((field @ ("requests" | "limits"), name)) => (field, name),
        _ => ("requests", resource),
    };
    let total = resource_list::pod_total(spec, field);
    total.get(name).copied().unwrap_or_default()
}

//! Plans the changes that stop everything that writes, and says which pods must then be gone.
//!
//! No list of controllers is complete, so the guarantee is a quota of no pods: whatever scales a workload up again
//! creates nothing. An undo stops the new cluster with the same plan.

use std::collections::BTreeSet;

use pintle_kube_types::Object;
use pintle_kube_types::lookup::{at, entries, items, text};
use pintle_kube_types::patch::merge::merge_patch;
use pintle_util::sort::{CollectTree as _, Order as _, Tree as _};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::choices::Choices;
use crate::object::{
    self, IMPORT_ID, NAMESPACE, POD, REPLICAS, SERVICE, STOPPED, VOLUME, addresses, backends,
    claims, controller, custom_owner, find, has_finished, images, is_workload, key, kind, name,
    namespace, owners, pod_labels, pod_selector, selects, subject,
};
use crate::scope::{Place, operated};

pub(crate) const SKIP_RECONCILE: &str = "argocd.argoproj.io/skip-reconcile";
pub(crate) const KUSTOMIZATION: object::Kind<'_> = ("kustomize.toolkit.fluxcd.io", "Kustomization");
pub(crate) const APPLICATION: object::Kind<'_> = ("argoproj.io", "Application");
const RELEASE: object::Kind<'_> = ("helm.toolkit.fluxcd.io", "HelmRelease");
const SOURCE_RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
const EXTERNAL_DNS: &str = "external-dns";

/// The order of the changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Step {
    /// Protects volumes and suspends GitOps.
    Prepare,
    /// Creates the quota that admits only pods with a deadline, such as the copy pods.
    Fence,
    /// Stops operators, and the programs that write outside the cluster, before they see anything change.
    Controllers,
    Workloads,
    /// Deletes the pods that have no controller.
    Pods,
    /// After the copy, creates the quota for all other pods.
    Seal,
    /// Takes the external addresses from Services.
    Release,
}

/// One write to a cluster, with what reverses it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Change {
    pub(crate) step: Step,
    /// What it does, as an imperative.
    pub(crate) what: String,
    /// The object that is created or deleted, or the metadata of the one that is patched.
    pub(crate) object: Object,
    /// The merge patch, or null.
    pub(crate) patch: Value,
    /// The merge patch that reverses it.
    pub(crate) revert: Value,
}

/// The patch that restores what `patch` changes in `old`.
fn inverse(old: &Value, patch: &Value) -> Value {
    if patch.is_object() {
        entries(patch)
            .map(|(key, it)| (key, inverse(&old[key], it)))
            .collect()
    } else {
        old.clone()
    }
}

impl Change {
    fn patch(step: Step, what: impl Into<String>, old: &Object, patch: Value) -> Self {
        let mut object = object::new(old.api_version(), old.kind(), namespace(old), name(old));
        object.set_path(
            &["metadata", "managedFields"],
            at(old, "/metadata/managedFields").clone(),
        );
        Self {
            step,
            what: what.into(),
            object,
            revert: inverse(&old.to_value(), &patch),
            patch,
        }
    }

    fn whole(step: Step, what: &str, object: Object) -> Self {
        Self {
            step,
            what: what.to_owned(),
            object,
            patch: Value::Null,
            revert: Value::Null,
        }
    }

    pub(crate) fn deletion(pod: &Object) -> Self {
        Self::whole(
            Step::Pods,
            "delete it, with its emptyDir volumes; an undo creates it again",
            pod.clone(),
        )
    }

    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.step == other.step && key(&self.object) == key(&other.object)
    }

    pub(crate) fn line(&self) -> String {
        format!("{}: {}", subject(&self.object), self.what)
    }

    /// What reverses it.
    pub(crate) fn undo_line(&self) -> String {
        let replicas = &self.revert["spec"]["replicas"];
        let what = match (self.step, self.object.kind()) {
            (Step::Fence | Step::Seal, _) => "delete it",
            (Step::Pods, _) => "create it again",
            (Step::Release, _) => "give it its external addresses back",
            (_, "PersistentVolume") => "restore its reclaim policy",
            _ if replicas.is_u64() => &format!("scale it back to {replicas}"),
            _ => "resume it",
        };
        format!("{}: {what}", subject(&self.object))
    }
}

/// A quota that admits no pod of a scope, or none at all.
pub(crate) fn quota(home: &str, name: &str, scope: Option<&str>, id: &str) -> Object {
    let mut quota = object::new("v1", "ResourceQuota", home, name);
    quota.set_label(IMPORT_ID, id);
    quota.set_path(
        &["spec"],
        object::pruned(json!({"hard": {"pods": "0"}, "scopes": Vec::from_iter(scope)})),
    );
    quota
}

/// Makes the objects of a cluster what they were before these changes, and before another import scaled them down.
pub(crate) fn restore(objects: &mut Vec<Object>, changes: &[Change]) {
    for change in changes {
        match objects.iter_mut().find(|it| key(it) == key(&change.object)) {
            Some(pod) if change.step == Step::Pods => pod.clone_from(&change.object),
            None if change.step == Step::Pods => objects.push(change.object.clone()),
            Some(object) if change.revert.is_object() => {
                if let Some(old) = merge_patch(&object.to_value(), &change.revert)
                    .ok()
                    .and_then(Object::from_value)
                {
                    *object = old;
                }
                object.set_path(
                    &["metadata", "managedFields"],
                    at(&change.object, "/metadata/managedFields").clone(),
                );
            }
            _ => {}
        }
    }
    for object in objects {
        let former = object
            .annotation(REPLICAS)
            .and_then(|it| it.parse::<u32>().ok());
        if former.is_some() {
            object.remove_path(&["metadata", "annotations", REPLICAS]);
        }
        if let Some(replicas) =
            former.filter(|_| is_workload(object) && at(object, "/spec/replicas") == 0)
        {
            object.set_path(&["spec", "replicas"], replicas.into());
        }
    }
}

/// The name of the program, if a workload writes to a DNS zone or a bucket on behalf of the whole cluster.
pub(crate) fn outside_writer(workload: &Object) -> Option<&'static str> {
    let is_run = |program: &&str| {
        images(workload).any(|it| {
            it.rsplit('/')
                .next()
                .is_some_and(|it| it.split([':', '@']).next() == Some(*program))
        })
    };
    [EXTERNAL_DNS, "velero"]
        .into_iter()
        .find(is_run)
        .filter(|_| is_workload(workload))
}

/// Whether external-dns can publish a name for the object.
pub(crate) fn is_published(object: &Object) -> bool {
    matches!(
        object.kind(),
        "Ingress" | "HTTPRoute" | "DNSEndpoint" | "IngressRoute"
    ) || object
        .annotation("external-dns.alpha.kubernetes.io/hostname")
        .is_some()
}

fn halt(step: Step, workload: &Object) -> Option<Change> {
    let spec = at(workload, "/spec");
    let (what, patch) = match workload.kind() {
        "Job" | "CronJob" if spec["suspend"] == true => return None,
        "Job" | "CronJob" => ("suspend it".to_owned(), json!({"spec": {"suspend": true}})),
        "DaemonSet" => (
            "stop its pods".to_owned(),
            json!({"spec": {"template": {"spec": {"nodeSelector": {STOPPED: "true"}}}}}),
        ),
        _ => {
            let replicas = Some(spec["replicas"].as_u64().unwrap_or(1)).filter(|it| *it > 0)?;
            let mut patch = json!({"metadata": {"annotations": {REPLICAS: replicas.to_string()}}, "spec": {"replicas": 0}});
            let mut what = format!("scale it from {replicas} to 0");
            if spec["persistentVolumeClaimRetentionPolicy"]["whenScaled"] == "Delete" {
                patch["spec"]["persistentVolumeClaimRetentionPolicy"] =
                    json!({"whenScaled": "Retain"});
                what.push_str(", and keep its claims");
            }
            (what, patch)
        }
    };
    Some(Change::patch(step, what, workload, patch))
}

fn release(service: &Object) -> Option<Change> {
    let (spec, mut held) = (at(service, "/spec"), addresses(service));
    held.extend(items(&spec["externalIPs"]).iter().map(text));
    let mut patch = json!({"spec": {"externalIPs": null}});
    if spec["type"] == "LoadBalancer" {
        patch["metadata"] = json!({"annotations": {SOURCE_RANGES: null}});
        patch["spec"]["type"] = "ClusterIP".into();
        for field in [
            "loadBalancerIP",
            "loadBalancerSourceRanges",
            "loadBalancerClass",
            "externalTrafficPolicy",
            "healthCheckNodePort",
            "allocateLoadBalancerNodePorts",
        ] {
            patch["spec"][field] = Value::Null;
        }
    } else if held.is_empty() {
        return None;
    }
    let what = format!("release its external addresses [{}]", held.join(", "));
    let mut change = Change::patch(Step::Release, what, service, patch);
    // The API drops the NodePorts with the type.
    change.revert["spec"]["ports"] = spec["ports"].clone();
    change
        .object
        .set_path(&["status"], at(service, "/status").clone());
    Some(change)
}

/// Whether an object of Flux or Argo CD applies another one.
fn manages(manager: &Object, object: &Object) -> bool {
    if kind(manager) == APPLICATION {
        let mut resources = items(at(manager, "/status/resources")).iter();
        return resources.any(|it| {
            it["name"] == name(object)
                && it["kind"] == object.kind()
                && text(&it["namespace"]) == namespace(object)
        });
    }
    let labels = entries(at(object, "/metadata/labels"));
    let own = labels.filter_map(|(key, it)| Some((key.strip_prefix(kind(manager).0)?, text(it))));
    let wanted = [("/name", name(manager)), ("/namespace", namespace(manager))];
    own.filter(|it| wanted.contains(it)).count() == 2
}

fn suspend(manager: &Object) -> Option<Change> {
    let is_suspended =
        at(manager, "/spec/suspend") == true || manager.annotation(SKIP_RECONCILE) == Some("true");
    let patch = match kind(manager) {
        APPLICATION => json!({"metadata": {"annotations": {SKIP_RECONCILE: "true"}}}),
        _ => json!({"spec": {"suspend": true}}),
    };
    (!is_suspended).then(|| {
        Change::patch(
            Step::Prepare,
            "suspend it, for all that it applies",
            manager,
            patch,
        )
    })
}

/// How to stop the objects that move.
#[derive(Default)]
pub(crate) struct Stop<'a> {
    pub(crate) changes: Vec<Change>,
    /// What keeps running, and why.
    pub(crate) notes: Vec<String>,
    /// The ID that the import's own copy pods have.
    id: String,
    namespaces: BTreeSet<&'a str>,
    claims: BTreeSet<(&'a str, &'a str)>,
    /// The workloads and pods of those namespaces that keep running.
    spared: Vec<&'a Object>,
    /// The workloads that are stopped, and at which step.
    stopped: Vec<(Step, &'a Object)>,
}

fn has_pod(workload: &Object, pod: &Object) -> bool {
    namespace(workload) == namespace(pod)
        && match workload.kind() {
            "Pod" => workload.uid() == pod.uid(),
            "CronJob" => text(&controller(pod)["name"])
                .rsplit_once('-')
                .is_some_and(|it| it.0 == name(workload)),
            _ => selects(&pod_selector(workload), at(pod, "/metadata/labels")),
        }
}

/// Why the old cluster cannot do without a workload.
fn duty(workload: &Object, objects: &[Object], services: &[&Value]) -> Option<&'static str> {
    let is_behind = |reference: &&Value| {
        let service = find(
            objects,
            SERVICE,
            namespace(workload),
            text(&reference["name"]),
        )
        .filter(|_| reference["namespace"] == namespace(workload));
        let selector = service.map_or(&Value::Null, |it| at(it, "/spec/selector"));
        selector.is_object() && selects(&json!({"matchLabels": selector}), pod_labels(workload))
    };
    if images(workload).any(|it| {
        ["csi-node-driver-registrar", "csi-attacher"]
            .iter()
            .any(|name| it.contains(name))
    }) {
        Some("it unmounts and detaches volumes")
    } else {
        services
            .iter()
            .any(is_behind)
            .then_some("the API server calls it")
    }
}

impl<'a> Stop<'a> {
    /// `doubled` are the outside writers that the other cluster runs.
    pub(crate) fn plan(
        objects: &'a [Object],
        places: &[Place],
        choices: &Choices,
        doubled: &[&str],
        id: &str,
    ) -> Self {
        let pairs = || objects.iter().zip(places.iter().copied());
        let moving: Vec<_> = pairs()
            .filter(|it| matches!(it.1, Place::Moves | Place::Skipped))
            .map(|it| it.0)
            .collect();
        let mut this = Self {
            id: id.to_owned(),
            ..Self::default()
        };
        for &object in &moving {
            this.namespaces.insert(if kind(object) == NAMESPACE {
                name(object)
            } else {
                namespace(object)
            });
            match kind(object) {
                object::CLAIM => {
                    this.claims.insert((namespace(object), name(object)));
                    let volume = find(objects, VOLUME, "", text(at(object, "/spec/volumeName")));
                    let patch = json!({"spec": {"persistentVolumeReclaimPolicy": "Retain"}});
                    let exposed = volume
                        .filter(|it| at(it, "/spec/persistentVolumeReclaimPolicy") != "Retain");
                    this.changes.extend(exposed.map(|it| {
                        Change::patch(Step::Prepare, "set its reclaim policy to Retain", it, patch)
                    }));
                }
                SERVICE => this.changes.extend(release(object)),
                _ => {}
            }
        }
        // The new cluster gets the whole pools, so it may allocate these addresses.
        let staying = pairs().filter(|it| {
            choices.is_whole() && matches!(it.1, Place::Stays(_)) && kind(it.0) == SERVICE
        });
        this.changes.extend(staying.filter_map(|it| release(it.0)));
        this.namespaces.remove("");
        let services: Vec<_> = objects.iter().flat_map(backends).collect();
        let owning: BTreeSet<_> = pairs()
            .filter(|it| this.namespaces.contains(namespace(it.0)))
            .filter_map(|it| custom_owner(it.0))
            .collect_tree();
        let (publishes, mut open) = (
            moving.iter().any(|it| is_published(it)),
            BTreeSet::from_items(["kube-system"]),
        );
        for (object, place) in
            pairs().filter(|it| !has_finished(it.0) && it.0.label(IMPORT_ID) != Some(id))
        {
            let (home, is_pod) = (namespace(object), kind(object) == POD);
            if !is_pod && !is_workload(object) {
                continue;
            }
            let is_inside = this.namespaces.contains(home);
            let mounts = claims(object).any(|it| this.claims.contains(&(home, it)));
            let is_moving =
                mounts || (is_inside && !matches!(place, Place::Stays(_) | Place::Outside));
            if is_inside && !is_moving {
                this.spared.push(object);
                open.insert(home);
            }
            if is_pod {
                this.changes.extend(
                    (is_moving && controller(object).is_null()).then(|| Change::deletion(object)),
                );
                continue;
            }
            let has_data = claims(object).next().is_some()
                || !items(at(object, "/spec/volumeClaimTemplates")).is_empty();
            let (duty, writer, groups) = (
                duty(object, objects, &services).filter(|_| !has_data),
                outside_writer(object),
                operated(object, objects),
            );
            let step = if is_moving {
                if let Some(duty) = duty {
                    this.notes
                        .push(format!("{} keeps running: {duty}", subject(object)));
                    this.spared.push(object);
                    continue;
                }
                if writer.is_some() || !groups.is_empty() {
                    Step::Controllers
                } else {
                    Step::Workloads
                }
            } else {
                let serves_others = || {
                    pairs()
                        .any(|(it, place)| place == Place::Outside && groups.contains(kind(it).0))
                };
                let is_operator = !groups.is_disjoint(&owning) && place == Place::Outside;
                let is_writer = writer
                    .is_some_and(|it| doubled.contains(&it) || (it == EXTERNAL_DNS && publishes));
                if choices.waives(&subject(object)) || !(is_writer || is_operator) {
                    continue;
                }
                if !is_writer && (duty.is_some() || serves_others()) {
                    this.notes.push(format!(
                        "{} keeps running for the rest of the cluster; its pods here are deleted",
                        subject(object)
                    ));
                    continue;
                }
                this.notes.push(format!(
                    "{} does not move, and stays stopped; a waiver leaves it running",
                    subject(object)
                ));
                Step::Controllers
            };
            this.stopped.push((step, object));
            this.changes.extend(halt(step, object));
        }
        for home in this.namespaces.difference(&open) {
            let fence = quota(home, "pintle-import", Some("NotTerminating"), id);
            this.changes.push(Change::whole(
                Step::Fence,
                "create it, so that no pod starts",
                fence,
            ));
            let seal = quota(home, "pintle-import-jobs", Some("Terminating"), id);
            this.changes.push(Change::whole(
                Step::Seal,
                "create it, for pods with a deadline",
                seal,
            ));
        }
        let mut applied = moving;
        applied.extend(this.stopped.iter().map(|it| it.1));
        let mut managers: Vec<_> = objects
            .iter()
            .filter(|it| matches!(kind(it), KUSTOMIZATION | RELEASE | APPLICATION))
            .collect();
        while !applied.is_empty() {
            let is_involved = |manager: &mut &Object| {
                applied
                    .iter()
                    .any(|it| key(it) == key(manager) || manages(manager, it))
            };
            applied = managers.extract_if(.., is_involved).collect();
            this.changes
                .extend(applied.iter().filter_map(|it| suspend(it)));
        }
        this.changes.order_by_key(|it| it.step);
        this
    }

    pub(crate) fn has_claim(&self, claim: &Object) -> bool {
        self.claims.contains(&(namespace(claim), name(claim)))
    }

    /// Whether a pod must be gone after a step.
    pub(crate) fn is_writer(&self, pod: &Object, step: Step) -> bool {
        let home = namespace(pod);
        if has_finished(pod) || pod.label(IMPORT_ID) == Some(self.id.as_str()) {
            return false;
        }
        let is_static = owners(pod).iter().any(|it| it["kind"] == "Node");
        self.stopped
            .iter()
            .any(|it| it.0 <= step && has_pod(it.1, pod))
            || (step > Step::Controllers
                && (claims(pod).any(|it| self.claims.contains(&(home, it)))
                    || (self.namespaces.contains(home)
                        && !is_static
                        && !self.spared.iter().any(|it| has_pod(it, pod)))))
    }

    /// Whether a pod's workload ends it in its own order. An operator may scale its workloads up again.
    pub(crate) fn ends_itself(&self, pod: &Object) -> bool {
        !controller(pod).is_null()
            && self
                .stopped
                .iter()
                .any(|(_, it)| custom_owner(it).is_none() && has_pod(it, pod))
    }
}

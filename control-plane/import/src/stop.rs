//! Plans the changes that stop everything that writes, and says which pods must then be gone.
//!
//! No list of controllers is complete, so the guarantee is a quota of no pods: whatever scales a workload up again
//! creates nothing. An undo stops the new cluster with the same plan.

use std::collections::{BTreeSet, HashMap, HashSet};

use pintle_kube_types::Object;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::lookup::{at, entries, items, text};
use pintle_kube_types::patch::merge::merge_patch;
use pintle_util::sort::{CollectTree as _, Order as _, Tree as _};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::choices::Choices;
use crate::inventory::{Inventory, Item, Owners};
use crate::object::{
    self, IMPORT_ID, NAMESPACE, NODE, POD, REPLICAS, SERVICE, STOPPED, VOLUME, kind, name,
    namespace, subject,
};
use crate::scope::{Operators, Place, is_behind};
use crate::typed::Typed;

pub(crate) const SKIP_RECONCILE: &str = "argocd.argoproj.io/skip-reconcile";
pub(crate) const KUSTOMIZATION: object::Kind<'_> = ("kustomize.toolkit.fluxcd.io", "Kustomization");
pub(crate) const APPLICATION: object::Kind<'_> = ("argoproj.io", "Application");
pub(crate) const APPLICATION_SET: object::Kind<'_> = ("argoproj.io", "ApplicationSet");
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
pub(crate) fn inverse(old: &Value, patch: &Value) -> Value {
    if patch.is_object() {
        entries(patch)
            .map(|(key, it)| (key, inverse(&old[key], it)))
            .collect()
    } else {
        old.clone()
    }
}

fn identity(object: &Object) -> String {
    format!("{}/{}", kind(object).0, subject(object))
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

    /// What tells it from the other changes of a move.
    pub(crate) fn identity(&self) -> (u8, String) {
        (self.step as u8, identity(&self.object))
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

fn is_scaled_away(object: &Object) -> bool {
    let item = Item::from(object.clone());
    item.is_workload() && item.replicas() == Some(0)
}

/// Makes the objects of a cluster what they were before these changes, and before another import scaled them down.
pub(crate) fn restore(objects: &mut Vec<Object>, changes: &[Change]) {
    let positions: HashMap<_, _> = objects.iter().map(identity).zip(0_usize..).collect();
    for change in changes {
        match positions
            .get(&identity(&change.object))
            .map(|position| &mut objects[*position])
        {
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
        if let Some(replicas) = former.filter(|_| is_scaled_away(object)) {
            object.set_path(&["spec", "replicas"], replicas.into());
        }
    }
}

/// The name of the program, if a workload writes to a DNS zone or a bucket on behalf of the whole cluster.
pub(crate) fn outside_writer(workload: &Item) -> Option<&'static str> {
    let is_run = |program: &&str| {
        workload.images().any(|it| {
            it.rsplit('/')
                .next()
                .is_some_and(|it| it.split([':', '@']).next() == Some(*program))
        })
    };
    [EXTERNAL_DNS, "velero"]
        .into_iter()
        .find(is_run)
        .filter(|_| workload.is_workload())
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

fn halt(step: Step, workload: &Item) -> Option<Change> {
    let (what, patch) = match &workload.typed {
        _ if workload.is_suspended() => return None,
        Typed::Job(_) | Typed::CronJob(_) => {
            ("suspend it".to_owned(), json!({"spec": {"suspend": true}}))
        }
        Typed::DaemonSet(_) => (
            "stop its pods".to_owned(),
            json!({"spec": {"template": {"spec": {"nodeSelector": {STOPPED: "true"}}}}}),
        ),
        typed => {
            let replicas = workload.replicas().filter(|it| *it > 0)?;
            let mut patch = json!({"metadata": {"annotations": {REPLICAS: replicas.to_string()}}, "spec": {"replicas": 0}});
            let mut what = format!("scale it from {replicas} to 0");
            if let Typed::StatefulSet(set) = typed
                && let Some(policy) = &set.spec.persistent_volume_claim_retention_policy
                && policy.when_scaled.as_deref() == Some("Delete")
            {
                patch["spec"]["persistentVolumeClaimRetentionPolicy"] =
                    json!({"whenScaled": "Retain"});
                what.push_str(", and keep its claims");
            }
            (what, patch)
        }
    };
    Some(Change::patch(step, what, workload, patch))
}

/// A Deployment that is scaled up from 0 starts only its newest ReplicaSet. So where an earlier one serves, each is
/// recorded with its replicas, and gets them back.
fn halt_revisions(step: Step, deployment: &Item, objects: &Inventory) -> Vec<Change> {
    let is_paused =
        matches!(&deployment.typed, Typed::Deployment(own) if own.spec.paused == Some(true));
    if !(is_paused || deployment.kind() == "Deployment" && deployment.is_rolling_out()) {
        return Vec::new();
    }
    let own = objects
        .within(namespace(deployment))
        .filter(|set| set.controller().map(|owner| owner.uid.as_str()) == deployment.uid());
    own.filter_map(|set| {
        let what = format!(
            "scale it from {} to 0",
            set.replicas().filter(|count| *count > 0)?
        );
        Some(Change::patch(
            step,
            what,
            set,
            json!({"spec": {"replicas": 0}}),
        ))
    })
    .collect()
}

fn release(service: &Item) -> Option<Change> {
    let spec = service.service_spec();
    let mut held = service.addresses();
    held.extend(spec.external_ips.or_zero().iter().map(String::as_str));
    let mut patch = json!({"spec": {"externalIPs": null}});
    if spec.type_.or_zero() == "LoadBalancer" {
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
    change.revert["spec"]["ports"] = at(service, "/spec/ports").clone();
    change
        .object
        .set_path(&["status"], at(service, "/status").clone());
    Some(change)
}

fn suspend(manager: &Object) -> Option<Change> {
    let skip = json!({"metadata": {"annotations": {SKIP_RECONCILE: "true"}}});
    let (what, patch) = match kind(manager) {
        APPLICATION => ("suspend it, for all that it applies", skip),
        // Its controller replaces the annotations of its Applications by these.
        APPLICATION_SET => (
            "suspend all its Applications",
            json!({"spec": {"template": skip}}),
        ),
        _ => (
            "suspend it, for all that it applies",
            json!({"spec": {"suspend": true}}),
        ),
    };
    let change = Change::patch(Step::Prepare, what, manager, patch);
    (change.patch != change.revert).then_some(change)
}

/// Suspends the objects of Flux and Argo CD that apply any of `applied`, and before them those that apply these.
fn suspend_managers<'a>(mut applied: Vec<&'a Item>, objects: &'a Inventory) -> Vec<Change> {
    let kinds = [KUSTOMIZATION, RELEASE, APPLICATION, APPLICATION_SET];
    let mut managers: Vec<_> = kinds
        .into_iter()
        .flat_map(|kind| objects.all(kind))
        .collect();
    let mut changes = Vec::new();
    while !applied.is_empty() {
        // As kind, namespace and name.
        let (mut own, mut named) = (HashSet::new(), HashSet::new());
        for object in applied {
            own.insert([object.kind(), namespace(object), name(object)]);
            for (group, kind) in [KUSTOMIZATION, RELEASE] {
                let label = |key: &str| object.label(&format!("{group}/{key}"));
                named.extend(
                    label("namespace")
                        .zip(label("name"))
                        .map(|(home, name)| [kind, home, name]),
                );
            }
            let sets = object
                .owners()
                .iter()
                .filter(|owner| owner.kind == APPLICATION_SET.1);
            named.extend(sets.map(|set| [APPLICATION_SET.1, namespace(object), set.name.as_str()]));
        }
        let is_involved = |manager: &mut &'a Item| {
            let key = [manager.kind(), namespace(manager), name(manager)];
            let resources = items(at(manager, "/status/resources")).iter();
            let mut resources = resources
                .map(|resource| ["kind", "namespace", "name"].map(|field| text(&resource[field])));
            own.contains(&key)
                || named.contains(&key)
                || resources.any(|resource| own.contains(&resource))
        };
        applied = managers.extract_if(.., is_involved).collect();
        changes.extend(applied.iter().filter_map(|manager| suspend(manager)));
    }
    changes.reverse();
    changes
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
    spared: Owners<'a, ()>,
    /// The workloads that are stopped, and at which step.
    stopped: Owners<'a, Step>,
    /// The nodes that are not Ready, and whose machines the owner knows to be off.
    off: BTreeSet<&'a str>,
}

/// Why the old cluster cannot do without a workload. The API server calls `services`.
fn duty(workload: &Item, services: &[&Item]) -> Option<&'static str> {
    if workload.images().any(|it| {
        ["csi-node-driver-registrar", "csi-attacher"]
            .iter()
            .any(|name| it.contains(name))
    }) {
        Some("it unmounts and detaches volumes")
    } else {
        let is_called = services.iter().any(|service| is_behind(workload, service));
        is_called.then_some("the API server calls it")
    }
}

impl<'a> Stop<'a> {
    /// `doubled` are the outside writers that the other cluster runs.
    pub(crate) fn plan(
        objects: &'a Inventory,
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
            off: (objects.all(NODE))
                .filter(|node| !node.is_ready_node() && choices.waives(&subject(node)))
                .map(|node| name(node))
                .collect_tree(),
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
                    let volume = objects.find(
                        VOLUME,
                        "",
                        object
                            .claim_spec()
                            .volume_name
                            .as_deref()
                            .unwrap_or_default(),
                    );
                    let patch = json!({"spec": {"persistentVolumeReclaimPolicy": "Retain"}});
                    let exposed = volume.filter(|it| {
                        it.volume_spec().persistent_volume_reclaim_policy.as_deref()
                            != Some("Retain")
                    });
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
        let called = objects.iter().flat_map(Item::backends);
        let services: Vec<_> = called
            .filter_map(|(home, name)| objects.find(SERVICE, home, name))
            .collect();
        let outside = pairs().filter(|(_, place)| *place == Place::Outside);
        let used_outside: BTreeSet<_> = outside.map(|(object, _)| kind(object).0).collect_tree();
        let (operators, mut applied) = (Operators::new(objects), moving.clone());
        let owning: BTreeSet<_> = pairs()
            .filter(|it| this.namespaces.contains(namespace(it.0)))
            .filter_map(|it| it.0.custom_owner())
            .collect_tree();
        let (publishes, mut open) = (
            moving.iter().any(|it| is_published(it)),
            BTreeSet::from_items(["kube-system"]),
        );
        for (object, place) in
            pairs().filter(|it| !it.0.has_finished() && it.0.label(IMPORT_ID) != Some(id))
        {
            let (home, is_pod) = (namespace(object), kind(object) == POD);
            if !is_pod && !object.is_workload() {
                continue;
            }
            let is_inside = this.namespaces.contains(home);
            let mounts = object.claims().any(|it| this.claims.contains(&(home, it)));
            let is_moving =
                mounts || (is_inside && !matches!(place, Place::Stays(_) | Place::Outside));
            if is_inside && !is_moving {
                this.spared.add((), object);
                open.insert(home);
            }
            if is_pod {
                this.changes.extend(
                    (is_moving && object.controller().is_none()).then(|| Change::deletion(object)),
                );
                continue;
            }
            let has_data = object.claims().next().is_some() || !object.claim_templates().is_empty();
            let (duty, writer, groups) = (
                duty(object, &services).filter(|_| !has_data),
                outside_writer(object),
                operators.groups(object),
            );
            let step = if is_moving {
                if let Some(duty) = duty {
                    this.notes
                        .push(format!("{} keeps running: {duty}", subject(object)));
                    this.spared.add((), object);
                    continue;
                }
                if writer.is_some() || !groups.is_empty() {
                    Step::Controllers
                } else {
                    Step::Workloads
                }
            } else {
                let is_operator = !groups.is_disjoint(&owning) && place == Place::Outside;
                let is_writer = writer
                    .is_some_and(|it| doubled.contains(&it) || (it == EXTERNAL_DNS && publishes));
                if choices.waives(&subject(object)) || !(is_writer || is_operator) {
                    continue;
                }
                if !is_writer && (duty.is_some() || !groups.is_disjoint(&used_outside)) {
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
            this.stopped.add(step, object);
            applied.push(object);
            this.changes.extend(halt(step, object));
            this.changes.extend(halt_revisions(step, object, objects));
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
        this.changes.extend(suspend_managers(applied, objects));
        this.changes.order_by_key(|it| it.step);
        this
    }

    pub(crate) fn has_claim(&self, claim: &Object) -> bool {
        self.claims.contains(&(namespace(claim), name(claim)))
    }

    /// Whether a pod must be gone after a step.
    pub(crate) fn is_writer(&self, pod: &Item, step: Step) -> bool {
        let (home, node) = (namespace(pod), pod.pod_spec().node_name.as_deref());
        if pod.has_finished()
            || pod.label(IMPORT_ID) == Some(self.id.as_str())
            || node.is_some_and(|node| self.off.contains(node))
        {
            return false;
        }
        let is_static = pod.owners().iter().any(|owner| owner.kind == "Node");
        self.stopped.any(pod, |own, _| own <= step)
            || (step > Step::Controllers
                && (pod.claims().any(|it| self.claims.contains(&(home, it)))
                    || (self.namespaces.contains(home)
                        && !is_static
                        && !self.spared.any(pod, |(), _| true))))
    }

    /// Whether a pod's workload ends it in its own order. An operator may scale its workloads up again.
    pub(crate) fn ends_itself(&self, pod: &Item) -> bool {
        pod.controller().is_some()
            && self
                .stopped
                .any(pod, |_, workload| workload.custom_owner().is_none())
    }
}

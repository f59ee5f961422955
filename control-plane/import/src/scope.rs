//! Decides which objects of the old cluster move, and which belong to it or to a program that Pintle replaces.

use std::collections::{BTreeMap, BTreeSet};

use pintle_kube_types::Object;
use pintle_kube_types::foreign::{self, Convention, PROGRAMS, Program};
use pintle_kube_types::lookup::{at, items, text};
use pintle_transfer::partial_restore::portable;
use pintle_util::sort::CollectTree as _;
use serde_json::Value;

use crate::choices::Choices;
use crate::object::{
    self, CLASS, DEFINITION, IMPORT_ID, NAMESPACE, RBAC, SERVICE, STOPPED, VOLUME, all, backends,
    defines_pods, images, kind, name, namespace, owners, pod_spec, subject,
};

/// What becomes of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    Moves,
    /// The owner leaves it behind. It is stopped like the rest of its namespace.
    Skipped,
    /// A controller creates it, or it is part of the old cluster itself.
    Generated,
    /// It belongs to a program that Pintle replaces, and keeps running in the old cluster.
    Stays(&'static Program),
    /// It is not in the chosen namespaces.
    Outside,
}

/// k3s's own manifests, by the names of their Addons.
const BUNDLED: [&str; 13] = [
    "ccm",
    "coredns",
    "local-storage",
    "rolebindings",
    "traefik",
    "aggregated-metrics-reader",
    "auth-delegator",
    "auth-reader",
    "metrics-apiservice",
    "metrics-server-deployment",
    "metrics-server-service",
    "resource-reader",
    "runtimes",
];

/// The convention that an object follows as a whole.
pub(crate) fn convention(object: &Object) -> Option<&'static Convention> {
    let (group, kind) = kind(object);
    foreign::conventions(group, kind, at(object, "/metadata")).find(|it| it.annotation().is_none())
}

/// The charts that an object of Flux, Argo CD or k3s installs.
pub(crate) fn charts(object: &Object) -> Vec<&str> {
    let spec = at(object, "/spec");
    let found = match kind(object) {
        ("helm.toolkit.fluxcd.io", "HelmRelease") => {
            vec![&spec["chart"]["spec"]["chart"], &spec["chartRef"]["name"]]
        }
        ("helm.cattle.io", "HelmChart") => vec![&spec["chart"]],
        ("argoproj.io", "Application") => items(&spec["sources"])
            .iter()
            .chain([&spec["source"]])
            .map(|it| &it["chart"])
            .collect(),
        _ => Vec::new(),
    };
    found
        .into_iter()
        .filter_map(Value::as_str)
        .filter_map(|it| it.rsplit('/').next())
        .collect()
}

/// The program that an object runs or installs.
pub(crate) fn runs(object: &Object) -> Option<&'static Program> {
    let (home, charts) = (namespace(object), charts(object));
    if object.kind() == "HelmChart"
        && text(at(object, "/spec/chart")).contains("%{KUBERNETES_API}%/static/charts/traefik")
    {
        return Some(&foreign::K3S_TRAEFIK);
    }
    PROGRAMS.iter().copied().find(|program| {
        (defines_pods(object) && images(object).any(|it| program.has_image(home, it)))
            || (charts.iter().any(|it| program.has_name(it))
                && (!program.is_system_only || matches!(home, "" | "kube-system")))
    })
}

/// The replaced program that provisions volumes under this name.
pub(crate) fn provisioner(name: &str) -> Option<&'static Program> {
    match name {
        "driver.longhorn.io" => Some(&foreign::LONGHORN),
        _ if name.contains("local-path") => Some(&foreign::LOCAL_PATH),
        // Rook puts its namespace before the names of Ceph's drivers.
        _ if [
            ".rbd.csi.ceph.com",
            ".cephfs.csi.ceph.com",
            ".nfs.csi.ceph.com",
            "ceph.rook.io/bucket",
        ]
        .iter()
        .any(|it| name.ends_with(it)) =>
        {
            Some(&foreign::ROOK)
        }
        _ => None,
    }
}

/// The namespace and name of the Helm release that an object is part or the record of.
fn release(object: &Object) -> Option<(&str, &str)> {
    if at(object, "/type") == "helm.sh/release.v1" {
        return Some((namespace(object), object.label("name")?));
    }
    object
        .annotation("meta.helm.sh/release-namespace")
        .zip(object.annotation("meta.helm.sh/release-name"))
}

/// Whether an object describes the old cluster's machines, or is a default or credential of its control plane.
fn is_infrastructure(object: &Object) -> bool {
    let (home, name) = (namespace(object), name(object));
    let is_system = ["system:", "kubeadm:", "kube-proxy"]
        .iter()
        .any(|it| name.starts_with(it));
    let is_marked =
        object.label(IMPORT_ID).is_some() || owners(object).iter().any(|it| it["kind"] == "Node");
    match kind(object) {
        _ if is_marked || matches!(home, "kube-public" | "kube-node-lease") => true,
        NAMESPACE => matches!(name, "kube-public" | "kube-node-lease"),
        ("", "Node")
        | ("storage.k8s.io", "CSINode" | "VolumeAttachment")
        | ("networking.k8s.io", "IPAddress" | "ServiceCIDR")
        | ("resource.k8s.io", "ResourceSlice")
        | ("snapshot.storage.k8s.io", "VolumeSnapshotContent")
        | ("config.pintle.io", "ClusterConfig")
        | ("certificates.k8s.io" | "coordination.k8s.io", _) => true,
        ("flowcontrol.apiserver.k8s.io", _) => object
            .annotation("apf.kubernetes.io/autoupdate-spec")
            .is_some(),
        ("scheduling.k8s.io", "PriorityClass") => name.starts_with("system-"),
        ("apiregistration.k8s.io", _) => {
            backends(object).is_empty() || at(object, "/spec/group") == "metrics.k8s.io"
        }
        ("apps", "ControllerRevision") => at(object, "/data").to_string().contains(STOPPED),
        (RBAC, _) => {
            (is_system && release(object).is_none())
                || object.label("kubernetes.io/bootstrapping").is_some()
        }
        // Every cluster has its own.
        SERVICE | ("", "Endpoints") => (home, name) == ("kube-system", "kube-dns"),
        ("discovery.k8s.io", _) => {
            home == "kube-system" && object.label("kubernetes.io/service-name") == Some("kube-dns")
        }
        ("", "Secret") if home == "kube-system" => {
            at(object, "/type") == "bootstrap.kubernetes.io/token"
                || name.ends_with(".node-password.k3s")
        }
        ("", "ConfigMap") if home == "kube-system" => [
            "extension-apiserver-authentication",
            "kube-apiserver-",
            "kubeadm-config",
            "kubelet-config",
            "kube-proxy",
            "cluster-dns",
            "chart-",
            "node-keys",
        ]
        .iter()
        .any(|it| name.starts_with(it)),
        _ => false,
    }
}

/// The replaced programs of a cluster, and what they own.
#[derive(Default)]
struct Installed<'a> {
    programs: Vec<&'static Program>,
    homes: BTreeMap<&'a str, &'static Program>,
    releases: BTreeMap<(&'a str, &'a str), &'static Program>,
}

impl<'a> Installed<'a> {
    fn of(objects: &'a [Object], choices: &Choices) -> Self {
        let mut this = Self::default();
        for object in objects {
            let Some(program) = runs(object).filter(|_| !choices.waived.contains(&subject(object)))
            else {
                continue;
            };
            this.programs.push(program);
            if program.namespaces.contains(&namespace(object)) {
                this.homes.insert(namespace(object), program);
            }
            // An umbrella chart has the program among other things.
            this.releases.extend(
                release(object)
                    .filter(|it| program.has_name(it.1))
                    .map(|it| (it, program)),
            );
            if *program == foreign::K3S_TRAEFIK {
                this.releases
                    .extend(["traefik", "traefik-crd"].map(|it| (("kube-system", it), program)));
            }
        }
        this
    }

    fn owner(&self, object: &Object) -> Option<&'static Program> {
        let (home, name) = (namespace(object), name(object));
        match kind(object) {
            NAMESPACE => return self.homes.get(name).copied(),
            VOLUME => return None,
            CLASS => return provisioner(text(at(object, "/provisioner"))),
            ("storage.k8s.io", "CSIDriver") => return provisioner(name),
            ("snapshot.storage.k8s.io", "VolumeSnapshotClass") => {
                return provisioner(text(at(object, "/driver")));
            }
            // Objects that move may need the definitions of a replaced program's chart.
            DEFINITION => {
                let (group, kind) = (
                    text(at(object, "/spec/group")),
                    text(at(object, "/spec/names/kind")),
                );
                return foreign::conventions(group, kind, &Value::Null)
                    .next()
                    .map(|it| it.program);
            }
            _ => {}
        }
        let manager = object
            .annotation("objectset.rio.cattle.io/owner-gvk")
            .unwrap_or_default();
        let manifest = object
            .annotation("objectset.rio.cattle.io/owner-name")
            .unwrap_or_default();
        let is_bundled = manager.starts_with("k3s.cattle.io/")
            && BUNDLED.contains(&manifest)
            && object.kind() != "RuntimeClass";
        let is_shared = matches!(home, "" | "kube-system");
        let by_name = || {
            self.programs
                .iter()
                .copied()
                .chain([&foreign::K3S])
                .find(|it| is_shared && it.has_name(name))
        };
        let by_backend = || {
            backends(object)
                .iter()
                .find_map(|it| self.homes.get(text(&it["namespace"])).copied())
        };
        (self.homes.get(home).copied())
            .or_else(|| {
                self.releases
                    .iter()
                    .find(|it| Some(*it.0) == release(object))
                    .map(|it| *it.1)
            })
            .or_else(by_name)
            .or_else(by_backend)
            .or((is_bundled || manager.starts_with("helm.cattle.io/")).then_some(&foreign::K3S))
    }
}

/// Whether a subject of a binding is this ServiceAccount.
pub(crate) fn is_account(subject: &Value, home: &str, name: &str) -> bool {
    subject["kind"] == "ServiceAccount" && subject["namespace"] == home && subject["name"] == name
}

pub(crate) fn account(workload: &Object) -> &str {
    pod_spec(workload)["serviceAccountName"]
        .as_str()
        .unwrap_or("default")
}

/// The custom API groups to which a workload may write, by name. That makes it their operator.
pub(crate) fn operated<'a>(workload: &Object, objects: &'a [Object]) -> BTreeSet<&'a str> {
    let mut groups = BTreeSet::new();
    for binding in objects.iter().filter(|it| kind(it).0 == RBAC) {
        let mut subjects = items(at(binding, "/subjects")).iter();
        if !subjects.any(|it| is_account(it, namespace(workload), account(workload))) {
            continue;
        }
        let role = at(binding, "/roleRef");
        let home = if role["kind"] == "Role" {
            namespace(binding)
        } else {
            ""
        };
        let role = object::find(
            objects,
            (RBAC, text(&role["kind"])),
            home,
            text(&role["name"]),
        );
        for rule in role.iter().flat_map(|it| items(at(it, "/rules"))) {
            if items(&rule["verbs"])
                .iter()
                .any(|it| matches!(text(it), "update" | "patch" | "*"))
            {
                groups.extend(
                    items(&rule["apiGroups"])
                        .iter()
                        .map(text)
                        .filter(|it| object::is_custom(it)),
                );
            }
        }
    }
    groups
}

/// Whether the objects that move need a cluster-scoped one.
fn is_needed(object: &Object, moving: &[&Object], choices: &Choices) -> bool {
    let name = name(object);
    let is_named = |field: &str| {
        moving
            .iter()
            .any(|it| defines_pods(it) && pod_spec(it)[field] == name)
    };
    let is_inside = |it: &Value| choices.includes(text(&it["namespace"]));
    release(object).is_some_and(|it| choices.includes(it.0))
        || backends(object).into_iter().any(is_inside)
        || match kind(object) {
            NAMESPACE => choices.includes(name),
            CLASS => moving
                .iter()
                .any(|it| at(it, "/spec/storageClassName") == name),
            DEFINITION => moving.iter().any(|it| {
                at(object, "/spec/group") == kind(it).0
                    && at(object, "/spec/names/kind") == it.kind()
            }),
            ("scheduling.k8s.io", "PriorityClass") => is_named("priorityClassName"),
            ("node.k8s.io", "RuntimeClass") => is_named("runtimeClassName"),
            (RBAC, "ClusterRoleBinding") => items(at(object, "/subjects")).iter().any(is_inside),
            (RBAC, "ClusterRole") => moving.iter().any(|it| {
                at(it, "/roleRef/kind") == "ClusterRole" && at(it, "/roleRef/name") == name
            }),
            _ => false,
        }
}

/// The place of each object. `storage` then decides on the PersistentVolumes.
pub(crate) fn places(objects: &[Object], choices: &Choices) -> Vec<Place> {
    let installed = Installed::of(objects, choices);
    let mut services = BTreeMap::<&str, Vec<Object>>::new();
    for service in all(objects, SERVICE) {
        services
            .entry(namespace(service))
            .or_default()
            .push(service.clone());
    }
    let first = |object: &Object| {
        let own = runs(object).filter(|_| !choices.waived.contains(&subject(object)));
        let program = own
            .or(convention(object).map(|it| it.program))
            .or_else(|| installed.owner(object));
        let services = services
            .get(namespace(object))
            .map_or(&[][..], Vec::as_slice);
        // The controllers of the old control plane have accounts in kube-system.
        let is_unused = || {
            object::key(object) == (("", "ServiceAccount"), "kube-system", name(object))
                && release(object).is_none()
                && !objects.iter().any(|it| {
                    namespace(it) == "kube-system"
                        && defines_pods(it)
                        && account(it) == name(object)
                })
                && (name(object).contains("controller")
                    || name(object) == "default"
                    || at(object, "/metadata/managedFields").is_null())
                && object.uid().is_some()
        };
        match program {
            Some(program) => Place::Stays(program),
            None if !choices.includes(namespace(object)) => Place::Outside,
            None if is_infrastructure(object)
                || kind(object) == VOLUME
                || portable::skip(object, services).is_some()
                || is_unused() =>
            {
                Place::Generated
            }
            None if choices.skips(&subject(object)) => Place::Skipped,
            None => Place::Moves,
        }
    };
    let mut places: Vec<Place> = objects.iter().map(first).collect();
    // What an object owns shares its fate: a Deployment's ReplicaSets, and their pods.
    let by_uid: BTreeMap<_, _> = objects
        .iter()
        .enumerate()
        .filter_map(|(index, it)| Some((it.uid()?, index)))
        .collect_tree();
    for _ in 0..4 {
        for (index, object) in objects.iter().enumerate() {
            for owner in owners(object)
                .iter()
                .filter_map(|it| by_uid.get(text(&it["uid"])))
            {
                if let (place @ Place::Stays(_), _) | (place @ Place::Skipped, Place::Moves) =
                    (places[*owner], places[index])
                {
                    places[index] = place;
                }
            }
        }
    }
    // A binding needs its role, so this takes two rounds.
    for _ in 0..if choices.is_whole() { 0 } else { 2 } {
        let moving: Vec<_> = objects
            .iter()
            .zip(&places)
            .filter(|it| *it.1 == Place::Moves)
            .map(|it| it.0)
            .collect();
        let operators = moving.iter().filter(|it| object::is_workload(it));
        let groups: BTreeSet<_> = operators
            .flat_map(|it| operated(it, objects))
            .collect_tree();
        for (object, place) in objects.iter().zip(&mut places) {
            let is_operated =
                kind(object) == DEFINITION && groups.contains(text(at(object, "/spec/group")));
            if *place == Place::Outside
                && namespace(object).is_empty()
                && kind(object) != VOLUME
                && !is_infrastructure(object)
                && (is_operated || is_needed(object, &moving, choices))
            {
                *place = if choices.skips(&subject(object)) {
                    Place::Skipped
                } else {
                    Place::Moves
                };
            }
        }
    }
    // A binding would grant its role to whoever later creates an account of that name.
    for (index, binding) in objects.iter().enumerate() {
        let subjects = items(at(binding, "/subjects"));
        let stays = |subject: &Value| {
            let mut accounts = objects
                .iter()
                .zip(&places)
                .filter(|it| it.0.kind() == "ServiceAccount");
            accounts.find_map(|(it, place)| {
                matches!(place, Place::Stays(_))
                    .then_some(*place)
                    .filter(|_| is_account(subject, namespace(it), name(it)))
            })
        };
        if let Some(found) = subjects
            .iter()
            .map(stays)
            .collect::<Option<Vec<_>>>()
            .and_then(|it| it.first().copied())
        {
            places[index] = found;
        }
    }
    places
}

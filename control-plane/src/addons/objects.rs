//! Applies or prunes one object, and decides which objects must be left alone.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use pintle_client::{Client, DeleteParams, ListParams, Patch, PropagationPolicy, ResourceInfo};
use pintle_kube_types::{GroupVersionKind, GroupVersionResource, Object, Status};
use pintle_util::sort::CollectTree as _;

use super::inventory::Id;
use super::usage::User;

const FIELD_MANAGER: &str = "pintle-addons";
/// `true` on the objects that were created from a file. A file or an administrator may override it.
pub(super) const PRUNE: &str = "pintle.io/prune";
/// The labels and annotations by which other tools mark their objects. `managedFields` cannot tell such a tool from a
/// controller that only injects a CA bundle.
const MANAGERS: [(&str, &str); 4] = [
    ("kustomize.toolkit.fluxcd.io/name", "Flux"),
    ("helm.toolkit.fluxcd.io/name", "Flux"),
    ("argocd.argoproj.io/tracking-id", "Argo CD"),
    ("meta.helm.sh/release-name", "Helm"),
];
/// Deleting one of these deletes data or other objects that no file can bring back.
const NEVER_PRUNED: [&str; 7] = [
    "Namespace",
    "CustomResourceDefinition",
    "PersistentVolumeClaim",
    "PersistentVolume",
    "VolumeSnapshot",
    "VolumeSnapshotContent",
    "Node",
];

/// Objects are applied in this order and pruned in the reverse. A webhook must not precede the pods that serve it.
pub(super) fn stage(id: &Id) -> u8 {
    match id.kind.as_str() {
        "Namespace" | "CustomResourceDefinition" => 0,
        "ServiceAccount" | "ConfigMap" | "Secret" => 1,
        _ if id.group == "rbac.authorization.k8s.io" => 1,
        "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration" | "APIService" => 3,
        _ => 2,
    }
}

/// The API, with the kinds that it serves at the start of a pass.
pub(super) struct Objects {
    client: Client,
    resources: BTreeMap<(String, String), ResourceInfo>,
}

impl Objects {
    pub(super) fn discover(client: &Client) -> Self {
        let resources = client.resources().into_iter();
        Self {
            client: client.clone(),
            resources: resources
                .map(|it| ((it.gvr.group.to_string(), it.kind.clone()), it))
                .collect_tree(),
        }
    }

    /// Identifies an object and gives it the namespace that the API would. `None` if its kind is not served.
    pub(super) fn resolve(
        &self,
        gvk: &GroupVersionKind,
        object: &mut Object,
    ) -> Option<(Id, GroupVersionResource)> {
        let key = (gvk.group.to_string(), gvk.kind.to_string());
        let resource = self.resources.get(&key)?;
        let namespace = object.namespace().filter(|it| !it.is_empty());
        let id = Id {
            group: key.0,
            kind: key.1,
            namespace: resource
                .namespaced
                .then(|| namespace.unwrap_or("default").to_owned()),
            name: object.name()?.to_owned(),
        };
        object.set_namespace(id.namespace.as_deref());
        Some((
            id,
            gvk.group_version()
                .with_resource(resource.gvr.resource.clone()),
        ))
    }

    pub(super) async fn get(
        &self,
        id: &Id,
        gvr: &GroupVersionResource,
    ) -> Result<Option<Object>, Status> {
        match self
            .client
            .dyn_get(gvr, id.namespace.as_deref(), &id.name)
            .await
        {
            Err(status) if status.is_not_found() => Ok(None),
            found => found.map(Some),
        }
    }

    /// Applies the object, or returns the tool that has taken it over.
    pub(super) async fn apply(
        &self,
        id: &Id,
        gvr: &GroupVersionResource,
        mut object: Object,
    ) -> Result<Option<&'static str>, Status> {
        let live = self.get(id, gvr).await?;
        if let Some(live) = &live {
            if live.deletion_timestamp().is_some() {
                return Err(Status::conflict(
                    &gvr.group_resource(),
                    &id.name,
                    "it is being deleted",
                ));
            }
            if let Some(manager) = manager(live, &object) {
                return Ok(Some(manager));
            }
        }
        match (
            object.annotation(PRUNE),
            live.as_ref()
                .map_or(Some("true"), |it| it.annotation(PRUNE)),
        ) {
            (Some("true" | "false"), _) | (None, None) => {}
            (Some(_), _) => {
                return Err(Status::bad_request(format!(
                    "invalid {PRUNE}: expected \"true\" or \"false\""
                )));
            }
            (None, Some(value)) => object.set_annotation(PRUNE, value),
        }
        let patch = Patch::Apply {
            manager: FIELD_MANAGER,
            configuration: object.into_value(),
        };
        self.client
            .dyn_patch(gvr, id.namespace.as_deref(), &id.name, &patch, None)
            .await?;
        Ok(None)
    }

    /// The UIDs of the objects whose deletion would delete a claim.
    pub(super) async fn claim_owners(&self) -> Result<BTreeSet<String>, Status> {
        let (claims, _) = self
            .client
            .list::<PersistentVolumeClaim>(None, &ListParams::default())
            .await?;
        let owners = claims
            .into_iter()
            .flat_map(|it| it.metadata.owner_references.unwrap_or_default());
        Ok(owners.map(|it| it.uid).collect_tree())
    }

    /// Those of the `removed` objects that a kept one or a remaining StatefulSet depends on, each with the reason.
    pub(super) async fn in_use(
        &self,
        removed: &[Id],
        claim_owners: &BTreeSet<String>,
    ) -> Result<BTreeMap<Id, String>, Status> {
        // Each user, and whether it is kept from this pruning.
        let (mut users, mut doomed) = (Vec::new(), BTreeMap::new());
        for id in removed {
            let Some(resource) = self.resources.get(&(id.group.clone(), id.kind.clone())) else {
                continue;
            };
            match self.get(id, &resource.gvr).await? {
                Some(live) if reason_to_keep(id, &live, claim_owners).is_some() => {
                    users.push((User::new(live), true));
                }
                live => doomed.extend(live.map(|it| (id.clone(), it))),
            }
        }
        // An earlier pruning may have kept the StatefulSet.
        let gvr = GroupVersionResource::of("apps", "v1", "statefulsets");
        let (mut sets, _) = (self.client.dyn_list(&gvr, None, &ListParams::default())).await?;
        sets.retain(|set| {
            set.deletion_timestamp().is_none() && !doomed.values().any(|it| it.uid() == set.uid())
        });
        // A tenant may own these, so they keep no binding. The stack yields them last.
        let remaining = sets.into_iter().map(|it| (User::new(it), false));
        let mut users: Vec<_> = remaining.chain(users).collect();
        let mut used = BTreeMap::new();
        while let Some((user, is_kept)) = users.pop() {
            let is_used =
                |_: &Id, it: &mut Object| user.names(it) || (is_kept && user.is_selected_by(it));
            for (id, live) in doomed.extract_if(.., is_used) {
                let (kind, name) = (user.object.kind(), user.object.name().unwrap_or_default());
                used.insert(id, format!("used by {kind} {name}"));
                users.push((User::new(live), is_kept));
            }
        }
        Ok(used)
    }

    /// Deletes the object, or returns why it is kept.
    pub(super) async fn prune(
        &self,
        id: &Id,
        claim_owners: &BTreeSet<String>,
    ) -> Result<Option<String>, Status> {
        let Some(ResourceInfo { gvr, .. }) =
            self.resources.get(&(id.group.clone(), id.kind.clone()))
        else {
            // Either it was deleted with its CRD, or its extension server is down.
            let prefix = format!("{}/", id.group);
            let failure = self
                .client
                .discovery_failures()
                .into_iter()
                .find(|it| it.starts_with(&prefix));
            return failure.map_or(Ok(None), |it| Err(Status::service_unavailable(it)));
        };
        let Some(live) = self.get(id, gvr).await? else {
            return Ok(None);
        };
        if let Some(reason) = reason_to_keep(id, &live, claim_owners) {
            return Ok(Some(reason));
        }
        let params = DeleteParams {
            propagation_policy: Some(PropagationPolicy::Background),
            precondition_resource_version: live.resource_version().map(str::to_owned),
            ..DeleteParams::default()
        };
        self.client
            .dyn_delete(gvr, id.namespace.as_deref(), &id.name, &params)
            .await?;
        Ok(None)
    }
}

/// The tool whose mark is on `live` and does not come from the file.
pub(super) fn manager(live: &Object, declared: &Object) -> Option<&'static str> {
    let has = |object: &Object, key: &str| {
        object.label(key).is_some() || object.annotation(key).is_some()
    };
    let found = MANAGERS
        .iter()
        .find(|(key, _)| has(live, key) && !has(declared, key));
    found.map(|(_, name)| *name)
}

fn reason_to_keep(id: &Id, live: &Object, claim_owners: &BTreeSet<String>) -> Option<String> {
    // A finalizer may tear down far more than the object, as that of a Flux Kustomization does.
    let finalizer = live
        .finalizers()
        .into_iter()
        .find(|it| !it.starts_with("service.kubernetes.io/"));
    if NEVER_PRUNED.contains(&id.kind.as_str())
        || live.uid().is_some_and(|it| claim_owners.contains(it))
    {
        Some("may hold data".to_owned())
    } else if let Some(manager) = manager(live, &Object::default()) {
        Some(format!("managed by {manager}"))
    } else if let Some(owner) = live.owner_references().first() {
        Some(format!("owned by {} {}", owner.kind, owner.name))
    } else {
        match live.annotation(PRUNE) {
            Some("true") => finalizer.map(|it| format!("has the finalizer {it}")),
            Some(_) => Some(format!("{PRUNE} is not \"true\"")),
            None => Some("not created from a file".to_owned()),
        }
    }
}

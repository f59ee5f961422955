//! The add-ons in the binary, which the cluster settings `traefik` and `localPathClass` install and remove.
//!
//! The leader watches the ClusterConfig. Each object that it creates has the annotation [`BUNDLED`], and it touches no
//! object without. The value is a digest of the manifest, so an administrator's edits last until the manifest changes.

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::ObjectReference;
use parking_lot::Mutex;
use pintle_api::auth::{GROUP_AUTHENTICATED, GROUP_MASTERS, UserInfo};
use pintle_client::{Client, EventRecorder, ListParams};
use pintle_datastore::Datastore;
use pintle_kube_types::cluster_config::{self as config, BUNDLED, Spec};
use pintle_kube_types::lookup::at;
use pintle_kube_types::{GroupVersionResource, Object, Status};
use pintle_proto::admin::{Check, Health};
use pintle_store::StoreError;
use serde_json::json;
use sha2::{Digest as _, Sha256};

use super::document::{self, DocumentError};
use super::inventory::Id;
use super::objects::{Objects, manager};
use super::reconciler::USER;
use super::{POLL, RETRY};
use crate::upgrade;

const IS_DEFAULT_CLASS: &str = "ingressclass.kubernetes.io/is-default-class";

struct Bundle {
    setting: &'static str,
    manifest: &'static str,
    is_on: fn(&Spec) -> bool,
}

const BUNDLES: [Bundle; 2] = [
    Bundle {
        setting: config::TRAEFIK,
        manifest: include_str!("bundled/traefik.yaml"),
        is_on: |it| it.traefik == Some(true),
    },
    Bundle {
        setting: config::LOCAL_PATH_CLASS,
        manifest: include_str!("bundled/local-path.yaml"),
        is_on: |it| it.local_path_class == Some(true),
    },
];

#[derive(Debug, thiserror::Error)]
enum BundleError {
    #[error(transparent)]
    Manifest(#[from] DocumentError),
    #[error("the kind {0} is not served")]
    Kind(String),
    #[error("{0} exists and is not managed by this setting; delete it, or turn the setting off")]
    Foreign(String),
    #[error(
        "IngressClass {0} belongs to another Traefik, whose Ingresses this one would serve too; delete it, or turn the setting off"
    )]
    OtherTraefik(String),
    #[error(
        "waiting for `pintle upgrade --finalize`, because a rollback could not undo the change"
    )]
    Upgrade,
    #[error("failed to read the state of the upgrade: {0}")]
    Store(#[from] StoreError),
    #[error("failed to {0}: {1}")]
    Api(String, Box<Status>),
}

fn failed(verb: &str, what: &dyn std::fmt::Display) -> impl FnOnce(Status) -> BundleError + use<> {
    let action = format!("{verb} {what}");
    move |status| BundleError::Api(action, Box::new(status))
}

/// An object of a manifest, and the one of its name in the cluster.
struct Entry {
    id: Id,
    gvr: GroupVersionResource,
    declared: Object,
    live: Option<Object>,
}

impl Entry {
    /// `None` if the object is missing, or if another client has created it or taken it over.
    fn applied_digest(&self) -> Option<&str> {
        let live = self.live.as_ref()?;
        live.annotation(BUNDLED)
            .filter(|_| manager(live, &self.declared).is_none())
    }
}

/// The leader's work on the bundled add-ons.
#[derive(Default)]
pub(crate) struct Bundled {
    check: Arc<Mutex<Option<Check>>>,
}

/// A former leader reports nothing.
struct Reporting(Arc<Mutex<Option<Check>>>);

impl Drop for Reporting {
    fn drop(&mut self) {
        *self.0.lock() = None;
    }
}

impl Bundled {
    /// The leader's line of `pintle status`, while a setting is on or its removal fails.
    pub(crate) fn status(&self) -> Option<Check> {
        self.check.lock().clone()
    }

    /// Follows the settings until the future is dropped, which is safe at any point.
    pub(crate) async fn run(&self, client: &Client, store: &Datastore) {
        let reporting = Reporting(Arc::clone(&self.check));
        let settings = client.dyn_informer(&config::RESOURCE);
        let mut changes = settings.subscribe();
        settings.synced().await;
        let (mut recorder, mut delay, mut known) = (None, Duration::ZERO, Vec::new());
        loop {
            while changes.try_next().is_some() {}
            let mut wait = None;
            // Without the object, the settings are unknown, not off.
            if let Some(current) = settings.get(config::NAME) {
                let spec = Spec::of(&current.object);
                let problems = pintle_supervisor::work(pass(client, store, &spec)).await;
                for problem in problems.iter().filter(|it| !known.contains(*it)) {
                    tracing::warn!("{problem}");
                }
                // Once a minute renews the Event, from which `pintle why` has the cause.
                if problems != known || delay == RETRY.max {
                    for problem in &problems {
                        recorder
                            .get_or_insert_with(|| EventRecorder::new(client, "bundled-addons"))
                            .record(
                                reference(&current.object),
                                "Warning",
                                "AddonFailed",
                                problem.clone(),
                            );
                    }
                }
                let check = check(&spec, &problems);
                if problems.is_empty() {
                    // A deleted object is rare, and not worth a cache of its kind.
                    (delay, wait) = (Duration::ZERO, check.is_some().then_some(POLL));
                } else {
                    delay = RETRY.after(delay);
                    wait = Some(delay);
                }
                (*reporting.0.lock(), known) = (check, problems);
            }
            tokio::select! {
                () = tokio::time::sleep(wait.unwrap_or_default()), if wait.is_some() => {}
                change = changes.next() => if change.is_none() { return },
            }
        }
    }
}

fn reference(settings: &Object) -> ObjectReference {
    ObjectReference {
        api_version: Some(settings.api_version().to_owned()),
        kind: Some(config::KIND.to_owned()),
        name: Some(config::NAME.to_owned()),
        uid: settings.uid().map(str::to_owned),
        ..ObjectReference::default()
    }
}

fn check(spec: &Spec, problems: &[String]) -> Option<Check> {
    let on = BUNDLES.iter().filter(|it| (it.is_on)(spec));
    let on: Vec<_> = on.map(|it| it.setting).collect();
    let (health, detail, hint) = match (problems, &on[..]) {
        ([], []) => return None,
        ([], _) => (Health::Ok, format!("applied: {}", on.join(", ")), ""),
        _ => (
            Health::Degraded,
            problems.join("; "),
            "the leader retries at least once a minute",
        ),
    };
    Some(Check {
        component: "control plane".to_owned(),
        name: "bundled add-ons".to_owned(),
        health: health.into(),
        detail,
        hint: hint.to_owned(),
    })
}

/// Installs or removes each bundle, and returns the problems.
async fn pass(client: &Client, store: &Datastore, spec: &Spec) -> Vec<String> {
    let client = client.impersonate(UserInfo::new(USER, &[GROUP_MASTERS, GROUP_AUTHENTICATED]));
    let mut problems = Vec::new();
    for bundle in &BUNDLES {
        if let Err(error) = Box::pin(reconcile(&client, store, bundle, spec)).await {
            problems.push(format!("{}: {error}", bundle.setting));
        }
    }
    problems
}

async fn reconcile(
    client: &Client,
    store: &Datastore,
    bundle: &Bundle,
    spec: &Spec,
) -> Result<(), BundleError> {
    let (api, mut entries) = (Objects::discover(client), Vec::new());
    for (gvk, mut declared) in document::parse(bundle.manifest.as_bytes())?.objects {
        let resolved = api.resolve(&gvk, &mut declared);
        let (id, gvr) = resolved.ok_or_else(|| BundleError::Kind(gvk.kind.to_string()))?;
        let live = api.get(&id, &gvr).await.map_err(failed("read", &id))?;
        entries.push(Entry {
            id,
            gvr,
            declared,
            live,
        });
    }
    if !(bundle.is_on)(spec) {
        return remove(&api, entries).await;
    }
    // All or nothing: the binding must not give its role to an account that it did not create.
    for entry in &mut entries {
        if entry.live.is_some() && entry.applied_digest().is_none() {
            return Err(BundleError::Foreign(entry.id.to_string()));
        }
        complete(client, entry, spec).await?;
    }
    for mut entry in entries {
        let digest = hex::encode(&Sha256::digest(entry.declared.to_vec())[..8]);
        if entry.applied_digest() == Some(&digest) {
            continue;
        }
        if upgrade::unfinalized(store)?.is_some() {
            return Err(BundleError::Upgrade);
        }
        entry.declared.set_annotation(BUNDLED, &digest);
        let applied = api.apply(&entry.id, &entry.gvr, entry.declared).await;
        applied.map_err(failed("apply", &entry.id))?;
    }
    Ok(())
}

/// Adds what depends on the settings or on the cluster.
async fn complete(client: &Client, entry: &mut Entry, spec: &Spec) -> Result<(), BundleError> {
    let image = entry
        .declared
        .pointer_mut("/spec/template/spec/containers/0/image");
    if let Some((image, chosen)) = image.zip(spec.traefik_image.as_ref()) {
        *image = json!(chosen);
    }
    if entry.id.kind == "IngressClass" {
        let all = ListParams::default();
        let listed = client.dyn_list(&entry.gvr, None, &all).await;
        let (mut others, _) = listed.map_err(failed("list", &"IngressClasses"))?;
        others.retain(|it| it.name() != entry.declared.name());
        let controller = at(&entry.declared, "/spec/controller");
        if let Some(other) = others
            .iter()
            .find(|it| at(it, "/spec/controller") == controller)
        {
            let name = other.name().unwrap_or_default();
            return Err(BundleError::OtherTraefik(name.to_owned()));
        }
        let is_default = others
            .iter()
            .all(|it| it.annotation(IS_DEFAULT_CLASS) != Some("true"));
        entry
            .declared
            .set_annotation(IS_DEFAULT_CLASS, &is_default.to_string());
    }
    Ok(())
}

async fn remove(api: &Objects, mut entries: Vec<Entry>) -> Result<(), BundleError> {
    entries.retain(|it| it.applied_digest().is_some());
    if entries.is_empty() {
        return Ok(());
    }
    let owners = api
        .claim_owners()
        .await
        .map_err(failed("list", &"claims"))?;
    for Entry { id, .. } in entries.iter().rev() {
        let kept = api.prune(id, &owners).await.map_err(failed("delete", id))?;
        if let Some(reason) = kept {
            tracing::info!("keeping {id}: {reason}");
        }
    }
    Ok(())
}

//! Creates the StorageClass `local`, and keeps it the default while no other class is.
//!
//! Watches and changes: StorageClasses. Who reacts next: admission and the binder, which give the
//! default class to claims.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use pintle_client::{Client, Informer, InformerEvent};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::storage::{self, IS_DEFAULT_CLASS, LOCAL_CLASS, LOCAL_DRIVER};
use pintle_util::sort::Tree;
use tokio::time::Instant;

use crate::runtime::harness::{Host, Reconcile, ReconcileError, synced};
use crate::runtime::objects;
use crate::runtime::queue::WorkQueue;

/// The value that the controller last gave [`IS_DEFAULT_CLASS`]. If the two differ, a user has
/// decided, and this annotation is removed for good.
const MANAGED: &str = "local.pintle.io/managed-default";
/// Lets `kubectl replace --force` put another class in the place of the deleted one.
pub(super) const RECREATE_DELAY: Duration = Duration::from_secs(5);

pub(super) struct DefaultClass {
    client: Client,
    classes: Informer<StorageClass>,
    queue: WorkQueue,
    /// When a missing class may be created; `None` until the watch has seen it go or be absent.
    create_at: Mutex<Option<Instant>>,
}

impl DefaultClass {
    pub(super) fn start(host: &mut Host) {
        let client = host.client(super::NAME);
        let this = Arc::new(Self {
            classes: client.informer(),
            client,
            queue: WorkQueue::new(),
            create_at: Mutex::new(Some(Instant::now())),
        });
        let controller = Arc::clone(&this);
        host.watch(&this.classes, move |event| {
            if objects::latest(&event).is_some_and(is_local) {
                let is_deleted = matches!(event, InformerEvent::Deleted(_));
                *controller.create_at.lock() = is_deleted.then(|| Instant::now() + RECREATE_DELAY);
            }
            controller.queue.add(LOCAL_CLASS.to_owned());
        });
        this.queue.add(LOCAL_CLASS.to_owned());
        host.work(&this, &this.queue, 1, synced(&[&this.classes]));
    }
}

impl Reconcile for DefaultClass {
    const NAME: &'static str = "local-class";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        let (own, others): (Vec<_>, Vec<_>) =
            (self.classes.list().into_iter()).partition(|class| is_local(class));
        let is_default = !others.iter().any(|class| storage::is_default(class));
        if let Some(class) = own.first() {
            if let Some(changed) = with_default(class, is_default) {
                self.client.update(&changed).await?;
            }
            return Ok(());
        }
        let Some(at) = *self.create_at.lock() else {
            return Ok(());
        };
        let delay = at.saturating_duration_since(Instant::now());
        if !delay.is_zero() {
            self.queue.add_after(key.to_owned(), delay);
            return Ok(());
        }
        match self.client.create(&built_in(is_default)).await {
            Err(error) if !error.is_already_exists() => Err(error.into()),
            _ => Ok(()),
        }
    }
}

fn is_local(class: &StorageClass) -> bool {
    class.name() == LOCAL_CLASS
}

fn marks(is_default: bool) -> BTreeMap<String, String> {
    Tree::from_items(
        [IS_DEFAULT_CLASS, MANAGED].map(|key| (key.to_owned(), is_default.to_string())),
    )
}

fn built_in(is_default: bool) -> StorageClass {
    StorageClass {
        metadata: ObjectMeta {
            name: Some(LOCAL_CLASS.to_owned()),
            annotations: Some(marks(is_default)),
            ..ObjectMeta::default()
        },
        provisioner: LOCAL_DRIVER.to_owned(),
        reclaim_policy: Some("Delete".to_owned()),
        volume_binding_mode: Some("WaitForFirstConsumer".to_owned()),
        allow_volume_expansion: Some(true),
        ..StorageClass::default()
    }
}

/// The class as it should be stored; `None` if it stays as it is.
fn with_default(class: &StorageClass, is_default: bool) -> Option<StorageClass> {
    let written = class.annotation(MANAGED)?;
    let mut changed = class.clone();
    let annotations = changed.metadata.annotations.get_or_insert_default();
    if class.annotation(IS_DEFAULT_CLASS) == Some(written) {
        annotations.extend(marks(is_default));
    } else {
        annotations.remove(MANAGED);
    }
    (changed != *class).then_some(changed)
}

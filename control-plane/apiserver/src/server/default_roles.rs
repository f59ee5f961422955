//! Reconciles the default roles and bindings before the server handles its first request.
//!
//! The objects are constants, so they bypass the pipeline. They are written concurrently, which lets the store
//! commit them with a few syncs. A start that finds them intact writes nothing.

use futures_util::future::try_join_all;
use jiff::Timestamp;
use pintle_api::auth::rbac::{GROUP, defaults};
use pintle_api::clock::rfc3339;
use pintle_api::storage::key;
use pintle_api::storage::persist::{Effects, Storage};
use pintle_kube_types::{Object, Status};

pub(super) async fn reconcile(storage: &Storage, now: Timestamp) -> Result<(), Status> {
    let now = rfc3339(now);
    let writes: Vec<_> = defaults::objects()
        .into_iter()
        .map(|object| ensure(storage, object, &now))
        .collect();
    try_join_all(writes).await?;
    storage.catch_up().await
}

async fn ensure(storage: &Storage, mut default: Object, now: &str) -> Result<(), Status> {
    let prefix = key::resource(GROUP, &format!("{}s", default.kind().to_lowercase()));
    let key = key::object(
        &prefix,
        default.namespace(),
        default.name().unwrap_or_default(),
    );
    loop {
        let written = if let Some(current) = storage.read(&key)? {
            let old = current.object()?;
            let mut new = old.clone();
            defaults::reconcile(&mut new, &default);
            if new == old {
                return Ok(());
            }
            storage
                .replace(None, &current, &new, Effects::default(), false)
                .await?
        } else {
            default.set_uid(Some(&uuid::Uuid::new_v4().to_string()));
            default.set_creation_timestamp(Some(now));
            storage
                .insert(None, &key, &default, Effects::default(), false)
                .await?
        };
        if written.is_some() {
            return Ok(());
        }
        // Another server wrote the object first.
        storage.catch_up().await?;
    }
}

//! The controller that writes `status.typeChecking` and `observedGeneration` of ValidatingAdmissionPolicies.
//!
//! It is in this crate because it needs the registry's schemas. A policy is checked again when its spec changes,
//! and when a kind that it names is added, changed or removed.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use pintle_api::admission::configurations::GROUP;
use pintle_api::auth::UserInfo;
use pintle_client::{Client, InformerEvent, Patch, object_key};
use pintle_kube_types::lookup::{at, items};
use pintle_kube_types::{GroupVersionResource, Object, Status};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::ApiServer;
use crate::admission::policy::VALIDATING_POLICIES;
use crate::admission::policy::type_check::Kinds;

const RETRY_DELAY: Duration = Duration::from_secs(5);

impl ApiServer {
    /// Type-checks policies until `stop`. Only the leader runs this; `client` must be able to impersonate.
    pub async fn check_policy_types(&self, client: Client, stop: CancellationToken) {
        let user = UserInfo::controller("validatingadmissionpolicy-status-controller");
        let client = client.impersonate(user);
        stop.run_until_cancelled(Box::pin(self.follow_policies(&client)))
            .await;
    }

    async fn follow_policies(&self, client: &Client) {
        let gvr = GroupVersionResource::new(GROUP, "v1", VALIDATING_POLICIES);
        let informer = client.dyn_informer(&gvr);
        let (mut events, mut registry_changes) =
            (informer.subscribe(), self.registry().subscribe());
        // By name: the UID, the generation and the kinds that the status was written for.
        let mut checked: HashMap<String, (String, i64, Kinds)> = HashMap::new();
        let mut due = BTreeSet::<String>::new();
        loop {
            let registry = self.registry().snapshot();
            for name in std::mem::take(&mut due) {
                let earlier = checked.remove(&name);
                let Some(policy) = informer.get(&name) else {
                    continue;
                };
                let policy = &policy.object;
                let uid = policy.uid().unwrap_or_default().to_owned();
                let state = (uid, policy.generation(), Kinds::of(policy, &registry));
                if earlier.as_ref() != Some(&state)
                    && let Err(error) = write_status(client, &gvr, policy, &state.2).await
                {
                    // The informer delivers the change that caused these.
                    if !error.is_conflict() && !error.is_not_found() {
                        tracing::warn!(%error, policy = name, "failed to write the type check");
                        due.insert(name);
                    }
                    continue;
                }
                checked.insert(name, state);
            }
            drop(registry);
            tokio::select! {
                event = events.next() => match event {
                    Some(
                        InformerEvent::Added(policy)
                        | InformerEvent::Updated { new: policy, .. }
                        | InformerEvent::Deleted(policy),
                    ) => due.extend([object_key(&policy.metadata)]),
                    Some(InformerEvent::Synced) => {}
                    None => return,
                },
                _ = registry_changes.changed() => due.extend(checked.keys().cloned()),
                () = tokio::time::sleep(RETRY_DELAY), if !due.is_empty() => {}
            }
        }
    }
}

async fn write_status(
    client: &Client,
    gvr: &GroupVersionResource,
    policy: &Object,
    kinds: &Kinds,
) -> Result<(), Status> {
    tokio::task::yield_now().await;
    let (status, warnings) = (at(policy, "/status"), kinds.warnings(policy));
    if status["observedGeneration"] == policy.generation()
        && items(&status["typeChecking"]["expressionWarnings"]) == warnings
    {
        return Ok(());
    }
    let patch = Patch::Merge(json!({
        "metadata": {"resourceVersion": policy.resource_version()},
        "status": {
            "observedGeneration": policy.generation(),
            "typeChecking": {"expressionWarnings": warnings},
        },
    }));
    let name = policy.name().unwrap_or_default();
    let written = client.dyn_patch(gvr, None, name, &patch, Some("status"));
    written.await.map(drop)
}

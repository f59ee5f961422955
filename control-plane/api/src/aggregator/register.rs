//! The leader's writes: an APIService for each local group and version, the status of all APIServices, and the
//! ConfigMap from which extension servers learn whom to trust.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::{
    APIService, APIServiceCondition, APIServiceSpec,
};
use pintle_client::{Client, DeleteParams, ListParams, ObjectEventKind};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::{GroupVersionResource, Status};
use pintle_util::sort::{CollectTree as _, Tree};

use super::Aggregator;
use super::priority::{OWN_GROUP, Priority};
use super::{AVAILABLE, LOCAL};
use crate::aggregator::METRICS;

/// `onstart` for a built-in group and `true` for a custom one. Other APIServices are the user's.
const AUTOMANAGED: &str = "kube-aggregator.kubernetes.io/automanaged";
const NAMESPACE: &str = "kube-system";
const CONFIG_MAP: &str = "extension-apiserver-authentication";
/// A pass compares every APIService, so a burst of changes shares one.
const BATCH_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Concurrent writes share the store's syncs.
const CONCURRENT_WRITES: usize = 32;

enum Write {
    Create(APIService),
    Update(APIService),
    Status(APIService),
    Delete(APIService),
}

impl Aggregator {
    /// Keeps the objects current until the future is dropped.
    pub async fn register(&self, client: &Client) {
        let config_map = async {
            loop {
                if let Err(status) = self.keep_config_map(client).await {
                    tracing::warn!(%status, "failed to write the ConfigMap {CONFIG_MAP}");
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        };
        tokio::join!(Box::pin(config_map), Box::pin(self.keep_services(client)));
    }

    async fn keep_config_map(&self, client: &Client) -> Result<(), Status> {
        let gvr = GroupVersionResource::of("", "v1", "configmaps");
        let params = ListParams::default().fields(format!("metadata.name={CONFIG_MAP}"));
        let mut events = client.watch_raw(&gvr, Some(NAMESPACE), &params).await?;
        let mut client_ca = self.core.config.front_proxy.client_ca_pem.clone();
        loop {
            let is_due = tokio::select! {
                event = events.next() => match event {
                    Some(event) => event?.kind != ObjectEventKind::Bookmark,
                    None => return Ok(()),
                },
                Ok(()) = client_ca.changed() => true,
            };
            if is_due {
                tolerate_races(self.write_config_map(client).await)?;
            }
        }
    }

    async fn write_config_map(&self, client: &Client) -> Result<(), Status> {
        let trust = self.core.config.front_proxy.trust();
        match client.get::<ConfigMap>(Some(NAMESPACE), CONFIG_MAP).await {
            Ok(found) if found.data.as_ref() == Some(&trust) => Ok(()),
            Ok(mut found) => {
                found.data = Some(trust);
                client.update(&found).await.map(drop)
            }
            Err(status) if status.is_not_found() => {
                let mut new = ConfigMap::default();
                new.metadata.namespace = Some(NAMESPACE.to_owned());
                new.metadata.name = Some(CONFIG_MAP.to_owned());
                new.data = Some(trust);
                client.create(&new).await.map(drop)
            }
            Err(status) => Err(status),
        }
    }

    async fn keep_services(&self, client: &Client) {
        let mut events = self.lister.informer::<APIService>().subscribe();
        let mut registry = self.core.registry.subscribe();
        let mut backends = self.version.subscribe();
        loop {
            while events.try_next().is_some() {}
            registry.mark_unchanged();
            backends.mark_unchanged();
            let writes = stream::iter(self.plan()).map(|it| Box::pin(write(client, it)));
            let results: Vec<_> = writes.buffer_unordered(CONCURRENT_WRITES).collect().await;
            if let Some(status) = results.into_iter().find_map(Result::err) {
                tracing::warn!(%status, "failed to write an APIService");
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            }
            tokio::select! {
                _ = events.next() => {}
                _ = registry.changed() => {}
                _ = backends.changed() => {}
            }
            tokio::time::sleep(BATCH_INTERVAL).await;
        }
    }

    fn plan(&self) -> Vec<Write> {
        let registry = self.core.registry.snapshot();
        let served = registry.resources().map(|it| (&*it.group, &*it.version));
        let mut missing: BTreeSet<_> = served
            .filter(|(group, _)| *group != OWN_GROUP)
            .collect_tree();
        // Their names stay free, or `helm install` and `kubectl create` of metrics-server would fail.
        missing.retain(|(group, _)| *group != METRICS);
        let stored = self.lister.informer::<APIService>().list();
        let mut writes = Vec::new();
        for service in &stored {
            let name = service.name();
            let (version, group) = name.split_once('.').unwrap_or_default();
            let is_served = missing.remove(&(group, version));
            let labels = service.metadata.labels.as_ref();
            let label = labels.and_then(|labels| labels.get(AUTOMANAGED));
            let is_managed = label.is_some_and(|value| value == "true" || value == "onstart");
            let is_local = |spec: &APIServiceSpec| {
                spec.service.is_none()
                    && Priority::of(spec) == Priority::local(group, version, self.is_builtin)
            };
            if is_managed && !is_served {
                if !service.is_deleting() {
                    writes.push(Write::Delete(APIService::clone(service)));
                }
            } else if is_managed && !service.spec.as_ref().is_some_and(is_local) {
                writes.push(Write::Update(APIService {
                    spec: local(group, version, self.is_builtin).spec,
                    ..APIService::clone(service)
                }));
            } else {
                writes.extend(self.with_new_status(name, service).map(Write::Status));
            }
        }
        let new = missing
            .into_iter()
            .map(|(group, it)| local(group, it, self.is_builtin));
        writes.extend(new.map(Write::Create));
        writes
    }

    /// The APIService with its current condition, if that is known and differs.
    fn with_new_status(&self, name: &str, service: &APIService) -> Option<APIService> {
        let spec = service.spec.as_ref()?;
        let availability = if spec.service.is_none() {
            None
        } else {
            let backend = self.backend(name).filter(|it| it.spec == *spec)?;
            let availability = backend.state.borrow().availability.clone();
            Some(availability?)
        };
        let (status, (reason, message)) = match &availability {
            None => ("True", LOCAL),
            Some(Ok(())) => ("True", ("Passed", "all checks passed")),
            Some(Err(failure)) => ("False", (failure.reason, failure.message.as_str())),
        };
        let stored = service.condition(AVAILABLE);
        let same_status = stored.filter(|condition| condition.status == status);
        if same_status.is_some_and(|it| {
            it.reason.as_deref() == Some(reason) && it.message.as_deref() == Some(message)
        }) {
            return None;
        }
        let since = same_status.and_then(|it| it.last_transition_time.clone());
        let mut service = service.clone();
        let conditions = &mut service.status.get_or_insert_default().conditions;
        let conditions = conditions.get_or_insert_default();
        conditions.retain(|it| it.type_ != AVAILABLE);
        conditions.push(APIServiceCondition {
            type_: AVAILABLE.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()),
            last_transition_time: since.or_else(|| Some(Time(self.core.clock().now()))),
        });
        Some(service)
    }
}

fn local(group: &str, version: &str, is_builtin: fn(&str) -> bool) -> APIService {
    let priority = Priority::local(group, version, is_builtin);
    let label = if is_builtin(group) { "onstart" } else { "true" };
    APIService {
        metadata: ObjectMeta {
            name: Some(format!("{version}.{group}")),
            labels: Some(Tree::from_items([(
                AUTOMANAGED.to_owned(),
                label.to_owned(),
            )])),
            ..ObjectMeta::default()
        },
        spec: Some(APIServiceSpec {
            group: Some(group.to_owned()),
            version: Some(version.to_owned()),
            group_priority_minimum: priority.group,
            version_priority: priority.version,
            ..APIServiceSpec::default()
        }),
        status: None,
    }
}

async fn write(client: &Client, write: Write) -> Result<(), Status> {
    tolerate_races(match write {
        Write::Create(service) => client.create(&service).await.map(drop),
        Write::Update(service) => client.update(&service).await.map(drop),
        Write::Status(service) => client.update_status(&service).await.map(drop),
        Write::Delete(APIService { metadata, .. }) => {
            let params = DeleteParams {
                precondition_resource_version: metadata.resource_version,
                ..DeleteParams::default()
            };
            let name = metadata.name.unwrap_or_default();
            client.delete::<APIService>(None, &name, &params).await
        }
    })
}

/// The write that won the race causes another pass.
fn tolerate_races(result: Result<(), Status>) -> Result<(), Status> {
    match result {
        Err(it) if it.is_conflict() || it.is_already_exists() || it.is_not_found() => Ok(()),
        result => result,
    }
}

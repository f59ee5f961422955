//! The ComponentStatus kind: the health of the store, the controllers and the scheduler.
//!
//! The store is healthy if it serves a linearizable read. The other two run on the leader, and are
//! healthy while a server with a live registration holds their fence and lists none of their components as unhealthy.

use std::time::Duration;

use k8s_openapi::api::core::v1::ComponentStatus;
use pintle_api::registry::strategy::Plain;
use pintle_api::registry::{Attributes, Context, Handler, Resource};
use pintle_api::storage::key;
use pintle_api::storage::persist::store_failed;
use pintle_api::table::format::object_text;
use pintle_api::table::{NAME, PrinterColumn, column};
use pintle_datastore::{Datastore, Trouble};
use pintle_kube_types::{Object, Status};
use pintle_macros::async_trait;
use pintle_store::RangeRequest;
use pintle_util::sort::CollectTree as _;
use pintle_util::{slow, store_quota};
use serde_json::{Map, Value, json};

const STORE_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) fn resource() -> Resource {
    Resource::of::<ComponentStatus>(Plain, TABLE)
        .short_name("cs")
        .deprecated("v1 ComponentStatus is deprecated in v1.19+")
        .served_by(&["get", "list"], Health)
}

struct Health;

#[async_trait]
impl Handler for Health {
    async fn list(&self, context: &dyn Context, _: &Attributes) -> Result<Vec<Object>, Status> {
        let store = context.storage().store();
        let health = store_health(store).await;
        let servers = registrations(store).await;
        let led = |component| {
            let servers = health
                .clone()
                .and(servers.as_deref().map_err(Status::clone))?;
            leader_health(store, servers, component)
        };
        let slow = slow_servers(servers.as_deref().unwrap_or_default());
        let quota = context.storage().quota().warning();
        let quota = quota.and_then(|it| serde_json::to_string(&it).ok());
        let warnings = [(slow::ANNOTATION, slow), (store_quota::ANNOTATION, quota)];
        Ok(vec![
            status("controller-manager", led("controllers"), &[]),
            status("etcd-0", health.clone(), &warnings),
            status("scheduler", led("scheduler"), &[]),
        ])
    }
}

async fn registrations(store: &Datastore) -> Result<Vec<Value>, Status> {
    let servers = store.range(&RangeRequest::prefix(key::SERVERS)).await;
    let kvs = servers.map_err(store_failed)?.kvs;
    let parsed = kvs.iter().flat_map(|kv| serde_json::from_slice(&kv.value));
    Ok(parsed.collect())
}

/// The value of [`slow::ANNOTATION`].
fn slow_servers(servers: &[Value]) -> Option<String> {
    let entry = |it: &Value| Some((it["node"].as_str()?.to_owned(), it.get("slow")?.clone()));
    let slow: Map<_, _> = servers.iter().filter_map(entry).collect_tree();
    (!slow.is_empty()).then(|| Value::Object(slow).to_string())
}

async fn store_health(store: &Datastore) -> Result<(), Status> {
    if let Some(Trouble::Passing(cause) | Trouble::Lasting(cause)) = store.trouble() {
        return Err(Status::service_unavailable(cause));
    }
    match tokio::time::timeout(store.timeout(STORE_TIMEOUT), store.linearizable()).await {
        Ok(read) => read.map(drop).map_err(store_failed),
        Err(_elapsed) => Err(Status::timeout(
            "the store did not serve a linearizable read",
            0,
        )),
    }
}

fn leader_health(store: &Datastore, servers: &[Value], component: &str) -> Result<(), Status> {
    let fence = store
        .get(key::fence(component).as_bytes())
        .map_err(store_failed)?;
    let fence = fence.ok_or_else(|| Status::service_unavailable("not running on any server"))?;
    let leader = String::from_utf8_lossy(&fence.value);
    let registration = servers
        .iter()
        .find(|it| it["server"] == *leader)
        .ok_or_else(|| {
            Status::service_unavailable(format!(
                "last ran on server {leader}, which sends no heartbeats"
            ))
        })?;
    let mut unhealthy = registration["unhealthy"].as_object().into_iter().flatten();
    match unhealthy.find(|(id, _)| id.split('/').nth(1) == Some(component)) {
        Some((id, health)) => {
            let health = health.as_str().unwrap_or_default();
            Err(Status::service_unavailable(format!("{id} is {health}")))
        }
        None => Ok(()),
    }
}

fn status(
    name: &str,
    health: Result<(), Status>,
    annotations: &[(&str, Option<String>)],
) -> Object {
    let mut metadata = json!({"name": name});
    for (key, value) in annotations {
        if let Some(value) = value {
            metadata["annotations"][key] = value.as_str().into();
        }
    }
    let (status, message) = match health {
        Ok(()) => ("True", "ok".to_owned()),
        Err(failure) => ("False", failure.message),
    };
    Object::from_value(json!({
        "kind": "ComponentStatus", "apiVersion": "v1", "metadata": metadata,
        "conditions": [{"type": "Healthy", "status": status, "message": message}],
    }))
    .unwrap_or_default()
}

static TABLE: &[PrinterColumn] = &[
    NAME,
    column("Status", "string", "Healthy or Unhealthy.").with(status_cell),
    column("Message", "string", "Result of the health check.").text("/conditions/0/message"),
    column("Error", "string", "Error of the health check.").text("/conditions/0/error"),
];

fn status_cell(object: &Object) -> Value {
    let status = match object_text(object, "/conditions/0/status") {
        "True" => "Healthy",
        _ => "Unhealthy",
    };
    status.into()
}

//! What charts and operators expect of any cluster: a `kube-dns` Service, and the role label on the servers' Nodes.
//!
//! The leader restores both. A node cannot set that label itself, because it attracts privileged pods.

use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Service};
use pintle_client::{Client, InformerEvent, Patch};
use pintle_datastore::Datastore;
use pintle_kube_types::Status;
use pintle_kube_types::cluster_dns::{NAMESPACE, PORT, PROXY, PROXY_LABEL, SERVICE};
use pintle_session::node_keys::ROLE_LABEL as ROLE;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::api_servers::{self, FollowError};

/// After a write that failed, for instance at a webhook or on a full disk.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Bounds the write rate against a controller that undoes a write.
const MIN_INTERVAL: Duration = Duration::from_millis(500);

/// Runs until `stop`. `dns` is the pods' nameserver.
pub(crate) async fn run(
    store: Datastore,
    dns: IpAddr,
    stop: CancellationToken,
    client: Client,
) -> Result<(), FollowError> {
    tokio::select! {
        () = stop.cancelled() => Ok(()),
        () = keep_dns_service(&client, dns) => Ok(()),
        result = label_servers(&store, &client) => result,
    }
}

/// Waits until the next write is allowed, and returns whether this one succeeded.
async fn pace<T>(action: &str, written: Result<T, Status>) -> bool {
    let failure = written.err().filter(|it| !it.is_already_exists());
    if let Some(status) = &failure {
        tracing::warn!(%status, "failed to {action}; retrying");
        pintle_supervisor::retrying(action, status, RETRY_INTERVAL);
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    tokio::time::sleep(MIN_INTERVAL).await;
    failure.is_none()
}

async fn keep_dns_service(client: &Client, dns: IpAddr) {
    let address = dns.to_string();
    let occupies = |service: &Service| {
        let mut addresses = service.spec.iter().flat_map(|it| &it.cluster_ips).flatten();
        let name = (
            service.metadata.namespace.as_deref(),
            service.metadata.name.as_deref(),
        );
        name == (Some(NAMESPACE), Some(SERVICE)) || addresses.any(|it| *it == address)
    };
    let services = client.informer::<Service>();
    services.synced().await;
    loop {
        let mut events = services.subscribe();
        if !services.list().iter().any(|it| occupies(it)) {
            pace(
                "create the kube-dns Service",
                create_dns_service(client, dns).await,
            )
            .await;
            continue;
        }
        loop {
            match events.next().await {
                Some(InformerEvent::Deleted(old) | InformerEvent::Updated { old, .. })
                    if occupies(&old) =>
                {
                    break;
                }
                Some(_) => {}
                None => return,
            }
        }
    }
}

async fn create_dns_service(client: &Client, dns: IpAddr) -> Result<Service, Status> {
    let labels = json!({"k8s-app": SERVICE, PROXY_LABEL: PROXY});
    let service = serde_json::from_value(json!({
        "metadata": {"namespace": NAMESPACE, "name": SERVICE, "labels": labels},
        "spec": {"clusterIP": dns, "ports": [
            {"name": "dns", "port": PORT, "protocol": "UDP"},
            {"name": "dns-tcp", "port": PORT, "protocol": "TCP"},
        ]},
    }));
    client
        .create(&service.map_err(Status::internal_error)?)
        .await
}

/// The registration of a removed member may outlive it.
fn has_left(store: &Datastore, server: &str) -> bool {
    let member = store.own().zip(server.parse::<u64>().ok());
    member.is_some_and(|(store, id)| store.members().iter().all(|it| it.id != id))
}

async fn label_servers(store: &Datastore, client: &Client) -> Result<(), FollowError> {
    let nodes = client.informer::<Node>();
    let mut events = nodes.subscribe();
    let mut registrations = api_servers::changes(store, store.revision())?;
    let mut servers = api_servers::others(store, "").await?;
    let patch = Patch::Merge(json!({"metadata": {"labels": {ROLE: ""}}}));
    loop {
        while events.try_next().is_some() {}
        let mut is_done = true;
        for (_, server) in &servers {
            if let Some(node) = nodes.get(&server.node)
                && !has_left(store, &server.server)
                && !node.metadata.labels.iter().any(|it| it.contains_key(ROLE))
            {
                let patched = client.patch::<Node>(None, &server.node, &patch, None).await;
                is_done &= pace("label a server's Node", patched).await;
            }
        }
        tokio::select! {
            () = std::future::ready(()), if !is_done => {}
            event = events.next() => drop(event.ok_or(FollowError::Ended)?),
            batch = registrations.next() => {
                batch.ok_or(FollowError::Ended)??;
                servers = api_servers::others(store, "").await?;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::networking::v1::IPAddress;
    use pintle_client::DeleteParams;
    use pintle_wait::eventually;
    use serde_json::Value;

    use super::*;
    use crate::api_servers::Announced;
    use crate::testing::TestApi;

    const DNS: &str = "10.96.0.10";

    async fn while_running(api: &TestApi, test: impl Future<Output = ()>) {
        let (store, stop) = (api.store().clone().into(), CancellationToken::new());
        tokio::select! {
            ended = Box::pin(run(store, DNS.parse().unwrap(), stop, api.client())) => panic!("{ended:?}"),
            result = tokio::time::timeout(Duration::from_mins(1), test) => result.unwrap(),
        }
    }

    #[tokio::test]
    async fn kube_dns_yields_to_a_users_service_and_returns() {
        let api = TestApi::start().await;
        let client = api.client();
        let get = async || json!(client.get::<Service>(Some(NAMESPACE), SERVICE).await.ok());
        let is_default = async || get().await["metadata"]["labels"][PROXY_LABEL] == PROXY;
        let create = async |namespace: &str, name: &str, address: Option<&str>| {
            let spec =
                json!({"clusterIP": address, "selector": {"a": "b"}, "ports": [{"port": 53}]});
            let service = json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec});
            client
                .create::<Service>(&serde_json::from_value(service).unwrap())
                .await
        };
        let test = async {
            eventually("the default", is_default).await;
            assert_eq!(get().await["spec"]["clusterIP"], DNS);
            assert_eq!(
                create("default", SERVICE, Some(DNS))
                    .await
                    .unwrap_err()
                    .code,
                422
            );
            create(NAMESPACE, "other", None).await.unwrap();
            assert_eq!(
                create(NAMESPACE, "other", Some(DNS))
                    .await
                    .unwrap_err()
                    .code,
                409
            );
            assert!(is_default().await);

            for (name, address) in [
                (SERVICE, Some(DNS)),
                (SERVICE, None),
                ("coredns", Some(DNS)),
            ] {
                create(NAMESPACE, name, address).await.unwrap();
                assert!(!is_default().await);
                let claim = json!(client.get::<IPAddress>(None, DNS).await.ok());
                assert_eq!(
                    claim["spec"]["parentRef"]["name"],
                    json!(address.and(Some(name)))
                );
                assert_eq!(
                    create(NAMESPACE, name, address).await.unwrap_err().code,
                    409
                );
                let params = DeleteParams::default();
                client
                    .delete::<Service>(Some(NAMESPACE), name, &params)
                    .await
                    .unwrap();
                eventually("the default", is_default).await;
            }

            let applied = Patch::Merge(json!({"spec": {"selector": {"k8s-app": SERVICE}}}));
            client
                .patch::<Service>(Some(NAMESPACE), SERVICE, &applied, None)
                .await
                .unwrap();
            assert!(!is_default().await);
            assert_eq!(
                create(NAMESPACE, "coredns", Some(DNS))
                    .await
                    .unwrap_err()
                    .code,
                422
            );
        };
        while_running(&api, Box::pin(test)).await;
    }

    #[tokio::test]
    async fn an_edit_of_kube_dns_is_refused_or_can_be_undone() {
        let api = TestApi::start().await;
        let client = api.client();
        let get = async || json!(client.get::<Service>(Some(NAMESPACE), SERVICE).await.ok());
        let edit = async |spec: Value| {
            let patch = Patch::Merge(json!({"spec": spec}));
            let patched = client.patch::<Service>(Some(NAMESPACE), SERVICE, &patch, None);
            patched.await.map(drop).map_err(|status| status.code)
        };
        let test = async {
            eventually("the default", async || !get().await.is_null()).await;
            let before = get().await;
            for spec in [
                json!({"type": "NodePort"}),
                json!({"type": "LoadBalancer"}),
                json!({"externalIPs": ["192.0.2.53"]}),
                json!({"type": "ExternalName", "externalName": "a.test"}),
                json!({"type": "ExternalName", "externalName": "a.test", "selector": {"a": "b"}}),
            ] {
                assert_eq!(edit(spec.clone()).await, Err(422), "{spec}");
            }
            let own = json!({"type": "NodePort", "selector": {"a": "b"}});
            assert_eq!(edit(own).await, Ok(()));
            assert_eq!(get().await["metadata"]["labels"][PROXY_LABEL], Value::Null);
            assert_eq!(edit(json!({"selector": null})).await, Err(422));
            let undo = json!({"type": "ClusterIP", "selector": null});
            assert_eq!(edit(undo).await, Ok(()));
            let after = get().await;
            assert_eq!(after["spec"], before["spec"]);
            assert_eq!(after["metadata"]["labels"], before["metadata"]["labels"]);
        };
        while_running(&api, Box::pin(test)).await;
    }

    #[tokio::test]
    async fn only_servers_get_the_role_label_and_a_users_value_stays() {
        let api = TestApi::start().await;
        let (client, store) = (api.client(), api.store().clone().into());
        let create = async |name: &str, labels: Value| {
            let node = json!({"metadata": {"name": name, "labels": labels}});
            client
                .create::<Node>(&serde_json::from_value(node).unwrap())
                .await
                .unwrap();
        };
        let role = async |name: &str| {
            let node = client.get::<Node>(None, name).await.unwrap();
            json!(node.metadata.labels)[ROLE].clone()
        };
        let test = async {
            create("worker", json!({})).await;
            create("chosen", json!({ROLE: "true"})).await;
            create("early", json!({})).await;
            // The worker's registration is that of a member that has left.
            for (id, node) in [(1, "worker"), (2, "chosen"), (3, "late"), (4, "early")] {
                let member = api.store().member_id() + u64::from(node == "worker");
                let server = Announced {
                    node: node.to_owned(),
                    ..Announced::by(member.to_string())
                };
                let address = ([192, 0, 2, id], 6443).into();
                api_servers::register(&store, address, &server)
                    .await
                    .unwrap();
            }
            eventually("no role", async || role("early").await == "").await;
            create("late", json!({})).await;
            eventually("no role", async || role("late").await == "").await;
            assert_eq!(role("chosen").await, "true");
            assert_eq!(role("worker").await, Value::Null);
        };
        while_running(&api, Box::pin(test)).await;
    }
}

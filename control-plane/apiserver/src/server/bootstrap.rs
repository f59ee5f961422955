//! The objects every cluster has.
//!
//! Creates the namespaces `default`, `kube-system`, `kube-public` and `kube-node-lease` and the
//! `kubernetes` Service, and writes the API servers' addresses into that Service's endpoints. An annotation
//! there tells all nodes alike what is usual for Services. The service-account controller and the data path react.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::FutureExt;
use k8s_openapi::api::core::v1::{
    EndpointAddress, EndpointPort, EndpointSubset, Endpoints, Namespace, Service, ServicePort,
    ServiceSpec,
};
use k8s_openapi::api::discovery::v1::{
    Endpoint, EndpointConditions, EndpointPort as SlicePort, EndpointSlice,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use pintle_api::auth::UserInfo;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::balancing::{Forwarding, USUAL_FORWARDING};
use pintle_kube_types::external::{API_ADDRESS, SERVER_ENDPOINTS};
use pintle_kube_types::{Status, wireguard};
use pintle_util::sort::{CollectTree as _, Tree};
use serde_json::json;

use super::ApiServer;
use pintle_client::{Client, Kind, Patch};

const NAMESPACES: [&str; 4] = ["default", "kube-system", "kube-public", "kube-node-lease"];
const NAME: &str = "kubernetes";
const PORT_NAME: &str = "https";
const PORT: i32 = 443;
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

impl ApiServer {
    pub(super) async fn create_own_objects(&self) -> Result<(), Status> {
        let client = self.client(UserInfo::apiserver());
        for name in NAMESPACES {
            let namespace = Namespace {
                metadata: ObjectMeta {
                    name: Some(name.to_owned()),
                    ..ObjectMeta::default()
                },
                ..Namespace::default()
            };
            ensure(&client, &namespace).await?;
        }
        match self.reconcile_defaults(&client).await {
            // A server with a full disk must still start and serve reads, also just after an upgrade.
            Err(status) if status.code == 503 => {
                tracing::warn!(%status, "failed to write the default objects; retrying");
                let (this, client) = (self.clone(), client.clone());
                self.supervisor
                    .component("server/default-objects")
                    .restart(move || {
                        let retry = this.clone().retry_defaults(client.clone());
                        retry.then(|()| std::future::pending::<()>())
                    });
            }
            result => result?,
        }
        let (flow_control, storage) = (
            self.frontend.flow_control.clone(),
            self.core.storage.clone(),
        );
        let component = self.supervisor.component("server/flow-control");
        component.restart(move || flow_control.clone().run(storage.clone()));
        let this = self.clone();
        let component = self.supervisor.component("server/ip-addresses");
        component.restart(move || this.clone().free_orphaned_ip_addresses());
        ensure(&client, &self.own_service()).await
    }

    /// Writes the objects that administrators and nodes can do without for a while.
    async fn reconcile_defaults(&self, client: &Client) -> Result<(), Status> {
        super::default_roles::reconcile(&self.core.storage, self.core.clock().now()).await?;
        let flow_control = &self.frontend.flow_control;
        flow_control.bootstrap(&self.core.storage).await?;
        for class in crate::kinds::scheduling::priority_class::system_classes() {
            ensure(client, &class).await?;
        }
        self.reconcile_service_cidr(client).await?;
        self.reconcile_ip_addresses().await
    }

    async fn retry_defaults(self, client: Client) {
        while let Err(status) = self.reconcile_defaults(&client).await {
            tracing::debug!(%status, "failed to write the default objects");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        tracing::info!("wrote the default objects");
    }

    fn own_service(&self) -> Service {
        let target = i32::from(self.core.config.port);
        let usual = self.core.config.usual_forwarding;
        let usual = (usual != Forwarding::default()).then(|| usual.name().to_owned());
        let labels = [("component", "apiserver"), ("provider", "kubernetes")];
        Service {
            metadata: ObjectMeta {
                annotations: usual
                    .map(|usual| Tree::from_items([(USUAL_FORWARDING.to_owned(), usual)])),
                ..own_metadata(&labels)
            },
            spec: Some(ServiceSpec {
                type_: Some("ClusterIP".to_owned()),
                cluster_ip: Some(self.pools.ips.api_address().to_string()),
                ports: Some(vec![ServicePort {
                    name: Some(PORT_NAME.to_owned()),
                    port: PORT,
                    protocol: Some("TCP".to_owned()),
                    target_port: Some(IntOrString::Int(target)),
                    ..ServicePort::default()
                }]),
                ..ServiceSpec::default()
            }),
            ..Service::default()
        }
    }

    /// Creates the `kubernetes` Service, or gives it back what makes it that.
    async fn keep_own_service(&self, client: &Client) -> Result<(), Status> {
        let own = self.own_service();
        ensure(client, &own).await?;
        let mut found = client.get::<Service>(Some("default"), NAME).await?;
        let usual = own.metadata.annotations.unwrap_or_default();
        let annotations = found.metadata.annotations.get_or_insert_default();
        let is_told = annotations.get(USUAL_FORWARDING) == usual.get(USUAL_FORWARDING);
        annotations.remove(USUAL_FORWARDING);
        annotations.extend(usual);
        if let (Some(found), Some(own)) = (&mut found.spec, own.spec) {
            let has = (&found.type_, &found.ports, &found.selector);
            if is_told && has == (&own.type_, &own.ports, &own.selector) {
                return Ok(());
            }
            (found.type_, found.ports, found.selector) = (own.type_, own.ports, own.selector);
        }
        client.update(&found).await.map(|_| ())
    }

    /// Publishes the servers' listeners and virtual IP on the `kubernetes` Service, so that admission and the nodes reserve them.
    /// The nodes read the `wireGuard` setting there too.
    pub async fn reserve(
        &self,
        client: &Client,
        listeners: &BTreeSet<SocketAddr>,
        api_address: Option<SocketAddr>,
        is_encrypted: bool,
    ) -> Result<(), Status> {
        let all: BTreeSet<_> = listeners.iter().chain(&api_address).collect_tree();
        let listed: Vec<String> = all.iter().map(ToString::to_string).collect();
        let annotations = json!({
            SERVER_ENDPOINTS: listed.join(","),
            API_ADDRESS: api_address,
            wireguard::ENABLED: is_encrypted.to_string(),
        });
        let patch = json!({"metadata": {"annotations": annotations}});
        let patch = Patch::Merge(patch);
        let patched = client.patch::<Service>(Some("default"), NAME, &patch, None);
        patched.await.map(drop)
    }

    /// Makes these addresses, all at `port`, the endpoints of the `kubernetes` Service, and puts that
    /// one right where somebody deleted or changed it. Those of another address family than the first's are
    /// left out: a slice has one. `client` writes: a fenced one for as long as its server leads.
    pub async fn advertise(
        &self,
        client: &Client,
        addresses: &[IpAddr],
        port: u16,
    ) -> Result<(), Status> {
        self.keep_own_service(client).await?;
        let is_v4 = addresses.first().is_none_or(IpAddr::is_ipv4);
        let addresses = addresses
            .iter()
            .filter(|address| address.is_ipv4() == is_v4)
            .map(IpAddr::to_string);
        let endpoints = Endpoints {
            metadata: own_metadata(&[("endpointslice.kubernetes.io/skip-mirror", "true")]),
            subsets: Some(vec![EndpointSubset {
                addresses: Some(
                    addresses
                        .clone()
                        .map(|ip| EndpointAddress {
                            ip,
                            ..EndpointAddress::default()
                        })
                        .collect(),
                ),
                ports: Some(vec![EndpointPort {
                    name: Some(PORT_NAME.to_owned()),
                    port: i32::from(port),
                    protocol: Some("TCP".to_owned()),
                    ..EndpointPort::default()
                }]),
                ..EndpointSubset::default()
            }]),
        };
        // An update of Endpoints that are not there creates them.
        client.update(&endpoints).await?;
        let slice = EndpointSlice {
            metadata: own_metadata(&[("kubernetes.io/service-name", NAME)]),
            address_type: if is_v4 { "IPv4" } else { "IPv6" }.to_owned(),
            endpoints: Some(
                addresses
                    .map(|address| Endpoint {
                        addresses: vec![address],
                        conditions: Some(EndpointConditions {
                            ready: Some(true),
                            ..EndpointConditions::default()
                        }),
                        ..Endpoint::default()
                    })
                    .collect(),
            ),
            ports: Some(vec![SlicePort {
                name: Some(PORT_NAME.to_owned()),
                port: Some(i32::from(port)),
                protocol: Some("TCP".to_owned()),
                ..SlicePort::default()
            }]),
        };
        ensure(client, &slice).await?;
        client.update(&slice).await.map(|_| ())
    }
}

/// Creates an object unless there is one of its name.
pub(super) async fn ensure<K: Kind>(client: &Client, object: &K) -> Result<(), Status> {
    let metadata = object.metadata();
    let name = metadata.name();
    match client.get::<K>(metadata.namespace.as_deref(), name).await {
        Ok(_) => return Ok(()),
        Err(status) if status.is_not_found() => {}
        Err(status) => return Err(status),
    }
    match client.create(object).await {
        Err(status) if !status.is_already_exists() => Err(status),
        _ => Ok(()),
    }
}

fn own_metadata(labels: &[(&str, &str)]) -> ObjectMeta {
    ObjectMeta {
        name: Some(NAME.to_owned()),
        namespace: Some("default".to_owned()),
        labels: Some(
            labels
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect_tree(),
        ),
        ..ObjectMeta::default()
    }
}

//! Starts the CRI server, beside the pod worker or alone, and gives it the node's network and security modules.
//!
//! To the network and the Service data path, a client's sandbox is a Pod whose UID is the sandbox's ID.

use std::collections::HashMap;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, ContainerPort, Pod, PodIP, PodSpec, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use pintle_cri::{Host, HostError, PodInfo, Server, v1};
use pintle_datapath::network::PodRequest;
use pintle_datapath::reconcile::Networking;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::networks::{self, DEFAULT_NETWORK, NETWORKS};
use pintle_macros::async_trait;
use pintle_supervisor::Supervisor;
use pintle_util::sort::CollectTree as _;
use pintle_view::health::{State, Subsystem};
use pintle_view::{Health, HealthReport};

use super::AgentError;
use crate::config::AgentConfig;
use crate::pod::PodTable;
use crate::pod::admission::Share;
use crate::pod::confinement::Confinement;
use crate::runtime::ContainerSpec;

/// A sandbox asks for a host port that is taken.
#[derive(Debug, thiserror::Error)]
#[error("host port {port} is already in use by {user}")]
struct PortInUse {
    port: String,
    user: String,
}

pub(super) struct Node {
    config: Arc<AgentConfig>,
    net: Networking,
    table: PodTable,
    confinement: Confinement,
    /// The sandboxes that have host ports, by ID.
    ports: Mutex<HashMap<String, Share>>,
}

/// Without a cluster, this is the node's [`Subsystem::Runtime`].
pub(super) fn start(
    config: &AgentConfig,
    cri: Server,
    health: &Health,
    supervisor: &Supervisor,
) -> Result<(), AgentError> {
    let run_dir = config.run_dir.clone();
    let listen = move || {
        Server::listen(&run_dir).map_err(|source| AgentError::CriSocket {
            path: run_dir.join(pintle_cri::SOCKET),
            source,
        })
    };
    let mut first = Some(listen()?);
    let health = config.is_standalone().then(|| health.clone());
    supervisor
        .component("node/cri")
        .graceful()
        .restart(move || {
            let listener = first.take().map_or_else(&listen, Ok);
            let (cri, health) = (cri.clone(), health.clone());
            async move {
                let listener = listener?;
                let _running = health.map(|health| {
                    health.set(Subsystem::Runtime, State::Ok);
                    health.running(Subsystem::Runtime)
                });
                Box::pin(cri.run(listener)).await;
                Ok::<_, AgentError>(())
            }
        });
    Ok(())
}

fn as_pod(id: &str, config: &v1::PodSandboxConfig, ips: &[IpAddr]) -> Pod {
    let metadata = config.metadata.clone().unwrap_or_default();
    let mapped = config.port_mappings.iter().filter(|it| it.host_port > 0);
    let ports = mapped.map(|port| ContainerPort {
        container_port: port.container_port,
        host_port: Some(port.host_port),
        host_ip: Some(port.host_ip.clone()),
        protocol: Some(port.protocol().as_str_name().to_owned()),
        name: None,
    });
    let ips = ips.iter().map(|ip| PodIP { ip: ip.to_string() });
    Pod {
        metadata: ObjectMeta {
            uid: Some(id.to_owned()),
            name: Some(metadata.name),
            namespace: Some(metadata.namespace),
            annotations: Some(config.annotations.clone()),
            ..ObjectMeta::default()
        },
        spec: Some(PodSpec {
            containers: vec![Container {
                ports: Some(ports.collect()),
                ..Container::default()
            }],
            ..PodSpec::default()
        }),
        status: Some(PodStatus {
            pod_ips: Some(ips.collect()),
            ..PodStatus::default()
        }),
    }
}

impl Node {
    pub(super) fn new(config: Arc<AgentConfig>, net: Networking, table: PodTable) -> Self {
        Self {
            confinement: config.confinement(),
            config,
            net,
            table,
            ports: Mutex::default(),
        }
    }

    /// Reserves a sandbox's host ports, unless another sandbox or a pod of the cluster has one of them.
    fn reserve(&self, id: &str, pod: &Pod) -> Result<(), PortInUse> {
        let own = Share::of(pod);
        let mut ports = self.ports.lock();
        if ports.contains_key(id) {
            return Ok(());
        }
        for (other, share) in ports.iter() {
            if let Some(port) = own.port_conflict(share) {
                let user = format!("sandbox {other}");
                return Err(PortInUse { port, user });
            }
        }
        for entry in self.table.select(|it| !it.is_released) {
            if let Some(port) = own.port_conflict(&Share::of(&entry.pod)) {
                let user = format!("pod {}/{}", entry.summary.namespace, entry.summary.name);
                return Err(PortInUse { port, user });
            }
        }
        ports.insert(id.to_owned(), own);
        Ok(())
    }
}

#[async_trait]
impl Host for Node {
    fn admit(&self, config: &v1::PodSandboxConfig) -> Result<(), String> {
        if networks::is_requested(Some(&config.annotations))
            && !self.config.secondary_networks().is_delegated()
        {
            return Err(format!(
                "{DEFAULT_NETWORK} or {NETWORKS} on a CRI client's sandbox requires Multus and `podNetwork: cni`"
            ));
        }
        Ok(())
    }

    async fn attach(
        &self,
        id: &str,
        config: &v1::PodSandboxConfig,
        netns: &Path,
    ) -> Result<Vec<IpAddr>, HostError> {
        let pod = as_pod(id, config, &[]);
        let request = PodRequest {
            pod_uid: config.metadata.as_ref().map(|it| it.uid.clone()),
            ..PodRequest::of(&pod)?
        };
        if !request.ports.is_empty() {
            self.reserve(id, &pod)?;
        }
        let network = self.net.slot.built().await?;
        let connected = network.attach(request, netns).await?;
        if let Some(warning) = connected.warning {
            tracing::warn!(id, "{warning}");
        }
        self.restore(id, config, &connected.ips);
        Ok(connected.ips)
    }

    fn restore(&self, id: &str, config: &v1::PodSandboxConfig, ips: &[IpAddr]) {
        if config.port_mappings.iter().all(|port| port.host_port == 0) {
            return;
        }
        let pod = as_pod(id, config, ips);
        self.ports.lock().insert(id.to_owned(), Share::of(&pod));
        self.net.services.set_sandbox(id, Some(Arc::new(pod)));
    }

    async fn detach(&self, id: &str) -> Result<(), HostError> {
        if self.ports.lock().remove(id).is_some() {
            self.net.services.set_sandbox(id, None);
        }
        Ok(self.net.slot.detach(id).await?)
    }

    async fn network_ready(&self) {
        let mut health = self.net.view.health.watch();
        drop(health.wait_for(HealthReport::has_network).await);
    }

    fn network_problem(&self) -> Option<String> {
        let report = self.net.view.health.now();
        let waiting = || "the pod network is not ready yet".to_owned();
        (!report.has_network()).then(|| report.problem(Subsystem::Network).unwrap_or_else(waiting))
    }

    fn pod_cidrs(&self) -> Vec<String> {
        let assigned = || self.net.view.state.node()?.spec.as_ref()?.pod_cidrs.clone();
        let own = self.config.pod_cidr.clone().map(|cidr| vec![cidr]);
        own.or_else(assigned).unwrap_or_default()
    }

    fn may_roll_back(&self) -> bool {
        self.config.rollback.is_possible()
    }

    fn pod(&self, uid: &str) -> Option<PodInfo> {
        let pod = self.table.get(uid)?.pod;
        let ips = pod.status.iter().flat_map(|it| &it.pod_ips).flatten();
        let regular = pod.all_containers();
        let regular = regular.map(|it| (&it.name, &it.security_context));
        let ephemeral = pod.spec.iter().flat_map(|it| &it.ephemeral_containers);
        let ephemeral = ephemeral
            .flatten()
            .map(|it| (&it.name, &it.security_context));
        let privileged = regular.chain(ephemeral).map(|(name, security)| {
            let privileged = security.as_ref().and_then(|it| it.privileged);
            (name.clone(), privileged == Some(true))
        });
        Some(PodInfo {
            privileged: privileged.collect_tree(),
            labels: pod.metadata.labels.clone().unwrap_or_default(),
            annotations: pod.metadata.annotations.clone().unwrap_or_default(),
            ips: ips.flat_map(|it| it.ip.parse()).collect(),
        })
    }

    async fn confine(
        &self,
        sandbox_id: &str,
        request: &pintle_cri::Confinement,
        spec: &mut ContainerSpec,
    ) -> Result<(), HostError> {
        Ok(self
            .confinement
            .apply_cri(sandbox_id, request, spec)
            .await?)
    }
}

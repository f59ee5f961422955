//! Gives the data path's reconcilers their settings and the node's pods.

use std::error::Error;

use pintle_datapath::cidr::ClusterCidr;
use pintle_datapath::links::HostFirewall;
use pintle_datapath::reconcile::{self, Config};
use pintle_datapath::service::{Preload, ServiceConfig, default_memory};
use pintle_macros::async_trait;
use tokio::sync::mpsc;

use super::AgentError;
use crate::config::AgentConfig;
use crate::host;
use crate::pod::Message;
use crate::runtime::Runtime;

fn cidr(option: &'static str, text: &str) -> Result<ClusterCidr, AgentError> {
    text.parse()
        .map_err(|source| AgentError::Cidr { option, source })
}

pub(super) fn config(config: &AgentConfig) -> Result<Config, AgentError> {
    let pod_cidr = config.pod_cidr.as_ref().map(|it| cidr("pod-cidr", it));
    Ok(Config {
        node_name: config.node_name.clone(),
        instance_id: config.instance_id.clone(),
        is_standalone: config.is_standalone(),
        pod_cidr: pod_cidr.transpose()?,
        cluster_cidr: cidr("pod-cidr", &config.cluster_cidr)?,
        service_cidr: cidr("service-cidr", &config.service_cidr)?,
        cluster_domain: config.cluster_domain.clone(),
        cluster_dns: config.cluster_dns,
        dns_upstreams: config.dns_upstreams.clone(),
        dns_keeper: config.dns_keeper(),
        servers: [&config.servers[..], &config.server_endpoints[..]].concat(),
        kubelet_port: config.settings.kubelet_port,
        proxy_health_port: config.settings.proxy_health_port(),
        interfaces: config.settings.interfaces(),
        plugins: config.plugins(),
        agent_dir: config.agent_dir(),
        bpffs_dir: config.bpffs_dir.clone(),
        was_forwarding: pintle_datapath::service::is_pinned(&config.bpffs_dir),
        rollback: config.rollback.clone(),
    })
}

pub(super) fn service_config(
    config: &AgentConfig,
    network: &Config,
    host_firewall: HostFirewall,
) -> ServiceConfig {
    let map_memory = config.settings.data_path_memory;
    ServiceConfig {
        attach_cgroup: config.cgroup_root.clone(),
        bpffs_dir: config.bpffs_dir.clone(),
        node_name: config.node_name.clone(),
        rollback: config.rollback.clone(),
        map_memory: map_memory.unwrap_or_else(|| default_memory(host::memory())),
        dual_stack: config.is_dual_stack(),
        cluster_ips: network.service_cidr,
        pod_ips: network.cluster_cidr,
        instance_id: config.instance_id.clone(),
        host_firewall,
        masquerade: config.settings.masquerade,
        xdp: config.settings.xdp,
    }
}

/// Invalid settings are left to the agent's construction, which reports them.
pub(super) fn preload(agent: &AgentConfig) -> Option<Preload> {
    // The programs do not depend on the firewall's mode.
    Preload::start(&service_config(
        agent,
        &config(agent).ok()?,
        HostFirewall::Auto,
    ))
}

pub(super) struct Pods {
    pub(super) runtime: Runtime,
    pub(super) workers: mpsc::UnboundedSender<Message>,
}

#[async_trait]
impl reconcile::Pods for Pods {
    fn sandboxes(&self) -> Vec<String> {
        let all = self.runtime.list_all();
        all.into_iter().map(|it| it.spec.id).collect()
    }

    async fn interrupt(&self, id: &str) -> Result<(), Box<dyn Error + Send + Sync>> {
        Ok(self.runtime.interrupt_sandbox(id).await?)
    }

    fn retry(&self) {
        // A node without a cluster has no workers.
        drop(self.workers.send(Message::Retry));
    }
}

//! The reference: two nodes with kube-proxy in its default mode, and pods on the `bridge` and `portmap` plugins.
//! It has the addresses of Pintle's cluster, and reads the same objects from Pintle's API.

use std::fs::File;
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::Child;

use anyhow::{Context, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pintle_lab::{Lan, Machine, Netns, Nic};
use serde_json::{Value, json};

use super::addresses::{API_IP, POD_CIDRS, node_ips, nth};
use super::history::Node;
use super::site::{PodCidrs, Site, Stack};
use crate::command::quiet;
use crate::stock::network::{self, CniPod, KubeProxy};

/// The programs and files that a pair of clusters needs.
pub(super) struct Tools {
    pub(super) pintle: PathBuf,
    pub(super) kube_proxy: PathBuf,
    pub(super) cni_plugins: PathBuf,
    pub(super) busybox_image: PathBuf,
    /// The directory for logs and failing histories.
    pub(super) out: PathBuf,
}

pub(super) struct Reference {
    machines: Vec<Machine>,
    proxies: Vec<Child>,
    plugins: PathBuf,
    pod_cidrs: PodCidrs,
}

/// What the plugins need to disconnect a pod.
pub(super) struct Attachment {
    pod: CniPod,
    configs: Vec<Value>,
}

impl Reference {
    pub(super) fn start(
        tools: &Tools,
        server: &pintle_lab::Node,
        pod_cidrs: &PodCidrs,
    ) -> Result<(Self, Site)> {
        network::load_bridge_netfilter()?;
        let lan = Lan::new()?;
        lan.route(&[0, 1])?;
        let mut it = Self {
            machines: Vec::new(),
            proxies: Vec::new(),
            plugins: tools.cni_plugins.clone(),
            pod_cidrs: pod_cidrs.clone(),
        };
        let mut add = |node: Node| {
            let peer = node.other();
            let machine = Machine::on(&lan, node.name(), [Nic::dual_stack(0, node as u8 + 1)])?;
            let netns = machine.netns().clone();
            netns.sysctl("ipv6/conf/default/accept_dad", "0")?;
            for (at, iptables) in ["iptables", "ip6tables"].into_iter().enumerate() {
                netns.sysctl(&format!("bridge/bridge-nf-call-{iptables}"), "1")?;
                netns.ip(&format!(
                    "route add {} via {}",
                    pod_cidrs[peer as usize][at],
                    node_ips(peer)[at]
                ))?;
                // The plugin's own `ipMasq` would also masquerade traffic to the other node's pods.
                let rule = format!(
                    "-t nat -A POSTROUTING -s {0} ! -d {0} -m addrtype ! --dst-type MULTICAST -j MASQUERADE --random-fully",
                    POD_CIDRS[at]
                );
                quiet(netns.command(iptables).args(rule.split(' ')))?;
            }
            it.proxies.push(start_proxy(tools, &machine, node, server)?);
            it.machines.push(machine);
            Stack::new(netns, node_ips(node), None)
        };
        let nodes = [add(Node::A)?, add(Node::B)?];
        Ok((it, Site::new(&lan, nodes, pod_cidrs)?))
    }

    /// Creates a pod's network. `ports` is null, or a container's `ports`.
    pub(super) fn attach(
        &self,
        node: Node,
        name: &str,
        ips: [IpAddr; 2],
        ports: &Value,
    ) -> Result<(Stack, Attachment)> {
        let netns = Netns::new()?;
        netns.sysctl("ipv6/conf/default/accept_dad", "0")?;
        let addresses = [(0, 24), (1, 64)].map(|(at, length)| {
            json!({"address": format!("{}/{length}", ips[at]), "gateway": nth(&self.pod_cidrs[node as usize][at], 1)})
        });
        let bridge = network::bridge("judge", &json!({"type": "static", "addresses": addresses}));
        let pod = CniPod {
            name: name.to_owned(),
            node: self.machines[node as usize].netns().clone(),
            netns: netns.clone(),
            arguments: String::new(),
        };
        let result: Value = serde_json::from_slice(&pod.call(&self.plugins, "ADD", &bridge)?)?;
        let mut configs = vec![bridge];
        if !ports.is_null() {
            let mut ports = ports.clone();
            ports[0]["protocol"] = json!(ports[0]["protocol"].as_str().map(str::to_lowercase));
            configs.push(json!({
                "cniVersion": "1.0.0", "name": "judge", "type": "portmap", "prevResult": result,
                "runtimeConfig": {"portMappings": ports},
            }));
            pod.call(&self.plugins, "ADD", &configs[1])?;
        }
        Ok((Stack::new(netns, ips, None)?, Attachment { pod, configs }))
    }

    /// Stops or continues kube-proxy, which would otherwise rewrite its rules after each of many writes.
    pub(super) fn pause(&self, is_paused: bool) -> Result<()> {
        let signal = if is_paused {
            Signal::SIGSTOP
        } else {
            Signal::SIGCONT
        };
        self.proxies
            .iter()
            .try_for_each(|it| Ok(kill(Pid::from_raw(it.id().try_into()?), signal)?))
    }

    pub(super) fn detach(&self, Attachment { pod, configs }: &Attachment) -> Result<()> {
        let mut configs = configs.iter().rev();
        configs.try_for_each(|config| pod.call(&self.plugins, "DEL", config).map(drop))
    }
}

impl Drop for Reference {
    fn drop(&mut self) {
        for proxy in &mut self.proxies {
            let _already_ended = proxy.kill().and_then(|()| proxy.wait());
        }
    }
}

/// Gives a node a link of its own to the API server, and starts kube-proxy.
fn start_proxy(
    tools: &Tools,
    machine: &Machine,
    node: Node,
    server: &pintle_lab::Node,
) -> Result<Child> {
    let name = node.name();
    network::link_to_api(
        (machine.netns(), nth(API_IP, node as u16 + 1)),
        (server.machine.netns(), nth(API_IP, 0)),
        &format!("api-{name}"),
    )?;
    let kube_proxy = KubeProxy {
        mode: "iptables",
        node: name,
        cluster_cidr: &POD_CIDRS.join(","),
    };
    let log = File::create(tools.out.join(format!("kube-proxy-{name}.log")))?;
    let mut command = machine.command(&tools.kube_proxy);
    // Each sync lists the conntrack table, which makes much garbage.
    command.env("GOGC", "400");
    kube_proxy.configure(&mut command, &server.instance().kubeconfig());
    command.args(["--master", &format!("https://{API_IP}:6443")]);
    command
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
        .context("failed to start kube-proxy")
}

//! The reference: two nodes with kube-proxy in its default mode, and pods on the `bridge` and `portmap` plugins.
//! It has the addresses of Pintle's cluster, and reads the same objects from Pintle's API.

use std::fs::{self, File};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Child;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pintle_lab::{Lan, Machine, Netns, Nic};
use serde_json::{Value, json};

use super::addresses::{API_IP, POD_CIDRS, node_ips, nth};
use super::history::Node;
use super::site::{PodCidrs, Site, Stack};
use crate::command::quiet;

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
    node: Node,
    name: String,
    netns: Netns,
    configs: Vec<Value>,
}

impl Reference {
    pub(super) fn start(
        tools: &Tools,
        server: &pintle_lab::Node,
        pod_cidrs: &PodCidrs,
    ) -> Result<(Self, Site)> {
        if !Path::new("/proc/sys/net/bridge").exists() {
            quiet(std::process::Command::new("modprobe").arg("br_netfilter"))?;
        }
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
        let bridge = json!({
            "cniVersion": "1.0.0", "name": "judge", "type": "bridge", "isDefaultGateway": true, "hairpinMode": true,
            "ipam": {"type": "static", "addresses": addresses},
        });
        let mut pod = Attachment {
            node,
            name: name.to_owned(),
            netns: netns.clone(),
            configs: vec![bridge],
        };
        let result: Value = serde_json::from_slice(&self.call("ADD", &pod, &pod.configs[0])?)?;
        if !ports.is_null() {
            let mut ports = ports.clone();
            ports[0]["protocol"] = json!(ports[0]["protocol"].as_str().map(str::to_lowercase));
            pod.configs.push(json!({
                "cniVersion": "1.0.0", "name": "judge", "type": "portmap", "prevResult": result,
                "runtimeConfig": {"portMappings": ports},
            }));
            self.call("ADD", &pod, &pod.configs[1])?;
        }
        Ok((Stack::new(netns, ips, None)?, pod))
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

    pub(super) fn detach(&self, pod: &Attachment) -> Result<()> {
        pod.configs
            .iter()
            .rev()
            .try_for_each(|it| self.call("DEL", pod, it).map(drop))
    }

    fn call(&self, verb: &str, pod: &Attachment, config: &Value) -> Result<Vec<u8>> {
        let machine = &self.machines[pod.node as usize];
        let plugin = config["type"].as_str().context("no plugin type")?;
        let file = machine.dir().join("cni.json");
        fs::write(&file, config.to_string())?;
        let mut command = machine.netns().command(self.plugins.join(plugin));
        command.envs([
            ("CNI_COMMAND", verb),
            ("CNI_IFNAME", "eth0"),
            ("CNI_CONTAINERID", &pod.name),
            ("CNI_NETNS", &pod.netns.path()),
        ]);
        let result = command
            .env("CNI_PATH", &self.plugins)
            .stdin(File::open(file)?)
            .output()?;
        ensure!(
            result.status.success(),
            "failed to run {verb} of {plugin}: {}",
            String::from_utf8_lossy(&result.stdout)
        );
        Ok(result.stdout)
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
    let (name, ip) = (node.name(), nth(API_IP, node as u16 + 1));
    let (near, far) = (machine.netns(), server.machine.netns());
    near.veth("api", far, &format!("api-{name}"))?;
    near.ip(&format!("address add {ip} peer {API_IP} dev api"))?;
    far.ip(&format!("address add {API_IP} peer {ip} dev api-{name}"))?;
    // The conntrack limit is the whole machine's, so it is left alone.
    let flags = format!(
        "--master https://{API_IP}:6443 --hostname-override {name} --cluster-cidr {} --proxy-mode iptables \
         --iptables-min-sync-period 0s --conntrack-max-per-core 0 --oom-score-adj 0 --kubeconfig",
        POD_CIDRS.join(",")
    );
    let log = File::create(tools.out.join(format!("kube-proxy-{name}.log")))?;
    let mut command = machine.command(&tools.kube_proxy);
    // Each sync lists the conntrack table, which makes much garbage.
    command.env("GOGC", "400");
    command
        .args(flags.split(' '))
        .arg(server.instance().kubeconfig());
    command
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
        .context("failed to start kube-proxy")
}

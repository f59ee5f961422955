//! The peer: a replica of a cluster's network, with pods on the `bridge` plugin and Services by kube-proxy.
//!
//! kube-proxy is stopped once it has been timed. Its rules stay, and no resync can disturb a trial or reorder them.

use std::fs;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Child;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use pintle_lab::cgroup;
use serde_json::json;

use super::big_tcp;
use super::cluster::Cluster;
use super::lab::{Host, Lab, wait_for};
use super::objects::{self, POD_CIDR, SERVICE_CIDR};
use super::site::{FAR_IP, Machines, NEAR_IP, Pod, Role, Site, Underlay};
use crate::command::{find, output, quiet};
use crate::stock::network::{self, CniPod, KubeProxy};

/// The API server's address on the management links.
const API_IP: Ipv4Addr = Ipv4Addr::new(198, 19, 0, 1);
/// The host number of the next management link.
static NEXT_LINK: AtomicU8 = AtomicU8::new(2);

/// kube-proxy's mode and the backend of its iptables commands.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Iptables,
    IptablesLegacy,
    Nftables,
}

impl Mode {
    pub(super) const ALL: [Self; 3] = [Self::Iptables, Self::IptablesLegacy, Self::Nftables];

    pub(super) fn name(self) -> &'static str {
        ["iptables-nft", "iptables-legacy", "nftables"][self as usize]
    }

    /// A directory with the iptables commands of this backend.
    fn commands(self, lab: &Lab) -> Result<PathBuf> {
        let multi = match self {
            Self::IptablesLegacy => "xtables-legacy-multi",
            Self::Iptables | Self::Nftables => "xtables-nft-multi",
        };
        let dir = lab.dir.join(multi);
        if !dir.exists() {
            fs::create_dir(&dir)?;
            let multi = find(multi).with_context(|| format!("failed to find {multi}"))?;
            for family in ["iptables", "ip6tables"] {
                for suffix in ["", "-save", "-restore"] {
                    symlink(&multi, dir.join(format!("{family}{suffix}")))?;
                }
            }
        }
        Ok(dir)
    }
}

pub(super) struct Bridge<'a> {
    pub(super) site: Site,
    lab: &'a Lab,
    mode: Mode,
    kubeconfig: PathBuf,
}

impl<'a> Bridge<'a> {
    /// Builds the replica, without Services.
    pub(super) fn new(lab: &'a Lab, cluster: &Cluster<'_>, name: &str, mode: Mode) -> Result<Self> {
        let name = format!("{}-{name}", cluster.name);
        let machines = Machines::new(lab, &name, cluster.underlay)?;
        let cidrs = [cluster.pod_cidr("near")?, cluster.pod_cidr("far")?];
        let nodes = [(&machines.near, NEAR_IP), (&machines.far, FAR_IP)];
        for (own, other) in [(0, 1), (1, 0)] {
            let (node, ip) = nodes[own];
            let number = NEXT_LINK.fetch_add(1, Ordering::Relaxed);
            network::link_to_api(
                (&node.netns(), [198, 19, 0, number].into()),
                (&cluster.site.machines.far.netns(), API_IP.into()),
                &format!("api{number}"),
            )?;
            node.netns().sysctl("bridge/bridge-nf-call-iptables", "1")?;
            let (cidr, via) = (&cidrs[other], nodes[other].1);
            if cluster.underlay.routed {
                node.ip(&vxlan((ip, &cidrs[own]), (via, cidr)))?;
            } else {
                node.ip(&format!("route add {cidr} via {via}"))?;
            }
            // A probe of a Service that is not loaded yet must leave no conntrack entry, which would escape DNAT.
            node.ip(&format!("route add unreachable {SERVICE_CIDR}"))?;
        }
        let pods = Role::ALL.into_iter().map(|role| {
            let at = usize::from(role == Role::Remote);
            let pod = Pod {
                host: lab.host(&format!("{name}-{}", role.name()))?,
                ip: cluster.site.pod(role).ip,
            };
            connect(lab, nodes[at].0, &cidrs[at], &pod, cluster.underlay)?;
            Ok(pod)
        });
        let pods = pods.collect::<Result<_>>()?;
        let kubeconfig = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "bench",
            "contexts": [{"name": "bench", "context": {"cluster": "bench", "user": "bench"}}],
            "clusters": [{"name": "bench", "cluster": {"server": format!("https://{API_IP}:6443"), "insecure-skip-tls-verify": true}}],
            "users": [{"name": "bench", "user": {"token": cluster.token}}],
        });
        let site = Site::start(lab, machines, pods)?;
        if cluster.underlay.big_tcp {
            let pods = Role::ALL.map(|role| &site.pod(role).host);
            let mut hosts = pods
                .into_iter()
                .chain([&site.machines.near, &site.machines.far]);
            hosts.try_for_each(big_tcp::enable)?;
        }
        Ok(Self {
            site,
            lab,
            mode,
            kubeconfig: lab.write(&format!("{name}.kubeconfig"), &kubeconfig.to_string())?,
        })
    }

    /// Starts kube-proxy on the near node and times it with [`Cluster::time_load`].
    pub(super) fn load_services(
        &self,
        cluster: &Cluster<'_>,
        timeout: Duration,
    ) -> Result<Option<Duration>> {
        let start = || self.start_proxy(&self.site.machines.near, "near");
        Ok(cluster.time_load(&self.site, timeout, start)?.1)
    }

    /// Runs kube-proxy once on both nodes, so that pod traffic passes its rules and conntrack as in a real cluster.
    pub(super) fn load_both_nodes(&self) -> Result<()> {
        let Machines { near, far, .. } = &self.site.machines;
        self.start_proxy(near, "near")?;
        self.start_proxy(far, "far")?;
        for node in [near, far] {
            let mut list = node.command(self.mode.commands(self.lab)?.join("iptables-save"));
            if self.mode == Mode::Nftables {
                list = node.command("nft");
                list.args(["list", "ruleset"]);
            }
            wait_for(&format!("the rules of {}", node.name), || {
                let found = output(&mut list)?.find("default/kubernetes");
                found.context("they lack the Service `kubernetes`")
            })?;
        }
        self.stop_proxies()
    }

    fn start_proxy(&self, node: &Host, node_name: &str) -> Result<Child> {
        let mode = match self.mode {
            Mode::Iptables | Mode::IptablesLegacy => "iptables",
            Mode::Nftables => "nftables",
        };
        let kube_proxy = KubeProxy {
            mode,
            node: node_name,
            cluster_cidr: POD_CIDR,
        };
        let path = std::env::var("PATH")?;
        let path = format!("{}:{path}", self.mode.commands(self.lab)?.display());
        let mut command = self.proxy_host(node)?.command(&self.lab.tools.kube_proxy);
        kube_proxy.configure(&mut command, &self.kubeconfig);
        command.args(["--v", "2"]).env("PATH", path);
        self.lab.spawn(&node.name, &mut command)
    }

    /// Also kills the commands that they have started.
    pub(super) fn stop_proxies(&self) -> Result<()> {
        [&self.site.machines.near, &self.site.machines.far]
            .into_iter()
            .try_for_each(|node| cgroup::remove(&self.proxy_host(node)?.cgroup))
    }

    fn proxy_host(&self, node: &Host) -> Result<Host> {
        Ok(Host {
            name: node.name.clone(),
            cgroup: self.lab.cgroup(&format!("{}/kube-proxy", node.name))?,
        })
    }

    /// The numbered Services in the order in which a packet is compared with them. In iptables mode that order is
    /// random; nftables mode looks them up in a map.
    pub(super) fn service_order(&self, count: u16) -> Result<Vec<SocketAddrV4>> {
        if self.mode == Mode::Nftables {
            return Ok((0..count).map(objects::numbered).collect());
        }
        let iptables = self.mode.commands(self.lab)?.join("iptables");
        let mut list = self.site.machines.near.command(iptables);
        let rules = output(list.args(["-t", "nat", "-S", "KUBE-SERVICES"]))?;
        Ok(rules.lines().filter_map(numbered_service).collect())
    }

    /// Masquerades what the near node's pods send out of the cluster, with one rule in kube-proxy's backend.
    pub(super) fn masquerade(&self) -> Result<()> {
        let near = &self.site.machines.near;
        if self.mode == Mode::Nftables {
            return quiet(near.command("nft").arg(format!(
                "table ip egress {{ chain out {{ type nat hook postrouting priority srcnat; \
                 ip saddr {POD_CIDR} ip daddr != {POD_CIDR} masquerade; }}; }}"
            )));
        }
        let rule = format!("-t nat -A POSTROUTING -s {POD_CIDR} ! -d {POD_CIDR} -j MASQUERADE");
        let iptables = self.mode.commands(self.lab)?.join("iptables");
        quiet(near.command(iptables).args(rule.split(' ')))
    }

    /// Starts CoreDNS on the near node, which is where Pintle answers queries too.
    pub(super) fn start_coredns(&self) -> Result<()> {
        let corefile = format!(
            ".:53 {{\n kubernetes cluster.local {{\n kubeconfig {} bench\n }}\n cache 30\n}}\n",
            self.kubeconfig.display()
        );
        let mut command = self.site.machines.near.command(&self.lab.tools.coredns);
        command.arg("-conf");
        command.arg(self.lab.write("Corefile", &corefile)?);
        self.lab.spawn("coredns", &mut command).map(drop)
    }
}

/// The `ip` commands for a tunnel to the other node, as flannel sets it up. Each end is a node's address and podCIDR.
fn vxlan((local, own): (Ipv4Addr, &str), (remote, other): (Ipv4Addr, &str)) -> String {
    let mac = |ip: Ipv4Addr| format!("02:00:00:00:00:{:02x}", ip.octets()[3]);
    let [address, gateway] = [own, other].map(|cidr| cidr.trim_end_matches("/24"));
    format!(
        "link add vxlan0 address {} mtu 1450 up type vxlan id 1 dstport 8472 nolearning local {local} remote {remote} dev eth0
         address add {address}/32 dev vxlan0
         neighbour add {gateway} lladdr {} dev vxlan0
         route add {other} via {gateway} dev vxlan0 onlink",
        mac(local),
        mac(remote)
    )
}

/// Has the `bridge` plugin connect a pod.
fn connect(lab: &Lab, node: &Host, cidr: &str, pod: &Pod, underlay: Underlay) -> Result<()> {
    let ipam = json!({"type": "host-local", "subnet": cidr, "dataDir": "/run/cni"});
    let mut config = network::bridge(&node.name, &ipam);
    config["mtu"] = json!(if underlay.routed { 1450 } else { 1500 });
    let pod = CniPod {
        name: pod.host.name.clone(),
        node: node.netns(),
        netns: pod.host.netns(),
        arguments: format!("IgnoreUnknown=1;IP={}", pod.ip),
    };
    pod.call(&lab.tools.cni_plugins, "ADD", &config).map(drop)
}

/// The address that a rule of `iptables -S` matches, if it is a numbered Service's.
fn numbered_service(rule: &str) -> Option<SocketAddrV4> {
    let after = |flag| rule.split(' ').skip_while(|word| *word != flag).nth(1);
    let ip: Ipv4Addr = after("-d")?.strip_suffix("/32")?.parse().ok()?;
    let address = SocketAddrV4::new(ip, after("--dport")?.parse().ok()?);
    (address >= objects::numbered(0)).then_some(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rules_of_numbered_services_are_read() {
        let rule = |ip: &str| {
            format!(
                "-A KUBE-SERVICES -d {ip}/32 -p tcp -m comment --comment \"default/a:p cluster IP\" \
                 -m tcp --dport 8080 -j KUBE-SVC-A"
            )
        };
        let found = numbered_service(&rule("10.96.2.1"));
        assert_eq!(found, Some(objects::numbered(257)));
        assert_eq!(numbered_service(&rule("10.96.0.101")), None);
        assert_eq!(numbered_service("-N KUBE-SERVICES"), None);
    }
}

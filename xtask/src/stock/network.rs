//! The stock network that the judge, the benchmarks and the stock cluster compare Pintle with: kube-proxy and the
//! reference CNI plugins. Each of them brings its own hosts and addresses.

use std::io::Write as _;
use std::net::IpAddr;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use pintle_lab::Netns;
use serde_json::{Value, json};

use crate::command::quiet;

/// The settings of one node's kube-proxy.
pub(crate) struct KubeProxy<'a> {
    pub(crate) mode: &'a str,
    pub(crate) node: &'a str,
    pub(crate) cluster_cidr: &'a str,
}

impl KubeProxy<'_> {
    /// Its flags but `--kubeconfig`, with kubeadm's defaults. The conntrack limit is the whole machine's, so it is left alone.
    pub(crate) fn flags(&self) -> String {
        format!(
            "--proxy-mode {} --hostname-override {} --cluster-cidr {} --conntrack-max-per-core 0",
            self.mode, self.node, self.cluster_cidr
        )
    }

    /// Configures the command of a kube-proxy that reads Pintle's API and applies each change at once. Despite its name,
    /// the minimum sync period applies to both modes; a configuration file could not set it to zero.
    pub(crate) fn configure(&self, command: &mut Command, kubeconfig: &Path) {
        command.args(self.flags().split(' '));
        command.args(["--iptables-min-sync-period", "0s", "--oom-score-adj", "0"]);
        command.arg("--kubeconfig").arg(kubeconfig);
    }
}

/// Lets kube-proxy's rules see the packets between the pods of one bridge.
pub(crate) fn load_bridge_netfilter() -> Result<()> {
    if Path::new("/proc/sys/net/bridge").exists() {
        return Ok(());
    }
    quiet(Command::new("modprobe").arg("br_netfilter"))
        .context("kube-proxy on a bridge needs br_netfilter")
}

/// Gives a node a link of its own to the API server, whose end is named `port`.
pub(crate) fn link_to_api(
    (node, node_ip): (&Netns, IpAddr),
    (server, api_ip): (&Netns, IpAddr),
    port: &str,
) -> Result<()> {
    node.veth("api", server, port)?;
    node.ip(&format!("address add {node_ip} peer {api_ip} dev api"))?;
    server.ip(&format!("address add {api_ip} peer {node_ip} dev {port}"))?;
    Ok(())
}

/// The configuration of the `bridge` plugin.
pub(crate) fn bridge(network: &str, ipam: &Value) -> Value {
    json!({
        "cniVersion": "1.0.0", "name": network, "type": "bridge",
        "isDefaultGateway": true, "hairpinMode": true, "ipam": ipam,
    })
}

/// A pod as CNI plugins see it.
pub(crate) struct CniPod {
    pub(crate) name: String,
    pub(crate) node: Netns,
    pub(crate) netns: Netns,
    /// `CNI_ARGS`, which may be empty.
    pub(crate) arguments: String,
}

impl CniPod {
    /// Runs the plugin of a configuration on the pod's node, and returns its result.
    pub(crate) fn call(&self, plugins: &Path, verb: &str, config: &Value) -> Result<Vec<u8>> {
        let plugin = config["type"].as_str().context("no plugin type")?;
        let mut command = self.node.command(plugins.join(plugin));
        command.env("CNI_PATH", plugins).envs([
            ("CNI_COMMAND", verb),
            ("CNI_IFNAME", "eth0"),
            ("CNI_CONTAINERID", &self.name),
            ("CNI_NETNS", &self.netns.path()),
            ("CNI_ARGS", &self.arguments),
        ]);
        // A configuration is far smaller than a pipe's buffer.
        let (input, mut writer) = std::io::pipe()?;
        writer.write_all(config.to_string().as_bytes())?;
        drop(writer);
        let result = command.stdin(input).output()?;
        ensure!(
            result.status.success(),
            "failed to run {verb} of {plugin}: {}",
            String::from_utf8_lossy(&result.stdout)
        );
        Ok(result.stdout)
    }
}

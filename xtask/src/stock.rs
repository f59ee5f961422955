//! Stock Kubernetes on lab machines, to compare Pintle with: etcd, the control plane, the kubelet, kube-proxy,
//! containerd with runc, the `ptp` plugin and CoreDNS.
//!
//! These programs write global sysctls and collect garbage in fixed directories, so each node runs in namespaces of its
//! own, which `stock/isolate.sh` prepares. Its state is on the machine's disk, and it ends with the machine.

pub(crate) mod network;

use std::fmt::Write as _;
use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pintle_lab::{Host, Machine, Wait, cgroup};
use serde_json::json;

use crate::command::{output, quiet};
use crate::{images, peers, setup};

/// How long a node may take to start on a busy machine.
const START_TIMEOUT: Duration = Duration::from_mins(3);

/// The programs and images of a stock node.
#[derive(Clone)]
pub(crate) struct Programs {
    /// The directory of the scripts and manifests.
    scripts: PathBuf,
    /// The `PATH` of a node.
    path: std::ffi::OsString,
    /// The large programs on that path.
    pub(crate) files: Vec<PathBuf>,
    ctr: PathBuf,
    cni_plugins: PathBuf,
    kubectl: PathBuf,
    /// The archives of the sandbox image and of CoreDNS.
    images: [PathBuf; 2],
}

impl Programs {
    /// Installs what is missing.
    pub(crate) fn install(workspace: &Path) -> Result<Self> {
        crate::cluster::need_root()?;
        setup::run_setup(workspace)?;
        setup::require(&[("openssl", "openssl"), ("curl", "curl")])?;
        let containerd = std::path::absolute(peers::containerd(workspace)?)?;
        let apiserver = peers::kube_apiserver(workspace)?;
        let mut files = vec![
            containerd.clone(),
            peers::runc(workspace)?,
            peers::etcd(workspace)?,
            apiserver.clone(),
        ];
        let mut path = Vec::new();
        for program in &files {
            path.push(std::path::absolute(program.with_file_name(""))?);
        }
        files.push(containerd.with_file_name("containerd-shim-runc-v2"));
        let others = "kube-controller-manager kube-scheduler kubelet kube-proxy".split(' ');
        files.extend(others.map(|name| apiserver.with_file_name(name)));
        path.extend(
            std::env::var_os("PATH")
                .iter()
                .flat_map(std::env::split_paths),
        );
        let busybox = images::host_busybox(workspace)?;
        // Like upstream's pause it exits on a signal, and reaps orphans.
        let pause = "trap exit TERM INT; while :; do /busybox sleep 86400 & wait; done";
        let pause = json!({"Entrypoint": ["/busybox", "sh", "-c", pause]});
        let coredns = json!({"Entrypoint": ["/coredns"]});
        Ok(Self {
            scripts: workspace.join("xtask/src/stock"),
            path: std::env::join_paths(path)?,
            files,
            ctr: containerd.with_file_name("ctr"),
            cni_plugins: std::path::absolute(setup::cni_plugins(workspace)?)?,
            kubectl: peers::stock_kubectl(workspace)?,
            images: [
                images::of_program(workspace, "pause", &busybox, &pause)?,
                images::of_program(workspace, "coredns", &peers::coredns(workspace)?, &coredns)?,
            ],
        })
    }
}

/// A cluster of one server, which is also a node, and any number of workers. Node N has the pod CIDR 10.244.N.0/24,
/// and Services are in 10.96.0.0/16.
pub(crate) struct Stock {
    programs: Programs,
    pki: PathBuf,
    nodes: Vec<(String, Ipv4Addr)>,
}

impl Stock {
    /// Issues the certificates for these machines and their addresses, which are on one link. The first is the server.
    pub(crate) fn new(programs: &Programs, nodes: &[(&Machine, Ipv4Addr)]) -> Result<Self> {
        let (server, address) = nodes.first().context("a cluster needs a node")?;
        let pki = std::path::absolute(server.dir().join("pki"))?;
        fs::create_dir_all(&pki)?;
        let nodes = nodes
            .iter()
            .map(|(it, address)| (it.name().to_owned(), *address));
        let nodes: Vec<_> = nodes.collect();
        quiet(
            Command::new("sh")
                .arg(programs.scripts.join("pki.sh"))
                .arg(address.to_string())
                .args(nodes.iter().map(|(name, _)| name))
                .current_dir(&pki),
        )?;
        Ok(Self {
            programs: programs.clone(),
            pki,
            nodes,
        })
    }

    /// Boots a machine's node, for the first time or after [`Machine::power_on`]. Returns once containerd listens.
    /// A new node runs no pods before [`Self::import`]. The child ends with the machine.
    pub(crate) fn start(&self, machine: &Machine) -> Result<Child> {
        let own = self
            .nodes
            .iter()
            .position(|(name, _)| name == machine.name());
        let own = own.with_context(|| format!("{} is not in the cluster", machine.name()))?;
        let mut routes = String::new();
        for (index, (_, address)) in self.nodes.iter().enumerate() {
            if index != own {
                writeln!(routes, "route replace 10.244.{index}.0/24 via {address}")?;
            }
        }
        let dir = std::path::absolute(machine.dir())?;
        // The node's cgroups are below this one, which can then hold no other process.
        let root = machine.cgroup().join("stock");
        cgroup::remove(&root)?;
        cgroup::create(&root)?;
        let log = File::create(dir.join("log"))?;
        let kube_proxy = network::KubeProxy {
            mode: "iptables",
            node: machine.name(),
            cluster_cidr: "10.244.0.0/16",
        };
        let mut init = Host::new(machine.netns().clone(), root).command("unshare");
        init.args("--mount --pid --uts --ipc --cgroup --fork --kill-child --mount-proc".split(' '));
        for script in ["isolate.sh", "node.sh"] {
            init.arg("sh").arg(self.programs.scripts.join(script));
        }
        init.env_clear()
            .env("PATH", &self.programs.path)
            .env("CNI_PLUGINS", &self.programs.cni_plugins)
            .env("PKI", &self.pki)
            .env("DIR", &dir)
            .env("NODE", machine.name())
            .env("ADDRESS", self.nodes[own].1.to_string())
            .env("SERVER", self.nodes[0].1.to_string())
            .env("POD_CIDR", format!("10.244.{own}.0/24"))
            .env("ROUTES", routes)
            .env("KUBE_PROXY_FLAGS", kube_proxy.flags())
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        let child = machine.spawn(&mut init)?;
        Wait::up_to(START_TIMEOUT)
            .until("containerd's socket", || socket(machine).exists())
            .with_context(|| Self::log(machine))?;
        Ok(child)
    }

    /// Imports image archives into a running node, after those of the sandbox and CoreDNS.
    pub(crate) fn import(&self, machine: &Machine, archives: &[PathBuf]) -> Result<()> {
        let mut archives = self.programs.images.iter().chain(archives);
        archives.try_for_each(|archive| {
            let mut ctr = machine.command(&self.programs.ctr);
            ctr.arg("--address").arg(socket(machine));
            quiet(
                ctr.args(["--namespace", "k8s.io", "images", "import"])
                    .arg(archive),
            )
        })
    }

    /// The administrator's kubeconfig.
    pub(crate) fn kubeconfig(&self) -> PathBuf {
        self.pki.join("admin.conf")
    }

    /// A kubectl command of the administrator, on any machine of the LAN.
    pub(crate) fn kubectl(&self, machine: &Machine) -> Command {
        let mut kubectl = machine.command(&self.programs.kubectl);
        kubectl.arg("--kubeconfig").arg(self.kubeconfig());
        kubectl.arg("--cache-dir").arg(self.pki.join("cache"));
        kubectl.env("NO_PROXY", "*");
        kubectl
    }

    /// Waits until all nodes are Ready and pods can be created.
    pub(crate) fn wait_ready(&self, client: &Machine) -> Result<()> {
        let ready = r#"jsonpath={.items[*].status.conditions[?(@.type=="Ready")].status}"#;
        let wait = Wait::up_to(START_TIMEOUT).retry("Ready nodes", || {
            let statuses = output(self.kubectl(client).args(["get", "nodes", "-o", ready]))?;
            ensure!(
                statuses.matches("True").count() == self.nodes.len(),
                statuses
            );
            quiet(
                self.kubectl(client)
                    .args(["get", "serviceaccount", "default"]),
            )
        });
        wait.with_context(|| Self::log(client))
    }

    /// Deploys CoreDNS at 10.96.0.10, and waits until it is available.
    pub(crate) fn deploy_dns(&self, client: &Machine) -> Result<()> {
        let manifest = self.programs.scripts.join("coredns.yaml");
        quiet(
            self.kubectl(client)
                .args(["create", "--validate=false", "-f"])
                .arg(manifest),
        )?;
        let wait = "--namespace kube-system wait --for condition=Available --timeout 3m deployment/coredns";
        quiet(self.kubectl(client).args(wait.split(' ')))
    }

    /// Fails if one of a machine's programs has exited since the boot.
    pub(crate) fn check(machine: &Machine) -> Result<()> {
        let log = fs::read_to_string(machine.dir().join("log"))?;
        ensure!(!log.contains("exited with status"), Self::log(machine));
        Ok(())
    }

    /// The last lines that each program on a machine has logged.
    pub(crate) fn log(machine: &Machine) -> String {
        let mut tail = Command::new("sh");
        tail.args(["-c", "tail -v -n 5 log data/log/*.log || true"]);
        output(tail.current_dir(machine.dir())).unwrap_or_default()
    }
}

fn socket(machine: &Machine) -> PathBuf {
    machine.dir().join("run/containerd.sock")
}

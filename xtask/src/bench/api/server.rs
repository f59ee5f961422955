//! A server under load: how it starts, the load's identity in it, and its CPU time, which is that of its cgroup.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use pintle_lab::{Api, Host, Instance, Wait, tools};
use serde_json::json;

use crate::bench::memory::cgroup_cpu;
use crate::bench::place::Place;
use crate::command::quiet;

const PEER_API: &str = "127.0.0.1:6444";
const ETCD_URL: &str = "http://127.0.0.1:2379";
const TIMEOUT: Duration = Duration::from_mins(2);
/// A server has settled when, for this long, it uses less than [`SETTLED_CORES`] more than when idle.
const SETTLED_FOR: Duration = Duration::from_millis(200);
const SETTLED_CORES: f64 = 0.03;

const IDENTITY: &str = r#"
apiVersion: v1
kind: Namespace
metadata: {name: bench, labels: {pod-security.kubernetes.io/enforce: baseline}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: load, namespace: bench}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: load}
rules:
  - apiGroups: [""]
    resources: [configmaps, nodes, pods, pods/status]
    verbs: [create, get, list, patch, watch]
  - {apiGroups: [apiextensions.k8s.io, bench.example], resources: ["*"], verbs: [create, patch]}
  - {apiGroups: ["", apps, scheduling.k8s.io], resources: [services, deployments, podgroups], verbs: [create]}
  - {apiGroups: [resource.k8s.io], resources: [deviceclasses, resourceclaimtemplates, resourceslices], verbs: [create]}
  - {apiGroups: ["*"], resources: ["*"], verbs: [list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: load}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: load}
subjects: [{kind: ServiceAccount, name: load, namespace: bench}]
"#;

pub(super) struct Server<'a> {
    pub(super) name: &'static str,
    /// The cores that it uses without load.
    pub(super) idle: f64,
    place: &'a Place,
    cgroup: PathBuf,
    api: Api,
    processes: Vec<Child>,
}

impl<'a> Server<'a> {
    fn new(name: &'static str, place: &'a Place, admin: Api, cgroup: &str) -> Result<Self> {
        let cgroup = place.cgroup(cgroup);
        fs::create_dir_all(&cgroup).context("failed to create a cgroup")?;
        // A watch may be silent for its whole length.
        let api = admin.within(&place.netns()).timeout(5 * TIMEOUT);
        Ok(Self {
            name,
            idle: 0.0,
            place,
            cgroup,
            api,
            processes: Vec::new(),
        })
    }

    /// The Pintle that runs in `place`.
    pub(super) fn pintle(place: &'a Place) -> Result<Self> {
        let admin = place.node().api()?;
        let mut server = Self::new("Pintle", place, admin, "host")?;
        server.log_in(&place.dir)?;
        Ok(server)
    }

    /// Starts etcd and kube-apiserver, with the default admission plugins.
    pub(super) fn peer(place: &'a Place, etcd: &Path, apiserver: &Path) -> Result<Self> {
        let dir = place.dir.join("peer");
        fs::create_dir_all(&dir)?;
        quiet(
            Command::new("openssl")
                .args(["genrsa", "-out", "sa.key", "2048"])
                .current_dir(&dir),
        )?;
        // Reachable only in the bench's network namespace.
        fs::write(dir.join("tokens"), "admin,admin,1,system:masters\n")?;
        let kubeconfig = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "peer",
            "contexts": [{"name": "peer", "context": {"cluster": "peer", "user": "admin"}}],
            "clusters": [{"name": "peer", "cluster": {"server": format!("https://{PEER_API}"), "insecure-skip-tls-verify": true}}],
            "users": [{"name": "admin", "user": {"token": "admin"}}],
        });
        fs::write(dir.join("kubeconfig"), kubeconfig.to_string())?;
        let admin = Api::new(&dir.join("kubeconfig"), PEER_API.parse::<SocketAddr>()?)?;
        let mut server = Self::new("peer", place, admin, "peer")?;
        let etcd_flags = format!(
            "--data-dir etcd --listen-client-urls {ETCD_URL} --advertise-client-urls {ETCD_URL}"
        );
        let apiserver_flags = format!(
            "--etcd-servers {ETCD_URL} --bind-address 127.0.0.1 --secure-port 6444 --cert-dir certs \
             --token-auth-file tokens --authorization-mode Node,RBAC --service-cluster-ip-range 10.96.0.0/16 \
             --service-account-issuer https://kubernetes.default.svc --service-account-key-file sa.key \
             --service-account-signing-key-file sa.key"
        );
        server.start(etcd, &etcd_flags)?;
        server.start(apiserver, &apiserver_flags)?;
        server.log_in(&dir)?;
        Ok(server)
    }

    /// Adds kube-controller-manager and kube-scheduler, which are installed beside `apiserver`, to the peer.
    pub(super) fn start_controllers(&mut self, apiserver: &Path) -> Result<()> {
        let flags = "--kubeconfig kubeconfig --leader-elect=false --secure-port 0 \
                     --kube-api-qps 10000 --kube-api-burst 10000";
        let manager_flags = format!(
            "{flags} --node-monitor-grace-period 1h --service-account-private-key-file sa.key \
             --flex-volume-plugin-dir flex"
        );
        let manager = apiserver.with_file_name("kube-controller-manager");
        self.start(&manager, &manager_flags)?;
        self.start(&apiserver.with_file_name("kube-scheduler"), flags)
    }

    /// Starts one of the peer's programs.
    fn start(&mut self, program: &Path, flags: &str) -> Result<()> {
        let dir = self.place.dir.join("peer");
        let log = fs::File::options()
            .create(true)
            .append(true)
            .open(dir.join("log"))?;
        let mut command = Host::new(self.place.netns(), self.cgroup.clone()).command(program);
        command.args(flags.split(' ')).current_dir(&dir);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log);
        let child = command
            .spawn()
            .with_context(|| format!("failed to start {}", program.display()))?;
        self.processes.push(child);
        Ok(())
    }

    /// Waits until the server is ready, and obtains the load's token with the kubeconfig in `dir`.
    fn log_in(&mut self, dir: &Path) -> Result<()> {
        Wait::up_to(TIMEOUT)
            .retry(self.name, || self.api.text("/readyz"))
            .with_context(|| fs::read_to_string(dir.join("log")).unwrap_or_default())?;
        fs::write(dir.join("identity.yaml"), IDENTITY)?;
        let kubectl = self.place.netns().command(tools::kubectl());
        let line = "create --validate=false -f identity.yaml";
        quiet(Instance::kubectl(kubectl, dir, line).current_dir(dir))?;
        let token = self.api.issue_token("bench", "load")?;
        self.api = self.api.clone().token(&token);
        Ok(())
    }

    pub(super) fn connect(&self) -> Result<Api> {
        self.api.connected()
    }

    /// The process ID of the peer's kube-apiserver.
    pub(super) fn last_process(&self) -> Result<u32> {
        Ok(self
            .processes
            .last()
            .context("no process was started")?
            .id())
    }

    /// CPU seconds used so far.
    fn cpu(&self) -> Result<f64> {
        cgroup_cpu(&self.cgroup)
    }

    /// Like [`Self::cost`], but with the node's shims and containers, and with its idle use.
    pub(super) fn cost_with_pods(
        &self,
        count: usize,
        work: impl FnOnce() -> Result<()>,
    ) -> Result<f64> {
        let machine = self
            .cgroup
            .parent()
            .context("the server's cgroup has no parent")?;
        let used = || {
            self.settle()?;
            cgroup_cpu(machine)
        };
        let before = used()?;
        work()?;
        Ok((used()? - before) * 1000.0 / count as f64)
    }

    /// Sets each server's [`idle`](Self::idle) from a window that starts a third of its length from now.
    pub(super) fn measure_idle(servers: &mut [Self], window: Duration) -> Result<()> {
        sleep(window / 3);
        let before = servers.iter().map(Self::cpu).collect::<Result<Vec<_>>>()?;
        sleep(window);
        for (server, before) in servers.iter_mut().zip(before) {
            server.idle = (server.cpu()? - before) / window.as_secs_f64();
        }
        Ok(())
    }

    /// Waits until background work, such as garbage collection and controllers, has ended.
    pub(super) fn settle(&self) -> Result<()> {
        Wait::up_to(TIMEOUT)
            .every(Duration::ZERO)
            .retry("an idle server", || {
                let before = self.cpu()?;
                sleep(SETTLED_FOR);
                let cores = (self.cpu()? - before) / SETTLED_FOR.as_secs_f64();
                ensure!(cores < self.idle + SETTLED_CORES, "{} is busy", self.name);
                Ok(())
            })
    }

    /// The CPU milliseconds for each of the `count` operations of `work`, until the server has settled and less
    /// its idle use.
    pub(super) fn cost(&self, count: usize, work: impl FnOnce() -> Result<()>) -> Result<f64> {
        self.settle()?;
        let (before, started) = (self.cpu()?, Instant::now());
        work()?;
        self.settle()?;
        let used = self.cpu()? - before - self.idle * started.elapsed().as_secs_f64();
        Ok(used.max(0.0) * 1000.0 / count as f64)
    }
}

impl Drop for Server<'_> {
    fn drop(&mut self) {
        for process in &mut self.processes {
            // It may have exited already.
            drop(process.kill());
            drop(process.wait());
        }
    }
}

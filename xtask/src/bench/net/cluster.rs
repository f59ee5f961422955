//! A Pintle cluster of two nodes. The server is the far node, so the measured node receives its objects over TLS,
//! as kube-proxy does.

use std::fs;
use std::mem::ManuallyDrop;
use std::net::SocketAddrV4;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use nix::sys::signal::Signal;
use pintle_lab::{Api, Machine, Node, Request};
use serde_json::{Value, json};

use super::lab::{Host, Lab, wait_for};
use super::load::Probe;
use super::objects::{self, ANSWER_PORT, Backend, CHANGING_IP, POD_CIDR};
use super::site::{FAR_IP, Machines, NEAR_IP, Pod, Role, Site, Underlay};
use crate::command::output;

/// Connections over which objects are created.
const WRITERS: usize = 8;
/// How many Services must answer for all to count as loaded.
const LOAD_SAMPLE: u16 = 20;
/// Gives the BPF maps the same sizes on every machine.
const FIXED_MAPS: &str = "dataPathMemory: 64Mi\n";

pub(super) struct Cluster<'a> {
    pub(super) name: String,
    pub(super) site: Site,
    pub(super) underlay: Underlay,
    /// The token of a ServiceAccount with all permissions.
    pub(super) token: String,
    pub(super) api: Api,
    /// How many numbered Services it has.
    pub(super) services: u16,
    lab: &'a Lab,
    /// The far node and the near one. Trials outlive this value, so the daemons end only with the sandbox.
    nodes: ManuallyDrop<Vec<Node>>,
}

impl<'a> Cluster<'a> {
    /// Starts both nodes and their pods.
    pub(super) fn start(lab: &'a Lab, name: &str, underlay: Underlay) -> Result<Self> {
        Self::of_binary(lab, &lab.pintle, name, underlay)
    }

    /// Like [`Self::start`], with any build of Pintle.
    pub(super) fn of_binary(
        lab: &'a Lab,
        binary: &'a Path,
        name: &str,
        underlay: Underlay,
    ) -> Result<Self> {
        Self::with_settings(lab, binary, name, underlay, FIXED_MAPS, &json!({}))
    }

    /// Like [`Self::start`], with the default `dataPathMemory`.
    pub(super) fn with_defaults(lab: &'a Lab, name: &str) -> Result<Self> {
        Self::with_settings(lab, &lab.pintle, name, Underlay::default(), "", &json!({}))
    }

    /// Like [`Self::start`], with pods whose UDP is translated at the socket.
    pub(super) fn at_socket(lab: &'a Lab, name: &str) -> Result<Self> {
        let annotations = json!({"pintle.io/service-translation": "socket"});
        Self::with_settings(
            lab,
            &lab.pintle,
            name,
            Underlay::default(),
            FIXED_MAPS,
            &annotations,
        )
    }

    /// Like [`Self::start`], with `masquerade: ebpf`.
    pub(super) fn masquerading(lab: &'a Lab, name: &str) -> Result<Self> {
        let settings = format!("{FIXED_MAPS}masquerade: ebpf\n");
        Self::with_settings(
            lab,
            &lab.pintle,
            name,
            Underlay::default(),
            &settings,
            &json!({}),
        )
    }

    fn with_settings(
        lab: &'a Lab,
        binary: &'a Path,
        name: &str,
        underlay: Underlay,
        settings: &str,
        annotations: &Value,
    ) -> Result<Self> {
        let machines = Machines::new(lab, name, underlay)?;
        let machine = |role: &str, host: &Host| {
            let cgroup = lab.cgroup(&host.name)?;
            Machine::at(
                role,
                host.netns(),
                &cgroup.to_string_lossy(),
                lab.dir.join(&host.name),
            )
        };
        let nodes = pintle_lab::Cluster::builder(binary)
            .server_on(machine("far", &machines.far)?)
            .worker_on(machine("near", &machines.near)?)
            .config(&format!("{settings}dns: {{upstreams: ['127.0.0.1:53']}}"))
            .server_config(&format!("bind: 0.0.0.0\npodCidr: {POD_CIDR}"))
            .each(|node| {
                node.address = if node.is_server { FAR_IP } else { NEAR_IP }.into();
                node.run_dir = format!("/run/{name}-{}", node.name()).into();
                node.add_config(&format!("nodeIp: {}", node.address));
                Ok(())
            })
            .images([&lab.tools.busybox_image])
            .start()?
            .nodes;
        let mut api = nodes[0].api()?.timeout(super::lab::TIMEOUT);
        let token = log_in(&mut api)?;
        for role in Role::ALL {
            api.call(&objects::pod(role, annotations))?;
        }
        let pods = Role::ALL.into_iter().map(|role| {
            let node = lab.cgroup(&format!("{name}-{}", role.node()))?;
            let (ip, (pid, cgroup)) = wait_for(&format!("the pod {}", role.name()), || {
                let pod = api.get(&format!("{}/{}", objects::PODS, role.name()))?;
                let ip = pod["status"]["podIP"].as_str();
                let ip = ip.with_context(|| pod["status"].to_string())?.parse()?;
                Ok((
                    ip,
                    find_process(&node, role.name()).context("it has no process")?,
                ))
            })?;
            let host = Host::attach(&format!("{name}-{}", role.name()), &pid, cgroup)?;
            Ok(Pod { host, ip })
        });
        let pods = pods.collect::<Result<_>>()?;
        let site = Site::start(lab, machines, pods)?;
        Ok(Self {
            name: name.to_owned(),
            site,
            underlay,
            api: api.clone().token(&token),
            services: 0,
            lab,
            token,
            nodes: ManuallyDrop::new(nodes),
        })
    }

    /// Creates the Services while the near node's agent is stopped, and times its start with [`Self::time_load`].
    pub(super) fn load_services(&mut self, count: u16, timeout: Duration) -> Result<Duration> {
        self.nodes[1].stop(Signal::SIGTERM)?;
        let backends = [Role::Server, Role::Standby, Role::Remote].map(|role| self.backend(role));
        self.write(&objects::services(count, backends))?;
        self.services = count;
        let (worker, command) = (self.nodes[1].instance(), self.nodes[1].command(None)?);
        let start = || worker.spawn(command);
        let (agent, took) = self.time_load(&self.site, timeout, start)?;
        self.nodes[1].daemon = Some(agent);
        // The agent has rewritten the routes of the pods that it adopted.
        self.lab.settle()?;
        self.site.set_congestion_control()?;
        took.with_context(|| format!("Pintle did not load {count} Services in {timeout:?}"))
    }

    /// The time from the start of a proxy until the site's client reaches Services from all over the list.
    pub(super) fn time_load(
        &self,
        site: &Site,
        timeout: Duration,
        start: impl FnOnce() -> Result<Child>,
    ) -> Result<(Child, Option<Duration>)> {
        let step = usize::from(self.services / 2 / LOAD_SAMPLE).max(1);
        let answering = (0..self.services).step_by(2).rev().step_by(step);
        let sample: Vec<_> = answering.map(objects::numbered).collect();
        let probe = Probe::prepare(self.lab, site.client(), &sample, None, timeout)?;
        self.lab.settle()?;
        let (mut proxy, took) = probe.time(start)?;
        if let Some(status) = proxy.try_wait()? {
            return Err(anyhow!(
                "the proxy of {} ended: {status}",
                site.machines.near.name
            ));
        }
        Ok((proxy, took))
    }

    /// The times from sending an endpoint's replacement to the API until the new backend answers the site's client.
    pub(super) fn time_endpoint_changes(&self, site: &Site, count: usize) -> Result<Vec<Duration>> {
        let mut connection = self.api.connected()?;
        let address = [SocketAddrV4::new(CHANGING_IP, ANSWER_PORT)];
        let mut change = |role| {
            let request = objects::endpoint_change(self.backend(role));
            let timeout = super::lab::TIMEOUT;
            let probe = Probe::prepare(self.lab, site.client(), &address, Some(role), timeout)?;
            self.lab.settle()?;
            let (_, took) = probe.time(|| connection.call(&request))?;
            took.context("an endpoint change did not take effect")
        };
        // The first is not counted: it may change nothing.
        let roles = [Role::Server, Role::Standby].into_iter().cycle();
        let times = roles.take(count + 1).map(&mut change);
        Ok(times.collect::<Result<Vec<_>>>()?.split_off(1))
    }

    /// Gives the near node a rule for forwarded packets, and waits until new connections pass it.
    pub(super) fn add_firewall_rule(&self) -> Result<()> {
        const RULES: &str = "table inet host { chain forward { type filter hook forward priority 0; ct state new counter; }; }";
        let machines = &self.site.machines;
        let nft = |command: &str| output(machines.near.command("nft").arg(command));
        nft(RULES)?;
        let node_port = [SocketAddrV4::new(NEAR_IP, objects::LOCAL_NODE_PORT)];
        wait_for("a connection to pass the host's firewall", || {
            Probe::reach(self.lab, &machines.external, &node_port)?;
            let rules = nft("list table inet host")?;
            ensure!(!rules.contains("packets 0 "), "its rule has seen no packet");
            Ok(())
        })
    }

    /// Isolates the pods by `count` policies, of which the last allows the measured traffic.
    pub(super) fn isolate(&self, count: u16) -> Result<()> {
        let unrelated: Vec<_> = (1..count).map(objects::unrelated_policy).collect();
        self.isolate_by(&unrelated, &objects::allowing_policy())
    }

    /// Isolates the pods by some policies, and then allows the measured traffic by another.
    pub(super) fn isolate_by(&self, denying: &[Request], allowing: &Request) -> Result<()> {
        self.write(denying)?;
        self.time_policy(allowing).map(drop)
    }

    /// Waits until the measured traffic is denied, and returns the time that a policy then takes to allow it.
    pub(super) fn time_policy(&self, allowing: &Request) -> Result<Duration> {
        let client = self.site.client();
        let address = [SocketAddrV4::new(
            self.site.pod(Role::Server).ip,
            ANSWER_PORT,
        )];
        wait_for("the policies to deny traffic", || {
            let probe =
                Probe::prepare(self.lab, client, &address, None, Duration::from_millis(500))?;
            let ((), took) = probe.time(|| Ok(()))?;
            ensure!(took.is_none(), "the server answers");
            Ok(())
        })?;
        let mut connection = self.api.connected()?;
        let probe = Probe::prepare(self.lab, client, &address, None, super::lab::TIMEOUT)?;
        self.lab.settle()?;
        let (_, took) = probe.time(|| connection.call(allowing))?;
        took.context("a policy did not take effect")
    }

    pub(super) fn write(&self, requests: &[Request]) -> Result<()> {
        let send = |requests: &[Request]| {
            let mut connection = self.api.clone();
            requests
                .iter()
                .try_for_each(|request| connection.call(request).map(drop))
        };
        thread::scope(|scope| {
            let shares = requests.chunks(requests.len().div_ceil(WRITERS).max(100));
            let writers: Vec<_> = shares.map(|it| scope.spawn(move || send(it))).collect();
            writers.into_iter().try_for_each(|writer| {
                writer
                    .join()
                    .unwrap_or_else(|_| Err(anyhow!("a writer panicked")))
            })
        })
    }

    pub(super) fn pod_cidr(&self, node: &str) -> Result<String> {
        let node = self.api.clone().get(&format!("/api/v1/nodes/{node}"))?;
        let cidr = node["spec"]["podCIDR"].as_str();
        Ok(cidr.context("a Node has no podCIDR")?.to_owned())
    }

    pub(super) fn backend(&self, role: Role) -> Backend {
        (role, self.site.pod(role).ip)
    }
}

/// The process ID and cgroup of a pod's container.
pub(crate) fn find_process(cgroup: &Path, role: &str) -> Option<(String, PathBuf)> {
    let variable = format!("ROLE={role}");
    let has_role = |pid: &&str| {
        fs::read_to_string(format!("/proc/{pid}/environ"))
            .is_ok_and(|environment| environment.split('\0').any(|it| it == variable))
    };
    let processes = fs::read_to_string(cgroup.join("cgroup.procs")).ok()?;
    if let Some(pid) = processes.lines().find(has_role) {
        return Some((pid.to_owned(), cgroup.to_owned()));
    }
    let mut children = fs::read_dir(cgroup).ok()?.flatten();
    children.find_map(|child| find_process(&child.path(), role))
}

/// Gives a ServiceAccount all permissions, and returns its token.
fn log_in(admin: &mut Api) -> Result<String> {
    let binding = json!({
        "metadata": {"name": "bench"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "ServiceAccount", "namespace": "kube-system", "name": "default"}],
    });
    let path = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
    admin.create(path, &binding)?;
    wait_for("a token", || admin.issue_token("kube-system", "default"))
}

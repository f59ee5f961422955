//! The pair of clusters, and the changes that apply to both.

use std::collections::{BTreeSet, HashMap};
use std::iter::Cycle;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::ops::Range;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use pintle_lab::{Api, Cluster, Lan, Netns, Request, Wait};
use serde_json::Value;

use super::addresses::{API_IP, HEALTH_CHECK_PORTS, POD_CIDRS, SERVICE_CIDRS, Slot, node_ips};
use super::history::{Family, Host, Node, Protocol};
use super::objects::{self, PODS, SERVICES, SLICES, Scope};
use super::reference::{Attachment, Reference, Tools};
use super::site::{PodCidrs, Site, Stack};
use crate::bench::net::find_process;

const TIMEOUT: Duration = Duration::from_mins(2);
/// The connections over which changes are written.
const WRITERS: usize = 24;

pub(super) struct Clusters {
    /// The reference's hosts, and Pintle's. Every pair in the judge has this order.
    pub(super) sites: [Site; 2],
    pub(super) api: Api,
    pub(super) reference: Reference,
    pub(super) pintle: Cluster,
    /// The paths of the Services and slices that exist, each with its `healthCheckNodePort`.
    stored: HashMap<String, Option<u16>>,
    /// The writes that [`Self::flush`] sends. Those of one object are in the same queue.
    queues: [Vec<Request>; WRITERS],
    /// Ports are taken in turn, because the write that releases one may still be queued.
    health_check_ports: Cycle<Range<u16>>,
    marker_port: u16,
}

impl Clusters {
    pub(super) fn start(tools: &Tools, config: &str) -> Result<Self> {
        let lan = Lan::new()?;
        lan.route(&[0, 1])?;
        let [pods, services] = [POD_CIDRS, SERVICE_CIDRS].map(|it| it.join(","));
        let pintle = Cluster::builder(&tools.pintle)
            .lan(&lan)
            .dual_stack()
            .server(Node::A.name(), 1)
            .worker(Node::B.name(), 2)
            .config("dns: {upstreams: ['127.0.0.1:53']}")
            .config(config)
            .server_config(&format!(
                "bind: 0.0.0.0\ntlsSans: [{API_IP}]\npodCidr: {pods}\nserviceCidr: {services}"
            ))
            .images([&tools.busybox_image])
            .start()?;
        let mut api = pintle.nodes[0].api()?.timeout(TIMEOUT);
        let nodes = api.list("/api/v1/nodes")?;
        let cidrs: PodCidrs = serde_json::from_value(
            nodes
                .iter()
                .map(|it| it["spec"]["podCIDRs"].clone())
                .collect(),
        )?;
        let name = |at: usize| format!("pod-{at}");
        for (at, host) in Host::PODS.into_iter().enumerate() {
            api.create(PODS, &objects::pod(&name(at), host, &Value::Null))?;
        }
        let (reference, site) = Reference::start(tools, &pintle.nodes[0], &cidrs)?;
        let [a, b] = Node::BOTH.map(|node| {
            let machine = &pintle.nodes[node as usize].machine;
            Stack::new(
                machine.netns().clone(),
                node_ips(node),
                Some(machine.cgroup().join("host")),
            )
        });
        let sites = [site, Site::new(&lan, [a?, b?], &cidrs)?];
        let mut it = Self {
            sites,
            api,
            reference,
            pintle,
            stored: HashMap::new(),
            queues: Default::default(),
            health_check_ports: HEALTH_CHECK_PORTS.cycle(),
            marker_port: 2000,
        };
        for (at, host) in Host::PODS.into_iter().enumerate() {
            let (stacks, _) = it.mirror_pod(&name(at), host, &Value::Null)?;
            for (site, stack) in it.sites.iter_mut().zip(stacks) {
                site.hosts.insert(host, stack);
            }
        }
        for object in objects::bystander(it.ips(Host::Pod(Node::A))) {
            it.store(&object)?;
        }
        it.synchronize()?;
        Ok(it)
    }

    pub(super) fn ips(&self, host: Host) -> [IpAddr; 2] {
        self.sites[0].hosts[&host].ips
    }

    /// Waits until a pod runs on Pintle, and gives the reference one with the same addresses.
    pub(super) fn mirror_pod(
        &mut self,
        name: &str,
        host: Host,
        ports: &Value,
    ) -> Result<([Stack; 2], Attachment)> {
        let node = host.node().context("invalid host: expected a pod")?;
        let stack = wait().retry(&format!("the pod {name}"), || {
            let status = self.api.get(&format!("{PODS}/{name}"))?["status"].take();
            ensure!(status["phase"] == "Running", "{status}");
            let ips = serde_json::from_value(
                (0..2)
                    .map(|at| status["podIPs"][at]["ip"].clone())
                    .collect(),
            )?;
            let found = find_process(self.pintle.nodes[node as usize].machine.cgroup(), name);
            let (pid, cgroup) = found.context("it has no process")?;
            Stack::new(Netns::of_process(&pid)?, ips, Some(cgroup))
        })?;
        let (mirror, attachment) = self.reference.attach(node, name, stack.ips, ports)?;
        Ok(([mirror, stack], attachment))
    }

    pub(super) fn wait_for_deletion(&mut self, pod: &str) -> Result<()> {
        let request = Request::get(format!("{PODS}/{pod}"));
        wait().until(&format!("the deletion of {pod}"), || {
            matches!(self.api.exchange(&request), Ok((404, _)))
        })
    }

    /// Waits until the Nodes report exactly the pods that have host ports. The markers do not wait for these reports.
    pub(super) fn wait_for_host_ports(&mut self) -> Result<()> {
        let mut wanted = BTreeSet::new();
        for pod in self.api.list(PODS)? {
            let port = pod["spec"]["containers"][0]["ports"][0]["hostPort"].as_u64();
            let ip = pod["status"]["podIP"].as_str();
            wanted.extend(
                port.zip(ip)
                    .map(|(port, ip)| (port.to_string(), ip.to_owned())),
            );
        }
        let parse = |entry: &str| {
            let (port, rest) = entry.strip_prefix("0.0.0.0:")?.split_once('/')?;
            let (ip, _) = rest.split_once('=')?.1.split_once(':')?;
            Some((port.to_owned(), ip.to_owned()))
        };
        wait().retry("the nodes' reports of their host ports", || {
            let mut reported = BTreeSet::new();
            for node in self.api.list("/api/v1/nodes")? {
                let report = node["metadata"]["annotations"]["pintle.io/frontends"].as_str();
                reported.extend(report.unwrap_or_default().split(',').filter_map(parse));
            }
            ensure!(reported == wanted, "{reported:?}, expected {wanted:?}");
            Ok(())
        })
    }

    /// Queues the creation or update of a Service or a slice. Returns whether it is new.
    pub(super) fn store(&mut self, object: &Value) -> Result<bool> {
        let collection = if object["kind"] == "Service" {
            SERVICES
        } else {
            SLICES
        };
        let name = object["metadata"]["name"].as_str().context("no name")?;
        let path = format!("{collection}/{name}");
        let (object, mut port) = (&mut object.clone(), None);
        if object["spec"]["externalTrafficPolicy"] == "Local" {
            let is_free = |port: &u16| self.stored.values().all(|it| *it != Some(*port));
            port = self.stored.get(&path).copied().flatten().or_else(|| {
                self.health_check_ports
                    .by_ref()
                    .take(HEALTH_CHECK_PORTS.len())
                    .find(is_free)
            });
            object["spec"]["healthCheckNodePort"] =
                port.context("no free health check port")?.into();
        }
        let is_new = self.stored.insert(path.clone(), port).is_none();
        self.enqueue(
            name,
            if is_new {
                Request::post(collection, object)
            } else {
                Request::put(&path, object)
            },
        );
        Ok(is_new)
    }

    /// Queues the deletion of a Service or a slice, if it exists.
    pub(super) fn delete(&mut self, collection: &str, name: &str) {
        let path = format!("{collection}/{name}");
        if self.stored.remove(&path).is_some() {
            self.enqueue(name, Request::delete(&path));
        }
    }

    pub(super) fn enqueue(&mut self, name: &str, request: Request) {
        let hash = name
            .bytes()
            .fold(0, |hash, byte| (hash * 7 + usize::from(byte)) % WRITERS);
        self.queues[hash].push(request);
    }

    fn flush(&mut self) -> Result<()> {
        self.reference.pause(true)?;
        thread::scope(|scope| {
            let writers = std::mem::take(&mut self.queues).map(|queue| {
                let mut api = self.api.clone();
                scope.spawn(move || queue.iter().try_for_each(|it| api.call(it).map(drop)))
            });
            writers
                .into_iter()
                .try_for_each(|it| it.join().ok().context("a writer panicked")?)
        })
    }

    /// Sends the queued writes, and waits until all four nodes have applied them.
    ///
    /// The first marker shows that a proxy has begun the pass with
    /// those writes, and the second that it has ended that pass, which includes the cleanup of stale UDP flows.
    pub(super) fn synchronize(&mut self) -> Result<()> {
        self.flush()?;
        for _ in 0..2 {
            self.marker_port += 1;
            for object in objects::marker(self.marker_port, self.ips(Host::Pod(Node::A))) {
                self.store(&object)?;
            }
            self.flush()?;
            self.reference.pause(false)?;
            for (site, name) in self.sites.iter().zip(["kube-proxy", "Pintle"]) {
                wait_for_marker(site, self.marker_port)
                    .with_context(|| format!("{name} did not apply a change"))?;
            }
        }
        Ok(())
    }

    pub(super) fn kill_agent(&mut self) -> Result<()> {
        self.pintle.nodes[1].check()?;
        self.pintle.nodes[1].stop(Signal::SIGKILL)
    }

    pub(super) fn start_agent(&mut self) -> Result<()> {
        self.pintle.nodes[1].start(None)?;
        self.synchronize()
    }
}

fn wait() -> Wait {
    Wait::up_to(TIMEOUT).every(Duration::from_millis(25))
}

fn wait_for_marker(site: &Site, port: u16) -> Result<()> {
    let server = site.hosts[&Host::Pod(Node::A)]
        .netns
        .run(|| UdpSocket::bind(("::", port)))?;
    server.set_nonblocking(true)?;
    for node in Node::BOTH {
        for family in Family::BOTH {
            let scope = Scope {
                slot: Slot::OWN,
                protocol: Protocol::Udp,
                family,
            };
            let address = SocketAddr::new(Slot::OWN.ip(SERVICE_CIDRS, family, 0), port);
            let message = [node as u8, family as u8];
            wait().retry(&format!("{address} on node {node:?}"), || {
                site.hosts[&Host::Node(node)]
                    .socket(scope)?
                    .send_to(&message, &address.into())?;
                let mut received = [u8::MAX; 2];
                while received != message {
                    server.recv(&mut received)?;
                }
                Ok(())
            })?;
        }
    }
    Ok(())
}

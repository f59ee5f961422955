//! The cluster in which histories are played, and every address of its pods.

use std::net::{IpAddr, SocketAddr, TcpListener};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::Signal;
use pintle_lab::command::quiet;
use pintle_lab::{Api, Lan, Machine, Netns, Nic, Probe, Request, Verdict, Wait};
use serde_json::{Value, json};

use super::history::{Change, EXPOSED, NODES, PLACES, SERVER, SLOTS, Step, node_of, pods_on};
use super::model::{LABELS, NAMESPACES, PORTS, Pod};
use super::packets::Sockets;
use super::promise::{Kind, State};
use crate::harness::maps;
use crate::harness::node::{Node, cluster};

const CONFIG: &str = "podCidr: 10.244.0.0/23,fd00:244::/48
serviceCidr: 10.96.0.0/16,fd00:96::/108";
const POOL: [&str; 2] = ["198.18.0.240/29", "2001:db8::f0/125"];
/// The namespace and name of the policy that shows a node to be up to date. It selects a pod on each node.
const MARKER: (&str, Option<&str>) = ("marker", Some("default"));
const TWIN: &str = "twin";

/// The first of each pod's ports.
const SERVICE_PORTS: u16 = 8_000;
const HOST_PORTS: u16 = 9_000;
const NODE_PORTS: u16 = 30_000;
const BALANCER_NODE_PORTS: u16 = 30_100;
const LOCAL_NODE_PORTS: u16 = 30_200;

/// One way to dial a pod.
#[derive(Clone)]
pub(super) struct Form {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    pub(super) via: usize,
    /// One in each family.
    pub(super) addresses: Vec<IpAddr>,
    /// One for each of [`PORTS`].
    pub(super) ports: [u16; 3],
}

/// One run of a pod's container.
#[derive(Clone)]
struct Run {
    netns: Netns,
    addresses: Vec<IpAddr>,
    restarts: Value,
}

pub(super) struct Site {
    pub(super) nodes: [Node; 3],
    /// Those of the pods that run. They outlive the nodes, which ask `pintle why` about the Services when they end.
    pub(super) sockets: Vec<Option<Sockets>>,
    pub(super) drops: Box<dyn Fn() -> u64>,
    lan: Lan,
    api: Api,
    /// The last run of each pod.
    pods: Vec<Run>,
    markers: Vec<Run>,
    /// The addresses that stay when a pod is replaced.
    forms: Vec<Vec<Form>>,
    /// The port that the marker policy allows.
    marker_port: u16,
    twin: Option<String>,
}

fn wait() -> Wait {
    Wait::default().every(Duration::from_millis(25))
}

fn addresses(texts: [String; 2]) -> Vec<IpAddr> {
    texts
        .into_iter()
        .map(|text| text.parse().unwrap())
        .collect()
}

/// The addresses in a list of strings, or of objects with an `ip`, once it has both families.
fn listed(list: &Value) -> Result<Vec<IpAddr>> {
    let entries = list.as_array().into_iter().flatten();
    let texts = entries.filter_map(|it| it.get("ip").unwrap_or(it).as_str());
    let found: Vec<IpAddr> = texts.map(|text| text.parse().unwrap()).collect();
    ensure!(found.len() == 2, "the addresses are {list}");
    Ok(found)
}

/// A Node lists its addresses on link 0, and not those on link 1.
fn node_addresses(node: usize, link: u8) -> Vec<IpAddr> {
    let host = node + 1;
    addresses([
        format!("198.18.{link}.{host}"),
        format!("2001:db8:{link}::{host}"),
    ])
}

/// The addresses at an index of a node's `podCIDRs`.
fn pod_addresses(node: usize, index: usize) -> [String; 2] {
    let (block, first) = [(0, 0), (1, 0), (1, 8)][node];
    [
        format!("10.244.{block}.{}", first + index),
        format!("fd00:244:0:{node}::{index}"),
    ]
}

fn ports(first: u16, pod: usize) -> [u16; 3] {
    [0, 1, 2].map(|port| first + 10 * u16::try_from(pod).unwrap() + port)
}

fn host_port_forms(pod: usize) -> Vec<Form> {
    let via = node_of(pod);
    let gateway = addresses(pod_addresses(via, 1));
    let forms = [
        ("hostPort", Kind::HostPort, node_addresses(via, 0)),
        ("unlisted hostPort", Kind::HostPort, node_addresses(via, 1)),
        ("gateway's hostPort", Kind::Optional, gateway),
    ];
    let form = |(name, kind, addresses)| Form {
        name,
        kind,
        via,
        addresses,
        ports: ports(HOST_PORTS, pod),
    };
    forms.into_iter().map(form).collect()
}

fn collection(namespace: &str, resource: &str) -> String {
    format!("/api/v1/namespaces/{namespace}/{resource}")
}

fn namespace_of(pod: usize) -> &'static str {
    NAMESPACES[PLACES[pod].0]
}

fn pod_path(pod: usize) -> String {
    format!("{}/p{pod}", collection(namespace_of(pod), "pods"))
}

fn marker_path(node: usize) -> String {
    format!("{}/{}", collection("default", "pods"), NODES[node])
}

/// A pod that only waits: the test owns its sockets.
fn manifest(name: &str, app: &str, node: usize, host_ports: Option<[u16; 3]>) -> Value {
    let port = |index: usize| {
        let (protocol, number) = PORTS[index];
        let name = (index == 0).then_some("http");
        json!({"name": name, "protocol": protocol, "containerPort": number, "hostPort": host_ports.map(|it| it[index])})
    };
    let ports = [0, 1, 2].map(port);
    let command = ["sh", "-c", "trap exit TERM; sleep infinity & wait"];
    json!({"metadata": {"name": name, "labels": {"app": app, "name": name}}, "spec": {
        "nodeName": NODES[node], "terminationGracePeriodSeconds": 1, "automountServiceAccountToken": false,
        "containers": [{"name": "main", "image": "busybox:1.36", "command": command, "ports": ports}],
    }})
}

/// Each worker has five addresses for pods.
fn start_nodes(lan: &Lan) -> Result<[Node; 3]> {
    let machine = |host: u8| {
        let nics = [0, 1].map(|link| Nic::dual_stack(link, host));
        Machine::on(lan, NODES[usize::from(host) - 1], nics)
    };
    let builder = cluster(lan).server_on(machine(1)?).server_config(CONFIG);
    let builder = builder.worker_on(machine(2)?).worker_on(machine(3)?);
    let mut nodes = builder.prepare()?.nodes;
    let (server, workers) = nodes.split_first_mut().context("no nodes")?;
    server.start(None)?;
    let mut api = server.api()?;
    // With the second and last /24 taken, the allocator leaves the workers' CIDRs to the test.
    let spare = json!({"metadata": {"name": "spare"}, "spec": {"podCIDR": "10.244.1.248/29"}});
    api.create("/api/v1/nodes", &spare)?;
    for worker in workers.iter_mut() {
        worker.spawn(worker.command(Some(server))?)?;
    }
    for (node, name) in NODES.into_iter().enumerate().skip(1) {
        let [v4, v6] = pod_addresses(node, 0);
        let cidrs = [format!("{v4}/29"), format!("{v6}/64")];
        let patch = json!({"spec": {"podCIDR": cidrs[0], "podCIDRs": cidrs}});
        let request = Request::patch(&format!("/api/v1/nodes/{name}"), &patch);
        wait().retry(name, || api.call(&request))?;
    }
    api.call(&Request::delete("/api/v1/nodes/spare"))?;
    for worker in workers {
        worker.wait_ready()?;
    }
    let nodes: Vec<_> = nodes.into_iter().map(Node::from).collect();
    nodes.iter().for_each(Node::import_busybox);
    nodes.try_into().ok().context("expected three nodes")
}

impl Site {
    pub(super) fn start(lan: &Lan) -> Result<Self> {
        let nodes = start_nodes(lan)?;
        let mut site = Self {
            drops: Box::new(maps::drops(&nodes.each_ref(), maps::POLICY)),
            api: nodes[SERVER].lab().api()?,
            nodes,
            sockets: Vec::new(),
            lan: lan.clone(),
            pods: Vec::new(),
            markers: Vec::new(),
            forms: Vec::new(),
            marker_port: 1_000,
            twin: None,
        };
        let pools = json!([{"name": "p", "addresses": POOL, "autoAssign": false}]);
        site.patch(
            "/apis/config.pintle.io/v1alpha1/clusterconfigs/cluster",
            &json!({"spec": {"loadBalancerNodeAddresses": true, "loadBalancerPools": pools}}),
        )?;
        for name in NAMESPACES {
            let namespace = json!({"metadata": {"name": name, "labels": {"team": LABELS[0]}}});
            site.api.create("/api/v1/namespaces", &namespace)?;
        }
        site.store(MARKER, &site.marker_policy())?;
        for (node, name) in NODES.into_iter().enumerate() {
            site.create("default", &manifest(name, "marker", node, None))?;
        }
        for pod in 0..PLACES.len() {
            site.create_pod(pod, LABELS[0])?;
        }
        for pod in 0..PLACES.len() {
            let mut forms = host_port_forms(pod);
            if pod < EXPOSED {
                forms.extend(site.expose(pod)?);
            }
            site.forms.push(forms);
        }
        for node in 0..NODES.len() {
            let run = site.await_run(&marker_path(node), node, &Value::Null)?;
            site.markers.push(run);
        }
        for pod in 0..PLACES.len() {
            let run = site.await_run(&pod_path(pod), node_of(pod), &Value::Null)?;
            site.sockets.push(Some(Sockets::bind(run.netns.clone())));
            site.pods.push(run);
        }
        Ok(site)
    }

    fn patch(&mut self, path: &str, patch: &Value) -> Result<()> {
        self.api.call(&Request::patch(path, patch)).map(drop)
    }

    fn create(&mut self, namespace: &str, pod: &Value) -> Result<()> {
        let pods = collection(namespace, "pods");
        // A new namespace lacks its ServiceAccount at first.
        wait().retry("a new pod", || self.api.create(&pods, pod).map(drop))
    }

    fn create_pod(&mut self, pod: usize, app: &str) -> Result<()> {
        let host_ports = Some(ports(HOST_PORTS, pod));
        let manifest = manifest(&format!("p{pod}"), app, node_of(pod), host_ports);
        self.create(namespace_of(pod), &manifest)
    }

    /// Waits until a pod's container runs with another restart count than this one.
    fn await_run(&mut self, path: &str, node: usize, restarts: &Value) -> Result<Run> {
        wait().retry(path, || {
            let pod = self.api.get(path)?;
            let status = &pod["status"];
            let container = &status["containerStatuses"][0];
            let is_new = container["restartCount"] != *restarts;
            ensure!(is_new && container["ready"] == true, "{status}");
            Ok(Run {
                addresses: listed(&status["podIPs"])?,
                netns: self.nodes[node].pod_netns(pod["metadata"]["uid"].as_str().unwrap()),
                restarts: container["restartCount"].clone(),
            })
        })
    }

    fn attach(&mut self, pod: usize, restarts: &Value) -> Result<()> {
        self.pods[pod] = self.await_run(&pod_path(pod), node_of(pod), restarts)?;
        self.sockets[pod] = Some(Sockets::bind(self.pods[pod].netns.clone()));
        Ok(())
    }

    /// Creates the Services of a pod, and returns their addresses.
    fn expose(&mut self, pod: usize) -> Result<Vec<Form>> {
        let services = collection(namespace_of(pod), "services");
        let external = addresses([
            format!("198.19.7.{}", pod + 1),
            format!("2001:db8:7::{}", pod + 1),
        ]);
        let mut create = |kind: &str, node_ports: u16, annotations: Value, mut spec: Value| {
            let numbers = ports(SERVICE_PORTS, pod).into_iter();
            let numbers = numbers.zip(ports(node_ports, pod)).zip(PORTS);
            spec["ports"] = numbers
                .map(|((port, node_port), (protocol, target))| {
                    json!({"name": format!("p{port}"), "port": port, "nodePort": node_port, "protocol": protocol, "targetPort": target})
                })
                .collect();
            spec["selector"] = json!({"name": format!("p{pod}")});
            spec["ipFamilyPolicy"] = json!("RequireDualStack");
            let metadata = json!({"name": format!("p{pod}-{kind}"), "annotations": annotations});
            let service = json!({"metadata": metadata, "spec": spec});
            self.api.create(&services, &service)
        };
        let pool = json!({"metallb.io/address-pool": "p"});
        let spec = json!({"type": "LoadBalancer", "externalIPs": external});
        let service = create("pool", NODE_PORTS, pool, spec)?;
        let spec = json!({"type": "LoadBalancer"});
        create("nodes", BALANCER_NODE_PORTS, json!({}), spec)?;
        let spec = json!({"type": "NodePort", "externalTrafficPolicy": "Local"});
        create("local", LOCAL_NODE_PORTS, json!({}), spec)?;
        let allocated = wait().retry("the load balancer's addresses", || {
            let service = self.api.get(&format!("{services}/p{pod}-pool"))?;
            listed(&service["status"]["loadBalancer"]["ingress"])
        })?;

        let (home, cluster_ips) = (node_of(pod), listed(&service["spec"]["clusterIPs"])?);
        let form = |name, kind, via, addresses, first| Form {
            name,
            kind,
            via,
            addresses,
            ports: ports(first, pod),
        };
        let own = node_addresses(home, 0);
        let mut forms = vec![
            form("ClusterIP", Kind::Service, home, cluster_ips, SERVICE_PORTS),
            form("pool", Kind::Service, home, allocated, SERVICE_PORTS),
            form("external IP", Kind::Service, home, external, SERVICE_PORTS),
            form("local NodePort", Kind::Service, home, own, LOCAL_NODE_PORTS),
        ];
        for node in 0..NODES.len() {
            let [own, unlisted] = [0, 1].map(|link| node_addresses(node, link));
            let gateway = addresses(pod_addresses(node, 1));
            #[rustfmt::skip]
            let at_node = [
                ("NodePort", Kind::Service, &own, NODE_PORTS),
                ("unlisted NodePort", Kind::Service, &unlisted, NODE_PORTS),
                ("gateway's NodePort", Kind::Optional, &gateway, NODE_PORTS),
                ("node's load balancer", Kind::NodeBalancer, &own, SERVICE_PORTS),
                ("unlisted load balancer", Kind::Optional, &unlisted, SERVICE_PORTS),
            ];
            for (name, kind, addresses, first) in at_node {
                forms.push(form(name, kind, node, addresses.clone(), first));
            }
        }
        Ok(forms)
    }

    /// The pod's own addresses, or the last that it had.
    pub(super) fn own_form(&self, pod: usize) -> Form {
        Form {
            name: "pod",
            kind: Kind::Pod,
            via: node_of(pod),
            addresses: self.pods[pod].addresses.clone(),
            ports: PORTS.map(|(_, port)| port),
        }
    }

    pub(super) fn other_forms(&self, pod: usize) -> &[Form] {
        &self.forms[pod]
    }

    /// Creates, replaces or deletes a policy.
    fn store(&mut self, (name, namespace): (&str, Option<&str>), policy: &Value) -> Result<()> {
        let collection = match namespace {
            Some(namespace) => {
                format!("/apis/networking.k8s.io/v1/namespaces/{namespace}/networkpolicies")
            }
            None => "/apis/policy.networking.k8s.io/v1alpha2/clusternetworkpolicies".to_owned(),
        };
        let path = format!("{collection}/{name}");
        let (code, stored) = self.api.exchange(&Request::get(&path))?;
        let request = match (code, policy.is_null()) {
            (404, true) => return Ok(()),
            (404, false) => Request::post(&collection, policy),
            (_, true) => Request::delete(&path),
            (_, false) => {
                let mut policy = policy.clone();
                policy["metadata"] = serde_json::from_slice::<Value>(&stored)?["metadata"].take();
                Request::put(&path, &policy)
            }
        };
        self.api.call(&request).map(drop)
    }

    fn marker_policy(&self) -> Value {
        json!({"metadata": {"name": MARKER.0}, "spec": {"podSelector": {}, "ingress": [{"ports": [{"port": self.marker_port}]}]}})
    }

    /// Waits until the nodes with a session enforce a policy that is written last.
    fn synchronize(&mut self, state: &State) -> Result<()> {
        self.marker_port = 1_000 + (self.marker_port + 1) % 1_000;
        self.store(MARKER, &self.marker_policy())?;
        let port = self.marker_port;
        let nodes: Vec<_> = (0..NODES.len())
            .filter(|node| state.has_session(*node))
            .collect();
        for (&node, &other) in nodes.iter().zip(nodes.iter().cycle().skip(1)) {
            let (marker, client) = (&self.markers[node], &self.markers[other]);
            let to = SocketAddr::new(marker.addresses[0], port);
            let _listener = marker.netns.run(|| TcpListener::bind(to))?;
            let passes = || {
                let probe = client.netns.run(|| Probe::tcp(to));
                probe.counted_by(&self.drops) == Verdict::Passed
            };
            let what = format!("the marker policy on {}", NODES[node]);
            wait().every(Duration::ZERO).until(&what, passes)?;
        }
        Ok(())
    }

    fn edit(&mut self, change: &Change) -> Result<()> {
        let (path, labels) = match *change {
            Change::Policy(slot, ref policy) => return self.store(SLOTS[slot], policy),
            Change::App(pod, app) => (pod_path(pod), json!({"app": app})),
            Change::Team(namespace, team) => {
                let path = format!("/api/v1/namespaces/{}", NAMESPACES[namespace]);
                (path, json!({"team": team}))
            }
        };
        self.patch(&path, &json!({"metadata": {"labels": labels}}))
    }

    fn replace(&mut self, pods: &[(usize, &str)]) -> Result<()> {
        for &(pod, _) in pods {
            self.sockets[pod] = None;
            self.api.call(&Request::delete(&pod_path(pod)))?;
        }
        for &(pod, app) in pods {
            wait().retry("the pod's deletion", || {
                let (code, _) = self.api.exchange(&Request::get(pod_path(pod)))?;
                ensure!(code == 404, "p{pod} exists");
                Ok(())
            })?;
            self.create_pod(pod, app)?;
        }
        pods.iter()
            .try_for_each(|(pod, _)| self.attach(*pod, &Value::Null))
    }

    fn create_twin(&mut self, pod: usize, twin: Pod) -> Result<()> {
        let namespace = NAMESPACES[twin.namespace];
        self.create(namespace, &manifest(TWIN, twin.app, node_of(pod), None))?;
        let path = format!("{}/{TWIN}", collection(namespace, "pods"));
        let addresses = &self.pods[pod].addresses;
        let all: Value = addresses.iter().map(|ip| json!({"ip": ip})).collect();
        let status = json!({"status": {"phase": "Running", "podIP": addresses[0], "podIPs": all}});
        self.patch(&format!("{path}/status"), &status)?;
        self.twin = Some(path);
        Ok(())
    }

    fn delete_twin(&mut self) -> Result<()> {
        if let Some(path) = self.twin.take() {
            let path = format!("{path}?gracePeriodSeconds=0");
            self.api.call(&Request::delete(&path))?;
        }
        Ok(())
    }

    /// [`Lan::close_port`] would still let the server's messages through.
    fn cut_session(&self, node: usize) -> Result<()> {
        let port = NODES[node];
        let rules = format!(
            r#"table bridge lab {{
                chain session {{
                    type filter hook forward priority 0
                    iifname "{port}" tcp dport 6443 drop
                    oifname "{port}" tcp sport 6443 drop
                }}
            }}"#
        );
        quiet(self.lan.netns().command("nft").arg(rules))
    }

    /// Starts a daemon. The pods that had stopped with it must return at their addresses.
    fn start_node(&mut self, node: usize, state: &State) -> Result<Vec<String>> {
        let had_stopped = pods_on(node).all(|pod| self.sockets[pod].is_none());
        self.nodes[node].start_again();
        self.api = self.nodes[SERVER].lab().api()?;
        self.drops = Box::new(maps::drops(&self.nodes.each_ref(), maps::POLICY));
        let mut moved = Vec::new();
        if !had_stopped {
            return Ok(moved);
        }
        let restarts = self.markers[node].restarts.clone();
        self.markers[node] = self.await_run(&marker_path(node), node, &restarts)?;
        for pod in pods_on(node).filter(|pod| state.is_running[*pod]) {
            let before = self.pods[pod].clone();
            self.attach(pod, &before.restarts)?;
            let (old, new) = (&before.addresses, &self.pods[pod].addresses);
            if old != new {
                moved.push(format!("p{pod} has moved from {old:?} to {new:?}"));
            }
        }
        Ok(moved)
    }

    /// Performs a step that leads to `state`, and returns the faults that need no packet to be seen.
    pub(super) fn apply(&mut self, step: &Step, state: &State) -> Result<Vec<String>> {
        let mut faults = Vec::new();
        match *step {
            Step::Edit(ref changes) => changes.iter().try_for_each(|it| self.edit(it))?,
            Step::Replace(ref pods) => self.replace(pods)?,
            Step::RequireNetwork(pod) => {
                let annotations = json!({"k8s.v1.cni.cncf.io/networks": "missing"});
                let patch = json!({"metadata": {"annotations": annotations}});
                self.patch(&pod_path(pod), &patch)?;
            }
            Step::Twin(pod, twin) => self.create_twin(pod, twin)?,
            Step::CutSession(node) => self.cut_session(node)?,
            Step::Partition(node) => self.lan.partition(&[NODES[node]], &[NODES[SERVER]])?,
            Step::Heal(node) => {
                self.delete_twin()?;
                self.lan.heal()?;
                // The session would otherwise wait out TCP's backoff.
                let mut ss = self.nodes[node].machine().netns().command("ss");
                quiet(ss.args(["--kill", "--tcp", "dport", "=", "6443"]))?;
            }
            Step::Kill(node, signal) => self.nodes[node].signal(signal),
            Step::RestartOffline(node) => {
                let node = &mut self.nodes[node];
                node.signal(Signal::SIGKILL);
                node.launch(node.agent_command(&[]));
                Wait::default().until("the admin socket", || !node.status().is_empty())?;
            }
            Step::NotReady(node) => {
                let ready =
                    json!({"type": "Ready", "status": "Unknown", "reason": "NodeStatusUnknown"});
                let path = format!("/api/v1/nodes/{}/status", NODES[node]);
                self.patch(&path, &json!({"status": {"conditions": [ready]}}))?;
                self.await_unlisted(node)?;
            }
            Step::Down(node) => self.stop(node, Node::take_down),
            Step::Reboot(node) => self.stop(node, Node::reboot),
            Step::Start(node) => {
                self.delete_twin()?;
                faults = self.start_node(node, state)?;
            }
        }
        match step {
            // A new pod must have its verdicts from its first packet on, and the others send nothing to the nodes.
            Step::Replace(_)
            | Step::CutSession(_)
            | Step::Partition(_)
            | Step::Kill(..)
            | Step::RestartOffline(_)
            | Step::Down(_)
            | Step::Reboot(_) => {}
            _ => self.synchronize(state)?,
        }
        Ok(faults)
    }

    fn stop(&mut self, node: usize, stop: fn(&mut Node)) {
        pods_on(node).for_each(|pod| self.sockets[pod] = None);
        stop(&mut self.nodes[node]);
    }

    /// Waits until no load balancer lists a node's address.
    fn await_unlisted(&mut self, node: usize) -> Result<()> {
        let address = json!(node_addresses(node, 0)[0]);
        wait().retry("the load balancers' statuses", || {
            for service in self.api.list("/api/v1/services")? {
                let ingress = &service["status"]["loadBalancer"]["ingress"];
                let mut entries = ingress.as_array().into_iter().flatten();
                ensure!(entries.all(|it| it["ip"] != address), "{service}");
            }
            Ok(())
        })
    }
}

//! A cluster with one web server on each node behind a NodePort, and a client on the same link.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use pintle_lab::{Api, Cluster, Machine, Nic, Wait};

use crate::images;
use crate::stock::{Programs, Stock};

/// The first three are Pintle's servers.
pub(super) const NODES: [&str; 4] = ["node1", "node2", "node3", "node4"];
pub(super) const WORKER: usize = 3;
pub(super) const STATEFUL_SETS: &str = "/apis/apps/v1/namespaces/default/statefulsets";
const NODE_PORT: u16 = 30080;

/// A StatefulSet, because a node arms its watchdog only for such pods.
const WORKLOAD: &str = "
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: web}
spec:
  replicas: 4
  serviceName: web
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {labelSelector: {matchLabels: {app: web}}, topologyKey: kubernetes.io/hostname}
      containers:
        - name: main
          image: busybox:1.36
          command: [sh, -c, 'mkdir -p /tmp/www; hostname >/tmp/www/index.html; exec httpd -f -h /tmp/www']
";
const SERVICE: &str = "
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: NodePort, selector: {app: web}, ports: [{port: 80, nodePort: 30080}]}
";

pub(super) struct Tools {
    pub(super) pintle: PathBuf,
    pub(super) image: PathBuf,
}

impl Tools {
    pub(super) fn new(workspace: &Path, pintle: &Path) -> Result<Self> {
        Ok(Self {
            pintle: pintle.to_owned(),
            image: images::busybox(workspace)?,
        })
    }
}

pub(super) struct Web<'a> {
    tools: &'a Tools,
    pub(super) cluster: Cluster,
    client: Machine,
    kubeconfig: PathBuf,
}

impl<'a> Web<'a> {
    /// The machines, without any program.
    pub(super) fn new(tools: &'a Tools) -> Result<Self> {
        let servers = NODES[..WORKER].iter().zip(1..);
        let cluster = servers
            .fold(Cluster::builder(&tools.pintle), |it, (name, host)| {
                it.server(name, host)
            })
            .workers(1)
            .config("dataPathMemory: 8Mi")
            .images([&tools.image])
            .prepare()?;
        Ok(Self {
            tools,
            client: Machine::on(&cluster.lan, "client", [Nic::new(0, 9)])?,
            kubeconfig: cluster.nodes[0].instance().kubeconfig(),
            cluster,
        })
    }

    pub(super) fn machines(&self) -> impl Iterator<Item = &Machine> {
        self.cluster.nodes.iter().map(|it| &it.machine)
    }

    /// Starts three servers and a worker. `config` gives the further settings of each.
    pub(super) fn start_pintle(&mut self, config: impl Fn(usize) -> String) -> Result<()> {
        for (at, node) in self.cluster.nodes.iter_mut().enumerate() {
            node.add_config(&config(at));
        }
        self.cluster.start()?;
        self.deploy()
    }

    /// Starts Kubernetes, with its control plane on the first node.
    pub(super) fn start_stock(&mut self, programs: &Programs) -> Result<()> {
        let addresses = (1..).map(|host| Ipv4Addr::new(198, 18, 0, host));
        let nodes: Vec<_> = self.machines().zip(addresses).collect();
        let stock = Stock::new(programs, &nodes)?;
        for machine in self.machines() {
            let _ends_with_the_machine = stock.start(machine)?;
            stock.import(machine, std::slice::from_ref(&self.tools.image))?;
        }
        stock.wait_ready(&self.client)?;
        self.kubeconfig = stock.kubeconfig();
        self.deploy()
    }

    fn deploy(&self) -> Result<()> {
        self.create(STATEFUL_SETS, WORKLOAD)?;
        self.create("/api/v1/namespaces/default/services", SERVICE)?;
        self.wait_ready()
    }

    /// Waits until every node has a ready endpoint.
    pub(super) fn wait_ready(&self) -> Result<()> {
        Wait::up_to(Duration::from_mins(3)).retry("a ready endpoint on each node", || {
            let ready = self.ready_endpoints(0)?;
            ensure!(ready == NODES.len(), "{ready} are ready");
            Ok(())
        })
    }

    /// A client of the API on a node.
    pub(super) fn api(&self, server: usize) -> Result<Api> {
        let api = Api::new(&self.kubeconfig, self.cluster.nodes[server].api_address())?;
        Ok(api
            .within(self.client.netns())
            .timeout(Duration::from_secs(30)))
    }

    pub(super) fn create(&self, path: &str, yaml: &str) -> Result<()> {
        self.api(0)?
            .create(path, &pintle_yaml::from_str(yaml)?)
            .map(drop)
    }

    pub(super) fn ready_endpoints(&self, server: usize) -> Result<usize> {
        let path = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices?labelSelector=kubernetes.io/service-name=web";
        let slices = self.api(server)?.text(path)?;
        Ok(slices.matches(r#""ready":true"#).count())
    }

    /// One request on a new connection to a node's NodePort, with the timeouts to connect and to respond.
    pub(super) fn request(&self, node: usize, [connect, respond]: [Duration; 2]) -> Result<()> {
        let page =
            Api::plain((self.cluster.nodes[node].address, NODE_PORT)).within(self.client.netns());
        page.connect_timeout(connect)
            .timeout(respond)
            .text("/")
            .map(drop)
    }
}

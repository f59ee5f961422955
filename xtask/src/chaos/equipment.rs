//! What the cluster works with once all nodes run the binary under test: a BGP router, a DRA driver on each node,
//! fencing and image sharing.

use std::fs;
use std::path::PathBuf;
use std::process::{Child, Stdio};

use anyhow::{Result, ensure};
use pintle_lab::{Daemon, Node, Request, Router, RouterConfig};
use serde_json::{Value, json};

use super::client::{Client, NAMES, SERVERS, Site, address, api_address};
use super::cluster::{self, Cluster, Programs};
use super::invariants::writers;

const DRIVER: &str = "chaos.example.com";

pub(crate) struct Equipment {
    /// On the clients' machine, so their connections follow its routes.
    pub(crate) router: Router,
    program: PathBuf,
    /// They end with their machines.
    drivers: Vec<Child>,
}

/// The calls that a node's driver has served. No fault reaches this file.
pub(crate) fn driver_log(node: &Node) -> PathBuf {
    node.machine.dir().join("driver.log")
}

impl Equipment {
    pub(crate) fn install(cluster: &Cluster, site: &Site, programs: &Programs) -> Result<Self> {
        let config = RouterConfig {
            asn: 64512,
            peer_asn: 64513,
            peers: (0..NAMES.len()).map(|at| address(at).into()).collect(),
            password: None,
        };
        let mut this = Self {
            router: Router::start(&site.machine, Daemon::Bird, &programs.routers, &config)?,
            program: programs.dra_driver.clone(),
            drivers: Vec::new(),
        };
        let mut kubeconfig: Value = cluster.kubeconfig()?;
        for (at, node) in cluster.nodes.iter().enumerate() {
            let server = format!("https://{}", api_address(at % SERVERS));
            kubeconfig["clusters"][0]["cluster"]["server"] = server.into();
            fs::write(
                node.machine.dir().join("driver.conf"),
                kubeconfig.to_string(),
            )?;
            this.drivers.push(this.start_driver(node)?);
        }
        let (mut client, shared) = (site.client(0).patient(), writers::directory(site));
        client.call(&Request::patch(
            "/apis/config.pintle.io/v1alpha1/clusterconfigs/cluster",
            &json!({"spec": {"fencing": true, "imageSharing": true, "trafficFailover": true}}),
        ))?;
        fs::create_dir(&shared)?;
        let objects = include_str!("equipment.yaml");
        client.create_all(&objects.replace("SHARED_DIRECTORY", &shared.to_string_lossy()))?;
        Ok(this)
    }

    fn start_driver(&self, node: &Node) -> Result<Child> {
        let (dir, mut command) = (node.machine.dir(), node.machine.command(&self.program));
        command
            .arg(DRIVER)
            .args([
                dir.join("data/kubelet"),
                cluster::cdi_dir(node),
                driver_log(node),
            ])
            .env("KUBECONFIG", dir.join("driver.conf"))
            .stdin(Stdio::null());
        Ok(command.spawn()?)
    }

    /// Does what a real driver's DaemonSet would: restarts it after a power loss, and publishes each node's one device.
    pub(crate) fn maintain(&mut self, cluster: &Cluster, client: &mut Client) -> Result<()> {
        for (at, node) in cluster.nodes.iter().enumerate() {
            if self.drivers[at].try_wait()?.is_some() {
                self.drivers[at] = self.start_driver(node)?;
            }
        }
        for name in NAMES {
            let slice = json!({"metadata": {"name": name}, "spec": {
                "driver": DRIVER,
                "nodeName": name,
                "pool": {"name": name, "resourceSliceCount": 1},
                "devices": [{"name": "gpu"}],
            }});
            let request = Request::post("/apis/resource.k8s.io/v1/resourceslices", &slice);
            let (code, body) = client.exchange(&request)?;
            ensure!(
                matches!(code, 201 | 409),
                "failed to publish a slice: {body}"
            );
        }
        Ok(())
    }
}

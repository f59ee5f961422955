//! Pods and clients that must not notice maintenance: no request fails, and no container restarts.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use pintle_lab::{Api, Request};
use serde_json::json;

use crate::harness::node::{Node, PATIENCE};
use crate::joining::page;
use crate::survival::start_pod;
use crate::traffic::{Progress, STREAMS, Traffic, pages, stream};

const API_INTERVAL: Duration = Duration::from_millis(50);
const WRITE_INTERVAL: Duration = Duration::from_millis(150);

pub(crate) struct Load {
    pub(crate) traffic: Traffic,
    containers: String,
}

impl Load {
    /// Runs nginx on every node behind one Service. Each pod requests pages from it and keeps one connection open.
    /// The first node is a server.
    pub(crate) fn start(nodes: &[&Node]) -> Self {
        let server = nodes[0];
        server.enter();
        server.kubectl(&format!("create service clusterip load --tcp=80,{STREAMS}"));
        let nginx = json!({
            "name": "main",
            "image": "nginx:1.27",
            "readinessProbe": {"httpGet": {"port": 80}, "periodSeconds": 1, "timeoutSeconds": 10},
        });
        for node in nodes {
            node.import(&["nginx-1.27"]);
            start_pod(
                server,
                &format!("load-{}", node.name()),
                node.name(),
                &nginx,
            );
        }
        server.kubectl("wait --for=condition=Ready pod -l app=load --timeout=120s");
        let service = server.field("service/load", "{.spec.clusterIP}");
        let at = |port| SocketAddr::new(service.parse().unwrap(), port);
        let (mut traffic, mut pods) = (Traffic::default(), Vec::new());
        for node in nodes {
            let uid = server.field(&format!("pod/load-{}", node.name()), "{.metadata.uid}");
            let pod = node.pod_netns(&uid);
            traffic.serve(&pod);
            pods.push((node.name(), pod));
        }
        // Services are attached to a cgroup, so the test's sockets use those of the node that it has entered last.
        server.wait("the Service responds", |_| page(&service, 80).is_ok());
        for (name, pod) in &pods {
            traffic.add(name, pod, pages, at(80));
            traffic.add(name, pod, stream, at(STREAMS));
        }
        traffic.goes_on();
        Self {
            traffic,
            containers: containers(server),
        }
    }

    /// Adds a client on `server`'s machine that, like a pod, has a token and reads the CA only once. Each request makes
    /// a new connection, and fails unless one of `addresses` serves it.
    pub(crate) fn add_api_client(&mut self, server: &Node, addresses: &[String]) {
        server.enter();
        let token = server.kubectl("create token default");
        let discover = move |admin: &Api, addresses: &[SocketAddr], _: u64| {
            let api = admin.clone().token(token.trim());
            send(&api, addresses, &Request::get("/api"), &[200]).map(drop)
        };
        self.add_api_flow("API client", server, addresses, API_INTERVAL, discover);
    }

    /// Adds a client that creates ConfigMaps and reads each back, from another server if one responds. A write that a
    /// stopping leader interrupts has an unknown outcome, so it tries each server twice.
    pub(crate) fn add_api_writer(&mut self, server: &Node, addresses: &[String]) {
        const PATH: &str = "/api/v1/namespaces/default/configmaps";
        let write = |api: &Api, addresses: &[SocketAddr], number: u64| {
            let (name, mut addresses) = (format!("write-{number}"), addresses.repeat(2));
            let object =
                json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
            send(api, &addresses, &Request::post(PATH, &object), &[201, 409])?;
            addresses.reverse();
            let get = Request::get(format!("{PATH}/{name}"));
            match send(api, &addresses, &get, &[200, 404])? {
                200 => Ok(()),
                _ => Err(io::Error::other(format!(
                    "{name} was acknowledged and is lost"
                ))),
            }
        };
        self.add_api_flow("API writer", server, addresses, WRITE_INTERVAL, write);
    }

    /// Repeats `step` with the present credentials of the administrator and a counter.
    fn add_api_flow(
        &mut self,
        name: &str,
        server: &Node,
        addresses: &[String],
        interval: Duration,
        step: impl Fn(&Api, &[SocketAddr], u64) -> io::Result<()> + Send + 'static,
    ) {
        let addresses: Vec<SocketAddr> = addresses.iter().map(|it| it.parse().unwrap()).collect();
        let first = addresses[0];
        let api = Api::new(&server.path("kubeconfig"), first).unwrap();
        let work = move |_first: SocketAddr, progress: &Progress| {
            for number in (0..u64::MAX).take_while(|_| !progress.is_over()) {
                step(&api, &addresses, number)?;
                progress.step();
                std::thread::park_timeout(interval);
            }
            Ok(())
        };
        self.traffic
            .add(name, server.machine().netns(), work, first);
    }

    /// Waits until every client has made more requests, and panics if one has failed.
    pub(crate) fn goes_on(&mut self) {
        self.traffic.goes_on();
    }

    /// Stops the clients, and panics if a request failed or a container was replaced.
    pub(crate) fn finish(mut self, server: &Node) {
        self.goes_on();
        let (clients, requests) = self.traffic.end();
        println!("{requests} requests of {clients} clients, none failed");
        assert_eq!(containers(server), self.containers);
    }
}

fn containers(server: &Node) -> String {
    server.enter();
    server.kubectl("get pods -l app=load -o jsonpath={..containerID}{..restartCount}")
}

/// The status of the first server that responds with an expected one.
fn send(
    api: &Api,
    addresses: &[SocketAddr],
    request: &Request,
    expected: &[u16],
) -> io::Result<u16> {
    let mut failures = Vec::new();
    for address in addresses {
        let response = api.at(*address).timeout(PATIENCE / 4).exchange(request);
        match response.map(|(status, body)| (status, String::from_utf8(body))) {
            Ok((status, _)) if expected.contains(&status) => return Ok(status),
            failure => failures.push(format!("{address}: {failure:?}")),
        }
    }
    Err(io::Error::other(failures.join("; ")))
}

//! Pods and clients that must not notice maintenance: no request fails, and no container restarts.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use http::{Request, StatusCode, header};
use serde_json::json;

use crate::harness::node::{Node, PATIENCE};
use crate::harness::rest::Rest;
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
        let request =
            r#"{"apiVersion":"authentication.k8s.io/v1","kind":"TokenRequest","spec":{}}"#;
        let issued = server.kubectl_stdin(
            "create --raw /api/v1/namespaces/default/serviceaccounts/default/token -f -",
            request,
        );
        let issued: serde_json::Value = serde_json::from_slice(&issued.stdout).unwrap();
        let token = issued["status"]["token"].as_str().unwrap().to_owned();
        let discover = async move |kubeconfig: &Path, addresses: &[SocketAddr], _: u64| {
            let request =
                Request::get("/api").header(header::AUTHORIZATION, format!("Bearer {token}"));
            let request = request.body(String::new()).unwrap();
            let connect = |address| Rest::anonymous(kubeconfig, address);
            send(connect, addresses, &request, &[StatusCode::OK])
                .await
                .map(drop)
        };
        self.add_api_flow("API client", server, addresses, API_INTERVAL, discover);
    }

    /// Adds a client that creates ConfigMaps and reads each back, from another server if one responds. A write that a
    /// stopping leader interrupts has an unknown outcome, so it tries each server twice.
    pub(crate) fn add_api_writer(&mut self, server: &Node, addresses: &[String]) {
        const PATH: &str = "/api/v1/namespaces/default/configmaps";
        let write = async |kubeconfig: &Path, addresses: &[SocketAddr], number: u64| {
            let connect = |address| Rest::new(kubeconfig, address);
            let (name, mut addresses) = (format!("write-{number}"), addresses.repeat(2));
            let object =
                json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
            let create = Request::post(PATH).header(header::CONTENT_TYPE, "application/json");
            let create = create.body(object.to_string()).unwrap();
            send(
                connect,
                &addresses,
                &create,
                &[StatusCode::CREATED, StatusCode::CONFLICT],
            )
            .await?;
            addresses.reverse();
            let get = Request::get(format!("{PATH}/{name}"))
                .body(String::new())
                .unwrap();
            match send(
                connect,
                &addresses,
                &get,
                &[StatusCode::OK, StatusCode::NOT_FOUND],
            )
            .await?
            {
                StatusCode::OK => Ok(()),
                _ => Err(io::Error::other(format!(
                    "{name} was acknowledged and is lost"
                ))),
            }
        };
        self.add_api_flow("API writer", server, addresses, WRITE_INTERVAL, write);
    }

    /// Repeats `step` with a copy of the kubeconfig and a counter.
    fn add_api_flow(
        &mut self,
        name: &str,
        server: &Node,
        addresses: &[String],
        interval: Duration,
        step: impl AsyncFn(&Path, &[SocketAddr], u64) -> io::Result<()> + Send + 'static,
    ) {
        let kubeconfig = tempfile::NamedTempFile::new().unwrap();
        std::fs::copy(server.path("kubeconfig"), &kubeconfig).unwrap();
        let addresses: Vec<SocketAddr> = addresses.iter().map(|it| it.parse().unwrap()).collect();
        let first = addresses[0];
        let work = move |_first: SocketAddr, progress: &Progress| {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            for number in (0..u64::MAX).take_while(|_| !progress.is_over()) {
                runtime.block_on(step(kubeconfig.path(), &addresses, number))?;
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
async fn send(
    connect: impl Fn(SocketAddr) -> Rest,
    addresses: &[SocketAddr],
    request: &Request<String>,
    expected: &[StatusCode],
) -> io::Result<StatusCode> {
    let mut failures = Vec::new();
    for address in addresses {
        let mut client = connect(*address);
        match tokio::time::timeout(PATIENCE / 4, client.send(request.clone())).await {
            Ok(Ok((status, _))) if expected.contains(&status) => return Ok(status),
            failure => failures.push(format!("{address}: {failure:?}")),
        }
    }
    Err(io::Error::other(failures.join("; ")))
}

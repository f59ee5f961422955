//! CRI, through the generated client: `pintle cri` alone, and the socket of a node with pods.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;

use hyper_util::rt::TokioIo;
use nix::sys::signal::Signal;
use pintle_cri::v1;
use pintle_cri::v1::runtime_service_client::RuntimeServiceClient;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};

use crate::harness::node::{Node, run, text};

type Client = RuntimeServiceClient<Channel>;

/// A blocking client.
struct Cri {
    runtime: tokio::runtime::Runtime,
    client: Client,
}

/// Calls a method with the given fields of its request; the others are defaults.
macro_rules! call {
    ($cri:expr, $method:ident, $request:ident { $($field:ident: $value:expr),* }) => {{
        #[allow(clippy::needless_update, reason = "some calls give all fields")]
        let request = v1::$request { $($field: $value.into(),)* ..Default::default() };
        $cri.call(async |mut client| client.$method(request).await)
    }};
}

impl Cri {
    fn connect(node: &Node) -> Self {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().build().unwrap();
        let path = node.path("run/cri.sock");
        let connector = tower::service_fn(move |_| {
            let path = path.clone();
            async {
                tokio::net::UnixStream::connect(path)
                    .await
                    .map(TokioIo::new)
            }
        });
        let endpoint = Endpoint::from_static("http://localhost");
        let channel = runtime.block_on(endpoint.connect_with_connector(connector));
        let client = Client::new(channel.unwrap());
        Self { runtime, client }
    }

    fn call<T>(
        &self,
        call: impl AsyncFnOnce(Client) -> Result<Response<T>, Status>,
    ) -> Result<T, Status> {
        let response = self.runtime.block_on(call(self.client.clone()));
        response.map(Response::into_inner)
    }

    fn run_sandbox(&self, node: &Node, name: &str, host_port: i32) -> Result<String, Status> {
        let config = v1::PodSandboxConfig {
            metadata: Some(v1::PodSandboxMetadata {
                name: name.into(),
                uid: name.into(),
                namespace: "test".into(),
                attempt: 0,
            }),
            hostname: name.into(),
            log_directory: node.path("logs").display().to_string(),
            port_mappings: vec![v1::PortMapping {
                container_port: 80,
                host_port,
                ..Default::default()
            }],
            ..Default::default()
        };
        let response = call!(
            self,
            run_pod_sandbox,
            RunPodSandboxRequest { config: config }
        );
        response.map(|it| it.pod_sandbox_id)
    }

    fn create(&self, sandbox: &str, name: &str, command: &[&str]) -> Result<String, Status> {
        let image = |name: &str| v1::ImageSpec {
            image: name.into(),
            ..Default::default()
        };
        let config = v1::ContainerConfig {
            metadata: Some(v1::ContainerMetadata {
                name: name.into(),
                attempt: 0,
            }),
            image: Some(image("busybox:1.36")),
            command: command.iter().map(ToString::to_string).collect(),
            log_path: format!("{name}.log"),
            mounts: vec![v1::Mount {
                container_path: "/other".into(),
                image: Some(image("nginx:1.27")),
                image_sub_path: "etc".into(),
                ..Default::default()
            }],
            ..Default::default()
        };
        let response = call!(
            self,
            create_container,
            CreateContainerRequest {
                pod_sandbox_id: sandbox,
                config: config
            }
        );
        response.map(|it| it.container_id)
    }

    fn start(&self, id: &str) -> Result<(), Status> {
        call!(
            self,
            start_container,
            StartContainerRequest { container_id: id }
        )
        .map(drop)
    }

    fn status(&self, id: &str) -> v1::ContainerStatus {
        let response = call!(
            self,
            container_status,
            ContainerStatusRequest { container_id: id }
        );
        response.unwrap().status.unwrap()
    }

    fn exec(&self, id: &str, script: &str) -> String {
        let cmd = ["sh", "-c", script].map(String::from);
        let response = call!(
            self,
            exec_sync,
            ExecSyncRequest {
                container_id: id,
                cmd: cmd
            }
        );
        text(&response.unwrap().stdout)
    }

    fn sandboxes(&self) -> Vec<v1::PodSandbox> {
        let response = call!(self, list_pod_sandbox, ListPodSandboxRequest {});
        response.unwrap().items
    }

    fn containers(&self) -> Vec<v1::Container> {
        let response = call!(self, list_containers, ListContainersRequest {});
        response.unwrap().containers
    }

    fn remove_sandbox(&self, id: &str) {
        call!(
            self,
            remove_pod_sandbox,
            RemovePodSandboxRequest { pod_sandbox_id: id }
        )
        .unwrap();
    }
}

fn serves(address: &str) -> bool {
    let mut page = String::new();
    let fetched = TcpStream::connect(address).and_then(|mut stream| {
        stream.write_all(b"GET /hostname HTTP/1.0\r\n\r\n")?;
        stream.read_to_string(&mut page)
    });
    fetched.is_ok() && page.ends_with("web\n")
}

fn entries(node: &Node, directory: &str) -> usize {
    fs::read_dir(node.path(directory)).unwrap().count()
}

#[test]
fn the_runtime_alone_keeps_its_sandboxes_through_a_crash_and_leaks_nothing() {
    let Some(mut node) = Node::prepare("") else {
        return;
    };
    node.start_command(node.cri_command());
    node.import_images();
    let socket = fs::metadata(node.path("run/cri.sock")).unwrap();
    assert_eq!(socket.permissions().mode() & 0o777, 0o600);
    let cri = Cri::connect(&node);
    let web = cri.run_sandbox(&node, "web", 8080).unwrap();
    let taken = cri.run_sandbox(&node, "other", 8080).unwrap_err();
    let expected = "host port 8080/TCP is already in use by sandbox";
    assert!(taken.message().contains(expected), "{taken}");
    let config = v1::PodSandboxConfig {
        annotations: [("k8s.v1.cni.cncf.io/networks".into(), "lan".into())].into(),
        ..Default::default()
    };
    let refused = call!(
        cri,
        run_pod_sandbox,
        RunPodSandboxRequest { config: config }
    );
    assert!(refused.unwrap_err().message().contains("requires Multus"));
    let server = cri
        .create(&web[..8], "server", &["httpd", "-f", "-h", "/etc"])
        .unwrap();
    cri.start(&server[..8]).unwrap();
    let later = cri
        .create(&web, "later", &["sh", "-c", "ls /other/nginx; exit 3"])
        .unwrap();
    let broken = cri.create(&web, "broken", &["/absent"]).unwrap();
    cri.start(&broken).unwrap_err();
    node.wait("the host port", |_| serves("127.0.0.1:8080"));
    // As if the server had died just before it acknowledged this one.
    let unfinished = cri.run_sandbox(&node, "unfinished", 0).unwrap();
    node.signal(Signal::SIGKILL);
    fs::remove_file(node.path(&format!("run/pods/{unfinished}/addresses"))).unwrap();

    node.start_command(node.cri_command());
    let cri = Cri::connect(&node);
    let ids: Vec<String> = cri.sandboxes().into_iter().map(|it| it.id).collect();
    assert_eq!(ids, [web.as_str()]);
    let again = cri.run_sandbox(&node, "web", 0).unwrap_err();
    assert_eq!(again.code(), Code::AlreadyExists);
    let again = cri.create(&web, "later", &["true"]).unwrap_err();
    assert_eq!(again.code(), Code::AlreadyExists);
    let status = call!(
        cri,
        pod_sandbox_status,
        PodSandboxStatusRequest {
            pod_sandbox_id: &web
        }
    );
    let ip = status.unwrap().status.unwrap().network.unwrap().ip;
    assert!(serves(&format!("{ip}:80")) && serves("127.0.0.1:8080"));
    assert_eq!(cri.exec(&server, "hostname"), "web\n");
    assert_eq!(cri.status(&broken).reason, "StartError");
    let mut events = call!(cri, get_container_events, GetEventsRequest {}).unwrap();
    cri.start(&later).unwrap();
    let mut kinds = [(); 2].map(|()| {
        let event = cri.runtime.block_on(events.message()).unwrap().unwrap();
        assert_eq!(event.container_id, later);
        event.container_event_type().as_str_name()
    });
    kinds.sort_unstable();
    assert_eq!(
        kinds,
        ["CONTAINER_STARTED_EVENT", "CONTAINER_STOPPED_EVENT"]
    );
    let status = cri.status(&later);
    assert_eq!((status.exit_code, status.reason.as_str()), (3, "Error"));
    let log = fs::read_to_string(status.log_path).unwrap();
    assert!(log.contains(" stdout F nginx.conf\n"), "{log}");

    cri.remove_sandbox(&web);
    cri.remove_sandbox(&web);
    for directory in [
        "run/pods",
        "data/agent/ipam/leases",
        "data/agent/images/containers",
    ] {
        assert_eq!(entries(&node, directory), 0, "{directory}");
    }
    let web = cri.run_sandbox(&node, "web", 8080).unwrap();
    cri.start(&cri.create(&web, "sleep", &["sleep", "600"]).unwrap())
        .unwrap();
    run(&mut node.pintle(&["status"]));
    assert!(node.down().status.success());
    assert_eq!(node.traces(), [""; 0]);
    run(&mut node.pintle(&["reset", "--yes"]));
    assert!(!node.path("data").exists());
}

#[test]
fn a_node_shows_its_pods_and_leaves_a_clients_sandbox_alone() {
    let Some(mut node) = Node::start() else {
        return;
    };
    node.import_images();
    node.wait("the pod is accepted", |node| {
        let line = "run idle --image=busybox:1.36 --labels=app=idle -- sleep 600";
        node.try_kubectl(line).status.success()
    });
    let id = |node: &Node| {
        let id = node.field("pod/idle", "{.status.containerStatuses[0].containerID}");
        id.split_once("://").map(|(_, id)| id.to_owned())
    };
    node.wait("the pod runs", |node| id(node).is_some());
    let first = id(&node).unwrap();
    let cri = Cri::connect(&node);
    let [pod] = cri.sandboxes().try_into().unwrap();
    assert_eq!(pod.labels["app"], "idle");
    let [container] = cri.containers().try_into().unwrap();
    assert_eq!(container.id, first);
    assert_eq!(container.labels["io.kubernetes.pod.name"], "idle");
    assert_eq!(cri.exec(&first, "hostname"), "idle\n");
    let stats = call!(
        cri,
        container_stats,
        ContainerStatsRequest {
            container_id: &first
        }
    );
    let cpu = stats.unwrap().stats.unwrap().cpu.unwrap();
    assert!(cpu.usage_core_nano_seconds.unwrap().value > 0);
    let refused = cri.create(&pod.id, "extra", &["true"]).unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);

    let own = cri.run_sandbox(&node, "web", 8080).unwrap();
    let server = cri
        .create(&own, "server", &["httpd", "-f", "-h", "/etc"])
        .unwrap();
    cri.start(&server).unwrap();
    node.restart(Signal::SIGKILL);
    let cri = Cri::connect(&node);
    cri.remove_sandbox(&pod.id);
    node.wait("the worker replaces its sandbox", |node| {
        id(node).is_some_and(|id| id != first)
    });
    assert_eq!(cri.exec(&server, "hostname"), "web\n");
    node.wait("the host port", |_| serves("127.0.0.1:8080"));
}

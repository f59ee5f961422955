//! The loads, one per row of the result. They run in order, and each sees the objects of the earlier ones.

use std::fmt::Write as _;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use pintle_lab::{Api, JSON, PROTOBUF, Request};
use serde_json::{Value, json};

use super::custom;
use super::server::Server;

const PODS: &str = "/api/v1/namespaces/bench/pods";
const CONFIG_MAPS: &str = "/api/v1/namespaces/bench/configmaps";
const TABLE: &str = "application/json;as=Table;g=meta.k8s.io;v=v1";
const CONNECTIONS: usize = 8;
const PODS_PER_NODE: usize = 50;
/// The targets for Pintle's CPU time over the peer's.
const WRITE: Option<f64> = Some(0.2);
const CUSTOM_WRITE: Option<f64> = Some(0.3);
const LIST: Option<f64> = Some(0.3);

pub(super) struct Size {
    pub(super) pods: usize,
    /// Requests of a row of small requests; a row with watchers has a fifth of that.
    pub(super) writes: usize,
    /// Repetitions of a list of all pods.
    pub(super) lists: usize,
    pub(super) watchers: usize,
    /// Large CustomResourceDefinitions.
    pub(super) definitions: usize,
    /// How long the idle servers are observed.
    pub(super) idle: Duration,
}

impl Size {
    fn nodes(&self) -> usize {
        self.pods / PODS_PER_NODE
    }
}

pub(super) struct Row {
    pub(super) name: &'static str,
    pub(super) target: Option<f64>,
    /// Runs the load and returns the CPU milliseconds per operation.
    pub(super) run: Load,
    /// Whether `bench compare` runs it too.
    pub(super) is_compared: bool,
}

type Load = fn(&Server<'_>, &Size) -> Result<f64>;

const fn row(name: &'static str, target: Option<f64>, run: Load) -> Row {
    Row {
        name,
        target,
        run,
        is_compared: false,
    }
}

const fn compared(name: &'static str, target: Option<f64>, run: Load) -> Row {
    Row {
        is_compared: true,
        ..row(name, target, run)
    }
}

pub(super) const ROWS: &[Row] = &[
    compared("ConfigMap create", WRITE, |server, size| {
        each(server, size.writes, |i| {
            Request::post(CONFIG_MAPS, &config_map(i))
        })
    }),
    compared("ConfigMap apply", WRITE, |server, size| {
        each(server, size.writes, |i| {
            let mut object = config_map(i);
            object["data"] = json!({"applied": "yes"});
            Request::apply(&format!("{CONFIG_MAPS}/o{i}"), &object)
        })
    }),
    compared("Pod create", Some(0.1), |server, size| {
        let first = size.pods - size.writes;
        each(server, size.writes, |i| {
            Request::post(PODS, &pod(first + i, size))
        })
    }),
    row("Pod patch", WRITE, |server, size| {
        each(server, size.writes, |i| label(i, "patched"))
    }),
    compared("Pod status patch", WRITE, |server, size| {
        each(server, size.writes, |i| {
            Request::patch(&format!("{PODS}/o{i}/status"), &running(i))
        })
    }),
    row(
        "custom resource create, with CEL",
        CUSTOM_WRITE,
        custom::create,
    ),
    row(
        "custom resource apply, with CEL",
        CUSTOM_WRITE,
        custom::apply,
    ),
    compared("table of all pods, in pages of 500", Some(0.15), table),
    compared("list of a node's pods", LIST, list_by_node),
    compared("list of all pods, JSON", None, |server, size| {
        list(server, JSON, size.lists)
    }),
    // Pintle encodes each revision once.
    row(
        "list of all pods, protobuf, first",
        Some(0.5),
        |server, _| list(server, PROTOBUF, 1),
    ),
    row("list of all pods, protobuf, again", None, |server, size| {
        list(server, PROTOBUF, size.lists)
    }),
    compared("Pod patch to all watchers, JSON", None, |server, size| {
        watched(server, size, JSON, false)
    }),
    row(
        "Pod patch to all watchers, protobuf",
        None,
        |server, size| watched(server, size, PROTOBUF, false),
    ),
    row("Pod patch with a watcher per node", None, |server, size| {
        watched(server, size, PROTOBUF, true)
    }),
];

/// Creates the Nodes, and all pods but those that a row creates.
pub(super) fn fill(server: &Server<'_>, size: &Size) -> Result<()> {
    let mut connections = connect(server)?;
    let nodes = (0..size.nodes()).map(|i| Request::post("/api/v1/nodes", &node(i)));
    call_all(&mut connections, &nodes.collect::<Vec<_>>())?;
    let pods = (0..size.pods - size.writes).map(|i| Request::post(PODS, &pod(i, size)));
    call_all(&mut connections, &pods.collect::<Vec<_>>())
}

pub(super) fn connect(server: &Server<'_>) -> Result<Vec<Api>> {
    (0..CONNECTIONS).map(|_| server.connect()).collect()
}

/// Runs `work` for each connection and its index, in parallel.
fn in_parallel(
    connections: &mut [Api],
    work: impl Fn(usize, &mut Api) -> Result<()> + Sync,
) -> Result<()> {
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for (index, connection) in connections.iter_mut().enumerate() {
            let work = &work;
            threads.push(scope.spawn(move || work(index, connection)));
        }
        let mut results = threads.into_iter().map(std::thread::ScopedJoinHandle::join);
        results.try_for_each(|result| result.unwrap_or_else(|_| Err(anyhow!("a client panicked"))))
    })
}

pub(super) fn call_all(connections: &mut [Api], requests: &[Request]) -> Result<()> {
    in_parallel(connections, |index, connection| {
        let mut share = requests.iter().skip(index).step_by(CONNECTIONS);
        share.try_for_each(|request| connection.call(request).map(drop))
    })
}

/// The cost of each of `count` requests.
pub(super) fn each(
    server: &Server<'_>,
    count: usize,
    request: impl Fn(usize) -> Request,
) -> Result<f64> {
    let requests: Vec<_> = (0..count).map(request).collect();
    let mut connections = connect(server)?;
    server.cost(count, || call_all(&mut connections, &requests))
}

fn list(server: &Server<'_>, accept: &'static str, count: usize) -> Result<f64> {
    let mut connection = server.connect()?;
    let request = Request::get(PODS).accept(accept);
    server.cost(count, || {
        (0..count).try_for_each(|_| connection.call(&request).map(drop))
    })
}

/// What `kubectl get pods` requests.
fn table(server: &Server<'_>, size: &Size) -> Result<f64> {
    let mut connection = server.connect()?;
    let mut all_pages = || {
        let (mut path, mut rows) = (format!("{PODS}?limit=500"), 0);
        loop {
            let page = connection.call(&Request::get(path).accept(TABLE))?;
            let page: Value = serde_json::from_slice(&page)?;
            rows += page["rows"].as_array().map_or(0, Vec::len);
            let Some(token) = page["metadata"]["continue"].as_str() else {
                ensure!(rows == size.pods, "{rows} of {} pods listed", size.pods);
                return Ok(());
            };
            path = format!("{PODS}?limit=500&continue={token}");
        }
    };
    server.cost(size.lists, || (0..size.lists).try_for_each(|_| all_pages()))
}

/// What `kubectl describe node` and `kubectl drain` request.
fn list_by_node(server: &Server<'_>, size: &Size) -> Result<f64> {
    let request = |i: usize| {
        let node = i % size.nodes();
        Request::get(format!(
            "/api/v1/pods?fieldSelector=spec.nodeName%3Dn{node}"
        ))
    };
    let cost = each(server, size.writes, request)?;
    let list: Value = serde_json::from_slice(&server.connect()?.call(&request(0))?)?;
    let pods = list["items"].as_array().map_or(0, Vec::len);
    ensure!(
        pods == PODS_PER_NODE,
        "{pods} of {PODS_PER_NODE} pods listed"
    );
    Ok(cost)
}

/// The cost of a patch together with its events. Each watcher follows all pods, or those of one node.
fn watched(server: &Server<'_>, size: &Size, accept: &'static str, by_node: bool) -> Result<f64> {
    let value = format!("{}-{by_node}", accept.replace('/', "-"));
    let patches: Vec<_> = (0..size.writes / 5).map(|i| label(i, &value)).collect();
    let mut writers = connect(server)?;
    let list = writers[0].call(&Request::get(format!("{PODS}?limit=1")))?;
    let list: Value = serde_json::from_slice(&list)?;
    let version = list["metadata"]["resourceVersion"].as_str();
    let version = version.context("the list has no resourceVersion")?;
    let mut watchers = Vec::new();
    for node in 0..size.watchers {
        let mut path = format!("/api/v1/pods?watch=1&timeoutSeconds=120&resourceVersion={version}");
        if by_node {
            write!(path, "&fieldSelector=spec.nodeName%3Dn{node}")?;
        }
        let mut watcher = server.connect()?;
        watcher.send(&Request::get(path).accept(accept))?;
        watchers.push(watcher);
    }
    let expected = |node: usize| {
        let pods = 0..patches.len();
        pods.filter(|pod| !by_node || pod % size.nodes() == node)
            .count()
    };
    server.cost(patches.len(), || {
        std::thread::scope(|scope| {
            let written = scope.spawn(|| call_all(&mut writers, &patches));
            let received = in_parallel(&mut watchers, |node, watcher| {
                receive(watcher, accept, expected(node))
            });
            let written = written
                .join()
                .unwrap_or_else(|_| Err(anyhow!("a client panicked")));
            written.and(received)
        })
    })
}

/// Reads `count` events, which must be modifications.
fn receive(watcher: &mut Api, accept: &str, count: usize) -> Result<()> {
    let mut buffer = Vec::new();
    for _ in 0..count {
        let end = loop {
            match frame_end(&buffer, accept) {
                Some(end) => break end,
                None => ensure!(watcher.chunk(&mut buffer)?, "the watch ended early"),
            }
        };
        let head = String::from_utf8_lossy(&buffer[..end.min(20)]);
        ensure!(head.contains("MODIFIED"), "unexpected watch event {head:?}");
        buffer.drain(..end);
    }
    Ok(())
}

/// The end of the first frame, if it is complete.
fn frame_end(bytes: &[u8], accept: &str) -> Option<usize> {
    if accept == PROTOBUF {
        let end = 4 + u32::from_be_bytes(*bytes.first_chunk()?) as usize;
        (end <= bytes.len()).then_some(end)
    } else {
        let mut rest = bytes;
        let end = std::io::BufRead::skip_until(&mut rest, b'\n').ok()?;
        bytes[..end].ends_with(b"\n").then_some(end)
    }
}

fn label(pod: usize, value: &str) -> Request {
    let patch = json!({"metadata": {"labels": {"step": value}}});
    Request::patch(&format!("{PODS}/o{pod}"), &patch)
}

fn config_map(i: usize) -> Value {
    json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": format!("o{i}")},
        "data": {"key": "x".repeat(1024)},
    })
}

fn node(i: usize) -> Value {
    let capacity = json!({"cpu": "32", "memory": "128Gi", "pods": "110"});
    json!({
        "apiVersion": "v1", "kind": "Node", "metadata": {"name": format!("n{i}")},
        "status": {"capacity": capacity, "conditions": [{"type": "Ready", "status": "True"}]},
    })
}

fn pod(i: usize, size: &Size) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": format!("o{i}"), "labels": {"app": format!("a{}", i / 10)}},
        "spec": {
            "nodeName": format!("n{}", i % size.nodes()),
            "serviceAccountName": "load",
            "containers": [container()],
        },
    })
}

pub(super) fn container() -> Value {
    let env =
        (0..5).map(|n| json!({"name": format!("SETTING_{n}"), "value": format!("value-{n}")}));
    json!({
        "name": "web", "image": "nginx:1.27", "ports": [{"name": "http", "containerPort": 80}],
        "env": env.collect::<Value>(),
        "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}, "limits": {"memory": "128Mi"}},
        "readinessProbe": {"httpGet": {"path": "/", "port": "http"}},
    })
}

/// The patch with which a kubelet reports a running pod.
fn running(i: usize) -> Value {
    const TIME: &str = "2026-01-01T00:00:00Z";
    let ip = format!("10.200.{}.{}", i / 250, i % 250 + 1);
    let conditions = ["PodScheduled", "Initialized", "ContainersReady", "Ready"]
        .map(|type_| json!({"type": type_, "status": "True", "lastTransitionTime": TIME}));
    json!({"status": {
        "phase": "Running", "startTime": TIME, "podIP": ip, "podIPs": [{"ip": ip}], "conditions": conditions,
        "containerStatuses": [{
            "name": "web", "image": "nginx:1.27", "imageID": format!("nginx@sha256:{i:064x}"),
            "containerID": format!("bench://{i:064x}"), "ready": true, "started": true, "restartCount": 0,
            "state": {"running": {"startedAt": TIME}},
        }],
    }})
}

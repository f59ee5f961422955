//! A stock kube-apiserver on Pintle's store, through `--etcd-listen`: the objects, lists, watches and
//! events of its clients, while it and the store beneath it are restarted.
//!
//! It runs where there is one: named by `PINTLE_TEST_KUBE_APISERVER`, on the PATH, or installed by
//! `cargo xtask setup`. What it asks of the store is tested everywhere, in
//! `control-plane/etcd/src/tests/kube_apiserver.rs`.

use std::fs;
use std::io::{BufRead, BufReader, Lines};
use std::path::PathBuf;
use std::process::{Child, ChildStdout, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::etcdctl;
use crate::harness::node::{self, Node, run, text};

/// Where it serves: the node's own address, since it tells its clients no other.
const ADDRESS: &str = "198.18.0.1";
const PORT: u16 = 7443;

const WIDGETS: &str = r"
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.org}
spec:
  group: example.org
  scope: Namespaced
  names: {plural: widgets, singular: widget, kind: Widget}
  versions:
  - name: v1
    served: true
    storage: true
    schema:
      openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}
";

const WIDGET: &str = r"
apiVersion: example.org/v1
kind: Widget
metadata: {name: first, namespace: shop}
";

const EVENT: &str = r"
apiVersion: v1
kind: Event
metadata: {name: something, namespace: shop}
involvedObject: {kind: Deployment, name: web, namespace: shop}
reason: Tested
type: Normal
";

#[test]
fn a_kube_apiserver_runs_on_the_store() {
    let program = node::kube_apiserver();
    if Command::new(&program).arg("--version").output().is_err() {
        pintle_needs::skip("no kube-apiserver; install micromamba and run `cargo xtask setup`");
        return;
    }
    if !pintle_needs::programs(&["etcdctl", "openssl"]) {
        return;
    }
    let Some(mut node) = Node::start_with(etcdctl::CONFIG) else {
        return;
    };
    etcdctl::credentials(&node);
    let mut api = ApiServer::new(&node, program);
    api.start(&node);

    objects(&node, &api);
    pages(&node, &api);
    api.apply(&node, EVENT);
    let event = etcdctl::ok(&node, "get /registry/events/shop/something -w json");
    assert!(event.contains("\"lease\":"), "{event}");

    // A watch outlives the end of the store's process, and hears what comes after it.
    let mut watch = Watch::start(&node, &api);
    api.apply(&node, &config_map("before", "yes"));
    watch.hears("configmap/before");
    for (signal, name) in [(Signal::SIGTERM, "after"), (Signal::SIGKILL, "at-last")] {
        node.restart(signal);
        node.wait("the API server has its store again", |node| {
            api.try_apply(node, &config_map(name, "yes")).is_ok()
        });
        watch.hears(&format!("configmap/{name}"));
    }

    // An open watch would delay its shutdown by a minute.
    drop(watch);

    // What it stored is there when it starts again, and Pintle's own objects are not.
    api.stop();
    api.start(&node);
    let names = api.kubectl(&node, "get configmaps -n shop -l seen=yes -o name");
    let wanted = ["configmap/after", "configmap/at-last", "configmap/before"];
    assert_eq!(names.lines().collect::<Vec<_>>(), wanted);
    let widgets = api.kubectl(&node, "get widgets -n shop -o name");
    assert_eq!(widgets, "widget.example.org/first\n");
    assert_eq!(api.kubectl(&node, "get nodes -o name"), "");
    assert_eq!(node.kubectl("get nodes -o name"), "node/node1\n");
}

/// Objects are made, changed from several sides, and deleted.
fn objects(node: &Node, api: &ApiServer) {
    api.kubectl(node, "create namespace shop");
    api.kubectl(node, "create deployment web --image=nginx -n shop");
    api.kubectl(node, "scale deployment web --replicas=3 -n shop");
    api.kubectl(node, "annotate deployment web -n shop reviewed=yes");
    let read = api.kubectl(node, "get deployment web -n shop -o json");
    let state: serde_json::Value = serde_json::from_str(&read).expect("JSON");
    assert_eq!(state["spec"]["replicas"], 3);
    assert_eq!(state["metadata"]["annotations"]["reviewed"], "yes");
    // Who read an older state is told so.
    api.kubectl(node, "scale deployment web --replicas=4 -n shop");
    let replace = api.line("replace -f -");
    let refused = node.kubectl_stdin(&replace, &read);
    let refused = text(&refused.stderr);
    assert!(
        refused.contains("the object has been modified"),
        "{refused}"
    );
    api.kubectl(node, "delete deployment web -n shop");
    assert_eq!(api.kubectl(node, "get deployments -n shop -o name"), "");

    api.apply(node, WIDGETS);
    api.kubectl(
        node,
        "wait --for=condition=Established crd/widgets.example.org",
    );
    api.apply(node, WIDGET);
}

/// A long list comes in pages of one state.
fn pages(node: &Node, api: &ApiServer) {
    let names: Vec<_> = (0..120).map(|n| format!("n{n:03}")).collect();
    let maps: String = names.iter().map(|name| config_map(name, "no")).collect();
    api.apply(node, &maps);
    let page = |token: &str| -> serde_json::Value {
        let path = "/api/v1/namespaces/shop/configmaps?labelSelector=seen%3Dno&limit=50";
        let json = api.kubectl(node, &format!("get --raw {path}&continue={token}"));
        serde_json::from_str(&json).expect("JSON")
    };
    let mut list = page("");
    let revision = list["metadata"]["resourceVersion"].clone();
    api.kubectl(node, "delete configmap n100 -n shop");
    let mut seen = Vec::new();
    loop {
        assert_eq!(list["metadata"]["resourceVersion"], revision);
        let items = list["items"].as_array().expect("a list");
        seen.extend(items.iter().map(|item| item["metadata"]["name"].clone()));
        let Some(token) = list["metadata"]["continue"].as_str() else {
            break;
        };
        list = page(token);
    }
    assert_eq!(seen, names);
}

fn config_map(name: &str, seen: &str) -> String {
    format!(
        "---\n{{apiVersion: v1, kind: ConfigMap, metadata: {{name: {name}, namespace: shop, \
         labels: {{seen: '{seen}'}}}}}}\n"
    )
}

/// A kube-apiserver on the node. Its clients are those of the node: it trusts the same authority.
struct ApiServer {
    program: PathBuf,
    /// Lead kubectl from the node's API to this one.
    flags: String,
    child: Option<Child>,
}

impl ApiServer {
    fn new(node: &Node, program: PathBuf) -> Self {
        // It signs tokens with RSA or ECDSA only; Pintle's own keys are Ed25519.
        let mut key = Command::new("openssl");
        key.args(["genrsa", "-out"]).arg(node.path("tokens"));
        run(key.arg("2048"));
        let certificate = node.path("kube-apiserver/apiserver.crt");
        Self {
            program,
            flags: format!(
                "--server=https://{ADDRESS}:{PORT} --certificate-authority={}",
                certificate.display()
            ),
            child: None,
        }
    }

    fn start(&mut self, node: &Node) {
        let log = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(node.path("kube-apiserver.log"))
            .expect("a log file");
        let mut command = Command::new(&self.program);
        command
            .arg(format!("--bind-address={ADDRESS}"))
            .arg(format!("--secure-port={PORT}"))
            .args([
                "--authorization-mode=RBAC",
                "--service-cluster-ip-range=10.99.0.0/16",
            ])
            .args(["--service-account-issuer=https://kubernetes.default.svc"])
            .args(["--etcd-servers=https://127.0.0.1:2379"]);
        for (flag, file) in [
            ("--etcd-cafile", "ca"),
            ("--etcd-certfile", "cert"),
            ("--etcd-keyfile", "key"),
            ("--client-ca-file", "ca"),
            ("--service-account-key-file", "tokens"),
            ("--service-account-signing-key-file", "tokens"),
            // It makes its certificate itself.
            ("--cert-dir", "kube-apiserver"),
        ] {
            command.arg(flag).arg(node.path(file));
        }
        command.stdin(Stdio::null()).stdout(Stdio::null());
        self.child = Some(command.stderr(log).spawn().expect("kube-apiserver starts"));
        node.wait("kube-apiserver is ready", |node| {
            let child = self.child.as_mut().expect("just started");
            if let Some(status) = child.try_wait().expect("asked") {
                let log = fs::read_to_string(node.path("kube-apiserver.log"));
                panic!(
                    "kube-apiserver ended, {status}:\n{}",
                    log.unwrap_or_default()
                );
            }
            let ready = node.try_kubectl(&self.line("get --raw /readyz"));
            ready.status.success()
        });
    }

    fn stop(&mut self) {
        let Some(mut child) = self.child.take() else {
            return;
        };
        let id = i32::try_from(child.id()).expect("a pid");
        kill(Pid::from_raw(id), Signal::SIGTERM).expect("signal sent");
        child.wait().expect("kube-apiserver ended");
    }

    /// Words for a kubectl of the node's.
    fn line(&self, line: &str) -> String {
        format!("{} {line}", self.flags)
    }

    fn kubectl(&self, node: &Node, line: &str) -> String {
        node.kubectl(&self.line(line))
    }

    fn try_apply(&self, node: &Node, manifest: &str) -> Result<(), String> {
        let out = node.kubectl_stdin(&self.line("apply -f -"), manifest);
        out.status
            .success()
            .then_some(())
            .ok_or_else(|| text(&out.stderr))
    }

    fn apply(&self, node: &Node, manifest: &str) {
        self.try_apply(node, manifest).expect("applied");
    }
}

impl Drop for ApiServer {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            // It may have ended by itself.
            drop(child.kill());
            drop(child.wait());
        }
    }
}

/// A `kubectl get --watch`.
struct Watch {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Watch {
    fn start(node: &Node, api: &ApiServer) -> Self {
        let line = api.line("get configmaps -n shop -l seen=yes -o name --watch");
        // One that hears nothing ends, so that the test fails instead of waiting.
        let kubectl = node.kubectl_command(&line);
        let mut command = Command::new("timeout");
        command.arg("300").arg(kubectl.get_program());
        command.args(kubectl.get_args()).stdin(Stdio::null());
        let mut child = command
            .stdout(Stdio::piped())
            .spawn()
            .expect("kubectl starts");
        let lines = BufReader::new(child.stdout.take().expect("a pipe")).lines();
        Self { child, lines }
    }

    /// Reads on to a name.
    fn hears(&mut self, name: &str) {
        let heard = self
            .lines
            .by_ref()
            .map_while(Result::ok)
            .any(|line| line == name);
        assert!(heard, "the watch ended before it heard of {name}");
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        // `timeout` passes it on to kubectl.
        let id = i32::try_from(self.child.id()).expect("a pid");
        let _gone = kill(Pid::from_raw(id), Signal::SIGTERM);
        drop(self.child.wait());
    }
}

//! A program that was written against the last release works with this build.
//!
//! Each binary runs its own cluster with the objects of `promise/scene.yaml` and the commands of `promise/script.txt`.
//! This build may add to the release's [`Surface`], and may differ from it only as `promise/accepted.yaml` and
//! `promise/removed.yaml` say.

mod api;
mod grpc;
mod help;
mod surface;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::Path;
use std::process::Stdio;

use pintle_lab::{Lan, Wait};
use serde_json::Value;

use super::Release;
use crate::harness::node::{
    Node, Start as _, can_run_nodes, cluster, pintle_binary, run, workspace,
};
use surface::{Accepted, Removal, Surface};

const SETTINGS: &str = "etcdListen: 198.18.0.1:2379
loadBalancerRanges: [198.18.0.64/28]
imageSharing: true
backup: {interval: 0s}";

/// The files that the script names, in the server's directory.
#[rustfmt::skip]
const FILES: [(&str, &str); 8] = [
    ("garbage", "{"),
    ("typo.yaml", "nodeNmae: a"),
    ("ready/map.yaml", "{apiVersion: v1, kind: ConfigMap, metadata: {name: a, namespace: shop}}"),
    ("blocked/route.yaml", "{apiVersion: cilium.io/v2, kind: CiliumEgressGatewayPolicy, metadata: {name: a}}"),
    ("k3s/config.yaml", "cluster-domain: example.test"),
    ("k3s-flag/config.yaml", "no-such-flag: true"),
    ("k3s-registries/registries.yaml", "mirrors: {example.test: {noSuchKey: true}}"),
    ("rendered.yaml", "{apiVersion: v1, kind: ConfigMap, metadata: {name: a, namespace: shop}}"),
];

/// Objects, a JSONPath, and its value once the scene has settled.
#[rustfmt::skip]
const SETTLED: [(&str, &str, &str); 11] = [
    ("deploy/web", "{.status.availableReplicas}", "1"),
    ("pvc/idle", "{.status.phase}", "Bound"),
    ("job/done", "{.status.succeeded}", "1"),
    ("job/failed -n broken", "{.status.conditions[?(@.type=='Failed')].status}", "True"),
    ("pod/no-image -n broken", "{.status.containerStatuses[0].state.waiting.reason}", "ImagePullBackOff"),
    ("pod/no-key -n broken", "{.status.containerStatuses[0].state.waiting.reason}", "CreateContainerConfigError"),
    ("pod/large -n broken", "{.status.conditions[0].reason}", "Unschedulable"),
    ("pod/starting -n broken", "{.status.initContainerStatuses[0].started}", "true"),
    ("svc/web", "{.status.loadBalancer.ingress[0].ipMode}", "VIP"),
    ("svc/moved -n broken", "{.status.loadBalancer.ingress[0].ip}", "198.18.0.70"),
    ("endpoints/web", "{.subsets[0].addresses[0].nodeName}", "server1"),
];

#[test]
#[ignore = "full: needs the released binary"]
fn nothing_that_the_release_offers_is_gone() {
    let Some(()) = can_run_nodes() else { return };
    let released = Release::Last.binary();
    let methods = grpc::candidates(&released);
    let (before, _) = observe(&released, &methods);
    let (after, surprises) = observe(&pintle_binary(), &methods);
    println!("the release: {before}\nthis build: {after}");

    let accepted: Vec<Accepted> = pintle_yaml::from_str(&data("accepted.yaml")).unwrap();
    let removals: Vec<Removal> = pintle_yaml::from_str(&data("removed.yaml")).unwrap();
    let differences = surface::unremoved(before.differences(&after), &removals);
    let mut faults = surface::unaccepted(differences, &accepted);
    faults.extend(surprises);
    assert!(faults.is_empty(), "\n{}", faults.join("\n"));
}

fn data(name: &str) -> String {
    fs::read_to_string(workspace().join("tests/cluster/upgrade/promise").join(name)).unwrap()
}

/// What a binary offers, and the commands whose exit code is not the script's.
fn observe(binary: &Path, methods: &BTreeSet<String>) -> (Surface, Vec<String>) {
    let mut surface = Surface::default();
    help::observe(&mut surface, binary, &[]);
    let lan = Lan::new().unwrap();
    let nodes = cluster(&lan).servers(1).workers(1).server_config(SETTINGS);
    let [server, worker] = nodes.busybox().installed(binary).up();
    stage(&server);

    let (mut section, mut surprises) = ("", Vec::new());
    let script = data("script.txt");
    let lines = script.lines();
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        match line.split_once(' ').expect(line) {
            ("on", name) => section = name,
            ("observe", "endpoints") => {
                api::observe(&mut surface, &server);
                grpc::observe(&mut surface, &server, methods);
            }
            (expected, command) => {
                let is_worker = section.ends_with("worker");
                let node = if is_worker { &worker } else { &server };
                let (code, printed) = execute(&mut surface, node, command);
                let name = format!("`{command}` on {section}");
                if code != expected.parse::<i32>().expect(line) {
                    surprises.push(format!(
                        "{name} exits with {code}, but the script expects {expected}:\n{printed}"
                    ));
                }
                surface.exit(name, code);
            }
        }
    }
    (surface, surprises)
}

fn stage(server: &Node) {
    for (name, content) in FILES {
        let path = server.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
    server.apply(&data("scene.yaml"));
    // No ingress controller runs.
    let address = r#"{"status":{"loadBalancer":{"ingress":[{"ip":"198.18.0.79"}]}}}"#;
    for namespace in ["default", "broken"] {
        let ingresses = server.kubectl(&format!("get ingress -n {namespace} -o name"));
        let ingresses = ingresses.replace('\n', " ");
        server.kubectl(&format!(
            "patch {ingresses}-n {namespace} --subresource=status --type=merge -p {address}"
        ));
    }
    for namespace in ["default", "broken"] {
        server.wait_ready(&format!("pod -l ready -n {namespace}"));
    }
    for (object, path, value) in SETTLED {
        server.wait(&format!("{path} of {object} is {value}"), |server| {
            server.field(object, path) == value
        });
    }
    server.kubectl(r#"patch svc/moved -n broken -p {"spec":{"loadBalancerIP":"198.18.0.200"}}"#);
    server.wait("the client's connection is dropped", |server| {
        run(&mut server.pintle(&["net", "drops"])).contains("default/client")
    });
}

/// Runs a command of the script and records its JSON. Returns its exit code and all that it printed.
fn execute(surface: &mut Surface, node: &Node, line: &str) -> (i32, String) {
    let words: Vec<_> = line.split(' ').collect();
    let mut command = node.pintle(&words);
    command.current_dir(node.path("")).stdin(Stdio::null());
    command.env("KUBECONFIG", node.path("kubeconfig"));
    let files = ["script.out", "script.err"].map(|name| node.path(name));
    let [stdout, stderr] = files.each_ref().map(|path| File::create(path).unwrap());
    let mut child = command.stdout(stdout).stderr(stderr).spawn().unwrap();
    // After a timeout, the process ends with its machine.
    let ended = Wait::default().until(line, || child.try_wait().unwrap().is_some());
    ended.unwrap();
    let code = child.wait().unwrap().code().expect(line);
    let [stdout, stderr] = files.map(|path| fs::read_to_string(path).unwrap());
    if line.ends_with("-o json") {
        for document in serde_json::Deserializer::from_str(&stdout).into_iter::<Value>() {
            surface.output(&words, &document.expect(line));
        }
    }
    (code, stdout + &stderr)
}

//! Manifests, the directory, the merged state and the decisions about mirror pods.

use std::path::Path;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use pintle_kube_codec::Codec;
use pintle_proto::node::{Change, Delta, Resource};
use pintle_view::ClusterState;
use pintle_view::static_pod::{FILE, HASH, MIRROR, SEEN, SOURCE, is_mirror, is_static};
use serde_json::{Value, json};

use super::directory::{Directory, Scan};
use super::manifest;
use super::mirror::{Step, step};
use crate::pod::machine::Machine;
use crate::pod::record::Record;

const WEB: &str = "\
apiVersion: v1
kind: Pod
metadata:
  name: web
spec:
  containers:
  - name: web
    image: nginx:1.27
";
const KEY: &str = "default/web-n1";
const NOW: Timestamp = Timestamp::UNIX_EPOCH;

fn parse(bytes: impl AsRef<[u8]>) -> Result<Pod, String> {
    manifest::parse(bytes.as_ref(), "/m/web.yaml", "n1", NOW).map_err(|it| it.to_string())
}

#[test]
fn a_manifest_becomes_the_kubelets_pod() {
    let exported = "  name: web\n  uid: other\n  resourceVersion: '7'\n  finalizers: [a/b]\n";
    let critical = "  priorityClassName: system-node-critical\nstatus: {phase: Failed}\n";
    let pod = parse(WEB.replacen("  name: web\n", exported, 1) + critical).unwrap();
    assert!(is_static(&pod) && !is_mirror(&pod));
    let (pod, uid) = (pod.to_json_value().unwrap(), pod.metadata.uid.unwrap());
    assert_eq!(uid.len(), 32);
    let annotations =
        json!({SOURCE: "file", HASH: uid, SEEN: "1970-01-01T00:00:00Z", FILE: "/m/web.yaml"});
    assert_eq!(
        pod["metadata"],
        json!({"name": "web-n1", "namespace": "default", "uid": uid, "annotations": annotations})
    );
    assert_eq!(pod.get("status"), None);
    let fields =
        ["nodeName", "restartPolicy", "priority", "tolerations"].map(|it| &pod["spec"][it]);
    let tolerations = json!([{"operator": "Exists", "effect": "NoExecute"}]);
    assert_eq!(
        json!(fields),
        json!(["n1", "Always", 2_000_001_000, tolerations])
    );
}

#[test]
fn notation_does_not_change_the_pod() {
    let expected = parse(WEB).unwrap();
    // An upgrade that changed this would restart every static pod.
    assert_eq!(
        expected.metadata.uid.as_deref(),
        Some("56d46fdf8b4ab024c3a83ce52aec5569")
    );
    let json = "{\n\t\"kind\": \"Pod\", \"apiVersion\": \"v1\", \"metadata\": {\"name\": \"web\"},\r\n\t\
        \"spec\": {\"containers\": [{\"name\": \"web\", \"image\": \"nginx:1.27\"}]}}";
    for text in [
        WEB.replace('\n', "\r\n"),
        WEB.replace('\n', "  \n\n"),
        WEB.trim_end().to_owned(),
        format!("# Caf\u{e9}\n---\n{WEB}---\n"),
        json.to_owned(),
    ] {
        let marked = format!("\u{feff}{text}");
        let utf16 = |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect();
        let encodings: [Vec<u8>; 4] = [
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
            marked.clone().into(),
            text.clone().into(),
        ];
        for bytes in encodings {
            assert_eq!(parse(bytes).as_ref(), Ok(&expected), "{text:?}");
        }
    }
    let other = parse(WEB.replace("1.27", "1.28")).unwrap();
    assert_ne!(other.metadata.uid, expected.metadata.uid);
    let mode = "  volumes: [{name: v, downwardAPI: {defaultMode: 0644}}]\n";
    let pod = parse(format!("{WEB}{mode}"))
        .unwrap()
        .to_json_value()
        .unwrap();
    assert_eq!(pod["spec"]["volumes"][0]["downwardAPI"]["defaultMode"], 420);
}

#[test]
fn bad_manifests_are_refused_with_the_reason() {
    let with = |line: &str| format!("{WEB}{line}\n");
    let token = "  volumes: [{name: v, projected: {sources: [{serviceAccountToken: {path: t}}]}}]";
    for (text, expected) in [
        (
            String::new(),
            "expected one object with apiVersion v1 and kind Pod",
        ),
        ("- a".to_owned(), "kind Pod"),
        (WEB.replace("Pod", "Deployment"), "kind Pod"),
        (format!("{WEB}---\n{WEB}"), "expected one object"),
        (with("    args: [a"), "invalid YAML or JSON: "),
        (with("    image: other"), "duplicate"),
        (
            with("    comand: [a]"),
            "unknown field \"spec.containers[0].comand\"",
        ),
        (with("  hostNetwork: 1"), "cannot unmarshal number"),
        (
            with("  restartPolicy: Often"),
            "spec.restartPolicy: Unsupported value",
        ),
        (
            with("  schedulingGates: [{name: a}]"),
            "cannot be set in a static pod",
        ),
        (
            WEB.replacen("name: web", "name: Web", 1),
            "metadata.name: Invalid value",
        ),
        (
            WEB.replacen("name: web", "generateName: web", 1),
            "metadata.name: Required",
        ),
        (
            with("  serviceAccount: a"),
            "static pods may not reference serviceaccounts",
        ),
        (
            with("    envFrom: [{secretRef: {name: a}}]"),
            "may not reference secrets",
        ),
        (
            with("  volumes: [{name: v, configMap: {name: a}}]"),
            "may not reference configmaps",
        ),
        (with(token), "serviceaccounts (via projected volumes)"),
    ] {
        let error = parse(&text).unwrap_err();
        assert!(error.contains(expected), "{text}: {error}");
    }
    assert!(parse(b"# \xe9\n").unwrap_err().contains("expected UTF-8"));
    // A file that is read while it is written.
    for length in 0..WEB.len() {
        assert!(parse(&WEB[..length]).is_err() || length > WEB.find("nginx").unwrap());
    }
}

fn image(scan: &Scan) -> Option<&str> {
    scan.pods.get(KEY)?.spec.as_ref()?.containers[0]
        .image
        .as_deref()
}

async fn until(directory: &mut Directory, is_expected: impl Fn(&Scan) -> bool) -> Scan {
    loop {
        directory.changed().await;
        let scan = directory.scan(NOW);
        if is_expected(&scan) {
            return scan;
        }
    }
}

fn open(root: &Path) -> Directory {
    Directory::open(
        root.join("etc/manifests"),
        "n1".to_owned(),
        &root.join("pods"),
    )
}

#[tokio::test]
async fn the_directory_and_linked_files_are_watched() {
    let root = tempfile::tempdir().unwrap();
    let (path, target) = (root.path().join("etc/manifests"), root.path().join("web"));
    let mut directory = open(root.path());
    assert!(directory.scan(NOW).problems.is_empty());
    std::fs::create_dir_all(&path).unwrap();
    std::fs::write(&target, WEB).unwrap();
    std::os::unix::fs::symlink(&target, path.join("web.yaml")).unwrap();
    until(&mut directory, |it| image(it) == Some("nginx:1.27")).await;
    std::fs::write(&target, WEB.replace("1.27", "1.28")).unwrap();
    until(&mut directory, |it| image(it) == Some("nginx:1.28")).await;
    std::fs::remove_dir_all(&path).unwrap();
    until(&mut directory, |it| it.pods.is_empty()).await;
}

#[tokio::test]
async fn a_bad_or_second_file_does_not_stop_a_pod_even_after_a_restart() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("etc/manifests");
    std::fs::create_dir_all(&path).unwrap();
    let write = |name: &str, text: &str| std::fs::write(path.join(name), text).unwrap();
    write("web.yaml", WEB);
    let pod = open(root.path()).scan(NOW).pods[KEY].clone();
    let uid = pod.metadata.uid.as_ref().unwrap();
    let mut record = Record::open(root.path().join("pods").join(uid));
    record
        .keep(&pod, Machine::new(pod.clone(), NOW).facts())
        .unwrap();

    write("web.yaml", "kind: [");
    for name in ["a.yaml", ".hidden", "web.yaml~", "web.yaml.bak"] {
        write(name, &WEB.replace("1.27", "1.28"));
    }
    write("huge", &"#".repeat(4 << 20));
    nix::unistd::mkfifo(&path.join("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    let mut directory = open(root.path());
    let scan = directory.scan(NOW);
    assert_eq!(scan.pods[KEY], pod);
    let expected = [
        "/huge: invalid manifest: expected at most 3145728 bytes",
        "/pipe: invalid manifest: expected a regular file",
        "/web.yaml: invalid YAML or JSON: ",
        "/a.yaml: pod default/web-n1 is already declared by ",
    ];
    assert_eq!(scan.problems.len(), expected.len(), "{:?}", scan.problems);
    for (problem, expected) in scan.problems.iter().zip(expected) {
        assert!(problem.contains(expected), "{problem}");
    }
    std::fs::remove_file(path.join("web.yaml")).unwrap();
    assert_eq!(image(&directory.scan(NOW)), Some("nginx:1.28"));
}

/// A pod of the API under the static pod's name.
fn stored(mirror_of: Option<&str>, status: Value) -> Pod {
    let mut pod = json!({"metadata": {"uid": "stored", "resourceVersion": "5", "annotations": {SOURCE: "file"}}});
    pod["status"] = status;
    if let Some(uid) = mirror_of {
        pod["metadata"]["annotations"][MIRROR] = uid.into();
    }
    Pod::from_json_value(&pod).unwrap()
}

fn delta(pod: &Pod) -> Delta {
    let change = Change {
        resource: Resource::Pod.into(),
        key: KEY.to_owned(),
        object: pod.to_json().unwrap().into(),
        ..Change::default()
    };
    Delta {
        revision: 5,
        snapshot: true,
        changes: vec![change],
        ..Delta::default()
    }
}

#[test]
fn the_node_runs_the_static_pod_and_never_its_mirror() {
    let gated = format!("{WEB}  readinessGates: [{{conditionType: a/b}}]\n");
    let own = Arc::new(parse(gated).unwrap());
    let gate = json!({"conditions": [{"type": "a/b", "status": "True"}]});
    let mirror = stored(own.metadata.uid.as_deref(), gate);
    assert!(!is_static(&mirror));
    let state = ClusterState::new();
    state.recall(&delta(&mirror));
    assert!(state.pods().is_empty() && state.static_pods().is_empty());
    let reader = ClusterState::new();
    reader.recall(&delta(&mirror));
    reader.infer_static_pods();
    assert_eq!(reader.pod(KEY).unwrap().metadata.uid, own.metadata.uid);

    let pods = std::collections::BTreeMap::from([(KEY.to_owned(), own.clone())]);
    state.set_static_pods(pods.clone());
    let status = PodStatus {
        pod_ip: Some("10.244.0.9".to_owned()),
        ..PodStatus::default()
    };
    state.set_static_status(&own, status);
    state.set_static_pods(pods);
    let run = state.pod(KEY).unwrap().to_json_value().unwrap();
    assert_eq!(run["metadata"]["uid"], json!(own.metadata.uid));
    assert_eq!(run["status"]["podIP"], "10.244.0.9");
    assert_eq!(run["status"]["conditions"][0]["type"], "a/b");
    assert_eq!(state.snapshot(), delta(&mirror));

    let ordinary = stored(None, json!({}));
    assert!(state.apply(&delta(&ordinary)));
    assert!(is_static(&state.pod(KEY).unwrap()));
    state.set_static_pods(std::collections::BTreeMap::new());
    assert_eq!(state.pods(), [Arc::new(ordinary)]);
    assert!(state.static_pods().is_empty());
}

#[test]
fn a_mirror_is_replaced_unless_it_is_a_live_copy() {
    let mut own = parse(WEB).unwrap();
    own.status = Some(PodStatus::default());
    let uid = own.metadata.uid.clone().unwrap();
    let create = Some(Step::Create(uid.clone()));
    let delete = Some(Step::Delete("stored".to_owned()));
    let mut mirror = stored(Some(&uid), json!({}));
    assert_eq!(step(Some(&own), None), create);
    assert_eq!(step(Some(&own), Some(&mirror)), None);
    assert_eq!(step(None, Some(&mirror)), delete);
    assert_eq!(
        step(Some(&own), Some(&stored(Some("old"), json!({})))),
        delete
    );
    assert_eq!(step(Some(&own), Some(&stored(None, json!({})))), delete);
    let failed = stored(Some(&uid), json!({"phase": "Failed"}));
    assert_eq!(step(Some(&own), Some(&failed)), delete);
    own.status.clone_from(&failed.status);
    assert_eq!(step(Some(&own), Some(&failed)), None);
    mirror.metadata.deletion_timestamp = Some(pintle_view::Clock::system().time());
    assert_eq!(step(Some(&own), Some(&mirror)), delete);
}

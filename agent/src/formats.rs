//! `v1/` holds the files that Pintle 0.1.0 wrote for one running pod, with only the machine and
//! boot IDs zeroed. Never regenerate them: they stand for the nodes that users upgrade.

use std::fs;
use std::path::{Path, PathBuf};

use pintle_shim::protocol::{SANDBOX_FILE, Sandbox, SandboxState};
use pintle_view::checkpoint;
use pintle_view::formats::check;

use crate::pod::record as pod_record;

fn v1(path: &str) -> PathBuf {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/src/formats/v1")).join(path)
}

fn write_sandbox(run_dir: &Path, uid: &str, content: &[u8]) {
    let dir = run_dir.join("pods").join(uid);
    fs::create_dir_all(&dir).unwrap();
    fs::write(dir.join(SANDBOX_FILE), content).unwrap();
}

#[test]
fn version_1_shim_state_opens() {
    let bytes = fs::read(v1("shim/sandbox.json")).unwrap();
    let dir = tempfile::tempdir().unwrap();
    write_sandbox(dir.path(), "a", &bytes);
    check(dir.path(), dir.path()).unwrap();
    let sandbox: Sandbox = serde_json::from_slice(&bytes).unwrap();
    assert_eq!((sandbox.format, sandbox.spec.name.as_str()), (1, "web"));

    let bytes = fs::read(v1("shim/state.json")).unwrap();
    let state: SandboxState = serde_json::from_slice(&bytes).unwrap();
    assert_eq!(state.pod_uid, sandbox.spec.id);
    assert_eq!(state.revision, None);
    let exit_code = |name: &str| {
        let container = state.containers.values().find(|it| it.name == name);
        container.unwrap().exit.as_ref().map(|exit| exit.code)
    };
    assert_eq!((exit_code("init"), exit_code("main")), (Some(0), None));
}

#[test]
fn version_1_pod_record_opens() {
    let (pod, facts) = pod_record::read(&v1("record"));
    assert_eq!(pod.unwrap().metadata.name.unwrap(), "web");
    let facts = facts.unwrap();
    assert_eq!(facts.ips[0].to_string(), "10.244.0.2");
    assert!(facts.containers[0].exited().is_some());
    assert!(facts.containers[1].running().unwrap().ready);
}

#[test]
fn version_1_checkpoint_opens() {
    let state = checkpoint::read(&v1("checkpoint.bin")).unwrap();
    let (recorded, _) = pod_record::read(&v1("record"));
    let pod = state.pod("default/web").unwrap();
    assert_eq!(pod.metadata.uid, recorded.unwrap().metadata.uid);
    assert_eq!(state.services("default").len(), 1);
}

#[test]
fn a_newer_shim_is_refused_but_a_torn_file_is_not() {
    let dir = tempfile::tempdir().unwrap();
    write_sandbox(dir.path(), "torn", br#"{"format":1,"sp"#);
    fs::create_dir(dir.path().join("pods/empty")).unwrap();
    check(dir.path(), dir.path()).unwrap();
    write_sandbox(dir.path(), "newer", br#"{"format":2,"spec":["changed"]}"#);
    let error = check(dir.path(), dir.path()).unwrap_err().to_string();
    assert!(error.contains("shim format version 2 in"), "{error}");
}

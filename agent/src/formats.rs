//! The samples of the state that an agent leaves of one running pod, `web`.

use std::fs;
use std::path::Path;

use pintle_kube_codec::Codec as _;
use pintle_shim::protocol::{SANDBOX_FILE, Sandbox, SandboxState};
use pintle_util::formats::{CHECKPOINT, POD_RECORDS, SHIM};
use pintle_view::ClusterState;
use pintle_view::checkpoint::{self, Checkpoint};
use pintle_view::formats::check;

use crate::pod::machine::Facts;
use crate::pod::record as pod_record;

fn write_sandbox(run_dir: &Path, uid: &str, content: &[u8]) {
    let dir = run_dir.join("pods").join(uid);
    fs::create_dir_all(&dir).unwrap();
    fs::write(dir.join(SANDBOX_FILE), content).unwrap();
}

#[test]
fn samples_of_a_sandbox() {
    let (dir, samples) = (
        tempfile::tempdir().unwrap(),
        pintle_samples::of(SHIM, "sandbox.json"),
    );
    for (json, sandbox) in samples.read().iter().zip(samples.decode::<Sandbox>()) {
        write_sandbox(dir.path(), "a", json);
        check(dir.path(), dir.path()).unwrap();
        assert_eq!((sandbox.format, sandbox.spec.name.as_str()), (1, "web"));
    }
}

#[test]
fn samples_of_the_shim_state() {
    let samples = pintle_samples::of(SHIM, "state.json");
    let all = samples.decode::<SandboxState>();
    assert_eq!(all[0].revision, None);
    for state in all {
        let exit_code = |name: &str| {
            let container = state.containers.values().find(|it| it.name == name);
            container.unwrap().exit.as_ref().map(|exit| exit.code)
        };
        assert_eq!((exit_code("init"), exit_code("main")), (Some(0), None));
    }
}

#[test]
fn samples_of_a_pod_record() {
    let pods = pintle_samples::of(POD_RECORDS, "pod.json");
    let states = pintle_samples::of(POD_RECORDS, "state.json").omitting(&[
        "PodCondition",
        "ResourceRequirements",
        "actual",
        "disruption",
        "must_restart",
        "pending",
        "pod",
        "progress",
    ]);
    let (dir, mut written) = (tempfile::tempdir().unwrap(), Vec::new());
    for json in pods.read() {
        fs::write(dir.path().join("pod.json"), json).unwrap();
        let pod = pod_record::read(dir.path()).0.unwrap();
        assert_eq!(pod.metadata.name.as_deref(), Some("web"));
        written = pod.to_json().unwrap();
    }
    pods.assert_written_json(&written);
    for facts in states.decode::<Facts>() {
        assert_eq!(facts.ips[0].to_string(), "10.244.0.2");
        assert!(facts.containers[0].exited().is_some());
        assert!(facts.containers[1].running().unwrap().ready);
    }
}

#[test]
fn samples_of_the_checkpoint() {
    let samples = pintle_samples::of(CHECKPOINT, "bin");
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(checkpoint::FILE);
    for sample in samples.read() {
        fs::write(&path, sample).unwrap();
        let read = checkpoint::read(&path).unwrap();
        assert!(read.pod("default/web").is_some());
        assert_eq!(read.services("default").len(), 1);
        let state = ClusterState::new();
        let mut log = Checkpoint::open(path.clone(), dir.path().join("key"), &state).unwrap();
        log.compact(&state).unwrap();
    }
    samples.assert_written(&fs::read(&path).unwrap());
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

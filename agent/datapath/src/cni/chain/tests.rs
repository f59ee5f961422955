//! Chains of plugins that write down what they are asked.

use std::fs;
use std::io::Write;
use std::process::{Command, Stdio};

use super::*;
use crate::cni::exec::CallFailure;

const PATIENCE: Duration = Duration::from_secs(30);

/// Folders with plugins `first` and `second`, and what they were asked.
struct Plugins(tempfile::TempDir);

impl Plugins {
    fn new() -> Self {
        let plugins = Self(tempfile::tempdir().unwrap());
        for name in ["first", "second"] {
            plugins.put(
                name,
                &format!(r#"[ $CNI_COMMAND != ADD ] || echo '{{"by": "{name}"}}'"#),
            );
        }
        plugins
    }

    fn put(&self, name: &str, work: &str) {
        let path = self.0.path().join(name);
        let log = self.0.path().join("log");
        let script = format!(
            "#!/bin/sh\necho \"$CNI_COMMAND {name} $CNI_CONTAINERID $CNI_IFNAME $CNI_NETNS $(cat)\" >> {}\n{work}\n",
            log.display()
        );
        // Written by a process without children: a program cannot be run while anybody has it open for
        // writing, and what other threads start has all that is open here for a moment.
        let mut install = Command::new("install");
        install.args(["-m", "755", "/dev/stdin"]).arg(path);
        let mut install = install.stdin(Stdio::piped()).spawn().unwrap();
        let written = install.stdin.take().unwrap().write_all(script.as_bytes());
        written.unwrap();
        assert!(install.wait().unwrap().success());
    }

    fn asked(&self) -> Vec<(String, Value)> {
        let log = fs::read_to_string(self.0.path().join("log")).unwrap_or_default();
        let _none = fs::remove_file(self.0.path().join("log"));
        let parts = log
            .lines()
            .map(|line| line.split_at(line.find('{').unwrap()));
        parts
            .map(|(words, request)| {
                (
                    words.trim().to_owned(),
                    serde_json::from_str(request).unwrap(),
                )
            })
            .collect()
    }

    fn joined(&self, version: &str) -> Joined {
        let network = json!({
            "cniVersion": version,
            "name": "net",
            "plugins": [
                {"type": "first", "own": 1},
                {"type": "second", "capabilities": {"mac": true, "ips": true}},
            ],
        });
        let told = json!({"mac": "0a:00:00:00:00:01", "portMappings": []});
        Joined {
            network: NetworkList::parse(&network).unwrap(),
            folders: vec!["/nowhere".into(), self.0.path().to_owned()],
            container: "c1".to_owned(),
            interface: "eth0".to_owned(),
            arguments: String::new(),
            capabilities: told.as_object().unwrap().clone(),
            result: None,
        }
    }
}

#[tokio::test]
async fn plugins_are_called_as_the_specification_says() {
    let plugins = Plugins::new();
    let mut joined = plugins.joined("1.1.0");
    let netns = Path::new("/ns");
    let result = joined.add(netns, PATIENCE).await.unwrap();
    assert_eq!(result, json!({"by": "second"}));
    joined.result = Some(result.clone());
    let first = json!({"type": "first", "own": 1, "name": "net", "cniVersion": "1.1.0"});
    let second = |previous: &Value| {
        json!({
            "type": "second", "name": "net", "cniVersion": "1.1.0", "prevResult": previous,
            "runtimeConfig": {"mac": "0a:00:00:00:00:01"},
        })
    };
    let expected = [
        ("ADD first c1 eth0 /ns".to_owned(), first.clone()),
        (
            "ADD second c1 eth0 /ns".to_owned(),
            second(&json!({"by": "first"})),
        ),
    ];
    assert_eq!(plugins.asked(), expected);

    joined.check(netns, PATIENCE).await.unwrap();
    joined.del(None, PATIENCE).await.unwrap();
    let asked = plugins.asked();
    let words: Vec<&str> = asked.iter().map(|(words, _)| words.as_str()).collect();
    let expected = [
        "CHECK first c1 eth0 /ns",
        "CHECK second c1 eth0 /ns",
        "DEL second c1 eth0",
        "DEL first c1 eth0",
    ];
    assert_eq!(words, expected);
    assert!(
        asked
            .iter()
            .all(|(_, request)| request["prevResult"] == result)
    );

    status(&joined.network, &joined.folders, PATIENCE)
        .await
        .unwrap();
    let valid = [("c1".to_owned(), "eth0".to_owned())];
    collect(&joined.network, &joined.folders, &valid, PATIENCE)
        .await
        .unwrap();
    let asked = plugins.asked();
    assert_eq!(asked.len(), 4);
    let valid = json!([{"containerID": "c1", "ifname": "eth0"}]);
    assert_eq!(asked[3].1["cni.dev/valid-attachments"], valid);

    // Operations that a version does not have are not called.
    let old = plugins.joined("0.3.1");
    old.check(netns, PATIENCE).await.unwrap();
    status(&old.network, &old.folders, PATIENCE).await.unwrap();
    collect(&old.network, &old.folders, &[], PATIENCE)
        .await
        .unwrap();
    assert_eq!(plugins.asked(), []);
}

#[tokio::test]
async fn errors_name_the_plugin_and_what_it_says() {
    let plugins = Plugins::new();
    let joined = plugins.joined("1.0.0");
    let add = async || {
        joined
            .add(Path::new("/ns"), PATIENCE)
            .await
            .unwrap_err()
            .to_string()
    };
    plugins.put(
        "first",
        r#"echo '{"code": 11, "msg": "no room", "details": "try later"}'; exit 1"#,
    );
    assert_eq!(
        add().await,
        r#"plugin type="first" failed (add): no room: try later"#
    );
    plugins.put("first", "echo oops >&2; exit 3");
    let said = add().await;
    assert!(said.contains("exit status: 3: oops"), "{said}");
    plugins.put("first", "echo '{'");
    let said = add().await;
    assert!(said.contains("invalid JSON output"), "{said}");
    fs::remove_file(plugins.0.path().join("first")).unwrap();
    let said = add().await;
    assert!(said.contains("not found in /nowhere, "), "{said}");
    assert_eq!(joined.check_plugins().unwrap_err().to_string(), said);
}

#[tokio::test]
async fn a_plugin_that_hangs_is_ended_with_all_that_it_started() {
    let plugins = Plugins::new();
    let pid = plugins.0.path().join("pid");
    plugins.put(
        "first",
        &format!(
            "sleep 1000 & echo $! > {0}.new; mv {0}.new {0}; wait",
            pid.display()
        ),
    );
    let joined = plugins.joined("1.0.0");
    let mut patience = Duration::from_millis(200);
    let started = loop {
        let error = joined.add(Path::new("/ns"), patience).await.unwrap_err();
        assert!(matches!(error.reason, CallFailure::Late(_)), "{error}");
        if let Ok(pid) = fs::read_to_string(&pid) {
            break pid;
        }
        // A machine that is slower still.
        patience *= 2;
    };
    let state = format!("/proc/{}/stat", started.trim());
    // Until somebody has heard of its end it is a zombie.
    let runs = || fs::read_to_string(&state).is_ok_and(|state| !state.contains(") Z "));
    pintle_wait::until(|| !runs()).await;
}

#[tokio::test]
async fn a_slow_plugin_gets_longer_at_each_retry() {
    let plugins = Plugins::new();
    plugins.put("first", "sleep 1000");
    let mut joined = plugins.joined("1.0.0");
    joined.container = "slow".to_owned();
    for expected in [20, 40, 80] {
        let added = joined
            .add(Path::new("/ns"), Duration::from_millis(20))
            .await;
        let error = added.unwrap_err().reason.to_string();
        assert_eq!(error, format!("timed out after {expected}ms"));
    }
}

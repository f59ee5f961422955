//! Spec files in, container specs out.

use pintle_shim::spec::{Device, DeviceKind, DeviceNode, Hook, HookStage, Mount};
use serde_json::{Value, json};

use super::*;

/// Writes files below the directories `etc` and `run`, and injects devices into a container of user 1000.
async fn inject(
    files: &[(&str, &str)],
    names: &[&str],
    annotation: &str,
) -> Result<ContainerSpec, String> {
    let root = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = root.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }
    let cdi = Cdi::new(vec![root.path().join("etc"), root.path().join("run")]);
    let mut spec = ContainerSpec::default();
    spec.env.extend(["AB=pod".into(), "A=pod".into()]);
    spec.user.user = Some("1000".to_owned());
    spec.mounts.push(Mount {
        target: "/lib/gpu/".into(),
        ..Mount::default()
    });
    let before = spec.clone();
    let names: Vec<String> = names.iter().map(|it| (*it).to_owned()).collect();
    let key = if annotation.is_empty() {
        "other"
    } else {
        "cdi.k8s.io/gpu"
    };
    let annotations = BTreeMap::from([(key.to_owned(), annotation.to_owned())]);
    match cdi.inject(&names, &annotations, &mut spec).await {
        Ok(()) => Ok(spec),
        Err(error) => {
            assert_eq!(spec, before);
            Err(error.to_string().replace(root.path().to_str().unwrap(), ""))
        }
    }
}

/// A spec with the device `a.io/gpu=0`.
fn with_edits(edits: &Value) -> String {
    let devices = json!([{"name": "0", "containerEdits": edits}]);
    json!({"cdiVersion": "1.1.0", "kind": "a.io/gpu", "devices": devices}).to_string()
}

const GPUS: &str = "---
cdiVersion: 0.7.0
kind: a.io/gpu
annotations: {generator: test}
devices:
- name: 0
  containerEdits:
    env: [A=first]
    deviceNodes:
    - {path: /dev/gpu0, hostPath: /dev/zero, permissions: r, fileMode: 8624}
- name: '1:0'
  containerEdits:
    hooks: null
    deviceNodes:
    - {path: /dev/absent, type: b, major: 240, minor: 1, uid: 0, gid: 44, fileMode: 0640, permissions: none}
containerEdits:
  env: [A=common]
  additionalGids: [0, 44, 44]
  mounts:
  - {hostPath: /opt/gpu, containerPath: /lib/gpu, options: [ro, nosuid, rbind]}
  - {hostPath: tmpfs, containerPath: /scratch, type: tmpfs}
  hooks:
  - {hookName: createContainer, path: /bin/hook, args: [hook, 1], env: [DEBUG=false], timeout: 5}
";

#[tokio::test]
async fn common_edits_apply_once_and_before_those_of_a_device() {
    let device = |source: &str, target: &str, kind, major, minor| Device {
        source: source.into(),
        target: target.into(),
        node: Some(DeviceNode { kind, major, minor }),
        ..Device::default()
    };
    let devices = [
        Device {
            mode: Some(0o660),
            uid: Some(1000),
            permissions: Some("r".to_owned()),
            ..device("/dev/zero", "/dev/gpu0", DeviceKind::Char, 1, 5)
        },
        Device {
            mode: Some(0o640),
            uid: Some(0),
            gid: Some(44),
            permissions: Some(String::new()),
            ..device("/dev/absent", "/dev/absent", DeviceKind::Block, 240, 1)
        },
    ];
    let hooks = [Hook {
        stage: HookStage::CreateContainer,
        path: "/bin/hook".into(),
        args: vec!["hook".to_owned(), "1".to_owned()],
        env: vec!["DEBUG=false".to_owned()],
        timeout_seconds: Some(5),
    }];
    for text in [
        GPUS.to_owned(),
        format!("\u{feff}{}", GPUS.replace('\n', "\r\n")),
    ] {
        let files = [("etc/a.yaml", text.as_str())];
        let spec = inject(&files, &["a.io/gpu=0"], "a.io/gpu=1:0,a.io/gpu=0")
            .await
            .unwrap();
        assert_eq!(spec.env, ["AB=pod", "A=first"]);
        assert_eq!(spec.user.supplementary_groups, [44]);
        assert_eq!(spec.devices, devices);
        assert_eq!(spec.hooks, hooks);
        let [library, scratch] = &spec.mounts[..] else {
            panic!("{:?}", spec.mounts)
        };
        assert_eq!(library.source, Path::new("/opt/gpu"));
        assert_eq!(library.options, ["ro", "nosuid", "rbind"]);
        assert_eq!(
            [library, scratch].map(|it| it.fs_type.as_deref()),
            [None, Some("tmpfs")]
        );
    }
}

#[tokio::test]
async fn the_later_directory_wins_and_a_conflict_in_one_is_refused() {
    let [old, new] = ["A=old", "A=new"].map(|it| with_edits(&json!({"env": [it]})));
    let new = format!("\u{feff}{}", new.replace(",\"", ",\r\n\t\""));
    let files = [
        ("etc/a.json", old.as_str()),
        ("etc/b.yaml", &old),
        ("run/a.json", &new),
        ("run/a.json.bak", &old),
        ("run/broken.json", "{"),
    ];
    let spec = inject(&files, &["a.io/gpu=0"], "").await.unwrap();
    assert_eq!(spec.env, ["AB=pod", "A=new"]);
    assert_eq!(
        inject(&files[..2], &["a.io/gpu=0"], "").await.unwrap_err(),
        "conflicting CDI device a.io/gpu=0 (specs /etc/a.json, /etc/b.yaml)"
    );
    assert_eq!(
        inject(&files[..1], &["a.io/gpu=0", "a.io/gpu=1"], "a.io/nic=0")
            .await
            .unwrap_err(),
        "unresolvable CDI devices a.io/gpu=1, a.io/nic=0"
    );
    for name in [
        "",
        "gpu",
        "a.io/gpu",
        "a.io/gpu=",
        "1.io/gpu=0",
        "a.io/gpu=a/b",
    ] {
        let error = inject(&files, &[name], "").await.unwrap_err();
        assert!(error.starts_with("invalid CDI device name"), "{error}");
    }
}

#[tokio::test]
async fn what_cannot_be_applied_is_refused_with_a_reason() {
    let node = |node: Value| json!({"deviceNodes": [node]});
    let cases = [
        (
            json!({"intelRdt": {"closID": "a"}}),
            "intelRdt is not supported",
        ),
        (
            json!({"netDevices": [{"name": "a"}]}),
            "netDevices are not supported",
        ),
        (
            json!({"future": 1}),
            "failed to load /etc/a.json: unknown field `future`",
        ),
        (json!({"env": ["=a"]}), "invalid environment variable"),
        (
            json!({"hooks": [{"hookName": "soon", "path": "/a"}]}),
            "invalid hookName",
        ),
        (
            json!({"hooks": [{"hookName": "poststop", "path": "a"}]}),
            "invalid hook path",
        ),
        (
            json!({"mounts": [{"hostPath": "", "containerPath": "/a"}]}),
            "invalid hostPath",
        ),
        (
            node(json!({"path": "/dev/absent"})),
            "failed to use host device /dev/absent",
        ),
        (node(json!({"path": "/dev"})), "not a device node"),
        (
            node(json!({"path": "/dev/null", "type": "b"})),
            "its type is not b",
        ),
        (
            node(json!({"path": "/dev/null", "permissions": "x"})),
            "invalid device permissions",
        ),
    ];
    let cases = cases.map(|(edits, reason)| (with_edits(&edits), reason));
    let version = (GPUS.replace("0.7.0", "2.0.0"), "invalid cdiVersion");
    let duplicate = (GPUS.replace("1:0", "0"), "duplicate device");
    for (text, reason) in cases.into_iter().chain([version, duplicate]) {
        let files = [("etc/a.json", text.as_str())];
        let error = inject(&files, &["a.io/gpu=0"], "").await.unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
}

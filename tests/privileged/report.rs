//! `pintle report` on a server and a worker that hold secrets of every kind, while they run, hang and are down.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use nix::sys::signal::{Signal, kill};
use serde_json::{Value, json};

use crate::harness::node::{Node, run, text};

/// What workloads hold or print. Only the filters at the source keep these out.
const WORKLOAD: [&str; 4] = [
    "marker-secret-data",
    "marker-app-log",
    "marker-probe-output",
    "marker-probe-command",
];
/// The credentials in the settings and the environment.
const SETTINGS: [&str; 6] = [
    "marker-registry-inline",
    "marker-registry-file",
    "marker-s3-key-id",
    "marker-s3-key",
    "marker-proxy",
    "marker-datastore-key",
];

/// Writes a report and unpacks it. No file may have a secret, in plain text or anywhere in a base64 text.
fn report(node: &Node, name: &str, flags: &[&str], secrets: &[String]) -> BTreeMap<String, String> {
    let path = node.path(name);
    run(node.pintle(&["report"]).arg(&path).args(flags));
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(File::open(path).unwrap()));
    let mut files = BTreeMap::new();
    for entry in archive.entries().unwrap() {
        let (mut entry, mut contents) = (entry.unwrap(), String::new());
        entry.read_to_string(&mut contents).unwrap();
        let name = text(
            entry
                .path()
                .unwrap()
                .file_name()
                .unwrap()
                .as_encoded_bytes(),
        );
        for secret in secrets {
            assert!(!contents.contains(secret.as_str()), "{name} has {secret}");
            for skipped in 0..3 {
                let rest = &secret.as_bytes()[skipped..];
                let encoded = STANDARD.encode(&rest[..rest.len() / 3 * 3]);
                assert!(
                    !contents.contains(&encoded),
                    "{name} has {secret} in base64"
                );
            }
        }
        files.insert(name, contents);
    }
    files
}

fn assert_has(files: &BTreeMap<String, String>, expected: &[(&str, &str)]) {
    for (name, part) in expected {
        let found = files.get(*name);
        let missing = &files["missing.txt"];
        assert!(
            found.is_some_and(|it| it.contains(part)),
            "{name} lacks {part}: {found:?}\n{missing}"
        );
    }
}

fn pod(name: &str, script: &str, probe: &Value) -> Value {
    let secret = json!({"secretKeyRef": {"name": "login", "key": "key"}});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 0,
        "containers": [{
            "name": "c", "image": "busybox:1.36", "command": ["sh", "-c", script],
            "env": [{"name": "KEY", "valueFrom": secret}],
            "terminationMessagePolicy": "FallbackToLogsOnError",
            "readinessProbe": probe,
        }],
    }})
}

#[test]
fn a_report_has_no_secret_and_lists_what_is_missing() {
    let Some(mut server) = Node::prepare("") else {
        return;
    };
    let keys = [rand::random::<[u8; 32]>(), rand::random()].map(|it| STANDARD.encode(it));
    let [inline, in_file, key_id, s3_key, proxy, datastore_key] = SETTINGS;
    let file = |name: &str, contents: &str| {
        let path = server.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, contents).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        path.display().to_string()
    };
    let registries = format!(
        "registries:\n  a.example: {{username: me, password: {inline}}}\n  b.example: {{username: me, passwordFile: {}}}\n",
        file("registry", in_file)
    );
    let config = format!(
        "{registries}bind: 198.18.0.1\nsecretsKeyFile: {}\nbackup:\n  destination: s3://bucket/a\n  interval: 0s\n  keyFile: {}\n  \
         s3: {{endpoint: 'http://127.0.0.1:9', credentialsFile: {}}}\n",
        file("secrets.key", &keys[0]),
        file("backup.key", &keys[1]),
        file(
            "s3",
            &format!("AWS_ACCESS_KEY_ID={key_id}\nAWS_SECRET_ACCESS_KEY={s3_key}\n")
        ),
    );
    let with_etcd = format!(
        "{config}datastore: etcds://me:{datastore_key}@127.0.0.1:9\ndatastoreKey: {}\n",
        file("etcd.key", datastore_key)
    );
    let with_etcd = file("etcd.yaml", &with_etcd);
    server.configure(&config);
    let mut up = server.up_command();
    up.env("HTTPS_PROXY", format!("http://me:{proxy}@127.0.0.1:9"));
    up.env("NO_PROXY", "198.18.0.0/24,127.0.0.1");
    server.start_command(up);
    server.import_busybox();

    let [data, log, output, command] = WORKLOAD;
    server.kubectl(&format!(
        "create secret generic login --from-literal=key={data}"
    ));
    let probe = format!("echo marker-probe-$(echo output); false {command}");
    let probe =
        json!({"exec": {"command": ["sh", "-c", probe]}, "periodSeconds": 1, "timeoutSeconds": 10});
    let pods = [
        pod("crash", &format!("echo {log} $KEY; exit 1"), &Value::Null),
        pod("unready", "sleep 9000", &probe),
    ];
    let list = json!({"apiVersion": "v1", "kind": "List", "items": pods});
    server.apply(&list);
    let kubeconfig = server.path("kubeconfig").display().to_string();
    server.wait("`why` to print what a report must not have", |server| {
        let why = server
            .pintle(&["why", "-A", "--kubeconfig", &kubeconfig])
            .output();
        let why = text(&why.unwrap().stdout);
        [data, log, output].iter().all(|it| why.contains(it))
    });

    let created = run(&mut server.pintle(&["token", "create", "-o", "json"]));
    let created: Value = serde_json::from_str(&created).unwrap();
    let token = created["token"].as_str().unwrap();
    let admin = run(&mut server.pintle(&["kubeconfig", "-o", "json"]));
    let admin: Value = serde_json::from_str(&admin).unwrap();
    let client_key = admin["users"][0]["user"]["client-key-data"]
        .as_str()
        .unwrap();
    let pem = text(&STANDARD.decode(client_key).unwrap());
    let jwt = server.kubectl("create token default");
    let mut secrets: Vec<_> = [
        token.split('@').next().unwrap(),
        jwt.trim(),
        client_key,
        pem.lines().nth(1).unwrap(),
        &keys[0],
        &keys[1],
        inline,
        in_file,
        key_id,
        s3_key,
        proxy,
    ]
    .map(str::to_owned)
    .into();
    // No release is known to log a credential, so the test does.
    let mut own_log = File::options()
        .append(true)
        .open(server.path("log"))
        .unwrap();
    for secret in secrets.iter().chain([&pem]) {
        let encoded = STANDARD.encode(format!("me:{secret}"));
        let line = format!("2026-01-02T03:04:05.678Z  WARN planted {secret} and {encoded}\n");
        own_log.write_all(line.as_bytes()).unwrap();
    }
    secrets.extend(WORKLOAD.map(str::to_owned));
    secrets.push(datastore_key.to_owned());

    let files = report(&server, "running.tar.gz", &[], &secrets);
    assert_eq!(files["missing.txt"], "");
    assert_has(
        &files,
        &[
            ("version.txt", env!("CARGO_PKG_VERSION")),
            ("host.txt", "Linux version"),
            ("status.json", "\"name\": \"crash\""),
            ("members.json", "\"leader\": true"),
            ("machines.json", "\"node\": \"node1\""),
            ("why.txt", "container c exited with code 1"),
            ("pintle.log", "node is Ready"),
            ("pintle.log", "planted [redacted] and [redacted]"),
            ("config.json", "s3://bucket/a"),
            ("instance.json", "10.244.0.0/16"),
        ],
    );
    let mut again = server.pintle(&["report"]);
    let again = again.arg(server.path("running.tar.gz")).output().unwrap();
    assert!(!again.status.success() && text(&again.stderr).contains("already exists"));

    let mut worker = server.prepare_peer("node2", &registries);
    let join = worker.agent_command(&[
        "--join",
        created["server"].as_str().unwrap(),
        "--token",
        token,
    ]);
    worker.start_command(join);
    assert_has(
        &report(&worker, "worker.tar.gz", &[], &secrets),
        &[
            ("status.json", "\"node\": \"node2\""),
            ("config.json", "a.example"),
            ("missing.txt", "why.txt: this machine is not a server"),
        ],
    );

    kill(server.pid(), Signal::SIGSTOP).unwrap();
    let files = report(&server, "hung.tar.gz", &["--timeout", "2s"], &secrets);
    assert_has(
        &files,
        &[
            ("missing.txt", "status.json: timed out"),
            ("missing.txt", "why.txt: timed out"),
        ],
    );

    server.signal(Signal::SIGKILL);
    // Only the running process had the proxy's password.
    let log = server.log().replace(proxy, "");
    let log = log.replace(&STANDARD.encode(format!("me:{proxy}")), "");
    fs::write(server.path("data/pintle.log"), log).unwrap();
    assert_has(
        &report(&server, "down.tar.gz", &["--config", &with_etcd], &secrets),
        &[
            ("pintle.log", "node is Ready"),
            ("config.json", "etcds://[redacted]@127.0.0.1:9"),
            ("missing.txt", "status.json: "),
            ("missing.txt", "why.txt: "),
        ],
    );
}

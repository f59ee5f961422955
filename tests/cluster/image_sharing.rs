//! `imageSharing`: nodes fetch images from one another, against a registry that counts its downloads.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use pintle_agent::image::Digest;
use pintle_lab::Lan;
use serde_json::{Value, json};

use crate::ca_rotation::until_complete;
use crate::harness::node::{Node, Start as _, cluster, lan, run, target_dir, text};
use crate::joining::says;

const HOST: &str = "198.18.0.1:5000";
/// The machine's disk may be nearly full.
const CONFIG: &str =
    "registries: {'198.18.0.1:5000': {plainHttp: true}}\nimageGCHighThresholdPercent: 100\n";

/// Serves `NAME:1` for any NAME, as busybox with NAME in its environment. `private` needs the login `me:secret`.
#[derive(Default)]
struct Registry {
    blobs: Mutex<BTreeMap<String, Vec<u8>>>,
    busybox: Value,
    downloads: Mutex<BTreeMap<String, usize>>,
    is_down: AtomicBool,
}

impl Registry {
    fn start(server: &Node) -> Arc<Self> {
        let dir = server.path("busybox");
        fs::create_dir(&dir).unwrap();
        let archive = target_dir().join("images/busybox-1.36.tar");
        run(Command::new("tar")
            .arg("xf")
            .arg(archive)
            .arg("-C")
            .arg(&dir));
        let mut registry = Self::default();
        for file in fs::read_dir(dir.join("blobs/sha256")).unwrap() {
            let bytes = fs::read(file.unwrap().path()).unwrap();
            let document: Value = serde_json::from_slice(&bytes).unwrap_or_default();
            if document["layers"].is_array() {
                registry.busybox = document;
            }
            registry.add(bytes);
        }
        server.enter();
        let (listener, registry) = (TcpListener::bind(HOST).unwrap(), Arc::new(registry));
        let shared = registry.clone();
        std::thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                let registry = shared.clone();
                std::thread::spawn(move || registry.respond(&socket));
            }
        });
        registry
    }

    fn add(&self, bytes: Vec<u8>) -> String {
        let digest = Digest::of(&bytes).to_string();
        self.blobs.lock().insert(digest.clone(), bytes);
        digest
    }

    /// The digest of an image's manifest.
    fn image(&self, name: &str) -> String {
        let mut manifest = self.busybox.clone();
        let config = self.blobs.lock()[manifest["config"]["digest"].as_str().unwrap()].clone();
        let mut config: Value = serde_json::from_slice(&config).unwrap();
        config["config"]["Env"]
            .as_array_mut()
            .unwrap()
            .push(format!("NAME={name}").into());
        manifest["config"]["size"] = config.to_string().len().into();
        manifest["config"]["digest"] = self.add(config.to_string().into()).into();
        self.add(manifest.to_string().into())
    }

    fn respond(&self, mut socket: &TcpStream) -> std::io::Result<()> {
        let lines = BufReader::new(socket).lines().map_while(Result::ok);
        let lines: Vec<String> = lines.take_while(|it| !it.is_empty()).collect();
        let first = lines.first().map_or("", String::as_str);
        let words: Vec<&str> = first.split([' ', '/']).collect();
        let [method, "", "v2", name, _, object, ..] = words[..] else {
            return Ok(());
        };
        let digest = if object == "1" {
            self.image(name)
        } else {
            object.to_owned()
        };
        let has_login = lines.iter().any(|it| it.ends_with("Basic bWU6c2VjcmV0"));
        let (status, body) = match self.blobs.lock().get(&digest) {
            _ if self.is_down.load(Ordering::Relaxed) => (501, Vec::new()),
            _ if name == "private" && !has_login => (401, Vec::new()),
            Some(bytes) => (200, bytes.clone()),
            None => (404, Vec::new()),
        };
        let head = format!(
            "HTTP/1.1 {status} X\r\ncontent-length: {}\r\ndocker-content-digest: {digest}\r\n\
             www-authenticate: Basic realm=test\r\nconnection: close\r\n\r\n",
            body.len()
        );
        socket.write_all(head.as_bytes())?;
        if method == "GET" && status == 200 {
            *self.downloads.lock().entry(digest).or_default() += 1;
            socket.write_all(&body)?;
        }
        Ok(())
    }

    /// Imports `HOST/name:1` on a node, and returns the command's notes.
    fn import(&self, node: &Node, name: &str) -> String {
        let (dir, digest) = (node.path(name), self.image(name));
        fs::create_dir_all(dir.join("blobs/sha256")).unwrap();
        for (digest, bytes) in self.blobs.lock().iter() {
            fs::write(dir.join("blobs").join(digest.replace(':', "/")), bytes).unwrap();
        }
        let annotations = json!({"io.containerd.image.name": format!("{HOST}/{name}:1")});
        let index = json!({"manifests": [{"digest": digest, "annotations": annotations}]});
        fs::write(dir.join("index.json"), index.to_string()).unwrap();
        let output = node.pintle(&["image", "import"]).arg(dir).output().unwrap();
        assert!(output.status.success(), "{}", text(&output.stderr));
        text(&output.stderr)
    }
}

/// `server1`, and workers from `w2` on.
fn with_registry(lan: &Lan, last: u8) -> (Node, Vec<Node>, Arc<Registry>) {
    let nodes = cluster(lan).servers(1).config(CONFIG);
    let nodes = (2..=last).fold(nodes, |it, host| it.worker(&format!("w{host}"), host));
    let mut workers = nodes.server_config("imageSharing: true").up_all();
    let server = workers.remove(0);
    let registry = Registry::start(&server);
    (server, workers, registry)
}

/// Runs `HOST/image:1` as the pod `name` on each node, all with one request.
fn start(server: &Node, name: &str, nodes: &[&str], image: &str, secret: Option<&str>) {
    let pods = nodes.iter().map(|node| {
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": format!("{name}-{node}")}, "spec": {
            "nodeName": node, "restartPolicy": "Never", "hostNetwork": true,
            "imagePullSecrets": secret.map(|it| [json!({"name": it})]),
            "containers": [{"name": "c", "image": format!("{HOST}/{image}:1"), "command": ["true"]}],
        }})
    });
    let list = json!({"apiVersion": "v1", "kind": "List", "items": pods.collect::<Vec<_>>()});
    server.create(&list);
}

/// Waits until the pod has run, and returns the source in its Pulled Event.
fn source(server: &Node, pod: &str) -> String {
    let events = format!("events --field-selector=reason=Pulled,involvedObject.name={pod}");
    let message = |server: &Node| server.field(&events, "{.items[*].message}");
    server.wait(&format!("{pod} has run"), |it| {
        it.field(&format!("pod/{pod}"), "{.status.phase}") == "Succeeded"
            && message(it).contains("Source: ")
    });
    message(server).split_once("Source: ").unwrap().1.to_owned()
}

fn fails_with(server: &Node, pod: &str, want: &str) {
    server.wait(&format!("{pod} fails with {want:?}"), |it| {
        let path = "{.status.containerStatuses[0].state.waiting.message}";
        it.field(&format!("pod/{pod}"), path).contains(want)
    });
}

#[test]
fn imported_and_pulled_images_run_on_other_nodes_while_the_registry_is_down() {
    let Some(lan) = lan() else { return };
    let (server, workers, registry) = with_registry(&lan, 3);
    server.kubectl(&format!(
        "create secret docker-registry login --docker-server={HOST} --docker-username=me --docker-password=secret"
    ));
    start(&server, "first", &["w2"], "private", Some("login"));
    says(&source(&server, "first-w2"), &format!("registry {HOST}"));
    // Announcements are in order, so the server has checked the first tag after this one.
    let note = registry.import(&workers[0], "dev");
    registry.is_down.store(true, Ordering::Relaxed);

    start(&server, "tenant", &["w3"], "private", None);
    fails_with(
        &server,
        "tenant-w3",
        "node w2 pulled the image with other credentials",
    );
    start(&server, "second", &["w3"], "private", Some("login"));
    assert!(source(&server, "second-w3").starts_with("node w2"));

    start(&server, "early", &["w3"], "dev", None);
    fails_with(&server, "early-w3", "no server has confirmed it");
    server.kubectl("delete pod early-w3 --wait=false");
    let command = note.lines().last().unwrap().split_whitespace().skip(1);
    run(&mut server.pintle(&command.collect::<Vec<_>>()));
    assert_eq!(registry.import(&server, "app"), "");
    start(&server, "app", &["w2"], "app", None);
    start(&server, "dev", &["w3"], "dev", None);
    assert!(source(&server, "app-w2").starts_with("node server1"));
    says(&source(&server, "dev-w3"), "node ");
    let metrics = server.kubectl("get --raw /api/v1/nodes/w3/proxy/metrics");
    says(&metrics, "pintle_image_pull_bytes_total{source=\"peer\"}");
    says(&metrics, "pintle_image_cache_bytes");
}

#[test]
#[ignore = "full: seven machines and a CA rotation"]
fn five_nodes_download_once_and_share_after_a_rotation_and_the_first_ones_loss() {
    let Some(lan) = lan() else { return };
    let (server, mut workers, registry) = with_registry(&lan, 7);
    let five = ["w2", "w3", "w4", "w5", "w6"];
    start(&server, "app", &five, "app", None);
    let sources = five.map(|node| source(&server, &format!("app-{node}")));
    let downloads = registry.downloads.lock().clone();
    assert!(
        downloads.values().eq(&[1, 1, 1]),
        "manifest, config and layer: {downloads:?}"
    );

    run(&mut server.pintle(&["ca", "rotate", "--yes"]));
    until_complete(&server, 1);
    registry.is_down.store(true, Ordering::Relaxed);
    let first = sources
        .iter()
        .position(|it| it.contains("registry"))
        .unwrap();
    workers[first].lose_power();
    server.enter();
    start(&server, "app", &["w7"], "app", None);
    let source_of_last = source(&server, "app-w7");
    assert!(source_of_last.starts_with("node w") && !source_of_last.contains(five[first]));

    let note = registry.import(&workers[5], "dev");
    server.kubectl("delete node w7");
    let command = note.lines().last().unwrap().split_whitespace().skip(1);
    server.wait("a deleted node is no source", |it| {
        let output = it
            .pintle(&command.clone().collect::<Vec<_>>())
            .output()
            .unwrap();
        assert!(!output.status.success());
        text(&output.stderr).contains("no other node has the image")
    });

    server
        .kubectl(r#"patch clusterconfig cluster --type=merge -p {"spec":{"imageSharing":false}}"#);
    let other = &workers[(first + 1) % 5];
    other.wait("the port is closed and the cache is empty", |it| {
        let cache = fs::read_dir(it.path("data/agent/images/snapshots/cache")).unwrap();
        it.enter();
        cache.count() == 0 && TcpStream::connect("127.0.0.1:6445").is_err()
    });
}

#[test]
#[ignore = "full: needs the last release, and waits for a renewal"]
fn a_node_of_the_last_release_shares_images_and_renewed_certificates_work() {
    let Some(lan) = lan() else { return };
    let config = format!("{CONFIG}imageSharing: true\nnodeCertificateLife: 40s");
    let mut server = Node::prepare_server(&lan, 1, &config);
    server.up();
    let mut workers =
        [("old", 2), ("new", 3)].map(|(name, number)| Node::prepare_on(&lan, name, number, CONFIG));
    let released = std::env::var_os("PINTLE_RELEASED_BIN").unwrap();
    workers[0].install_from(released.as_ref());
    for worker in &mut workers {
        worker.join(&server);
    }
    let identities = || {
        [&server, &workers[0], &workers[1]]
            .map(|it| fs::read(it.path("data/agent/identity/node.pem")).unwrap())
    };
    let (first, registry) = (identities(), Registry::start(&server));
    start(&server, "app", &["old"], "app", None);
    server.kubectl("wait --for=jsonpath={.status.phase}=Succeeded pod/app-old --timeout=60s");
    start(&server, "app", &["new"], "app", None);
    assert!(source(&server, "app-new").starts_with("node old"));
    server.wait("all certificates are renewed", |_| {
        identities()
            .iter()
            .zip(&first)
            .all(|(now, first)| now != first)
    });
    workers[0].signal(nix::sys::signal::Signal::SIGTERM);
    start(&server, "app", &["server1"], "app", None);
    assert!(source(&server, "app-server1").starts_with("node new"));
    assert!(registry.downloads.lock().values().eq(&[1, 1, 1]));
}

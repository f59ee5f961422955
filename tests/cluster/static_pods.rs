//! A static pod on an agent, with and without its control plane.

use std::fs;
use std::net::SocketAddr;

use nix::sys::signal::Signal;

use crate::harness::http;
use crate::harness::node::Node;
use crate::joining::says;

const POD: &str = "pod/web-node2";
const HOST_PORT: ([u8; 4], u16) = ([198, 18, 0, 2], 8080);

/// A pod whose page is `version` and a number that changes when its container restarts.
pub(crate) fn manifest(version: &str) -> String {
    format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: web, labels: {{app: web}}}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: web
    image: busybox:1.36
    ports: [{{containerPort: 80, hostPort: 8080}}]
    command: [sh, -c, 'echo {version}-$RANDOM$RANDOM | tee /tmp/index.html; httpd -f -h /tmp']
"
    )
}

fn page() -> Option<String> {
    let response = http::get(SocketAddr::from(HOST_PORT)).ok()?;
    Some(response.lines().last()?.to_owned())
}

fn wait_for_page(node: &Node, version: &str) -> String {
    let mut found = None;
    node.wait(version, |_| {
        found = page().filter(|page| page.starts_with(version));
        found.is_some()
    });
    found.unwrap()
}

/// Waits for a ready mirror pod other than the one with this UID, and returns its UID.
fn next_mirror(server: &Node, old: &str) -> String {
    let mut fields = String::new();
    server.wait("a new mirror pod", |server| {
        fields = server.field(POD, "{.status.containerStatuses[0].ready},{.metadata.uid}");
        fields.strip_prefix("true,").is_some_and(|uid| uid != old)
    });
    fields.replace("true,", "")
}

#[test]
fn a_static_pod_follows_its_file_and_its_mirror_follows_the_pod() {
    let Some(mut server) = Node::start_with("bind: 198.18.0.1") else {
        return;
    };
    let mut agent = server.prepare_peer("node2", "");
    let (directory, file) = (agent.path("manifests"), agent.path("manifests/web.yaml"));
    agent.configure(&format!("staticPodPath: {}", directory.display()));
    agent.join(&server);
    agent.import_images();
    server.enter();
    fs::create_dir(directory).unwrap();
    fs::write(&file, manifest("one")).unwrap();
    let one = wait_for_page(&server, "one");
    let mirror = next_mirror(&server, "");
    assert_eq!(server.kubectl(&format!("logs {POD}")).trim(), one);
    let shown = server.kubectl(&format!("exec {POD} -- cat /tmp/index.html"));
    assert_eq!(shown.trim(), one);
    let owner = server.field(POD, "{.metadata.ownerReferences[0].name}");
    assert_eq!(owner, "node2");

    // The API cannot stop it.
    server.kubectl("drain node2 --timeout=60s");
    assert_eq!(server.field(POD, "{.metadata.uid}"), mirror);
    // kubectl would wait for ever if it missed the moment without a pod of that name.
    server.kubectl(&format!("delete {POD} --wait=false"));
    let mirror = next_mirror(&server, &mirror);
    let eviction =
        r#"{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "web-node2"}}"#;
    let evict = "create --raw /api/v1/namespaces/default/pods/web-node2/eviction -f -";
    assert!(server.kubectl_stdin(evict, eviction).status.success());
    let mirror = next_mirror(&server, &mirror);
    let refused = server.kubectl_fails(&format!("annotate {POD} kubernetes.io/config.mirror-"));
    says(&refused, "may not remove or update mirror pod annotation");

    // Nor can a bad file, or a restart of the agent without a control plane.
    fs::write(&file, manifest("two").replace("command", "comand")).unwrap();
    server.wait("the Event", |server| {
        let events = "events --field-selector=reason=InvalidStaticPod";
        server
            .field(events, "{.items[*].message}")
            .contains("comand")
    });
    server.signal(Signal::SIGKILL);
    let restart = |agent: &mut Node, change: &dyn Fn()| {
        agent.signal(Signal::SIGKILL);
        change();
        agent.launch(agent.agent_command(&[]));
    };
    restart(&mut agent, &|| {});
    server.wait("the adopted pod and the problem", |_| {
        let status = agent.status();
        ["web-node2", "Running", "comand"]
            .iter()
            .all(|it| status.contains(it))
    });
    assert_eq!(wait_for_page(&server, "one"), one);

    // It is replaced without one too, also if the file changes while no agent runs.
    fs::write(&file, manifest("two")).unwrap();
    wait_for_page(&server, "two");
    restart(&mut agent, &|| fs::write(&file, manifest("three")).unwrap());
    let three = wait_for_page(&server, "three");
    server.up();
    let mirror = next_mirror(&server, &mirror);
    assert_eq!(server.kubectl(&format!("logs {POD}")).trim(), three);

    // Moving the file away and back restarts it.
    let away = agent.path("web.yaml");
    fs::rename(&file, &away).unwrap();
    server.wait("no mirror pod", |server| {
        server
            .fields("pods", "{.items[*].metadata.name}")
            .is_empty()
    });
    fs::rename(&away, &file).unwrap();
    next_mirror(&server, &mirror);
    assert_ne!(wait_for_page(&server, "three"), three);
}

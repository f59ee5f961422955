//! What bad input gets: Kubernetes' code, reason and field path, and nothing stored.

use nix::sys::signal::Signal;

use crate::harness::node::{Node, text};

/// Applies a manifest that must be refused and gives the words.
fn refused(node: &Node, manifest: &str) -> String {
    let out = node.kubectl_stdin("create -f -", manifest);
    assert!(
        !out.status.success(),
        "accepted: {manifest}\n{}",
        text(&out.stdout)
    );
    text(&out.stderr)
}

fn deployment(replacement: (&str, &str)) -> String {
    let good =
        std::fs::read_to_string(crate::harness::node::workspace().join("tests/manifests/web.yaml"))
            .expect("web.yaml");
    let good = good.split("---").next().expect("the deployment").to_owned();
    let bad = good.replacen(replacement.0, replacement.1, 1);
    assert_ne!(good, bad, "the replacement matches");
    bad
}

pub fn bad_input_gets_kubernetes_answers_and_changes_nothing(node: &Node) {
    let unknown_field = "unknown field \"spec.template.spec.containers[0].imagee\"";
    for (change, want) in [
        (("image:", "imagee:"), unknown_field),
        (("replicas: 3", "replicas: three"), "replicas"),
        (
            ("replicas: 3", "replicas: -1"),
            "spec.replicas: Invalid value: -1: must be greater than or equal to 0",
        ),
        (
            ("name: web-api", "name: Web_API"),
            "metadata.name: Invalid value: \"Web_API\"",
        ),
        (
            (
                "        app: web-api\n    spec",
                "        app: other\n    spec",
            ),
            "`selector` does not match template `labels`",
        ),
        (
            ("      - name: web-api\n", "      - name: UPPER\n"),
            "spec.template.spec.containers[0].name: Invalid value: \"UPPER\"",
        ),
        (
            (
                "        image: nginx:1.27",
                "        imagePullPolicy: Always",
            ),
            "spec.template.spec.containers[0].image: Required value",
        ),
        (
            (
                "spec:\n  replicas",
                "spec:\n  strategy: {type: Sometimes}\n  replicas",
            ),
            "spec.strategy: Unsupported value",
        ),
        (
            ("  name: web-api", "  name: web-api\n  namespace: nowhere"),
            "namespaces \"nowhere\" not found",
        ),
    ] {
        let said = refused(node, &deployment(change));
        assert!(
            said.contains(want),
            "{change:?} says {said:?}, not {want:?}"
        );
    }
    assert_eq!(
        node.field("deploy,rs,pods", "{.items[*].metadata.name}"),
        "",
        "nothing was stored"
    );

    let said = refused(node, "apiVersion: v1\nkind: Service\nmetadata: [\n");
    assert!(said.contains("yaml") || said.contains("parsing"), "{said}");
    let big = format!(
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: big}}\ndata: {{a: {}}}\n",
        "x".repeat(4 << 20)
    );
    let said = refused(node, &big);
    assert!(
        said.contains("too large") || said.contains("limit is 3145728"),
        "{said}"
    );

    node.kubectl("create service nodeport first --tcp=80 --node-port=30080");
    for (port, want) in [
        ("30080", "provided port is already allocated"),
        ("80", "The range of valid ports is 30000-32767"),
    ] {
        let line = format!("create service nodeport second --tcp=80 --node-port={port}");
        let said = node.kubectl_fails(&line);
        assert!(said.contains(want), "{said:?} does not say {want:?}");
    }

    node.kubectl("create configmap once --from-literal=a=b");
    let said = node.kubectl_fails("create configmap once --from-literal=a=c");
    assert!(
        said.contains("configmaps \"once\" already exists"),
        "{said}"
    );
    assert_eq!(node.field("configmap/once", "{.data.a}"), "b");

    let stale = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: once, namespace: default, resourceVersion: \"1\"}\ndata: {a: z}\n";
    let out = node.kubectl_stdin("replace -f -", stale);
    let said = text(&out.stderr);
    assert!(
        said.contains("Conflict") && said.contains("the object has been modified"),
        "{said}"
    );

    node.kubectl("create deployment fixed --image=nginx:1.27 --replicas=0");
    let said = node.kubectl_fails(
        "patch deployment fixed --type=merge -p {\"spec\":{\"selector\":{\"matchLabels\":{\"app\":\"x\"}},\"template\":{\"metadata\":{\"labels\":{\"app\":\"x\"}}}}}",
    );
    assert!(
        said.contains("spec.selector") && said.contains("field is immutable"),
        "{said}"
    );

    let said = node.kubectl_fails("get pods nothing");
    assert!(said.contains("pods \"nothing\" not found"), "{said}");
    let said = node.kubectl_fails("get gadgets");
    assert!(
        said.contains("doesn't have a resource type \"gadgets\""),
        "{said}"
    );
    // An unknown kind does not stop the rest of the file.
    let manifest = "apiVersion: example.com/v1\nkind: Gadget\nmetadata: {name: a}\n---\n\
        apiVersion: v1\nkind: ConfigMap\nmetadata: {name: after}\n";
    let applied = node.kubectl_stdin("apply -f -", manifest);
    let said = text(&applied.stderr);
    assert!(said.contains("no matches for kind \"Gadget\""), "{said}");
    assert!(text(&applied.stdout).contains("configmap/after created"));
}

pub fn anonymous_requests_are_refused(node: &Node) {
    let server = "https://127.0.0.1:6443";
    let mut command = node.kubectl_command("get pods");
    command.args([
        "--kubeconfig",
        "/dev/null",
        "--server",
        server,
        "--insecure-skip-tls-verify",
    ]);
    command.args(["--token", "none"]);
    let out = command.output().expect("kubectl runs");
    assert!(!out.status.success());
    let said = text(&out.stderr);
    assert!(
        said.contains("You must be logged in to the server"),
        "{said}"
    );
}

#[test]
fn a_missing_image_backs_off_and_harms_no_other_pod() {
    let Some(node) =
        Node::start_with("registries:\n  docker.io:\n    mirrors: [\"http://127.0.0.1:1\"]")
    else {
        return;
    };
    node.import_images();
    node.kubectl("run good --image=nginx:1.27");
    node.kubectl("run bad --image=nginx:no-such-tag");
    node.wait("an image back-off", |node| {
        let reason = node.field(
            "pod/bad",
            "{.status.containerStatuses[0].state.waiting.reason}",
        );
        reason == "ErrImagePull" || reason == "ImagePullBackOff"
    });
    node.wait_field("pod/good", "{.status.phase}", "Running");
    node.wait("the Event that says why", |node| {
        node.kubectl("describe pod bad")
            .contains("Failed to pull image \"nginx:no-such-tag\"")
    });
}

pub fn a_pod_that_fits_nowhere_says_why_and_wakes_when_it_fits(node: &Node) {
    node.import_images();
    node.kubectl(
        "run picky --image=nginx:1.27 --overrides={\"spec\":{\"nodeSelector\":{\"disk\":\"ssd\"}}}",
    );
    node.wait("FailedScheduling", |node| {
        node.kubectl("get events").contains(
            "0/1 nodes are available: 1 node(s) didn't match Pod's node affinity/selector",
        )
    });
    node.kubectl("label node node1 disk=ssd");
    node.wait_field("pod/picky", "{.status.phase}", "Running");
}

#[test]
fn a_node_that_runs_short_of_disk_takes_no_new_pods_and_says_so() {
    let Some(mut node) = Node::start_with("evictionHard: {nodefs.available: 900Ti}") else {
        return;
    };
    node.import_images();
    node.kubectl("run late --image=nginx:1.27");
    node.wait("FailedScheduling", |node| {
        node.kubectl("get events")
            .contains("0/1 nodes are available: 1 node(s) had untolerated taint(s)")
    });
    assert!(
        node.log().contains("nodefs.available is "),
        "{}",
        node.log()
    );
    node.signal(Signal::SIGTERM);
    node.configure("");
    node.up();
    node.wait_field("pod/late", "{.status.phase}", "Running");
}

/// Not bad input, though an HTTP library takes it for that. exec uses HTTP/1.1, and get uses HTTP/2.
pub fn large_headers_and_long_urls_are_served(node: &Node) {
    node.import_busybox();
    let uid = |number: usize| format!("{number:036}");
    node.kubectl(&format!(
        "run p --image busybox:1.36 -l uid={} -- sleep 900",
        uid(2999)
    ));
    node.wait_ready("pod/p");
    let kubectl = |arguments: &[&str]| {
        let mut command = node.kubectl_command("--as someone --as-group system:masters");
        let groups = (0..2000).map(|number| format!("--as-group=team-{number}"));
        let out = command.args(groups).args(arguments).output().unwrap();
        assert!(out.status.success(), "{:.1000}", text(&out.stderr));
        text(&out.stdout)
    };
    let uids = (0..3000).map(uid).collect::<Vec<_>>().join(",");
    for (operator, found) in [("in", "pod/p\n"), ("notin", "")] {
        let selector = format!("uid,uid {operator} ({uids})");
        assert_eq!(kubectl(&["get", "pods", "-o=name", "-l", &selector]), found);
    }
    let length = kubectl(&["exec", "p", "--", "sh", "-c", "echo ${#0}", &uids]);
    assert_eq!(length.trim(), uids.len().to_string());
}

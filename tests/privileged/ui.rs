//! `pintle ui` on a real node. The steps in the browser are in `control-plane/ui/page-tests/end-to-end.js`.

use std::io::{BufRead, BufReader, Lines};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use crate::harness::node::{Node, run, workspace};

/// A running `pintle ui`.
struct Ui {
    child: Child,
    links: Lines<BufReader<ChildStdout>>,
}

impl Ui {
    fn start(node: &Node, kubeconfig: &Path) -> Self {
        let mut command = node.pintle(&["ui", "--kubeconfig", kubeconfig.to_str().unwrap()]);
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let links = BufReader::new(child.stdout.take().unwrap()).lines();
        Self { child, links }
    }

    fn next_link(&mut self) -> String {
        let link = self.links.next().expect("a link").unwrap();
        assert!(link.starts_with("http://127.0.0.1:"), "{link}");
        link
    }
}

impl Drop for Ui {
    fn drop(&mut self) {
        let _killed = self.child.kill();
        let _ended = self.child.wait();
    }
}

#[test]
#[ignore = "full: needs Chromium"]
fn the_page_works_in_chromium() {
    let Some(node) = Node::start() else { return };
    node.import_images();
    node.retry_kubectl("get serviceaccount default");
    for name in ["web", "ui"] {
        let manifest = workspace().join(format!("tests/manifests/{name}.yaml"));
        node.kubectl(&format!("apply -f {}", manifest.display()));
    }
    let viewer_kubeconfig = node.path("viewer.kubeconfig");
    let kubeconfig = run(&mut node.pintle(&["kubeconfig", "--user", "viewer"]));
    std::fs::write(&viewer_kubeconfig, kubeconfig).unwrap();
    let mut admin = Ui::start(&node, &node.path("kubeconfig"));
    let mut viewer = Ui::start(&node, &viewer_kubeconfig);

    let link = admin.next_link();
    let kubectl = node.kubectl_command("");
    let status = Command::new("node")
        .arg(workspace().join("control-plane/ui/page-tests/end-to-end.js"))
        .args([&link, &viewer.next_link()])
        .arg(kubectl.get_program())
        .args(kubectl.get_args())
        .status()
        .expect("Node.js 26 or later");
    assert!(status.success(), "the browser test failed");
    assert_ne!(admin.next_link(), link, "a used link is replaced");
}

#[test]
#[ignore = "full: needs Chromium"]
fn the_page_works_over_a_mock_server() {
    run_script("mocked.js");
}

#[test]
#[ignore = "full: needs Firefox"]
fn the_page_works_in_firefox() {
    run_script("firefox.js");
}

fn run_script(name: &str) {
    let status = Command::new("node")
        .arg(workspace().join("control-plane/ui/page-tests").join(name))
        .status()
        .expect("Node.js 26 or later");
    assert!(status.success(), "the browser test failed");
}

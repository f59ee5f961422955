//! `pintle image`: archives from standard input, exit codes, and the `imageID` of a container.

use std::fs::{self, File};

use crate::harness::node::{Node, run, target_dir, text};

pub fn images_come_from_standard_input_and_failures_exit_1(node: &Node) {
    let archive = target_dir().join("images/busybox-1.36.tar");
    let whole = fs::read(&archive).unwrap();
    let truncated = node.path("truncated.tar");
    fs::write(&truncated, &whole[..whole.len() / 2]).unwrap();
    for (args, expected) in [
        (["image", "import", "-"], "failed to import -"),
        (["image", "pull", "127.0.0.1:1/app:1"], "Connection refused"),
    ] {
        let input = File::open(&truncated).unwrap();
        let out = node.pintle(&args).stdin(input).output().unwrap();
        let said = text(&out.stderr);
        assert!(
            out.status.code() == Some(1) && said.contains(expected),
            "{said}"
        );
    }

    let input = File::open(archive).unwrap();
    let said = run(node.pintle(&["image", "import", "-"]).stdin(input));
    assert!(
        said.starts_with("docker.io/library/busybox:1.36 sha256:"),
        "{said}"
    );
    node.kubectl("run app --image=busybox:1.36 --restart=Never -- true");
    node.wait_field("pod/app", "{.status.phase}", "Succeeded");
    let id = node.field("pod/app", "{.status.containerStatuses[0].imageID}");
    assert!(id.starts_with("docker.io/library/busybox@sha256:"), "{id}");
}

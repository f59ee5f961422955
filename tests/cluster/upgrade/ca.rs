//! CA rotation beside machines of the last release.

use nix::sys::signal::Signal;

use super::Release;
use crate::ca_rotation::until_complete;
use crate::harness::node::{Node, Start as _, cluster, lan, run};

#[test]
#[ignore = "full: needs the last release"]
fn a_rotation_includes_a_server_and_a_worker_of_the_last_release() {
    let Some(lan) = lan() else { return };
    let nodes = cluster(&lan).servers(2).worker("worker", 4);
    let mut nodes = nodes.installed(&Release::Last.binary()).up_all();
    let server = &mut nodes[0];
    server.install();
    server.restart(Signal::SIGTERM);
    let has_session = |server: &Node| {
        let line = "get --raw /api/v1/nodes/worker/proxy/healthz";
        server.try_kubectl(line).status.success()
    };
    server.wait("the worker has a session", has_session);
    run(&mut server.pintle(&["ca", "rotate", "--yes"]));
    until_complete(server, 1);
    server.wait("the worker has a session again", has_session);
}

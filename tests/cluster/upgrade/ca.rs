//! CA rotation beside machines of the last release.

use nix::sys::signal::Signal;

use super::Release;
use crate::ca_rotation::until_complete;
use crate::harness::node::{Node, lan, run};
use crate::joining::join;
use crate::servers::{add, prepare, vote};

#[test]
#[ignore = "full: needs the last release"]
fn a_rotation_includes_a_server_and_a_worker_of_the_last_release() {
    let Some(lan) = lan() else { return };
    let (release, mut servers) = (Release::Last.binary(), Vec::new());
    for number in 1..=2 {
        let mut server = prepare(&lan, number, "").unwrap();
        server.install_from(&release);
        add(&mut servers, server);
    }
    let mut worker = Node::prepare_on(&lan, "worker", 4, "").unwrap();
    worker.install_from(&release);
    join(&servers[0], &mut worker);
    servers[0].wait("both servers vote", |it| vote(it, 2));
    let server = &mut servers[0];
    server.signal(Signal::SIGTERM);
    server.install();
    server.up();
    let has_session = |server: &Node| {
        let line = "get --raw /api/v1/nodes/worker/proxy/healthz";
        server.try_kubectl(line).status.success()
    };
    server.wait("the worker has a session", has_session);
    run(&mut server.pintle(&["ca", "rotate", "--yes"]));
    until_complete(server, 1);
    server.wait("the worker has a session again", has_session);
}

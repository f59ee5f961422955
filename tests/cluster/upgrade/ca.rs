//! CA rotation beside machines of a release that does not know it.

use nix::sys::signal::Signal;

use super::Release;
use crate::ca_rotation::until_complete;
use crate::harness::node::{Node, lan};
use crate::joining::{join, says};
use crate::servers::{add, prepare, refused, vote};

#[test]
#[ignore = "full: needs the last release"]
fn an_old_server_prevents_a_rotation_and_an_old_worker_is_named() {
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
    for (server, refusal) in servers
        .iter_mut()
        .zip(["198.18.0.2:2380: start it with", "node worker: too old"])
    {
        server.signal(Signal::SIGTERM);
        server.install();
        server.up();
        says(&refused(server.pintle(&["ca", "rotate", "--yes"])), refusal);
    }
    for _version in ["released", "current"] {
        worker.signal(Signal::SIGTERM);
        worker.start_command(worker.agent_command(&[]));
        servers[0].wait("the worker has a session", |it| {
            it.try_kubectl("get --raw /api/v1/nodes/worker/proxy/stats/summary")
                .status
                .success()
        });
        worker.install();
    }
    until_complete(&servers[0], 1);
}

//! Release 0.2.0 ignored the annotation of secondary networks.

use nix::sys::signal::Signal;

use super::Release;
use crate::harness::node::{Start as _, cluster, cni_plugins, lan};
use crate::second_networks::{await_event, create, define, macvlan, ready};

#[test]
#[ignore = "full: needs the released binary"]
fn a_running_pod_keeps_its_interfaces_until_its_next_sandbox() {
    let Some(lan) = lan() else { return };
    let nodes = cluster(&lan).servers(1).busybox();
    let [mut server] = nodes.installed(&Release::Second.binary()).up();
    create(&server, "web", "lan");
    let pod = ready(&server, "web");
    let routes = pod.ip("route\nrule").unwrap();

    server.install();
    server.signal(Signal::SIGTERM);
    server.configure(&format!(
        "bind: 198.18.0.1\ncniBinDirs: [{}]",
        cni_plugins().display()
    ));
    server.up();
    define(&server, "lan", &[macvlan(&server, 100)]);
    await_event(&server, "web", "started without the interfaces");
    assert_eq!(ready(&server, "web").ip("route\nrule").unwrap(), routes);
    assert_eq!(server.field("pod/web", "{..restartCount}"), "0");

    server.reboot();
    server.up();
    server.wait("the interface", |it| {
        it.try_kubectl("exec web -- ip link show net1")
            .status
            .success()
    });
}

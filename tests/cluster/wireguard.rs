//! A node on which WireGuard is on but cannot work, beside one that has not learned of the setting. This needs no kernel
//! module; `cargo xtask vm --wireguard` tests the rest.

use std::net::{IpAddr, TcpListener, UdpSocket};

use nix::sys::signal::Signal;
use pintle_lab::Verdict::{Blocked, Passed};
use pintle_lab::{Netns, Probe, Tunnel, Verdict};

use crate::harness::node::{Node, Start as _, cluster, lan, run, text};

const SERVER: &str = "bind: 198.18.0.1
podCidr: 10.244.0.0/16,fd00:244::/48
serviceCidr: 10.96.0.0/16,fd00:96::/108
";

/// A port of the worker's host.
const CONTROL: &str = "198.18.0.2:7";

/// A socket in each family.
fn sockets(netns: &Netns, addresses: &str) -> Vec<UdpSocket> {
    let bind = |address: &str| UdpSocket::bind((address.parse::<IpAddr>().unwrap(), 7)).unwrap();
    netns.run(|| addresses.split_whitespace().map(bind).collect())
}

/// Those of a new pod on the node, and those of its host.
fn ends(server: &Node, node: &Node) -> [Vec<UdpSocket>; 2] {
    let name = node.name();
    let manifest = format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: {name}}}
spec:
  nodeName: {name}
  terminationGracePeriodSeconds: 0
  containers: [{{name: main, image: 'busybox:1.36', command: [sleep, 1d]}}]"
    );
    server.apply(&manifest);
    server.wait_ready(&format!("pod/{name}"));
    let field = |path: &str| server.kubectl(&format!("get pod/{name} -o jsonpath={{{path}}}"));
    [
        sockets(
            &node.pod_netns(&field(".metadata.uid")),
            &field(".status.podIPs[*].ip"),
        ),
        sockets(node.machine().netns(), &field(".status.hostIPs[*].ip")),
    ]
}

/// What becomes of a datagram of each family. The control is a connection between the hosts, which is never dropped.
fn verdicts(from: &[UdpSocket], to: &[UdpSocket]) -> [Verdict; 2] {
    let control = || Probe::tcp(CONTROL.parse().unwrap());
    [0, 1].map(|family| Probe::one_way(&from[family], &to[family]).controlled_by(control()))
}

/// Runs `check` while the server routes the addresses of `to` by a link that gets no BPF programs.
fn over_infiniband(server: &Node, worker: &Node, to: &[UdpSocket], check: impl FnOnce()) {
    let [near, far] = [server, worker].map(|it| it.machine().netns());
    let ends = [(near, "198.18.9.1/24"), (far, "198.18.9.2/24")];
    let _link = Tunnel::with_link_type(nix::libc::ARPHRD_INFINIBAND, "ib0", 1500, ends).unwrap();
    for socket in to {
        let address = socket.local_addr().unwrap().ip();
        near.ip(&format!("route add {address} dev ib0")).unwrap();
    }
    check();
}

#[test]
fn without_a_working_device_pod_traffic_is_dropped_in_both_directions() {
    let Some(lan) = lan() else { return };
    let nodes = cluster(&lan).servers(1).workers(1).dual_stack();
    let [mut server, mut worker] = nodes.server_config(SERVER).busybox().up();
    // For a kernel that has the module.
    let _port = UdpSocket::bind("0.0.0.0:8473").unwrap();
    let ([pod, host], [far_pod, far_host]) = (ends(&server, &server), ends(&server, &worker));
    let listener = worker
        .machine()
        .netns()
        .run(|| TcpListener::bind(CONTROL).unwrap());
    std::thread::spawn(move || listener.incoming().for_each(drop));
    let pairs = [
        (&pod, &far_pod),
        (&pod, &far_host),
        (&host, &far_pod),
        (&far_pod, &pod),
        (&far_host, &pod),
    ];
    let matrix = || pairs.map(|(from, to)| verdicts(from, to));
    let switch = |server: &Node, is_on: bool| {
        server.apply(&format!(
                "apiVersion: config.pintle.io/v1alpha1\nkind: ClusterConfig\nmetadata: {{name: cluster}}\nspec: {{wireGuard: {is_on}}}"
            ),
        );
    };
    let has_failed = |server: &Node| {
        let out = server.pintle(&["status"]).output().unwrap();
        !out.status.success() && text(&out.stdout).contains("cannot be encrypted is dropped")
    };
    server.wait("traffic in clear", |_| matrix() == [[Passed; 2]; 5]);
    worker.signal(Signal::SIGKILL);

    switch(&server, true);
    server.wait("the failure, and no traffic", |it| {
        has_failed(it) && matrix() == [[Blocked; 2]; 5]
    });
    server.wait("the hosts' own traffic", |_| {
        verdicts(&host, &far_host) == [Passed; 2]
    });
    server.wait_output("get events -A", "WireGuardFailed");
    over_infiniband(&server, &worker, &far_host, || {
        server.wait("the hosts' own traffic", |_| {
            verdicts(&host, &far_host) == [Passed; 2]
        });
        // The kernel drops the first packet of a masqueraded flow whose link has changed.
        assert_eq!(
            [(); 3].map(|()| verdicts(&pod, &far_host)),
            [[Blocked; 2]; 3]
        );
        let status = server.status();
        assert!(status.contains("pods cannot reach node node2"), "{status}");
    });
    let rules = run(server.machine().command("nft").args(["list", "ruleset"]));
    assert!(rules.contains("198.18.0.2"), "{rules}");

    server.signal(Signal::SIGKILL);
    let route = format!(
        "route add {} via 198.18.0.2",
        far_pod[0].local_addr().unwrap().ip()
    );
    server.machine().netns().ip(&route).unwrap();
    assert_eq!(
        matrix(),
        [[Blocked; 2]; 5],
        "without an agent, and with another program's route"
    );
    let drops = run(&mut server.pintle(&["net", "drops"]));
    let count = drops.lines().find_map(|it| it.strip_prefix("unencrypted"));
    assert!(!count.unwrap().trim_start().starts_with('0'), "{drops}");
    server.up();
    assert_eq!(matrix(), [[Blocked; 2]; 5], "after a restart");

    switch(&server, false);
    server.wait("traffic in clear again", |_| matrix() == [[Passed; 2]; 5]);
    assert!(!has_failed(&server));
    over_infiniband(&server, &worker, &far_host, || {
        server.wait("traffic over InfiniBand", |_| {
            verdicts(&pod, &far_host) == [Passed; 2]
        });
    });
}

//! A node on which WireGuard is on but cannot work, beside one that has not learned of the setting. This needs no kernel
//! module; `cargo xtask vm --wireguard` tests the rest.

use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use nix::sys::signal::Signal;
use pintle_lab::{Machine, Netns, Nic, Tunnel};

use crate::harness::node::{Node, lan, run, text};
use crate::network_policy::apply;
use crate::node_failure::join;

const SERVER: &str = "bind: 198.18.0.1
podCidr: 10.244.0.0/16,fd00:244::/48
serviceCidr: 10.96.0.0/16,fd00:96::/108
";

/// A socket in each family.
fn sockets(netns: &Netns, addresses: &str) -> Vec<UdpSocket> {
    let bind = |address: &str| {
        let socket = UdpSocket::bind((address.parse::<IpAddr>().unwrap(), 7)).unwrap();
        socket
            .set_read_timeout(Some(Duration::from_millis(30)))
            .unwrap();
        socket
    };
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
    apply(server, &manifest);
    server.kubectl(&format!(
        "wait --for=condition=Ready pod/{name} --timeout=60s"
    ));
    let field = |path: &str| server.kubectl(&format!("get pod/{name} -o jsonpath={{{path}}}"));
    [
        sockets(
            &node.pod_netns(&field(".metadata.uid")),
            &field(".status.podIPs[*].ip"),
        ),
        sockets(node.machine().netns(), &field(".status.hostIPs[*].ip")),
    ]
}

/// The number of families in which a datagram arrives.
fn delivered(from: &[UdpSocket], to: &[UdpSocket]) -> usize {
    let arrives = |(from, to): &(&UdpSocket, &UdpSocket)| {
        let (sent, mut received) = (rand::random::<[u8; 8]>(), [0; 8]);
        // A blackhole route fails the host's own sends.
        drop(from.send_to(&sent, to.local_addr().unwrap()));
        while received != sent && to.recv(&mut received).is_ok() {}
        received == sent
    };
    from.iter().zip(to).filter(arrives).count()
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
    let [one, two] = [("server1", 1), ("node2", 2)]
        .map(|(name, host)| Machine::on(&lan, name, [Nic::dual_stack(0, host)]).unwrap());
    let mut server = Node::on(one, SERVER);
    server.up();
    server.import_busybox();
    let mut worker = join(&server, Node::on(two, ""));
    server.enter();
    // For a kernel that has the module.
    let _port = UdpSocket::bind("0.0.0.0:8473").unwrap();
    let ([pod, host], [far_pod, far_host]) = (ends(&server, &server), ends(&server, &worker));
    let pairs = [
        (&pod, &far_pod),
        (&pod, &far_host),
        (&host, &far_pod),
        (&far_pod, &pod),
        (&far_host, &pod),
    ];
    let matrix = || pairs.map(|(from, to)| delivered(from, to));
    let switch = |server: &Node, is_on: bool| {
        apply(
            server,
            &format!(
                "apiVersion: config.pintle.io/v1alpha1\nkind: ClusterConfig\nmetadata: {{name: cluster}}\nspec: {{wireGuard: {is_on}}}"
            ),
        );
    };
    let has_failed = |server: &Node| {
        let out = server.pintle(&["status"]).output().unwrap();
        !out.status.success() && text(&out.stdout).contains("cannot be encrypted is dropped")
    };
    server.wait("traffic in clear", |_| matrix() == [2; 5]);
    worker.signal(Signal::SIGKILL);

    switch(&server, true);
    server.wait("the failure, and no traffic", |it| {
        has_failed(it) && matrix() == [0; 5]
    });
    server.wait("the hosts' own traffic", |_| {
        delivered(&host, &far_host) == 2
    });
    server.wait("an Event", |it| {
        it.kubectl("get events -A").contains("WireGuardFailed")
    });
    over_infiniband(&server, &worker, &far_host, || {
        server.wait("the hosts' own traffic", |_| {
            delivered(&host, &far_host) == 2
        });
        // The kernel drops the first packet of a masqueraded flow whose link has changed.
        assert_eq!([(); 3].map(|()| delivered(&pod, &far_host)), [0; 3]);
        let status = text(&server.pintle(&["status"]).output().unwrap().stdout);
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
        [0; 5],
        "without an agent, and with another program's route"
    );
    let drops = run(&mut server.pintle(&["net", "drops"]));
    let count = drops.lines().find_map(|it| it.strip_prefix("unencrypted"));
    assert!(!count.unwrap().trim_start().starts_with('0'), "{drops}");
    server.up();
    assert_eq!(matrix(), [0; 5], "after a restart");

    switch(&server, false);
    server.wait("traffic in clear again", |_| matrix() == [2; 5]);
    assert!(!has_failed(&server));
    over_infiniband(&server, &worker, &far_host, || {
        server.wait("traffic over InfiniBand", |_| {
            delivered(&pod, &far_host) == 2
        });
    });
}

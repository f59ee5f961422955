//! A pod with a sidecar proxy: its own rules see the ClusterIP, and the proxy still reaches the Service.

use std::process::Command;

use nix::sys::socket::{getsockopt, sockopt};

use super::uplink::changes;
use super::*;

const VIP: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 80);

/// Runs a proxy that answers with the original destination of each connection.
fn start_proxy(pod: &Namespace) {
    pod.run(|| {
        let listener = TcpListener::bind("127.0.0.1:15001").unwrap();
        thread::spawn(move || {
            while let Ok((mut stream, _)) = listener.accept() {
                let original = getsockopt(&stream, sockopt::OriginalDst).unwrap();
                let address = Ipv4Addr::from_bits(u32::from_be(original.sin_addr.s_addr));
                write!(stream, "proxy for {address}").unwrap();
            }
        });
    });
}

fn nft(pod: &Namespace, rules: &'static str) {
    let status = pod.run(move || Command::new("nft").arg(rules).status().unwrap());
    assert!(status.success(), "{rules}");
}

#[test]
fn a_sidecar_sees_the_cluster_ip_also_after_a_restart_of_the_agent() {
    if !is_root() {
        return;
    }
    let Some(test) = TestNode::new("mesh") else {
        return;
    };
    let state = tempfile::tempdir().unwrap();
    let [host, meshed, plain, server] = [(); 4].map(|()| Namespace::new());
    let (data_path, node) = build_with_data_path(&host, state.path(), &test);
    let plain_ip = attach(&host, &node, "plain", &plain);
    let server_ip = attach(&host, &node, "server", &server);
    let request = PodRequest {
        uid: "meshed".to_owned(),
        per_packet: true,
        ..PodRequest::default()
    };
    let path = meshed.path.clone();
    let meshed_ip = host.run(move || node.attach(&request, &path).unwrap()).ips[0];
    server.serve(80);
    let mut services = test.synchroniser(data_path.clone());
    host.run(move || services.apply(changes(&[server_ip])));

    for pod in [&meshed, &plain] {
        start_proxy(pod);
        nft(
            pod,
            "table ip mesh { chain out { type nat hook output priority -100; tcp dport 80 redirect to :15001; }; }",
        );
    }
    assert_eq!(meshed.ask((VIP, 80)).unwrap(), "proxy for 10.96.0.80");
    assert_eq!(
        plain.ask((VIP, 80)).unwrap(),
        format!("proxy for {server_ip}")
    );

    let _restarted = build(&host, state.path(), Some(data_path));
    assert_eq!(meshed.ask((VIP, 80)).unwrap(), "proxy for 10.96.0.80");

    // The proxy's own connections are exempt from its rules.
    for (pod, address) in [(&meshed, meshed_ip), (&plain, plain_ip.into())] {
        nft(pod, "delete table ip mesh");
        assert_eq!(pod.ask((VIP, 80)).unwrap(), address.to_string());
    }
}

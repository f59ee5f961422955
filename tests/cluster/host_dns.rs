//! Cluster DNS beside other resolvers on the host, behind a link-local one, and with rules.

use std::net::{TcpListener, UdpSocket};

use nix::sys::signal::Signal;
use pintle_lab::Netns;

use crate::harness::dns::{self, API_IP, API_NAME, CLUSTER_DNS, resolve};
use crate::harness::node::{Node, text};
use crate::services::place_of;

/// What the host's resolver and the pod's answer.
const FROM_HOST: [u8; 4] = [192, 0, 2, 1];
const FROM_POD: [u8; 4] = [192, 0, 2, 2];

const POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: resolver}
spec:
  containers:
    - name: main
      image: busybox:1.36
      command: [sleep, infinity]
      ports: [{containerPort: 53, hostPort: 53, protocol: UDP}]
";

#[test]
fn port_53_belongs_to_the_host() {
    let Some(mut node) = Node::start_with("dns: {upstreams: ['127.0.0.1:53']}") else {
        return;
    };
    // BIND and dnsmasq's `bind-interfaces` take each address, others the wildcard.
    let specific = (
        UdpSocket::bind(CLUSTER_DNS).unwrap(),
        TcpListener::bind(CLUSTER_DNS).unwrap(),
    );
    dns::serves_cluster_names().unwrap();
    drop(specific);
    let _listener = TcpListener::bind("[::]:53").unwrap();
    dns::serve(UdpSocket::bind("[::]:53").unwrap(), FROM_HOST);
    let host = "198.18.0.1:53".parse().unwrap();
    assert_eq!(resolve(host, API_NAME).unwrap(), FROM_HOST);
    assert_eq!(resolve(CLUSTER_DNS, "example.test").unwrap(), FROM_HOST);

    // A query waits for the next agent, and does not fall through to the host's resolver.
    node.signal(Signal::SIGKILL);
    let response = dns::send(CLUSTER_DNS, API_NAME).unwrap();
    node.up();
    assert_eq!(response().unwrap(), API_IP);

    node.import_busybox();
    node.apply(POD);
    node.wait_ready("pod/resolver");
    let pod = place_of(&node, "resolver", &node);
    dns::serve(pod.run(|| UdpSocket::bind("0.0.0.0:53")).unwrap(), FROM_POD);
    node.wait("the hostPort", |_| {
        resolve(host, API_NAME).is_ok_and(|it| it == FROM_POD)
    });
    dns::serves_cluster_names().unwrap();
    pod.run(dns::serves_cluster_names).unwrap();
}

const STUB_DOMAIN: &str = "
apiVersion: v1
kind: Service
metadata: {name: resolver}
spec: {clusterIP: 10.96.0.53, selector: {app: resolver}, ports: [{port: 8600, targetPort: 53, protocol: UDP}]}
---
apiVersion: config.pintle.io/v1alpha1
kind: ClusterConfig
metadata: {name: cluster}
spec:
  dns:
    stubDomains: [{domain: consul, nameservers: ['10.96.0.53:8600']}]
    rewrites: [{from: '*.api.test', to: kubernetes.default.svc.cluster.local}]
";

#[test]
fn rules_come_from_the_file_and_change_with_the_cluster_config() {
    let config =
        "dns: {upstreams: ['127.0.0.1:5353'], hosts: [{ip: 192.0.2.7, hostnames: [nas.test]}]}";
    let Some(node) = Node::start_with(config) else {
        return;
    };
    dns::serve(UdpSocket::bind("127.0.0.1:5353").unwrap(), FROM_HOST);
    let resolves = |name: &str, expected: [u8; 4]| {
        node.wait(name, |_| {
            resolve(CLUSTER_DNS, name).is_ok_and(|it| it == expected)
        });
    };
    resolves("nas.test", [192, 0, 2, 7]);
    node.import_busybox();
    node.apply(POD);
    node.kubectl("label pod resolver app=resolver");
    node.wait_ready("pod/resolver");
    let pod = place_of(&node, "resolver", &node);
    dns::serve(pod.run(|| UdpSocket::bind("0.0.0.0:53")).unwrap(), FROM_POD);
    node.apply(STUB_DOMAIN);
    resolves("db.service.consul", FROM_POD);
    resolves("a.b.api.test", API_IP);
    resolves("example.test", FROM_HOST);
    node.kubectl(r#"patch clusterconfig cluster --type=merge -p {"spec":{"dns":null}}"#);
    resolves("nas.test", FROM_HOST);
}

#[test]
fn a_link_local_upstream_follows_its_interface() {
    let Some(node) = Node::start_with("dns: {upstreams: ['[fe80::53%wan0]:53']}") else {
        return;
    };
    let (host, router) = (node.machine().netns(), Netns::new().unwrap());
    dns::serve(
        router.run(|| UdpSocket::bind("[::]:53")).unwrap(),
        FROM_HOST,
    );
    let is_reported = |node: &Node| {
        let status = node.pintle(&["status"]).output().unwrap();
        text(&status.stdout).contains("[fe80::53%wan0]:53 is down: No such device")
    };
    // The interface has another index each time.
    for _ in 0..2 {
        resolve(CLUSTER_DNS, "example.test").unwrap_err();
        node.wait("the status to name the upstream", is_reported);
        host.veth("wan0", &router, "lan0").unwrap();
        host.ip("address add fe80::1/64 dev wan0 nodad").unwrap();
        router.ip("address add fe80::53/64 dev lan0 nodad").unwrap();
        node.wait("the upstream's response", |_| {
            resolve(CLUSTER_DNS, "example.test").is_ok_and(|it| it == FROM_HOST)
        });
        assert!(!is_reported(&node));
        host.ip("link delete dev wan0").unwrap();
    }
}

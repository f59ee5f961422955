//! Edits of the Service `kube-dns`, as a pod and its node see them.

use std::net::UdpSocket;

use crate::harness::dns::{self, API_IP, API_NAME, CLUSTER_DNS};
use crate::harness::node::Node;

const FROM_POD: [u8; 4] = [192, 0, 2, 53];

#[test]
fn pods_have_dns_whatever_the_state_of_kube_dns() {
    let Some(node) = Node::start() else { return };
    node.enter();
    node.import_busybox();
    let kubectl = |line: &str| node.kubectl(&format!("-n kube-system {line}"));
    let [client, server] = ["client", "server"].map(|name| {
        kubectl(&format!(
            "run {name} --image=busybox:1.36 -- sleep infinity"
        ));
        kubectl(&format!(
            "wait pod/{name} --for=condition=Ready --timeout=3m"
        ));
        node.pod_netns(&kubectl(&format!(
            "get pod/{name} -o jsonpath={{.metadata.uid}}"
        )))
    });
    dns::serve(
        server.run(|| UdpSocket::bind("0.0.0.0:53")).unwrap(),
        FROM_POD,
    );
    let wait_for = |address: [u8; 4]| {
        let is_served = || dns::resolve(CLUSTER_DNS, API_NAME).is_ok_and(|it| it == address);
        node.wait(&format!("the response {address:?}"), |_| {
            is_served() && client.run(is_served)
        });
    };
    node.wait("kube-dns", |_| kubectl("get services").contains("kube-dns"));
    let patch = |spec: &str| format!(r#"patch service kube-dns --type=merge -p {{"spec":{spec}}}"#);
    let exposing = patch(r#"{"type":"NodePort"}"#);
    let refusal = node.kubectl_fails(&format!("-n kube-system {exposing}"));
    assert!(refusal.contains("run a DNS forwarder"), "{refusal}");

    let select = patch(r#"{"selector":{"run":"server"}}"#);
    let target = |port: u16| {
        patch(&format!(
            r#"{{"ports":[{{"name":"dns","port":53,"protocol":"UDP","targetPort":{port}}}]}}"#
        ))
    };
    kubectl(&select);
    wait_for(FROM_POD);
    // Each edit changes the server, so a response shows that the node has seen it.
    for (edit, undo) in [
        ("label pod server run-", "label pod server run=server"),
        (&patch(r#"{"selector":{"run":"client"}}"#), &select),
        (&target(5353), &target(53)),
        (&patch(r#"{"selector":null}"#), &select),
    ] {
        kubectl(edit);
        wait_for(API_IP);
        kubectl(undo);
        wait_for(FROM_POD);
    }
}

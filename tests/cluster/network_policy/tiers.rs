//! ClusterNetworkPolicies from the API to another node's kernel, DNS and explanations.

use super::*;

const POLICY: &str = r"
apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata: {name: guard}
spec:
  tier: Admin
  priority: 10
  subject: {pods: {podSelector: {matchLabels: {app: friend}}}}
  egress:
    - {name: dns, action: Accept, to: [{pods: {podSelector: {matchLabels: {k8s-app: kube-dns}}}}]}
    - name: names
      action: Accept
      to: [{domainNames: ['*.default.pod.cluster.local']}]
      protocols: [{tcp: {destinationPort: {number: 80}}}]
    - {name: marked, action: Pass, to: [{nodes: {matchLabels: {marked: 'true'}}}]}
    - {name: rest, action: Deny, to: [{networks: [0.0.0.0/0]}]}
";

#[test]
fn cluster_policies_select_nodes_and_domain_names() {
    let Some(lan) = lan() else { return };
    let [mut server, mut other] = cluster(&lan).servers(1).workers(1).busybox().up();
    server.enter();
    server.apply(POLICY);
    start_pod(&server, PODS[0], WORK);
    start_pod(&server, PODS[2], WORK);
    server.wait_ready("pod/web");
    server.wait_ready("pod/distant");
    let address = server.field("pod/web", "{.status.podIP}");
    let name = format!("{}.default.pod.cluster.local", address.replace('.', "-"));
    let pod = other.pod_netns(&server.field("pod/distant", "{.metadata.uid}"));
    let expect = |to: &str, verdict| {
        server.wait(&format!("{to} is {verdict:?}"), |_| {
            tcp(&pod, to).counted_by(maps::drops(&[&other], maps::POLICY)) == verdict
        });
    };
    let why = |from: &str, to: &str, is_open: bool, part: &str| {
        let out = server
            .pintle(&["why", "--from", from, to])
            .output()
            .unwrap();
        let said = text(&out.stdout);
        assert!(
            out.status.success() == is_open && said.contains(part),
            "{said}"
        );
    };

    expect("198.18.0.1:6443", Blocked);
    why(
        "distant",
        "198.18.0.1:6443",
        false,
        "Admin rule egress[3] (rest) of ClusterNetworkPolicy guard denies",
    );
    server.kubectl("label node server1 marked=true");
    expect("198.18.0.1:6443", Passed);

    expect(&format!("{address}:80"), Blocked);
    server.wait("the denial has an Event", |server| {
        server
            .kubectl("get events")
            .contains("its domainNames allow only addresses that cluster DNS")
    });
    fetch(&server, "distant", &name);
    expect(&format!("{address}:81"), Blocked);
    why(
        "distant",
        &format!("{name}:80"),
        true,
        "by the name *.default.pod.cluster.local",
    );
    let listed = other
        .pintle(&["net", "policy", "default/distant"])
        .output()
        .unwrap();
    let listed = text(&listed.stdout);
    let (_, names) = listed.split_once("DOMAIN").expect(&listed);
    assert!(
        listed.contains("egress[1] (names)") && names.contains(&address),
        "{listed}"
    );

    // Another pod of the same policy and node, which does not ask cluster DNS.
    server.create(&serde_json::json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "aliased", "labels": {"app": "friend"}},
        "spec": {
            "nodeName": "node2", "terminationGracePeriodSeconds": 0, "hostAliases": [{"ip": address, "hostnames": [name]}],
            "containers": [{"name": "main", "image": "busybox:1.36", "command": ["sleep", "3600"]}],
        },
    }));
    server.wait_ready("pod/aliased");
    why(
        "aliased",
        &format!("{name}:80"),
        false,
        "via /etc/hosts, so cluster DNS never allows the address",
    );

    server.kubectl("delete cnp guard");
    expect(&format!("{address}:81"), Passed);
    for node in [&mut other, &mut server] {
        node.enter();
        assert!(node.down().status.success());
    }
}

//! The configuration of the programs that Pintle replaces, and the addresses in policies.

use super::*;
use crate::transfer::settings::changes;

fn node(name: &str, args: &str, cidr: &str) -> Object {
    let args = json!(args.split(' ').collect::<Vec<_>>());
    let status = "status: {addresses: [{type: InternalIP, address: 192.0.2.1}]}";
    let mut node = object(
        &format!("v1 Node {name}"),
        &format!("spec: {{podCIDRs: [{cidr}]}}, {status}"),
    );
    node.set_annotation("k3s.io/node-args", &args.to_string());
    node
}

fn map(key: &str, data: &str) -> Object {
    object(&format!("v1 ConfigMap {key}"), &format!("data: {{{data}}}"))
}

fn policy(rule: &str) -> Object {
    object(
        "networking.k8s.io/v1 NetworkPolicy shop/p",
        &format!("spec: {{podSelector: {{}}, {rule}}}"),
    )
}

#[test]
fn a_move_has_the_settings_that_the_nodes_record() {
    let args = "server --flannel-backend wireguard-native --flannel-iface eth1 --kubelet-arg --eviction-hard=memory.available<1Gi --kubelet-arg=kube-reserved=cpu=1 \
        --etcd-s3 --etcd-s3-bucket b --etcd-s3-folder k3s/ --etcd-s3-endpoint s3.example --etcd-s3-secret-key hunter2";
    let objects = [
        node("a", args, "10.42.0.0/24"),
        node("b", "agent --node-label disk=ssd", "10.42.1.0/24"),
    ];
    let assessment = assess(&objects, &Choices::default());
    says(
        &assessment,
        Verdict::Ready,
        r#"Node/b: config.yaml is the first server's; this machine had {"nodeLabels":{"disk":"ssd"}}"#,
    );
    let expected = "{bind: 0.0.0.0, nodeIp: 192.0.2.1, podCidr: 10.42.0.0/16, serviceCidr: 10.43.0.0/16, evictionHard: {memory.available: 1Gi}, kubeReserved: {cpu: '1'},
        backup: {destination: 's3://b/k3s/pintle', keyFile: /etc/pintle/backup.key, s3: {endpoint: 'https://s3.example', credentialsFile: /etc/pintle/s3.env}}}";
    assert_eq!(json!(assessment.sheet.server), value(expected));
    assert_eq!(
        json!(changes(&Value::Null, &assessment)),
        value("[{wireGuard: true}, []]")
    );
}

#[test]
fn a_protection_is_kept_or_blocks_and_an_unknown_key_is_named() {
    let k3s = |args: &str| node("a", &format!("server {args}"), "10.42.0.0/24");
    let felix = |spec: &str| {
        object(
            "crd.projectcalico.org/v1 FelixConfiguration default",
            &format!("spec: {{{spec}}}"),
        )
    };
    let cilium = |data: &str| map("kube-system/cilium-config", data);
    let dns = |line: &str| {
        map(
            "kube-system/coredns",
            &format!(r#"Corefile: ".:53 {{\n{line}\n}}""#),
        )
    };
    for (object, verdict, part) in [
        (
            cilium("enable-wireguard: 'true', debug: 'false'"),
            Verdict::Ready,
            "`wireGuard`",
        ),
        (
            cilium("enable-policy: always"),
            Verdict::Blocked,
            "denies by default",
        ),
        (
            cilium("enable-ipsec: 'true'"),
            Verdict::Blocked,
            "unencrypted",
        ),
        (
            cilium("policy-audit-mode: 'true'"),
            Verdict::Blocked,
            "had no effect",
        ),
        (
            cilium("new-key: a"),
            Verdict::Blocked,
            "cilium-config/new-key",
        ),
        (
            felix("wireguardEnabledV6: true, logSeverityScreen: Info"),
            Verdict::Ready,
            "`wireGuard`",
        ),
        (
            felix("newField: 1"),
            Verdict::Blocked,
            "FelixConfiguration/default/newField",
        ),
        (
            map(
                "kube-flannel/kube-flannel-cfg",
                r#"net-conf.json: '{"Backend": {"Type": "ipsec"}}'"#,
            ),
            Verdict::Blocked,
            "unencrypted",
        ),
        (
            k3s("--disable-network-policy"),
            Verdict::Blocked,
            "had no effect",
        ),
        (
            k3s("--data-dir /srv/k3s"),
            Verdict::Blocked,
            "mount the disk",
        ),
        (k3s("--etcd-s3"), Verdict::Blocked, "backups would stay"),
        (
            k3s("--flannel-conf /etc/a"),
            Verdict::Blocked,
            "config.yaml/flannel-conf",
        ),
        (
            dns("kubernetes home.arpa in-addr.arpa"),
            Verdict::Ready,
            "`clusterDomain`",
        ),
        (
            dns(r"kubernetes cluster.local {\nnamespaces shop\n}"),
            Verdict::Blocked,
            "kubernetes/namespaces",
        ),
        (
            dns("import /etc/other/*"),
            Verdict::Blocked,
            "coredns/import",
        ),
    ] {
        says(
            &assess(&[object, policy("ingress: [{}]")], &only("shop")),
            verdict,
            part,
        );
    }
}

#[test]
fn a_setting_with_which_no_server_starts_is_left_out() {
    let choices = Choices::default();
    let inputs = Inputs {
        check_settings: |all| {
            if all.contains_key("maxPods") && !all.contains_key("port")
                || all.contains_key("nodeName")
            {
                Err("no".to_owned())
            } else {
                Ok(())
            }
        },
        ..inputs(&choices)
    };
    let objects = [node(
        "a",
        "server --node-name A --https-listen-port 1 --kubelet-arg max-pods=2",
        "10.42.0.0/24",
    )];
    let assessment = Assessment::new(inventory(&objects), &inputs);
    says(
        &assessment,
        Verdict::Blocked,
        "setting/nodeName: Pintle refuses",
    );
    assert_eq!(
        ["nodeName", "maxPods"].map(|key| assessment.sheet.server.contains_key(key)),
        [false, true]
    );
}

#[test]
fn pools_and_names_in_config_maps_are_added_to_the_owners() {
    let objects = [
        map(
            "kube-system/kubevip",
            "range-global: 192.0.2.10-192.0.2.20, cidr-shop: 192.0.2.32/29",
        ),
        map(
            "metallb-system/config",
            "config: 'address-pools: [{name: lan, protocol: layer2, addresses: [192.0.2.64/29]}]'",
        ),
        map(
            "kube-system/coredns",
            r#"NodeHosts: 192.0.2.1 a, Corefile: ".:53 {\nhosts /etc/coredns/NodeHosts {\nfallthrough\n}\n}""#,
        ),
    ];
    let assessment = assess(&objects, &Choices::default());
    says(&assessment, Verdict::Ready, "`loadBalancerPools`");
    let live = value("{loadBalancerRanges: [192.0.2.16/30], dns: {rewrites: [a]}}");
    let expected = "[{dns: {rewrites: [a], hosts: [{ip: 192.0.2.1, hostnames: [a]}]},
        loadBalancerPools: [{name: cidr-shop, addresses: [192.0.2.32/29], namespaces: [shop], avoidBuggyIPs: true}, {name: lan, addresses: [192.0.2.64/29]}]},
        [loadBalancerPools/range-global]]";
    assert_eq!(json!(changes(&live, &assessment)), value(expected));
}

#[test]
fn a_cidr_that_matches_other_pods_or_nodes_afterwards_blocks() {
    let (old, choices) = (node("a", "server", "10.42.0.0/24"), only("shop"));
    let block = |block: &str| policy(&format!("ingress: [{{from: [{{ipBlock: {{{block}}}}}]}}]"));
    let calico = object(
        "projectcalico.org/v3 NetworkPolicy shop/p",
        "spec: {ingress: [{action: Allow, source: {nets: [10.42.0.0/16]}}]}",
    );
    let cilium = map("kube-system/cilium-config", "");
    for (objects, cidr, expected) in [
        (
            vec![block("cidr: 0.0.0.0/0, except: [10.42.0.0/16]")],
            "10.244.0.0/24",
            Some("no pods in the old cluster, and all pods in the new one"),
        ),
        (
            vec![block("cidr: 0.0.0.0/0, except: [10.42.0.0/16]")],
            "10.42.7.0/24",
            None,
        ),
        (vec![block("cidr: 10.0.0.0/8")], "10.244.0.0/24", None),
        (
            vec![block("cidr: 10.42.0.9/32")],
            "10.42.0.0/24",
            Some("some pods"),
        ),
        (
            vec![calico],
            "10.244.0.0/24",
            Some("leaves that traffic denied"),
        ),
        (
            vec![block("cidr: 0.0.0.0/0"), cilium],
            "10.42.0.0/24",
            Some("widens access"),
        ),
    ] {
        let inputs = Inputs {
            nodes: Some(inventory(&[node("b", "", cidr)])),
            ..inputs(&choices)
        };
        let assessment =
            Assessment::new(inventory(&[objects, vec![old.clone()]].concat()), &inputs);
        says(
            &assessment,
            expected.map_or(Verdict::Ready, |_| Verdict::Blocked),
            expected.unwrap_or("ready"),
        );
    }
}

#[test]
fn the_entity_cluster_admits_other_nodes_only_where_cilium_does_not_know_their_clients() {
    for (mode, verdict, peers) in [
        ("tunnel", Verdict::Blocked, 1),
        ("native", Verdict::Ready, 3),
    ] {
        let [policy] = cilium("ingress: [{fromEntities: [cluster]}]");
        let objects = [
            policy,
            node("a", "server", "10.42.0.0/24"),
            map(
                "kube-system/cilium-config",
                &format!("routing-mode: {mode}"),
            ),
        ];
        let assessment = assess(&objects, &only("shop"));
        says(&assessment, verdict, "CiliumNetworkPolicy/shop/p");
        assert_eq!(
            specs(&assessment)[0]["ingress"][0]["from"]
                .as_array()
                .unwrap()
                .len(),
            peers
        );
    }
}

//! Chained CNI plugins: Debian's `tuning`, and one that is installed and behaves like a mesh's.

use std::fs;
use std::process::Command;

use nix::sys::signal::Signal;
use pintle_lab::Verdict::Blocked;
use pintle_lab::{Machine, Netns, Nic};
use serde_json::{Value, json};

use crate::harness::maps;
use crate::harness::node::{Node, cni_plugins, has_cni_plugins, lan, run};
use crate::network_policy::tcp;
use crate::second_networks::{await_event, install, reaches, ready};

/// Like Linkerd's, it fails for every pod while its installer has not written a token, which a reboot removes.
const MESH: &str = r#"input=$(cat); echo "$CNI_COMMAND $CNI_NETNS $CNI_ARGS" >>calls
[ "$CNI_COMMAND" = ADD ] || exit 0
[ -e run/token ] || { echo '{"code": 11, "msg": "no token"}'; exit 1; }
echo "$input" >input; echo '{"cniVersion": "1.0.0"}'"#;
const SERVICE: &str = "
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {clusterIP: 10.96.7.7, selector: {app: web}, ports: [{port: 80}]}
";
const DENY: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: deny}
spec: {podSelector: {matchLabels: {app: web}}, policyTypes: [Ingress, Egress]}
";

fn create(node: &Node, name: &str, script: &str, directories: &[&str]) {
    let volumes = directories.iter().enumerate().map(|(index, it)| {
        let path = json!({"path": node.path(it), "type": "DirectoryOrCreate"});
        let name = format!("v{index}");
        (
            json!({"name": name, "hostPath": path}),
            json!({"name": name, "mountPath": format!("/{name}")}),
        )
    });
    let (volumes, mounts): (Vec<_>, Vec<_>) = volumes.unzip();
    let script =
        format!("{script}; mkdir /www; hostname >/www/index.html; exec httpd -f -p 80 -h /www");
    let container = json!({"name": "main", "image": "busybox:1.36", "command": ["sh", "-c", script], "volumeMounts": mounts});
    node.apply(&json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}},
        "spec": {"terminationGracePeriodSeconds": 1, "volumes": volumes, "containers": [container]},
    }));
}

fn nft(netns: &Netns, command: &str) -> String {
    netns.run(|| run(Command::new("nft").arg(command)))
}

/// The commands that the mesh's plugin has received for a pod.
fn calls(node: &Node, pod: &str) -> Vec<String> {
    let calls = fs::read_to_string(node.path("calls")).unwrap_or_default();
    let own = calls
        .lines()
        .filter(|it| it.contains(&format!("K8S_POD_NAME={pod};")));
    own.map(|it| it[..3].to_owned()).collect()
}

#[test]
fn a_meshs_plugin_runs_after_the_pod_network_also_after_a_reboot() {
    let Some(lan) = lan().filter(|_| has_cni_plugins()) else {
        return;
    };
    let machine = Machine::on(&lan, "server1", [Nic::new(0, 1)]).unwrap();
    let mut node = Node::on(machine, "");
    let (list, bins) = (
        node.path("net.d/10-pintle.conflist"),
        json!([cni_plugins(), node.path("bin")]),
    );
    node.configure(&format!(
        "bind: 198.18.0.1\ncniBinDirs: {bins}\ncniChain: {}",
        list.display()
    ));
    node.up();
    node.import_busybox();
    node.apply(SERVICE);
    create(&node, "early", "true", &[]);
    let early = ready(&node, "early");

    // Other pods wait for an installer that has not added its entry.
    install(&node, "mesh", MESH);
    let script = "until [ -e /v0/go ]; do sleep 0.2; done; touch /v1/token";
    create(&node, "installer", script, &["net.d", "run"]);
    ready(&node, "installer");
    create(&node, "web", "true", &[]);
    await_event(
        &node,
        "web",
        "waiting for pod default/installer to install its plugin",
    );
    let mut document: Value = serde_json::from_slice(&fs::read(&list).unwrap()).unwrap();
    let tuning = json!({"type": "tuning", "dataDir": node.path("tuning"), "sysctl": {"net.core.somaxconn": "77"}});
    let plugins = document["plugins"].as_array_mut().unwrap();
    plugins.extend([tuning, json!({"type": "mesh"})]);
    fs::write(&list, document.to_string()).unwrap();
    await_event(&node, "web", "no token");
    fs::write(node.path("net.d/go"), "").unwrap();
    let web = ready(&node, "web");
    assert_eq!(
        node.kubectl("exec web -- cat /proc/sys/net/core/somaxconn")
            .trim(),
        "77"
    );
    let ip = node.field("pod/web", "{.status.podIP}");
    let input: Value = serde_json::from_slice(&fs::read(node.path("input")).unwrap()).unwrap();
    let result = &input["prevResult"];
    assert_eq!(result["ips"][0]["address"], format!("{ip}/32"));
    assert_eq!(result["ips"][0]["gateway"], "10.244.0.1");
    let sandbox = result["interfaces"][1]["sandbox"].as_str().unwrap();
    assert!(sandbox.starts_with("/var/run/netns/"), "{sandbox}");
    assert!(
        !node
            .field("pod/web", "{.metadata.annotations}")
            .contains("network-status")
    );

    // A running pod joins the mesh, whose rules see the ClusterIP.
    nft(
        &early,
        "table ip mesh { chain o { type filter hook output priority -150; ip daddr 10.96.7.7 counter; }; }",
    );
    reaches(&node, &early, "10.96.7.7:80", "web");
    assert!(!nft(&early, "list table ip mesh").contains("packets 0 "));

    // NetworkPolicy still holds, and admits the node's probes from the address to which Istio translates them.
    node.apply(DENY);
    let early_ip = node.field("pod/early", "{.status.podIP}");
    node.wait("isolation", |_| {
        let drops = maps::drops(&[&node], maps::POLICY);
        let probes = [
            tcp(&early, &format!("{ip}:80")),
            tcp(&web, &format!("{early_ip}:80")),
        ];
        probes.map(|it| it.counted_by(&drops)) == [Blocked; 2]
    });
    let host = node.machine().netns();
    nft(
        host,
        &format!(
            "table ip probes {{ chain p {{ type nat hook postrouting priority 90; ip daddr {ip} counter snat to 169.254.7.127; }}; }}"
        ),
    );
    reaches(&node, host, &format!("{ip}:80"), "web");
    assert!(!nft(host, "list table ip probes").contains("packets 0 "));
    let routes = host.run(|| run(Command::new("ip").args(["route", "show", "169.254.7.127"])));
    assert!(routes.starts_with("unreachable"), "{routes}");

    // A restart calls no plugin for running pods. A reboot does, once the installer runs.
    let before = calls(&node, "web");
    node.restart(Signal::SIGKILL);
    create(&node, "late", "true", &[]);
    ready(&node, "late");
    assert_eq!(
        (calls(&node, "web"), calls(&node, "early").len()),
        (before, 0)
    );
    node.reboot();
    node.up();
    node.wait("the pod is in the mesh again", |node| {
        let sysctl = node.try_kubectl("exec early -- cat /proc/sys/net/core/somaxconn");
        sysctl.stdout == b"77\n"
    });
    assert_eq!(calls(&node, "early").last().unwrap(), "ADD");
    assert_eq!(calls(&node, "installer").len(), 0);

    // The plugin gets DEL while it is installed, and is not needed afterwards.
    node.kubectl("delete pod early --timeout=60s");
    assert_eq!(calls(&node, "early").last().unwrap(), "DEL");
    fs::remove_file(node.path("bin/mesh")).unwrap();
    node.kubectl("delete pods --all --timeout=60s");
    assert_eq!(
        fs::read_dir(node.path("data/agent/networks"))
            .unwrap()
            .count(),
        0
    );
}

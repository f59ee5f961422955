//! Pods on the network of others: Debian's CNI plugins connect them, and everything else is as usual.

use std::fs;
use std::path::Path;
use std::process::Command;

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::harness::node::{Node, cni_plugins, has_cni_plugins, lan, run, text};
use crate::joining::page;

/// Address and hardware address that a pod asks for; the address is of the node's range.
const HARDWARE: &str = "0a:00:00:00:00:07";

/// Settings of the kernel are of the last plugin.
fn write_network(node: &Node, settings: &Value) {
    let network = json!({
        "cniVersion": "1.0.0",
        "name": "others",
        "plugins": [
            {
                "type": "bridge", "bridge": "others0", "isGateway": true, "ipMasq": true,
                "hairpinMode": true,
                "capabilities": {"ipRanges": true, "ips": true},
                "ipam": {
                    "type": "host-local",
                    "dataDir": node.path("leases"),
                    "routes": [{"dst": "0.0.0.0/0"}],
                },
            },
            {"type": "portmap", "capabilities": {"portMappings": true}},
            {"type": "bandwidth", "capabilities": {"bandwidth": true}},
            {"type": "tuning", "capabilities": {"mac": true}, "sysctl": settings},
        ],
    });
    let folder = node.path("net.d");
    fs::create_dir_all(&folder).expect("a folder");
    fs::write(folder.join("10-others.conflist"), network.to_string()).expect("a network");
}

fn pod(name: &str, address: Option<&str>) -> String {
    let mut annotations = json!({"kubernetes.io/egress-bandwidth": "100M"});
    if let Some(address) = address {
        annotations["pintle.io/pod-ips"] = address.into();
        annotations["pintle.io/pod-mac"] = HARDWARE.into();
    }
    let port = match address {
        Some(_) => json!({"containerPort": 80, "hostPort": 8080}),
        None => json!({"containerPort": 80}),
    };
    let work = "mkdir /www; hostname > /www/index.html; exec httpd -f -p 80 -h /www";
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "labels": {"app": name}, "annotations": annotations},
        "spec": {
            "terminationGracePeriodSeconds": 0,
            "containers": [{
                "name": "main",
                "image": "busybox:1.36",
                "command": ["sh", "-c", work],
                "ports": [port],
                "readinessProbe": {"httpGet": {"port": 80}, "periodSeconds": 1},
            }],
        },
    })
    .to_string()
}

/// Files in a folder, but for those that the plugins keep for themselves.
fn files(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
    names
        .filter(|name| name != "lock" && !name.starts_with("last_reserved"))
        .collect()
}

#[test]
fn pods_are_connected_by_the_plugins_of_a_cni_network() {
    let Some(lan) = lan().filter(|_| has_cni_plugins()) else {
        return;
    };
    let mut server = Node::prepare_server(&lan, 1, "");
    let settings = format!(
        "podNetwork: cni\ncniConfDir: {}\ncniBinDirs: [{}]\n",
        server.path("net.d").display(),
        cni_plugins().display()
    );
    server.configure(&settings);
    write_network(&server, &json!({}));
    server.up();
    server.import_busybox();
    let client = Node::prepare_on(&lan, "client", 9, "");
    server.enter();
    let range = server.field("node/server1", "{.spec.podCIDR}");
    let address = range.replace(".0/24", ".77");
    server.wait_output("get serviceaccounts -o name", "default");
    server.create(&pod("web", Some(&address)));
    server.create(&pod("client", None));
    server.kubectl("expose pod web --port=80 --type=NodePort");
    server.wait_ready("pod --all");
    assert_eq!(server.field("pod/web", "{.status.podIP}"), address);
    let link = server.kubectl("exec web -- ip link show eth0");
    assert!(link.contains(HARDWARE), "{link}");

    let ask = |server: &Node, to: &str| {
        let line = format!("exec client -- timeout 5 wget -q -O - http://{to}/");
        text(&server.try_kubectl(&line).stdout).trim().to_owned()
    };
    for to in [address.as_str(), "web"] {
        server.wait(&format!("a pod reaches {to}"), |server| {
            ask(server, to) == "web"
        });
    }
    let virtual_address = server.field("service/web", "{.spec.clusterIP}");
    server.wait("the node reaches the Service", |_| {
        page(&virtual_address, 80).is_ok_and(|page| page.contains("web"))
    });
    let port = server.field("service/web", "{.spec.ports[0].nodePort}");
    let port: u16 = port.parse().expect("a port");
    client.enter();
    for port in [port, 8080] {
        server.wait(&format!("a client outside reaches port {port}"), |_| {
            page("198.18.0.1", port).is_ok_and(|page| page.contains("web"))
        });
    }
    server.enter();
    let rules = || run(Command::new("iptables").args(["-t", "nat", "-S"]));
    assert!(rules().contains("--dport 8080"), "{}", rules());
    let limits = run(Command::new("tc").args(["qdisc", "show"]));
    assert!(limits.contains("qdisc tbf"), "{limits}");
    let status = text(&server.pintle(&["status"]).output().expect("status").stdout);
    assert!(status.contains("by the CNI network others"), "{status}");

    // The next agent finds them connected.
    server.restart(Signal::SIGKILL);
    server.wait("the pod is Ready again", |server| {
        let ready = "{.status.conditions[?(@.type==\"Ready\")].status}";
        server.field("pod/web", ready) == "True" && ask(server, "web") == "web"
    });
    assert_eq!(server.field("pod/web", "{.status.podIP}"), address);
    let leases = server.path("leases/others");
    assert_eq!(files(&leases).len(), 2);
    let uid = server.field("pod/web", "{.metadata.uid}");
    let record = fs::read_to_string(server.path("data/agent/cni").join(uid)).unwrap();
    assert!(
        record.contains(r#""sandbox":"/var/run/netns/cni-pintle-"#),
        "{record}"
    );

    // A plugin that fails is named to the pod's user, with its words; the next attempt may work.
    write_network(&server, &json!({"net.no.such": "1"}));
    server.create(&pod("late", None));
    let events = "events --field-selector involvedObject.name=late";
    server.wait("an Event", |server| {
        let messages = server.field(events, "{.items[*].message}");
        messages.contains("plugin type=\"tuning\" failed (add): ") && messages.contains("such")
    });
    server.wait("what was done is undone", |_| files(&leases).len() == 2);
    write_network(&server, &json!({}));
    server.wait_ready("pod/late");

    server.kubectl("delete pod web late");
    server.wait("their addresses are free", |_| files(&leases).len() == 1);
    // The bridge plugin releases an address before it deletes its rules.
    server.wait("their rules are gone", |_| !rules().contains(&address));
    // At the adoption, it compared `CNI_NETNS` with that of ADD.
    let events = server.field("events", "{..message}");
    assert!(!events.contains(r#""bridge" failed (check)"#), "{events}");
    drop(client);
    server.enter();
    server.take_down();
    assert_eq!(files(&leases), Vec::<String>::new());
    let traces = server.traces();
    let own: Vec<_> = traces
        .iter()
        .filter(|trace| !trace.contains("others0"))
        .collect();
    assert_eq!(own, Vec::<&String>::new());
}

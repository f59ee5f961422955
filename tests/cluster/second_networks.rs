//! Secondary networks with Debian's CNI plugins.

use std::fs;
use std::net::UdpSocket;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::sys::signal::Signal;
use pintle_lab::Verdict::Blocked;
use pintle_lab::{Lan, Machine, Netns, Nic};
use serde_json::{Value, json};

use crate::harness::dns::CLUSTER_DNS;
use crate::harness::http;
use crate::harness::maps;
use crate::harness::node::{Node, cni_plugins, has_cni_plugins, lan, run, text};
use crate::network_policy::tcp;
use crate::services::place_of;

const CONFIG: &str = "bind: 198.18.0.1
podCidr: 10.244.0.0/16,fd00:244::/48
serviceCidr: 10.96.0.0/16,fd00:96::/108";

/// As a chart would bring it.
const CRD: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: network-attachment-definitions.k8s.cni.cncf.io}
spec:
  group: k8s.cni.cncf.io
  scope: Namespaced
  names: {plural: network-attachment-definitions, kind: NetworkAttachmentDefinition, shortNames: [net-attach-def]}
  versions:
  - {name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}
";
const SERVICE: &str = "
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: NodePort, ipFamilyPolicy: RequireDualStack, selector: {app: web}, ports: [{port: 80, nodePort: 30080}]}
";
const DENY: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: deny}
spec: {podSelector: {matchLabels: {app: web}}, policyTypes: [Ingress, Egress]}
";

/// A server that has not started, and a client on its LAN.
fn prepare(lan: &Lan) -> (Node, Machine) {
    let machine = |name, host| Machine::on(lan, name, [Nic::dual_stack(0, host)]).unwrap();
    let client = machine("client", 9);
    let mut server = Node::on(machine("server1", 1), "");
    server.configure(&config(&server));
    (server, client)
}

fn config(server: &Node) -> String {
    format!(
        "{CONFIG}\ncniBinDirs: {}\n",
        json!([cni_plugins(), server.path("bin")])
    )
}

fn start(server: &mut Node) {
    server.up();
    server.import_busybox();
}

/// `macvlan` on the node's own LAN, with addresses from 198.18.0.100 to `last`.
pub(crate) fn macvlan(server: &Node, last: u8) -> Value {
    let range = json!({"subnet": "198.18.0.0/24", "rangeStart": "198.18.0.100", "rangeEnd": format!("198.18.0.{last}"), "gateway": "198.18.0.9"});
    json!({"type": "macvlan", "master": "up0", "ipam": {"type": "host-local", "dataDir": server.path("leases"), "ranges": [[range]]}})
}

pub(crate) fn define(server: &Node, name: &str, plugins: &[Value]) {
    let definition = json!({
        "apiVersion": "k8s.cni.cncf.io/v1", "kind": "NetworkAttachmentDefinition", "metadata": {"name": name},
        "spec": {"config": json!({"cniVersion": "0.3.0", "plugins": plugins}).to_string()},
    });
    server.apply(&definition);
}

fn pod(name: &str, networks: &str) -> Value {
    let script =
        "ls /sys/class/net; mkdir /www; hostname >/www/index.html; exec httpd -f -p 80 -h /www";
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "labels": {"app": name}, "annotations": {"k8s.v1.cni.cncf.io/networks": networks}},
        "spec": {
            "terminationGracePeriodSeconds": 1,
            "containers": [{"name": "main", "image": "busybox:1.36", "command": ["sh", "-c", script]}],
        },
    })
}

fn create(server: &Node, name: &str, networks: &str) {
    server.apply(&pod(name, networks).to_string());
}

pub(crate) fn ready(server: &Node, name: &str) -> Netns {
    server.wait_ready(&format!("pod/{name}"));
    place_of(server, name, server)
}

fn status(server: &Node, name: &str) -> Value {
    let pod: Value =
        serde_json::from_str(&server.kubectl(&format!("get pod {name} -o json"))).unwrap();
    let status = pod["metadata"]["annotations"]["k8s.v1.cni.cncf.io/network-status"].as_str();
    serde_json::from_str(status.unwrap_or("null")).unwrap()
}

fn leases(server: &Node, network: &str) -> usize {
    let entries = fs::read_dir(server.path("leases").join(network))
        .into_iter()
        .flatten()
        .flatten();
    entries
        .filter(|it| it.file_name().to_string_lossy().starts_with("198."))
        .count()
}

pub(crate) fn reaches(server: &Node, from: &Netns, to: &str, name: &str) {
    server.wait(&format!("{name} to respond at {to}"), |_| {
        from.run(|| http::get(to.parse().unwrap()).is_ok_and(|it| it.contains(name)))
    });
}

pub(crate) fn await_event(server: &Node, pod: &str, part: &str) {
    let events = format!("events --field-selector involvedObject.name={pod}");
    server.wait_field_contains(&events, "{..message}", part);
}

pub(crate) fn install(server: &Node, name: &str, script: &str) {
    let path = server.path("bin").join(name);
    fs::create_dir_all(server.path("bin")).unwrap();
    fs::write(
        &path,
        format!("#!/bin/sh\ncd {}\n{script}\n", server.path("").display()),
    )
    .unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
}

#[test]
fn a_macvlan_pod_is_reached_from_the_lan_also_after_a_reboot() {
    let Some(lan) = lan().filter(|_| has_cni_plugins()) else {
        return;
    };
    let (mut server, client) = prepare(&lan);
    start(&mut server);
    // With one address, a leaked lease would keep the pod from starting again.
    define(
        &server,
        "lan",
        &[macvlan(&server, 100), json!({"type": "sbr"})],
    );
    create(&server, "web", "lan");
    reaches(&server, client.netns(), "198.18.0.100:80", "web");
    let before = status(&server, "web");
    assert_eq!(before[0]["default"], true);
    assert_eq!(before[1]["name"], "default/lan");
    assert_eq!(before[1]["ips"], json!(["198.18.0.100"]));
    server.apply(CRD);

    server.reboot();
    server.up();
    reaches(&server, client.netns(), "198.18.0.100:80", "web");
    assert_ne!(status(&server, "web")[1]["mac"], before[1]["mac"]);
    assert!(server.kubectl("logs web").contains("net1"));

    server.kubectl("delete net-attach-def lan");
    assert!(server.down().status.success());
    assert_eq!(leases(&server, "lan"), 0);
    assert_eq!(server.traces(), Vec::<String>::new());
}

#[test]
#[ignore = "full: starts a node three times"]
fn a_running_pod_keeps_its_interfaces_until_its_next_sandbox() {
    let Some(lan) = lan().filter(|_| has_cni_plugins()) else {
        return;
    };
    let (mut server, _client) = prepare(&lan);
    start(&mut server);
    let mut plain = pod("web", "");
    plain["metadata"]["annotations"].take();
    server.apply(&plain);
    let routes = ready(&server, "web").ip("route\nrule").unwrap();

    define(&server, "lan", &[macvlan(&server, 100)]);
    server.kubectl("annotate pod web k8s.v1.cni.cncf.io/networks=lan");
    server.restart(Signal::SIGTERM);
    await_event(&server, "web", "started without the interfaces");
    assert_eq!(ready(&server, "web").ip("route\nrule").unwrap(), routes);
    assert_eq!(server.field("pod/web", "{..restartCount}"), "0");

    server.reboot();
    server.up();
    server.wait("the pod has the interface", |server| {
        let shown = server.try_kubectl("exec web -- ip link show net1");
        shown.status.success()
    });
}

/// Whether a datagram comes back from the address that it was sent to. The `client` may have asked others before.
fn echoes(client: &UdpSocket, to: &str) -> bool {
    client.connect(to).unwrap();
    let timeout = Some(Duration::from_millis(500));
    client.set_read_timeout(timeout).unwrap();
    let mut reply = [0; 64];
    let length = client
        .send(to.as_bytes())
        .and_then(|_| client.recv(&mut reply));
    length.is_ok_and(|it| reply[..it] == *to.as_bytes())
}

#[test]
fn a_shared_network_serves_udp_and_takes_no_address_of_the_cluster() {
    let Some(lan) = lan().filter(|_| has_cni_plugins()) else {
        return;
    };
    let (mut server, client) = prepare(&lan);
    start(&mut server);
    let host = server.machine().netns();
    host.ip("route replace default via 198.18.0.9").unwrap();
    let ranges = json!({"spec": {"loadBalancerRanges": ["198.18.0.100/32"]}});
    server.kubectl(&format!(
        "patch clusterconfig cluster --type=merge -p {ranges}"
    ));
    define(&server, "leased", &[macvlan(&server, 100)]);
    // As home clusters write it, here even without `cniVersion`.
    let config = json!({"plugins": [
        {"type": "macvlan", "master": "up0", "capabilities": {"ips": true}, "ipam": {"type": "static"}},
        {"type": "tuning", "capabilities": {"mac": true}, "dataDir": server.path("tuning")},
    ]});
    let definition = json!({
        "apiVersion": "k8s.cni.cncf.io/v1", "kind": "NetworkAttachmentDefinition",
        "metadata": {"name": "lan", "namespace": "kube-system"}, "spec": {"config": config.to_string()},
    });
    server.apply(&definition);
    let select = |ips: &[&str], mac: &str| {
        let selection = json!([{
            "name": "lan", "namespace": "kube-system", "ips": ips, "mac": mac,
            "gateway": ["198.18.0.9"], "org.example.rack": "a",
        }]);
        selection.to_string()
    };
    let link = host.ip("link show up0").unwrap();
    let mut words = link.split_whitespace().skip_while(|it| *it != "link/ether");
    let node_mac = words.nth(1).unwrap();
    let both = ["198.18.0.50/24", "2001:db8::50/64"];
    create(&server, "web", &select(&both, "02:00:00:00:00:50"));
    create(&server, "balancer", "leased");
    create(&server, "router", &select(&["198.18.0.9/24"], ""));
    create(&server, "twin", &select(&["198.18.0.51/24"], node_mac));
    server.apply(&SERVICE.replace("port: 80,", "port: 80, protocol: UDP,"));

    let web = ready(&server, "web");
    assert_eq!(status(&server, "web")[1]["name"], "kube-system/lan");
    let socket = web.run(|| UdpSocket::bind("[::]:80")).unwrap();
    std::thread::spawn(move || {
        let mut buffer = [0; 64];
        while let Ok((length, from)) = socket.recv_from(&mut buffer) {
            let _client_reports = socket.send_to(&buffer[..length], from);
        }
    });
    for (from, service, direct) in [
        ("0.0.0.0:0", "198.18.0.1:30080", "198.18.0.50:80"),
        ("[::]:0", "[2001:db8::1]:30080", "[2001:db8::50]:80"),
    ] {
        let socket = client.netns().run(|| UdpSocket::bind(from)).unwrap();
        for to in [service, direct, service] {
            server.wait(&format!("a reply from {to}"), |_| echoes(&socket, to));
        }
    }
    await_event(&server, "balancer", "198.18.0.100 is reserved for load");
    await_event(&server, "router", "is reserved for a gateway");
    await_event(&server, "twin", "is reserved for a node");

    // A tenant's namespace needs the annotation, although the node may read the definition for `web`.
    server.kubectl("create namespace tenant");
    server.kubectl("label namespace tenant pod-security.kubernetes.io/enforce=baseline");
    let mut tenant = pod("tenant", &select(&["198.18.0.52/24"], ""));
    tenant["metadata"]["namespace"] = "tenant".into();
    server.wait_field_contains("serviceaccounts -n tenant", "{..name}", "default");
    server.apply(&tenant);
    server.wait_field_contains("events -n tenant", "{..message}", "pintle.io/shared-with");
    server.kubectl("annotate -n kube-system net-attach-def lan pintle.io/shared-with=tenant");
    reaches(&server, client.netns(), "198.18.0.52:80", "tenant");
}

#[test]
#[ignore = "full: restarts a node"]
fn the_primary_network_keeps_services_dns_and_policies() {
    let Some(lan) = lan().filter(|_| has_cni_plugins()) else {
        return;
    };
    let (mut server, client) = prepare(&lan);
    start(&mut server);
    let (client, mac) = (client.netns(), "02:00:00:00:00:50");
    client.ip("address add 198.19.0.1/32 dev lo").unwrap();
    let _beyond = client.run(|| std::net::TcpListener::bind("198.19.0.1:81").unwrap());
    define(
        &server,
        "fixed",
        &[
            json!({"type": "macvlan", "master": "up0", "ipam": {"type": "static"}}),
            json!({"type": "tuning", "dataDir": server.path("tuning")}),
        ],
    );
    let mut routed = macvlan(&server, 110);
    routed["ipam"]["routes"] = json!([{"dst": "0.0.0.0/0"}]);
    define(&server, "routed", &[routed]);
    let selection = json!([{
        "name": "fixed", "interface": "lan0", "mac": mac, "ips": ["198.18.0.50/24", "2001:db8::50/64"],
        "cni-args": {"mtu": 1400}, "default-route": ["198.18.0.9", "2001:db8::9"],
    }]);
    create(&server, "web", &selection.to_string());
    // Its host port must not capture the same port of a macvlan address.
    let mut other = pod("other", "routed");
    other["spec"]["containers"][0]["ports"] = json!([{"containerPort": 80, "hostPort": 80}]);
    server.apply(&other);
    server.apply(SERVICE);
    let (web, other) = (ready(&server, "web"), ready(&server, "other"));
    let link = web.ip("link show lan0").unwrap();
    assert!(link.contains(mac) && link.contains("mtu 1400"), "{link}");
    let [web_ip, other_ip] =
        ["pod/web", "pod/other"].map(|it| server.field(it, "{.status.podIP}") + ":80");
    let defaults = || {
        [&web, &other].map(|it| {
            it.ip("route get 198.19.0.1\nroute get 2001:db8:7::1")
                .unwrap()
        })
    };
    // Duplicate address detection changes the source address.
    server.wait("the IPv6 addresses", |_| {
        web.ip("address show tentative").unwrap().is_empty()
    });
    let before = defaults();
    assert_eq!(before[0].matches("dev lan0").count(), 2, "{before:?}");
    let check = |server: &Node| {
        for to in [
            "198.18.0.50:80",
            "[2001:db8::50]:80",
            "198.18.0.1:30080",
            "[2001:db8::1]:30080",
        ] {
            reaches(server, client, to, "web");
        }
        reaches(server, &web, &other_ip, "other");
        server.wait("the default route and DNS", |_| {
            tcp(&web, "198.19.0.1:81").passes() && tcp(&web, &CLUSTER_DNS.to_string()).passes()
        });
        for pod in ["web", "other"] {
            assert!(
                server
                    .kubectl(&format!("exec {pod} -- timeout 20 wget -qO- http://web"))
                    .contains("web")
            );
            server.kubectl(&format!("exec {pod} -- nc -w 5 kubernetes 443 -e true"));
        }
        assert_eq!(defaults(), before);
    };
    check(&server);

    // Adoption needs no definition, and a repair of the primary interface restores its table.
    server.kubectl("delete net-attach-def --all");
    server.restart(Signal::SIGKILL);
    check(&server);
    web.ip("link delete eth0").unwrap();
    check(&server);
    assert_eq!(web.ip("link show lan0").unwrap(), link);
    assert!(
        !server
            .field("events", "{..reason}")
            .contains("FailedCreatePodSandBox")
    );

    server.apply(DENY);
    server.wait("isolation", |_| {
        let drops = maps::drops(&[&server], maps::POLICY);
        [tcp(&web, &other_ip), tcp(&other, &web_ip)].map(|it| it.counted_by(&drops)) == [Blocked; 2]
    });
    reaches(&server, client, "198.18.0.50:80", "web");
    server.kubectl("delete pods --all --timeout=60s");
    assert_eq!(leases(&server, "routed"), 0);
}

#[test]
#[ignore = "full: waits for retries"]
fn a_pod_never_starts_without_its_interfaces() {
    let Some(lan) = lan().filter(|_| has_cni_plugins()) else {
        return;
    };
    let (mut server, _client) = prepare(&lan);
    start(&mut server);
    let good = [macvlan(&server, 120)];
    let with = |key: &str, value: Value| {
        let mut plugins = good.clone();
        plugins[0][key] = value;
        plugins
    };
    install(&server, "idle", "echo {}");
    define(&server, "lan", &good);
    define(&server, "device", &good);
    server.kubectl("annotate net-attach-def device k8s.v1.cni.cncf.io/resourceName=example.com/vf");
    define(&server, "typo", &with("master", "nope0".into()));
    define(&server, "absent", &with("type", "absent".into()));
    define(&server, "idle", &with("type", "idle".into()));
    define(
        &server,
        "subnet",
        &with("ipam", json!({"type": "host-local", "subnet": "x"})),
    );
    define(
        &server,
        "dhcp",
        &with(
            "ipam",
            json!({"type": "dhcp", "daemonSocketPath": server.path("none")}),
        ),
    );
    let cases = [
        (
            "late",
            "lan,late",
            "NetworkAttachmentDefinition late does not exist",
        ),
        ("typo", "lan,typo", "Link not found"),
        ("absent", "absent", "Install the CNI plugin"),
        ("idle", "idle", "did not provide the interface net1"),
        ("subnet", "subnet", "invalid CIDR"),
        ("dhcp", "dhcp", "`dhcp daemon`"),
        ("device", "device", "Request the device"),
        ("foreign", "kube-system/lan", "pintle.io/shared-with"),
        ("host", "lan", "hostNetwork"),
        (
            "gateway",
            r#"[{"name": "lan", "default-route": ["198.19.9.9"]}]"#,
            "default route via",
        ),
    ];
    for (name, networks, _) in cases {
        let mut pod = pod(name, networks);
        pod["spec"]["hostNetwork"] = (name == "host").into();
        server.apply(&pod);
    }
    for (name, _, cause) in cases {
        await_event(&server, name, "failed to set up network");
        let mut why = Command::new(crate::harness::node::pintle_binary());
        why.args(["why", &format!("pod/{name}")])
            .env("KUBECONFIG", server.path("kubeconfig"));
        let why = text(&why.output().unwrap().stdout);
        assert!(why.contains(cause), "{why}");
    }
    assert!(!server.field("events", "{..reason}").contains("Started"));
    for name in ["late", "typo", "dhcp"] {
        define(&server, name, &with("ipam", json!({})));
    }
    for name in ["late", "typo"] {
        ready(&server, name).ip("link show net2").unwrap();
    }
    ready(&server, "dhcp");
    // The plugin fails DEL without its parent interface.
    let host = server.machine().netns();
    host.ip("link add parent0 up type veth peer name peer0")
        .unwrap();
    define(&server, "unplugged", &with("master", "parent0".into()));
    create(&server, "unplugged", "unplugged");
    ready(&server, "unplugged");
    host.ip("link delete parent0").unwrap();
    server.kubectl("delete pods --all --timeout=60s");
    assert_eq!(leases(&server, "lan") + leases(&server, "unplugged"), 0);
}

#[test]
#[ignore = "full: waits for a hung plugin"]
fn hung_plugins_and_crashes_leak_nothing() {
    let Some(lan) = lan().filter(|_| has_cni_plugins()) else {
        return;
    };
    let (mut server, _client) = prepare(&lan);
    start(&mut server);
    // Stops before or after the real plugin while a file names that point.
    let script = format!(
        "at() {{ while [ -e $1-$CNI_COMMAND ]; do echo $$ >stopped; sleep 0.2; done; }}
        at before; [ -e broken ] && exit 1; {}/macvlan || exit; at after",
        cni_plugins().display()
    );
    install(&server, "slow", &script);
    let mut slow = macvlan(&server, 100);
    slow["type"] = "slow".into();
    define(&server, "slow", &[slow]);
    define(
        &server,
        "nic",
        &[json!({"type": "host-device", "device": "nic0"})],
    );
    let (host, stopped) = (server.machine().netns().clone(), server.path("stopped"));
    host.ip("link add nic0 type veth peer name peer0").unwrap();
    let is_clean = |it: &Node| {
        fs::read_dir(it.path("data/agent/networks"))
            .unwrap()
            .count()
            == 0
    };
    for point in ["before-ADD", "after-ADD", "before-DEL", "after-DEL"] {
        fs::write(server.path(point), "").unwrap();
        create(&server, "p", "slow");
        if point.ends_with("DEL") {
            ready(&server, "p");
            server.kubectl("delete pod p --wait=false");
        }
        server.wait("the plugin to hang", |_| stopped.exists());
        // Another pod starts and ends meanwhile, and returns the host's interface.
        create(&server, "q", "nic");
        ready(&server, "q");
        server.kubectl("delete pod q --timeout=30s");
        host.ip("link show nic0").unwrap();
        server.kubectl("delete pod p --force --grace-period=0");
        server.restart(Signal::SIGKILL);
        if point == "after-ADD" {
            server.wait("the plugin to be killed", is_clean);
        }
        fs::remove_file(server.path(point)).unwrap();
        server.wait("DEL", is_clean);
        assert_eq!(leases(&server, "slow"), 0, "{point}");
        fs::remove_file(&stopped).unwrap();
    }

    // A new sandbox gets the interface that the dead one held, and a failed DEL is repeated.
    create(&server, "p", "slow,nic");
    ready(&server, "p");
    let before = status(&server, "p");
    server.lose_power();
    server.up();
    server.wait("a new sandbox", |it| status(it, "p") != before);
    fs::write(server.path("broken"), "").unwrap();
    server.kubectl("delete pod p --wait=false");
    await_event(&server, "p", "failed (del)");
    host.ip("link show nic0").unwrap();
    fs::remove_file(server.path("broken")).unwrap();
    server.wait("DEL", is_clean);
    assert_eq!(leases(&server, "slow"), 0);
}

#[test]
#[ignore = "full: waits for a DHCP lease"]
fn dhcp_gives_an_address_and_a_gateway() {
    let Some(lan) = lan().filter(|_| has_cni_plugins()) else {
        return;
    };
    let (mut server, router) = prepare(&lan);
    start(&mut server);
    let [config, leases, pid, socket] =
        ["conf", "leases", "pid", "sock"].map(|it| server.path(&format!("dhcp.{it}")));
    let settings = format!(
        "interface up0\nstart 198.18.0.70\nend 198.18.0.70\nopt subnet 255.255.255.0\nopt router 198.18.0.9\nlease_file {}\npidfile {}\n",
        leases.display(),
        pid.display()
    );
    fs::write(&config, settings).unwrap();
    let (mut udhcpd, mut daemon) = (
        router.command("busybox"),
        server.machine().command(cni_plugins().join("dhcp")),
    );
    udhcpd.args(["udhcpd", "-f", "-a", "10"]).arg(config);
    daemon.args(["daemon", "-socketpath"]).arg(&socket);
    let children = [udhcpd, daemon].map(|mut it| it.stdin(Stdio::null()).spawn().unwrap());
    define(
        &server,
        "lan",
        &[
            json!({"type": "macvlan", "master": "up0", "ipam": {"type": "dhcp", "daemonSocketPath": socket}}),
        ],
    );
    create(&server, "web", r#"[{"name": "lan", "default-route": []}]"#);
    reaches(&server, router.netns(), "198.18.0.70:80", "web");
    assert_eq!(status(&server, "web")[1]["gateway"], json!(["198.18.0.9"]));
    for mut child in children {
        child.kill().unwrap();
        child.wait().unwrap();
    }
    server.kubectl("delete pod web --timeout=30s");
}

#[test]
#[ignore = "full: starts a node"]
fn a_cni_primary_network_works_and_multus_is_left_alone() {
    let Some(lan) = lan().filter(|_| has_cni_plugins()) else {
        return;
    };
    let (mut server, client) = prepare(&lan);
    let directory = server.path("net.d");
    let ipam = json!({"type": "host-local", "dataDir": server.path("leases"), "routes": [{"dst": "0.0.0.0/0"}]});
    let primary = |plugin: &str| {
        let network = json!({"cniVersion": "1.0.0", "name": "n", "type": plugin, "capabilities": {"ipRanges": true}, "ipam": ipam});
        fs::create_dir_all(&directory).unwrap();
        fs::write(directory.join("n.conf"), network.to_string()).unwrap();
    };
    primary("ptp");
    server.configure(&format!(
        "{}podNetwork: cni\ncniConfDir: {}",
        config(&server),
        directory.display()
    ));
    start(&mut server);
    define(&server, "lan", &[macvlan(&server, 100)]);
    create(&server, "web", r#"[{"name": "lan", "default-route": []}]"#);
    server.apply(SERVICE);
    for to in ["198.18.0.100:80", "198.18.0.1:30080"] {
        reaches(&server, client.netns(), to, "web");
    }
    install(
        &server,
        "multus-shim",
        &format!("exec {}/ptp", cni_plugins().display()),
    );
    primary("multus-shim");
    create(&server, "other", "kube-system/lan");
    assert!(!run(ready(&server, "other").command("ip").arg("link")).contains("net1"));
    assert_eq!(status(&server, "other"), Value::Null);
}

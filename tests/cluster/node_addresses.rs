//! LoadBalancer Services at a node's own addresses, as an external client sees them.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use pintle_lab::{Lan, Machine, Nic};

use crate::harness::http;
use crate::harness::node::{Node, Start as _, cluster, lan, run};

const CONFIG: &str = "bind: 198.18.0.1
podCidr: 10.244.0.0/16,fd00:244::/48
serviceCidr: 10.96.0.0/16,fd00:96::/108
nodeExternalIp: 198.19.2.2";
const NAT: &str = "table ip gate {
    chain inward { type nat hook prerouting priority -100; ip daddr 198.19.2.2 dnat to 198.18.0.1; }
}";
const OBJECTS: &str = "---
{apiVersion: v1, kind: Pod, metadata: {name: git, labels: {app: git}}, spec: {containers: [{name: main, image: 'busybox:1.36',
  command: [sh, -c, 'echo git >/tmp/index.html; exec httpd -f -h /tmp']}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: git}, spec: {type: LoadBalancer, ipFamilyPolicy: RequireDualStack, selector: {app: git},
  ports: [{name: ssh, port: 22, targetPort: 80}, {name: web, port: 80}, {name: dns, port: 53, targetPort: 80}]}}";
const RIVAL: &str = "---
{apiVersion: v1, kind: Pod, metadata: {name: rival}, spec: {terminationGracePeriodSeconds: 0, containers: [{name: main,
  image: 'busybox:1.36', command: [sleep, '3600'], ports: [{containerPort: 80, hostPort: 80}]}]}}";
const ADDRESSES: [&str; 2] = ["198.19.2.2", "2001:db8::1"];

fn at(address: &str, port: u16) -> SocketAddr {
    SocketAddr::new(address.parse().unwrap(), port)
}

/// A server behind NAT with a listener on port 22, and a client on another link.
fn site(lan: &Lan) -> (Node, Machine, TcpListener) {
    lan.route(&[0, 1]).unwrap();
    run(lan.netns().command("nft").arg(NAT));
    let client = Machine::on(lan, "client", [Nic::dual_stack(1, 9)]).unwrap();
    let [server] = cluster(lan)
        .servers(1)
        .dual_stack()
        .config(CONFIG)
        .busybox()
        .up();
    server.enter();
    let sshd = listen("[::]:22");
    let _resolver = listen("127.0.0.53:53");
    server.apply(OBJECTS);
    server.kubectl(r#"patch clusterconfig cluster --type=merge -p {"spec":{"loadBalancerNodeAddresses":true}}"#);
    for port in [80, 53] {
        wait_served(&server, &client, port);
    }
    (server, client, sshd)
}

fn listen(address: &str) -> TcpListener {
    let listener = TcpListener::bind(address).unwrap();
    listener.set_nonblocking(true).unwrap();
    listener
}

fn wait_served(server: &Node, client: &Machine, port: u16) {
    for address in ADDRESSES {
        server.wait(&format!("the Service at {address}, port {port}"), |_| {
            client.netns().run(|| http::get(at(address, port)).is_ok())
        });
    }
}

fn connect(client: &Machine, to: SocketAddr) -> std::io::Result<TcpStream> {
    client
        .netns()
        .run(|| TcpStream::connect_timeout(&to, Duration::from_secs(5)))
}

/// Whether the client's connections arrive at this listener of the host, in both families.
fn reaches(client: &Machine, listener: &TcpListener) -> bool {
    let port = listener.local_addr().unwrap().port();
    ADDRESSES.iter().all(|address| {
        let stream = connect(client, at(address, port));
        let accepted = (0..20).any(|_| {
            std::thread::sleep(Duration::from_millis(10));
            listener.accept().is_ok()
        });
        stream.is_ok() && accepted
    })
}

#[test]
fn a_service_is_served_behind_nat_and_takes_no_port_of_the_host() {
    let Some(lan) = lan() else { return };
    let (server, client, sshd) = site(&lan);
    assert_eq!(
        server.fields("service/git", "{.status.loadBalancer.ingress[*].ip}"),
        ADDRESSES
    );
    assert!(reaches(&client, &sshd));
    server.wait_output("get events --field-selector reason=HostPortInUse", "22/TCP");
    server.apply(RIVAL);
    server.wait("the pod is told", |server| {
        let events = server.kubectl("get events --field-selector reason=AddressInUse");
        events.contains("hostPort 80 is not served") && events.contains("git had it first")
    });
    wait_served(&server, &client, 80);
    server.kubectl("delete pod rival");
    let late = listen("[::]:80");
    server.wait("a later listener has its port", |_| reaches(&client, &late));
    server.kubectl(r#"patch clusterconfig cluster --type=merge -p {"spec":{"loadBalancerNodeAddresses":false}}"#);
    server.wait("the addresses are withdrawn", |it| {
        it.field("service/git", "{.status.loadBalancer.ingress}")
            .is_empty()
            && connect(&client, at(ADDRESSES[0], 53)).is_err()
    });
}

#[test]
#[ignore = "full: reboots a node"]
fn port_22_stays_the_hosts_when_the_agent_starts_before_sshd() {
    let Some(lan) = lan() else { return };
    let (mut server, client, sshd) = site(&lan);
    drop(sshd);
    server.reboot();
    server.up();
    wait_served(&server, &client, 80);
    for address in ADDRESSES {
        let error = connect(&client, at(address, 22)).unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::ConnectionRefused);
    }
    assert!(reaches(&client, &listen("[::]:22")));
}

#[test]
#[ignore = "full: starts two nodes"]
fn a_node_that_a_range_names_forwards_to_another_node() {
    let Some(lan) = lan() else { return };
    let client = Machine::on(&lan, "client", [Nic::new(0, 9)]).unwrap();
    let config = "forwarding: dsr\nloadBalancerRanges: [198.18.0.1/32]";
    let nodes = cluster(&lan).servers(1).workers(1).server_config(config);
    let [server, worker] = nodes.busybox().up();
    server.enter();
    server.kubectl("cordon server1");
    server.apply(&OBJECTS.replace("RequireDualStack", "SingleStack"));
    for netns in [
        client.netns(),
        worker.machine().netns(),
        server.machine().netns(),
    ] {
        server.wait("the Service", |_| {
            netns.run(|| http::get(at("198.18.0.1", 80)).is_ok())
        });
    }
    assert_eq!(
        server.field("service/git", "{..ingress[*].ipMode}"),
        "Proxy"
    );
}

#[test]
#[ignore = "full: waits until the host gives up a port"]
fn a_service_keeps_a_former_port_of_the_host_through_a_restart() {
    let Some(lan) = lan() else { return };
    let (mut server, client, sshd) = site(&lan);
    drop(sshd);
    wait_served(&server, &client, 22);
    server.restart(nix::sys::signal::Signal::SIGTERM);
    // The new agent has decided once it has given the host another port.
    let late = listen("[::]:80");
    server.wait("a later listener has its port", |_| reaches(&client, &late));
    let to = at(ADDRESSES[0], 22);
    client.netns().run(|| http::get(to)).unwrap();
}

#[test]
#[ignore = "full: starts two nodes"]
fn a_taken_port_is_not_served_where_its_owner_has_no_endpoint() {
    let Some(lan) = lan() else { return };
    let client = Machine::on(&lan, "client", [Nic::new(0, 9)]).unwrap();
    let [server, _worker] = cluster(&lan).servers(1).workers(1).busybox().up();
    server.enter();
    server.kubectl(r#"patch clusterconfig cluster --type=merge -p {"spec":{"loadBalancerNodeAddresses":true}}"#);
    server.kubectl("cordon node2");
    server.apply(&OBJECTS.replace(
        "ipFamilyPolicy: RequireDualStack",
        "externalTrafficPolicy: Local",
    ));
    server.kubectl("expose pod git --name late --type LoadBalancer --port 81 --target-port 80");
    server.wait("only the server serves git", |server| {
        server.fields("service/git", "{..ingress[*].ip}") == ["198.18.0.1"]
            && server.fields("service/late", "{..ingress[*].ip}").len() == 2
    });
    let ports = r#"[{"name":"a","port":80},{"name":"b","port":82,"targetPort":80}]"#;
    server.kubectl(&format!(
        r#"patch service late --type=merge -p {{"spec":{{"ports":{ports}}}}}"#
    ));
    let get = |port| client.netns().run(|| http::get(at("198.18.0.2", port)));
    server.wait("only its free port is served", |_| {
        get(82).is_ok() && get(80).is_err()
    });
}

//! One server grows to three and a worker while its pod keeps running, and then loses power.
//!
//! The lab has no systemd, so the test starts each daemon as its unit would; `tests/vm/systemd/package.sh` covers the rest of
//! `--systemd`. It also stands in for scp, curl and poweroff.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::net::UnixDatagram;

use serde_json::json;

use crate::harness::http;
use crate::harness::node::{Node, lan, run};
use crate::servers::vote;

const MACHINES: [&str; 5] = ["server1", "server2", "server3", "worker", "laptop"];
const POD: &str = "{.items[*].status.containerStatuses[*].containerID}";
const COMMANDS: &str = "\
server1# pintle up --systemd --api-address 192.0.2.100 --load-balancer-range 192.0.2.240/29
server1# pintle kubeconfig --output laptop.kubeconfig
laptop$ scp root@192.0.2.11:laptop.kubeconfig .
laptop$ export KUBECONFIG=$PWD/laptop.kubeconfig
laptop$ kubectl get nodes
laptop$ kubectl create deployment web --image=nginx:1.27
laptop$ kubectl expose deployment web --type=LoadBalancer --port=80
laptop$ kubectl rollout status deployment/web
laptop$ kubectl get service web
laptop$ curl http://192.0.2.240/
server1# pintle token create --role server --ttl 10m
server2# pintle server --systemd --join 192.0.2.11:6443 --token TOKEN
server3# pintle server --systemd --join 192.0.2.11:6443 --token TOKEN
server1# pintle token create
worker# pintle agent --systemd --join 192.0.2.11:6443 --token TOKEN
server1# pintle member list
server1# pintle status
laptop$ kubectl scale deployment web --replicas=4
laptop$ kubectl rollout status deployment/web
server1# poweroff
laptop$ kubectl get nodes
laptop$ curl http://192.0.2.240/";

fn start_unit(node: &mut Node, verb: &str, flags: &[&str]) {
    let (unit, mut command) = match verb {
        "agent" => ("pintle-agent.service", node.agent_command(&[])),
        _ => ("pintle.service", node.up_command()),
    };
    let file = node.path("run/start-flags.json");
    fs::create_dir_all(node.path("run")).unwrap();
    fs::write(&file, json!([unit, flags]).to_string()).unwrap();
    let _systemd = UnixDatagram::bind(node.path("notify")).unwrap();
    command.env("NOTIFY_SOCKET", node.path("notify"));
    node.start_command(command);
    assert!(!file.exists(), "the token is not kept");
    node.import(&["nginx-1.27"]);
}

#[test]
#[ignore = "full: starts four nodes"]
fn a_server_grows_into_a_cluster_that_survives_its_power_loss() {
    let Some(lan) = lan() else { return };
    let prepare = |(name, number)| (name, Node::prepare_on(&lan, name, number, ""));
    let mut machines: BTreeMap<_, _> = MACHINES.into_iter().zip(11..).map(prepare).collect();
    let home = machines["server1"].path("");
    let (mut token, mut first_pod, mut is_off) = (String::new(), String::new(), false);
    for line in COMMANDS.lines() {
        println!("{line}");
        let line = line
            .replace("192.0.2.", "198.18.0.")
            .replace("TOKEN", token.trim());
        let (name, command) = line.split_once(['#', '$']).unwrap();
        let node = machines.get_mut(name).unwrap();
        node.enter();
        let words: Vec<_> = command.split_whitespace().collect();
        match &words[..] {
            ["pintle", verb, "--systemd", flags @ ..] => start_unit(node, verb, flags),
            ["pintle", "token", ..] => token = run(&mut node.pintle(&words[1..])),
            ["pintle", args @ ..] => drop(run(node.pintle(args).current_dir(&home))),
            ["scp", source, "."] => {
                let file = source.strip_prefix("root@198.18.0.11:").unwrap();
                fs::copy(home.join(file), node.path(file)).unwrap();
            }
            ["export", variable] => {
                let file = variable.strip_prefix("KUBECONFIG=$PWD/").unwrap();
                fs::copy(node.path(file), node.path("kubeconfig")).unwrap();
            }
            ["kubectl", args @ ..] if is_off => {
                node.retry_kubectl(&args.join(" "));
            }
            ["kubectl", args @ ..] => drop(node.kubectl(&args.join(" "))),
            ["curl", url] => {
                let address = url
                    .replace("http://", "")
                    .replace('/', ":80")
                    .parse()
                    .unwrap();
                node.wait("the page", |_| {
                    http::get(address).is_ok_and(|it| it.contains("nginx"))
                });
                first_pod = node.field("pods", POD);
            }
            ["poweroff"] => {
                assert!(!first_pod.is_empty() && node.field("pods", POD).contains(&first_pod));
                node.wait("three voters", |it| vote(it, 3));
                lan.plug(name, false).unwrap();
                node.lose_power();
                is_off = true;
            }
            _ => panic!("unknown command: {line}"),
        }
    }
    assert!(is_off, "no machine lost power");
}

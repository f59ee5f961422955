//! The `apiAddress` reaches certificates and kubeconfigs without a restart.

use std::fs;
use std::process::Stdio;

use nix::sys::signal::Signal;

use crate::harness::node::{Node, lan, run, text};
use crate::joining::{says, token};

fn patch(value: &str) -> String {
    format!(r#"patch clusterconfig cluster --type=merge -p {{"spec":{{"apiAddress":{value}}}}}"#)
}

/// Waits until both kinds of kubeconfig name `address` and work.
fn until_served(server: &Node, client: &Node, address: &str) {
    let url = format!("https://{address}:6443");
    let works = |it: &Node| {
        it.enter();
        fs::read_to_string(it.path("kubeconfig"))
            .unwrap()
            .contains(&url)
            && it
                .try_kubectl("get nodes --request-timeout=5s")
                .status
                .success()
    };
    server.wait(&url, works);
    fs::write(
        client.path("kubeconfig"),
        run(&mut server.pintle(&["kubeconfig"])),
    )
    .unwrap();
    client.wait(&url, works);
}

#[test]
fn an_unusable_address_is_refused_before_the_bootstrap() {
    let Some(server) = Node::prepare("") else {
        return;
    };
    for (flags, expected) in [
        ("--api-address 198.18.0.1", "up0 has it"),
        ("--api-address 198.18.0.255", "subnet of this machine"),
        (
            "--api-address 198.18.7.1 --bind 198.18.0.1",
            "subnet of this machine",
        ),
        (
            "--api-address 10.96.0.9 --bind 198.18.0.1",
            "--service-cidr",
        ),
        (
            "--load-balancer-range 198.18.0.0/28",
            "this machine's address",
        ),
    ] {
        let mut command = server.up_command();
        let output = command
            .args(flags.split(' '))
            .stderr(Stdio::piped())
            .output()
            .unwrap();
        says(&text(&output.stderr), expected);
        assert!(!server.path("data").exists(), "{flags}");
    }
}

#[test]
#[ignore = "full: restarts a server twice"]
fn a_server_on_loopback_gets_an_address_that_can_be_changed_and_removed() {
    let Some(lan) = lan() else { return };
    let mut client = Node::prepare_on(&lan, "client", 9, "");
    let mut server = Node::prepare_on(&lan, "server1", 1, "");
    server.up();
    let issued = server.pintle(&["kubeconfig"]).output().unwrap();
    says(&text(&issued.stderr), "this machine only");
    for flags in [&["--api-address", "198.18.0.100"][..], &[]] {
        server.signal(Signal::SIGTERM);
        let mut command = server.up_command();
        command.args(flags);
        server.start_command(command);
        says(
            &run(&mut server.pintle(&["status"])),
            "198.18.0.100:6443 responds",
        );
        until_served(&server, &client, "198.18.0.100");
    }
    let token = token(&server, &[]);
    client.start_command(client.agent_command(&["--join", "198.18.0.100:6443", "--token", &token]));
    until_served(&server, &client, "198.18.0.100");

    says(
        &client.kubectl_fails(&patch(r#""198.18.0.9""#)),
        "node client",
    );
    says(
        &client.kubectl_fails(&patch(r#""198.18.7.1""#)),
        "any node's subnet",
    );
    for (value, address) in [
        (r#""198.18.0.101""#, "198.18.0.101"),
        ("null", "198.18.0.1"),
    ] {
        client.kubectl(&patch(value));
        until_served(&server, &client, address);
    }
}

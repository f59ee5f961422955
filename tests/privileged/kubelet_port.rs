//! The node's HTTPS port, scraped as Prometheus does: with the cluster's CA and a token or a certificate.

use std::net::{SocketAddr, TcpStream};

use pintle_lab::{Api, Request};

use crate::harness::node::{Node, run, text};

const PORT: &str = "{.status.daemonEndpoints.kubeletEndpoint.Port}";

/// `CODE BODY`, or the error.
fn send(client: &mut Api, method: &str, path: &str, token: &str) -> String {
    match client.exchange(&Request::new(method, path, String::new()).token(token)) {
        Ok((code, body)) => format!("{code} {}", text(&body)),
        Err(error) => error.to_string(),
    }
}

#[test]
fn scrapers_are_authenticated_and_authorized() {
    let Some(mut server) = Node::start() else {
        return;
    };
    let address = |number: u8| SocketAddr::from(([198, 18, 0, number], 10250));
    assert_eq!(server.field("node node1", PORT), "0");
    assert!(TcpStream::connect(address(1)).is_err());
    let proxied = |id: &str| format!("get --raw /api/v1/nodes/{id}/proxy/healthz");
    for id in ["node1", "node1:10250", "https:node1:10250"] {
        assert_eq!(server.kubectl(&proxied(id)).trim(), "ok", "{id}");
    }
    let refusal = text(&server.try_kubectl(&proxied("node1:9100")).stderr);
    assert!(refusal.contains("only the kubelet's port"), "{refusal}");
    server.signal(nix::sys::signal::Signal::SIGTERM);
    server.configure("kubeletPort: 10250\nbind: 198.18.0.1");
    server.up();

    let join = run(&mut server.pintle(&["token", "create"]));
    let mut agent = server.prepare_peer("node2", "");
    let args = [
        "--join",
        "198.18.0.1:6443",
        "--token",
        join.trim(),
        "--kubelet-port",
        "10250",
    ];
    agent.start_command(agent.agent_command(&args));
    server.enter();

    server.kubectl("create serviceaccount prometheus");
    server.kubectl("create clusterrolebinding m --clusterrole=system:monitoring --serviceaccount=default:prometheus");
    let mut api = Api::new(&server.path("kubeconfig"), ([198, 18, 0, 1], 6443)).unwrap();
    let token = &*api.issue_token("default", "prometheus").unwrap();

    for (number, node) in [(1, &server), (2, &agent)] {
        let kubeconfig = server.path("kubeconfig");
        let mut admin = Api::new(&kubeconfig, address(number)).unwrap();
        server.wait("the port has its certificate", |_| {
            send(&mut admin, "GET", "/healthz", "").starts_with("200 ok")
        });
        assert_eq!(
            server.field(&format!("node {}", node.name()), PORT),
            "10250"
        );
        let mut scraper = admin.clone().anonymous();
        for (path, token, expected) in [
            ("/healthz", "", "401 Unauthorized"),
            ("/metrics/resource", "nonsense", "401 Unauthorized"),
            ("/metrics/resource", token, "node_cpu_usage_seconds_total"),
            (
                "/stats/summary",
                token,
                "403 Forbidden (user=system:serviceaccount:default:prometheus, verb=get, resource=nodes, subresource(s)=[stats])",
            ),
            ("/pods", token, "subresource(s)=[pods proxy]"),
            ("/metrics/../pods", token, "404 page not found"),
        ] {
            let response = send(&mut scraper, "GET", path, token);
            assert!(response.contains(expected), "{path}: {response}");
        }
        for (method, path, expected) in [
            ("GET", "/stats/summary", node.name()),
            ("GET", "/containerLogs/a/b/c", "404 page not found"),
            ("GET", "/debug/pprof/", "404 page not found"),
            ("POST", "/checkpoint/a/b/c", "405 only GET"),
            ("POST", "/metrics", "405 only GET"),
        ] {
            let response = send(&mut admin, method, path, "");
            assert!(response.contains(expected), "{path}: {response}");
        }
    }

    // The request is public, and another node asks for the same names.
    let selector = r#"{.items[?(@.spec.username=="system:node:node1")].spec.request}"#;
    let request = server.fields("csr", selector).remove(0);
    let request = serde_json::json!({"apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest",
        "metadata": {"name": "copy"}, "spec": {"request": request, "expirationSeconds": 600,
        "signerName": "kubernetes.io/kubelet-serving", "usages": ["digital signature", "server auth"]}});
    let create = "create --validate=false --as=system:node:node2 --as-group=system:nodes -f -";
    let out = server.kubectl_stdin(create, &request.to_string());
    let refusal = text(&out.stderr);
    assert!(refusal.contains("can only create a node CSR"), "{refusal}");
    let status = run(&mut agent.pintle(&["status"]));
    assert!(status.contains("10250, certificate expires"), "{status}");

    // Without the port on the server, not even the node's own request is approved.
    server.signal(nix::sys::signal::Signal::SIGTERM);
    server.configure("bind: 198.18.0.1");
    server.up();
    server.kubectl_with(&create.replace("node2", "node1"), &request.to_string());
    server.wait("the request is denied", |server| {
        let message = server.field("csr copy", "{.status.conditions[*].message}");
        message.contains("only if the servers have a kubeletPort")
    });
}

//! Operators as pods under their own RBAC: Traefik, kopf's example, and the kube-rs example of docs/extending.md.
//!
//! `cargo xtask test --full` installs and builds them.

use std::net::SocketAddr;
use std::process::Command;

use serde_json::json;

use crate::first_hour::{follow_advice, set};
use crate::harness::http;
use crate::harness::node::{Node, run, target_dir, text};

const KOPF_IMAGE: &str = "localhost/kopf:1.45.2";

fn apply(node: &Node, manifest: &str) {
    node.retry_kubectl("get serviceaccount default");
    node.apply(manifest);
}

fn define(node: &Node, definitions: &str) {
    apply(node, definitions);
    node.kubectl("wait --for=condition=Established crd --all");
}

fn start_with_kopf_image() -> Option<Node> {
    let node = Node::start()?;
    run(node
        .pintle(&["image", "import"])
        .arg(target_dir().join("images/kopf.tar")));
    Some(node)
}

#[test]
#[ignore = "full: installs Traefik"]
fn traefik_routes_by_its_custom_resources() {
    let binary = target_dir().join("tools/traefik/bin/traefik");
    if !binary.exists() {
        pintle_needs::skip(&format!("no {}", binary.display()));
        return;
    }
    let Some(node) = Node::start() else { return };
    node.import_images();
    let definitions = [
        "IngressRoute",
        "IngressRouteTCP",
        "IngressRouteUDP",
        "Middleware",
        "MiddlewareTCP",
        "ServersTransport",
        "ServersTransportTCP",
        "TLSOption",
        "TLSStore",
        "TraefikService",
    ]
    .map(|kind| {
        let plural = kind.to_lowercase() + "s";
        json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": format!("{plural}.traefik.io")},
            "spec": {
                "group": "traefik.io", "scope": "Namespaced", "names": {"kind": kind, "plural": plural},
                "versions": [{
                    "name": "v1alpha1", "served": true, "storage": true,
                    "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}},
                }],
            },
        })
        .to_string()
    });
    define(&node, &definitions.join("\n"));
    let manifest = include_str!("operators/traefik.yaml");
    apply(
        &node,
        &manifest.replace("TRAEFIK_BINARY", binary.to_str().unwrap()),
    );

    let ip = node.field("service/traefik", "{.spec.clusterIP}");
    let address = SocketAddr::new(ip.parse().unwrap(), 80);
    let serves = |mark: &str| {
        let header = format!("X-Mark: {mark}");
        http::get(address).is_ok_and(|page| page.contains(&header) && page.contains("nginx:1.27"))
    };
    node.wait("the route leads to nginx", |_| serves("first"));
    node.kubectl(r#"patch middleware mark --type=merge -p {"spec":{"headers":{"customResponseHeaders":{"X-Mark":"second"}}}}"#);
    node.wait("the changed Middleware applies", |_| serves("second"));
    node.kubectl("delete ingressroute web");
    node.wait("the route is gone", |_| {
        http::get(address).is_err_and(|error| error.to_string().contains("404"))
    });
}

/// The steps of docs/ingress.md. The real program is mounted into a stand-in image, which has its C library.
#[test]
#[ignore = "full: installs Traefik"]
fn the_bundled_traefik_serves_http_and_https() {
    let binary = target_dir().join("tools/traefik/bin/traefik");
    if !binary.exists() {
        pintle_needs::skip(&format!("no {}", binary.display()));
        return;
    }
    let config =
        "bind: 198.18.0.1\nloadBalancerRanges: [198.18.0.240/32]\ntraefikImage: nginx:1.27";
    let Some(server) = Node::start_with(config) else {
        return;
    };
    server.import(&["nginx-1.27"]);
    let [certificate, key] = ["tls.crt", "tls.key"].map(|it| server.path(it).display().to_string());
    let request = format!(
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -keyout {key} -out {certificate} \
         -subj /CN=site.example.com -addext subjectAltName=DNS:site.example.com"
    );
    run(server.machine().command("openssl").args(request.split(' ')));
    server.kubectl("create deployment site --image=nginx:1.27");
    server.kubectl("expose deployment site --port=80");
    server.kubectl(&format!(
        "create secret tls site --cert={certificate} --key={key}"
    ));
    // It is older than the class, so it has none.
    server.kubectl("create ingress site --rule=site.example.com/*=site:80,tls=site");
    follow_advice(&server, "ingress/site", "traefik");

    server.kubectl("-n kube-system wait --for=create deployment/traefik");
    let program = json!({"spec": {"template": {"spec": {
        "containers": [{"name": "traefik", "command": ["/traefik"], "volumeMounts": [{"name": "program", "mountPath": "/traefik"}]}],
        "volumes": [{"name": "program", "hostPath": {"path": binary}}],
    }}}});
    server.kubectl(&format!(
        "-n kube-system patch deployment traefik -p {program}"
    ));
    let fetch = |scheme: &str, port: u16| {
        let mut curl = server.machine().command("curl");
        curl.args([
            "--disable",
            "--silent",
            "--include",
            "--noproxy",
            "*",
            "--max-time",
            "5",
        ]);
        curl.args(["--cacert", &certificate, "--resolve"]);
        curl.arg(format!("site.example.com:{port}:198.18.0.240"));
        text(
            &curl
                .arg(format!("{scheme}://site.example.com/"))
                .output()
                .unwrap()
                .stdout,
        )
    };
    for (scheme, port) in [("http", 80), ("https", 443)] {
        server.wait(scheme, |_| fetch(scheme, port).contains("nginx:1.27"));
    }
    server.wait("the Ingress has its address", |server| {
        server.field("ingress site", "{.status.loadBalancer.ingress[0].ip}") == "198.18.0.240"
    });
    server.kubectl("-n kube-system set env deployment/traefik TRAEFIK_ENTRYPOINTS_WEB_HTTP_REDIRECTIONS_ENTRYPOINT_TO=:443");
    server.wait("HTTP is redirected", |_| {
        fetch("http", 80).contains("Location: https://site.example.com/")
    });

    set(&server, &json!({"traefik": false}));
    server.wait("all of Traefik is gone", |server| {
        let kinds = "all,serviceaccounts,clusterroles,clusterrolebindings,ingressclasses";
        !server
            .kubectl(&format!("-n kube-system get {kinds} -o name"))
            .contains("traefik")
    });
    server.kubectl("get ingress/site secret/site service/site");
}

#[test]
#[ignore = "full: installs kopf"]
fn a_kopf_operator_holds_objects_by_its_finalizer() {
    let Some(node) = start_with_kopf_image() else {
        return;
    };
    let pod = |name: &str, mut spec: serde_json::Value| {
        spec["containers"][0]["name"] = name.into();
        spec["containers"][0]["image"] = KOPF_IMAGE.into();
        spec["terminationGracePeriodSeconds"] = 1.into();
        let pod =
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
        apply(&node, &pod.to_string());
        node.wait_ready(&format!("pod/{name}"));
    };
    // The manifests are kopf's own, from the image.
    pod(
        "files",
        json!({"containers": [{"command": ["sleep", "600"]}]}),
    );
    let file = |path: &str| node.kubectl(&format!("exec files -- cat /opt/kopf/{path}"));
    define(&node, &file("examples/crd.yaml"));
    apply(
        &node,
        &file("docs/deployment-rbac.yaml").replace("{{NAMESPACE}}", "default"),
    );
    let start_operator = || {
        let args = [
            "run",
            "--standalone",
            "--namespace=default",
            "/opt/kopf/examples/05-handlers/example.py",
        ];
        pod(
            "operator",
            json!({"serviceAccountName": "kopfexample-account", "containers": [{"args": args}]}),
        );
    };
    let logs = |line: &str| node.wait_output("logs operator", line);

    start_operator();
    apply(&node, &file("examples/obj.yaml"));
    logs("CREATED 2nd");
    let object = "kex/kopf-example-1";
    let finalizer = "kopf.zalando.org/KopfFinalizerMarker";
    assert_eq!(
        node.fields(object, "{.metadata.finalizers[*]}"),
        [finalizer]
    );
    node.kubectl(&format!(
        r#"patch {object} --type=merge -p {{"spec":{{"field":"new"}}}}"#
    ));
    logs("FIELD CHANGED: value -> new");

    // Without the operator, the finalizer holds the object and so its definition.
    node.kubectl("delete pod operator");
    node.kubectl("delete crd kopfexamples.kopf.dev --wait=false");
    node.wait("the object is being deleted", |node| {
        !node
            .field(object, "{.metadata.deletionTimestamp}")
            .is_empty()
    });
    start_operator();
    // The operator may exit and restart when the resource that it watches goes away.
    node.wait("the delete handler ran", |node| {
        ["logs operator", "logs operator --previous"]
            .iter()
            .any(|it| String::from_utf8_lossy(&node.try_kubectl(it).stdout).contains("DELETED 2nd"))
    });
    node.wait("the definition is gone", |node| {
        node.kubectl("get crd -o name").is_empty()
    });
}

#[test]
#[ignore = "full: builds the example controller"]
fn the_example_controller_keeps_a_config_map_per_greeting() {
    let Some(node) = start_with_kopf_image() else {
        return;
    };
    let binary = target_dir().join("controller/debug/greeter");
    define(&node, &run(Command::new(&binary).arg("crd")));
    let manifest = include_str!("../controller/greeter.yaml")
        .replace("debian:12", KOPF_IMAGE)
        .replace("/opt/greeter/greeter", binary.to_str().unwrap());
    apply(&node, &manifest);
    let greeting = |name: &str| {
        json!({"apiVersion": "example.com/v1", "kind": "Greeting", "metadata": {"name": "hi"}, "spec": {"name": name}})
            .to_string()
    };
    let greets = |expected: &str| {
        node.wait(expected, |node| {
            node.field("configmap/hi", "{.data.text}") == expected
                && node.kubectl("get greetings").contains(expected)
        });
    };

    let refused = text(&node.kubectl_stdin("apply -f -", &greeting("")).stderr);
    assert!(refused.contains("must not be empty"), "{refused}");
    apply(&node, &greeting("world"));
    greets("Hello, world!");
    apply(&node, &greeting("Pintle"));
    greets("Hello, Pintle!");
    node.kubectl("delete configmap hi --wait=false");
    greets("Hello, Pintle!");
    node.kubectl("delete greeting hi");
    node.wait("the ConfigMap is collected", |node| {
        node.kubectl("get configmap hi --ignore-not-found")
            .is_empty()
    });
}

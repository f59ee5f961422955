//! `--from` and NetworkPolicies, with fixed node pages. `tests/cluster/why_from.rs` has real nodes.

use pintle_rest::{ApiError, Resource, Target};
use serde_json::{Value, json};

use super::*;
use crate::why::{Connection, connection};

const SERVICE: &str = "{apiVersion: v1, kind: Service, metadata: {name: web},
    spec: {clusterIP: 10.96.0.5, selector: {app: web}, ports: [{name: http, port: 80, targetPort: 8080}]}}
---
{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, endpoints: [{addresses: [10.0.1.2]}],
    metadata: {name: web-a, labels: {kubernetes.io/service-name: web}}}";

fn pod(name: &str, spec: &str) -> String {
    let metadata = &format!("labels: {{app: {name}}},");
    let addresses = "podIP: 10.0.0.2, podIPs: [{ip: 10.0.0.2}], phase:";
    Pod {
        metadata,
        spec,
        container: "ports: [{containerPort: 8080}],",
    }
    .ready(name)
    .replace("phase:", addresses)
}

fn policy(spec: &str) -> String {
    format!(
        "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{name: guard}}, spec: {{{spec}}}}}"
    )
}

fn serve(fake: &Fake, node: &str, page: &str, body: &Value) {
    fake.serve(
        &format!("/api/v1/nodes/{node}/proxy/{page}"),
        body.to_string(),
    );
}

fn hop(stage: &str, result: &str, next: Option<&str>) -> Value {
    json!({"branches": [{"to": "10.0.1.2:8080", "pod": "default/web", "next": next.map(|it| [it, "10.0.0.2"]),
        "checks": [{"stage": stage, "result": result, "detail": "seen\u{1b}[2J"}]}]})
}

/// The client's node resolves the name and forwards to `n2`, which serves no page yet.
fn two_nodes() -> Fake {
    let fake = cluster(&[
        SERVICE,
        &node("n2", "", "True"),
        &pod("client", ""),
        &pod("web", ""),
    ]);
    let found = json!({"addresses": ["10.96.0.5"], "name": "web.default.svc.cluster.local"});
    serve(&fake, "n1", "resolve", &found);
    serve(&fake, "n1", "connection", &hop("egress", "ok", Some("n2")));
    fake
}

fn from_pod(fake: &Fake, name: &str, url: &str) -> Result<Connection, ApiError> {
    let from = Target {
        resource: Resource::POD,
        namespace: "default".to_owned(),
        name: name.to_owned(),
    };
    connection(fake, &from, &url.parse().unwrap(), NOW.parse().unwrap())
        .now_or_never()
        .unwrap()
}

#[track_caller]
fn connect(fake: &Fake, url: &str, verdict: Verdict, codes: &[Code], part: &str) {
    let found = from_pod(fake, "client", url).unwrap();
    let text = found.to_string();
    assert_eq!(found.answer.verdict, verdict, "{text}");
    assert!(
        found.answer.causes.iter().map(|it| &it.code).eq(codes),
        "{text}"
    );
    assert!(text.contains(part) && !text.contains('\x1b'), "{text}");
}

#[test]
fn a_connection_is_open_only_if_every_node_has_observed_it() {
    let fake = two_nodes();
    connect(&fake, "web", Verdict::Unknown, &[], "failed to ask node n2");
    let mut arrival = hop("socket", "ok", None);
    serve(&fake, "n2", "connection", &arrival);
    connect(&fake, "web:http", Verdict::Healthy, &[], "is open");
    arrival["omitted"] = 3.into();
    for page in [
        arrival,
        json!({}),
        hop("route", "ok", Some("n1")),
        hop("future", "ok", None),
    ] {
        serve(&fake, "n2", "connection", &page);
        connect(&fake, "web", Verdict::Unknown, &[], "unknown");
    }
    fake.refuse("n2/proxy", 503);
    fake.apply(&node("n2", "", "Unknown"));
    connect(
        &fake,
        "web",
        Verdict::Problem,
        &[Code::NodeLost],
        "failed to ask node n2",
    );
}

#[test]
fn without_access_to_nodes_the_objects_are_still_checked() {
    let fake = two_nodes();
    fake.refuse("/nodes", 403);
    connect(&fake, "web:80", Verdict::Unknown, &[], "nodes/proxy");
    connect(&fake, "10.0.1.2:80", Verdict::Unknown, &[], "nodes/proxy");
    connect(
        &fake,
        "db:80",
        Verdict::Unknown,
        &[Code::NameNotResolved],
        "no Service db",
    );
    connect(
        &fake,
        "web:8080",
        Verdict::Problem,
        &[Code::WrongPort],
        "80/TCP",
    );
    fake.delete("EndpointSlice", "default", "web-a");
    fake.delete("Pod", "default", "web");
    connect(
        &fake,
        "web",
        Verdict::Problem,
        &[Code::SelectorMatchesNothing],
        "no ready",
    );
}

#[test]
fn an_ip_family_that_the_pod_lacks_is_only_a_note() {
    let fake = two_nodes();
    serve(
        &fake,
        "n1",
        "resolve",
        &json!({"addresses": ["fd00::5", "10.96.0.5"]}),
    );
    serve(&fake, "n2", "connection", &hop("socket", "ok", None));
    connect(
        &fake,
        "web:80",
        Verdict::Healthy,
        &[Code::Unreachable],
        "IP family",
    );
    connect(
        &fake,
        "[fd00::5]:80",
        Verdict::Problem,
        &[Code::Unreachable],
        "IP family",
    );
}

#[test]
fn a_name_that_does_not_resolve_is_compared_with_the_services() {
    let fake = two_nodes();
    serve(
        &fake,
        "n1",
        "resolve",
        &json!({"nameservers": ["10.96.0.10"], "hasResponse": true}),
    );
    let unresolved =
        |url, part| connect(&fake, url, Verdict::Problem, &[Code::NameNotResolved], part);
    unresolved("wbe", "exists: web.default");
    unresolved("web.shop", "namespace shop has no Service web");
    unresolved("web.default.cluster.local", "Use the name web.default.svc");
    unresolved("web-0.web", "the subdomain web");
    unresolved("www.example.org", "dns upstreams");
    fake.apply(&pod(
        "client",
        "hostNetwork: true, dnsPolicy: ClusterFirst,",
    ));
    unresolved("web", "ClusterFirstWithHostNet");
}

#[test]
fn a_service_is_not_healthy_if_policies_admit_no_client() {
    let fake = two_nodes();
    fake.apply(&policy("policyTypes: [Egress]"));
    healthy(&fake, "svc/web", &[]);
    fake.apply(&policy("policyTypes: [Ingress]"));
    problem(
        &fake,
        "svc/web",
        &[Code::Isolated],
        &["pod/web → networkpolicy/guard"],
    );
    fake.apply(&policy(
        "policyTypes: [Ingress], ingress: [{ports: [{port: 80}]}]",
    ));
    expect(
        &fake,
        "svc/web",
        Verdict::Unknown,
        &[],
        &["what NetworkPolicies allow"],
    );
    serve(&fake, "n1", "isolation", &json!({"clients": 0}));
    problem(
        &fake,
        "svc/web",
        &[Code::Isolated],
        &["allows 80/TCP from anywhere", "targetPort 8080"],
    );
    serve(&fake, "n1", "isolation", &json!({"clients": 1}));
    healthy(&fake, "svc/web", &[Code::Isolated]);
    fake.apply(&pod("web", "hostNetwork: true,"));
    healthy(&fake, "svc/web", &[]);
}

#[test]
fn an_idle_cron_job_is_a_client_of_the_ports_that_admit_it() {
    let fake = two_nodes();
    serve(&fake, "n1", "isolation", &json!({"clients": 0}));
    fake.apply("{apiVersion: v1, kind: Namespace, metadata: {name: ops, labels: {team: ops}}}");
    fake.apply(
        "{apiVersion: batch/v1, kind: CronJob, metadata: {name: backup, namespace: ops},
          spec: {jobTemplate: {spec: {template: {metadata: {labels: {app: backup}}}}}}}",
    );
    let ops = "namespaceSelector: {matchLabels: {team: ops}},";
    for (namespaces, app, ports, is_admitted) in [
        (ops, "backup", "", true),
        (ops, "backup", "{port: 8000, endPort: 8080}", true),
        (
            ops,
            "backup",
            "{port: 80}, {port: 8080, protocol: UDP}",
            false,
        ),
        (ops, "other", "", false),
        ("", "backup", "", false),
    ] {
        fake.apply(&policy(&format!(
            "policyTypes: [Ingress], ingress: [{{ports: [{ports}],
               from: [{{{namespaces} podSelector: {{matchLabels: {{app: {app}}}}}}}]}}]"
        )));
        if is_admitted {
            healthy(&fake, "svc/web", &[Code::Isolated]);
        } else {
            problem(&fake, "svc/web", &[Code::Isolated], &["no running pod"]);
        }
    }
}

#[test]
fn a_policy_must_select_a_pod_or_a_workload() {
    let fake = cluster(&[&policy(
        "podSelector: {matchLabels: {app: backup}}, policyTypes: [Ingress]",
    )]);
    super::noted(
        &fake,
        "networkpolicy/guard",
        &[Code::SelectorMatchesNothing],
        &["app=backup"],
    );
    fake.apply(
        "{apiVersion: batch/v1, kind: CronJob, metadata: {name: backup},
          spec: {jobTemplate: {spec: {template: {metadata: {labels: {app: backup}}}}}}}",
    );
    healthy(&fake, "networkpolicy/guard", &[]);
}

#[test]
fn a_fault_of_both_ip_families_is_reported_once() {
    let fake = two_nodes();
    fake.apply(&pod("client", "").replace("podIPs: [", "podIPs: [{ip: 'fd00::2'}, "));
    serve(
        &fake,
        "n1",
        "resolve",
        &json!({"addresses": ["fd00::5", "10.96.0.5"]}),
    );
    serve(&fake, "n2", "connection", &hop("socket", "failed", None));
    connect(&fake, "web:80", Verdict::Problem, &[Code::NotListening], "");
    serve(
        &fake,
        "n1",
        "connection",
        &json!({"service": ["default", "web"], "refusal": "NoSuchPort"}),
    );
    let found = from_pod(&fake, "client", "web:81").unwrap();
    assert_eq!(
        (found.steps.len(), found.answer.causes.len()),
        (2, 1),
        "{found}"
    );
}

#[test]
fn a_headless_service_defaults_to_its_port() {
    for (url, port) in [("web", "%3A80&"), ("web:http", "%3A8080&")] {
        let fake = two_nodes();
        fake.apply(&SERVICE.replace("10.96.0.5", "None"));
        from_pod(&fake, "client", url).unwrap();
        let requests = fake.requests();
        let first = requests.iter().find(|it| it.contains("/connection"));
        assert!(first.unwrap().contains(port), "{first:?}");
    }
}

#[test]
fn a_workload_is_suggested_for_a_missing_pod() {
    let fake = cluster(&[&workloads::deployment(1, 1, "")]);
    let error = |name| from_pod(&fake, name, "db").unwrap_err().to_string();
    assert!(error("web").contains("--from deployment/web"));
    assert!(!error("other").contains("--from"));
}

#[test]
fn another_nameserver_defeats_domain_names() {
    let fake = two_nodes();
    let mut denial = hop("egress", "failed", None);
    denial["branches"][0]["checks"][0]["clusterPolicy"] =
        json!({"policy": "guard", "domains": ["*.example.com"], "dns": "10.96.0.10"});
    serve(&fake, "n1", "connection", &denial);
    for (host, nameserver, part) in [
        (
            "www.example.com",
            "192.0.2.53",
            "via nameserver 192.0.2.53, so cluster DNS never",
        ),
        (
            "www.example.com",
            "10.96.0.10",
            "kubectl edit clusternetworkpolicy/guard",
        ),
        (
            "example.org",
            "192.0.2.53",
            "kubectl edit clusternetworkpolicy/guard",
        ),
    ] {
        let found = json!({"addresses": ["192.0.2.1"], "name": host, "nameservers": [nameserver]});
        serve(&fake, "n1", "resolve", &found);
        connect(
            &fake,
            &format!("{host}:443"),
            Verdict::Problem,
            &[Code::Isolated],
            part,
        );
    }
}

//! Fixed hosts, stub domains and rewrites.

use pintle_wait::until;
use serde_json::{Value, json};

use super::*;

async fn start_with(upstream: &Upstream, rules: &Value) -> Running {
    let running = start(vec![upstream.address]).await;
    running.handle.set_rules(&DnsRules::from_json(rules));
    let web = service("web", "10.96.0.20", &[("http", 80, "TCP")]);
    running.handle.apply(web);
    running.handle.apply(ClusterChange::Synced);
    running
}

/// The records, which must have the name of the query; or the response code if it is an error.
async fn resolve(running: &Running, query: &str) -> String {
    let (name, kind) = query.split_once(' ').unwrap_or((query, "A"));
    let question = question(&format!("{name}."), kind.parse().unwrap(), None);
    let response = ask_udp(running.address, &question).await;
    let asked = question.queries[0].name();
    assert!(response.answers.iter().all(|it| it.name == *asked));
    match response.metadata.response_code {
        ResponseCode::NoError => addresses(&response).join(" "),
        code => format!("{code:?}"),
    }
}

#[tokio::test]
async fn the_most_specific_host_or_rewrite_wins() {
    let upstream = upstream();
    let rules = json!({
        "hosts": [
            {"ip": "192.0.2.7", "hostnames": ["NAS.home.test.", "nas", "nas", "*.apps.test"]},
            {"ip": "2001:db8::7", "hostnames": ["nas.home.test"]},
            {"ip": "192.0.2.8", "hostnames": ["*.local"]},
        ],
        "rewrites": [
            {"from": "git.apps.test", "to": "web.default.svc.cluster.local"},
            {"from": "*.home.test", "to": "nas.home.test"},
            {"from": "*.svc.test", "to": "*.default.svc.cluster.local"},
            {"from": "old.default.svc.cluster.local", "to": "example.com"},
            {"from": "one.test", "to": "other.test"},
            {"from": "other.test", "to": "one.test"},
        ],
    });
    let running = start_with(&upstream, &rules).await;
    let long = format!("{0}.{0}.{0}.{1}.svc.test", "a".repeat(63), "b".repeat(50));
    for (query, expected) in [
        ("Nas.Home.test", "192.0.2.7"),
        ("nas.home.test AAAA", "2001:db8::7"),
        ("nas AAAA", ""),
        ("7.2.0.192.in-addr.arpa PTR", "nas.home.test. nas."),
        ("a.b.apps.test", "192.0.2.7"),
        ("a.apps.test AAAA", ""),
        ("_acme-challenge.apps.test TXT", "NXDomain"),
        ("apps.test", "NXDomain"),
        ("myapps.test", "NXDomain"),
        ("git.apps.test", "10.96.0.20"),
        ("tv.home.test", "192.0.2.7"),
        ("web.svc.test", "10.96.0.20"),
        ("absent.svc.test", "NXDomain"),
        (
            "_http._tcp.web.svc.test SRV",
            "0 100 80 web.default.svc.cluster.local.",
        ),
        (long.as_str(), "NXDomain"),
        ("printer.local", "192.0.2.8"),
        ("web.default.svc.cluster.local", "10.96.0.20"),
        ("example.com.cluster.local", "NXDomain"),
        ("old.default.svc.cluster.local", "192.0.2.1"),
        ("example.com", "192.0.2.1"),
        ("one.test", "NXDomain"),
    ] {
        assert_eq!(resolve(&running, query).await, expected, "{query}");
    }

    // A cached response does not outlast a new rule, nor a rule its removal.
    let rules = json!({"hosts": [{"ip": "192.0.2.9", "hostnames": ["example.com"]}]});
    running.handle.set_rules(&DnsRules::from_json(&rules));
    assert_eq!(resolve(&running, "example.com").await, "192.0.2.9");
    assert_eq!(resolve(&running, "nas").await, "NXDomain");
}

#[tokio::test]
async fn a_stub_domain_has_its_own_nameservers_and_fails_alone() {
    let (public, stub) = (upstream(), upstream());
    // Nothing listens there once the sockets are dropped.
    let closed = bind("127.0.0.1:0".parse().unwrap()).unwrap().0.local_addr();
    let closed = closed.unwrap().to_string();
    let servers = [stub.address.to_string()];
    let rules = json!({
        "stubDomains": [
            {"domain": "example.com", "nameservers": servers},
            {"domain": "down.example.com", "nameservers": [closed]},
            {"domain": "local", "nameservers": [closed]},
            {"domain": "10.in-addr.arpa", "nameservers": servers},
            {"domain": "remote.svc.cluster.local", "nameservers": servers},
        ],
        "rewrites": [{"from": "alias.test", "to": "example.com"}],
    });
    let running = start_with(&public, &rules).await;
    for (query, expected, forwarded) in [
        ("example.com", "192.0.2.1", 1),
        ("alias.test", "192.0.2.1", 1),
        ("a.example.com", "NXDomain", 2),
        ("a.down.example.com", "ServFail", 2),
        ("web.default.svc.cluster.local", "10.96.0.20", 2),
        (
            "20.0.96.10.in-addr.arpa PTR",
            "web.default.svc.cluster.local.",
            2,
        ),
        ("1.0.0.10.in-addr.arpa PTR", "NXDomain", 3),
        ("db.remote.svc.cluster.local", "NXDomain", 4),
    ] {
        assert_eq!(resolve(&running, query).await, expected, "{query}");
        assert_eq!(stub.asked.load(Ordering::Relaxed), forwarded, "{query}");
    }
    assert_eq!(public.asked.load(Ordering::Relaxed), 0);
    let problem = format!("stub domain down.example.com: {closed} is down");
    let is_reported = || {
        let problems = running.handle.upstream_problems();
        problems.iter().any(|it| it.starts_with(&problem))
    };
    until(is_reported).await;
    running.handle.set_rules(&DnsRules::from_json(&rules));
    assert!(is_reported(), "an unchanged domain keeps its health");
    running.handle.set_rules(&DnsRules::default());
    assert!(!is_reported());
}

#[tokio::test]
async fn a_wildcard_rewrite_hides_only_the_types_that_its_target_can_have() {
    let upstream = upstream();
    for (to, srv, others) in [
        ("web.default.svc.cluster.local", "192.0.2.1", "192.0.2.1"),
        ("*.default.svc.cluster.local", "NXDomain", "192.0.2.1"),
        ("*.test", "NXDomain", "NXDomain"),
    ] {
        let rules = json!({"rewrites": [{"from": "*.com", "to": to}]});
        let running = start_with(&upstream, &rules).await;
        // The upstream answers every type of query for this name with that address.
        assert_ne!(resolve(&running, "example.com").await, "192.0.2.1");
        assert_eq!(resolve(&running, "example.com SRV").await, srv, "{to}");
        for kind in ["TXT", "SOA", "NS", "MX", "CAA"] {
            let query = format!("example.com {kind}");
            assert_eq!(resolve(&running, &query).await, others, "{to} {kind}");
        }
    }
}

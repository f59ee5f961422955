//! /etc/resolv.conf of a pod, from its DNS policy. Pure but for reading the node's own.

use std::net::IpAddr;
use std::path::Path;

use k8s_openapi::api::core::v1::Pod;
use pintle_host::resolv::{Conf, read};
use pintle_kube_types::access::prelude::*;

const MAX_DOMAIN_CHARACTERS: usize = 253;
const MAX_SERVERS: usize = 3;
const MAX_SEARCHES: usize = 32;
const MAX_SEARCH_CHARACTERS: usize = 2048;

/// The node's own configuration; where a stub on loopback serves the node, what is behind it,
/// for loopback is another one in a pod.
pub(super) fn host_conf([own, resolved]: [impl AsRef<Path>; 2]) -> Conf {
    let own = read(own);
    let is_stub = |conf: &Conf| {
        !conf.servers.is_empty()
            && conf.servers.iter().all(|server| {
                server
                    .parse::<IpAddr>()
                    .is_ok_and(|address| address.is_loopback())
            })
    };
    if is_stub(&own) {
        let behind = read(resolved);
        if !behind.servers.is_empty() {
            return behind;
        }
    }
    own
}

/// The content for a pod (the kubelet's `GetPodDNS`), and warnings about it.
pub(super) fn resolv_conf(
    pod: &Pod,
    host: &Conf,
    cluster_domain: &str,
    cluster_dns: IpAddr,
) -> (String, Vec<String>) {
    let mut conf = conf(pod, host, cluster_domain, cluster_dns);
    let mut warnings = fit_limits(&mut conf);
    if conf.servers.is_empty() {
        warnings.push(
            "the pod has no nameserver because the node's /etc/resolv.conf lists none".to_owned(),
        );
    }
    (render(&conf), warnings)
}

fn conf(pod: &Pod, host: &Conf, cluster_domain: &str, cluster_dns: IpAddr) -> Conf {
    let spec = pod.spec.as_ref();
    let namespace = pod.namespace();
    let policy = spec
        .and_then(|spec| spec.dns_policy.as_deref())
        .unwrap_or("ClusterFirst");
    let mut conf = match policy {
        "None" => Conf::default(),
        // Cluster DNS forwards from the host's network namespace.
        "Default" if !pod.host_network() && is_host_only(host) => Conf {
            servers: vec![cluster_dns.to_string()],
            ..host.clone()
        },
        "Default" => host.clone(),
        // On the node's network a pod resolves as the node does.
        "ClusterFirst" if pod.host_network() => host.clone(),
        _ => {
            let mut searches = vec![
                format!("{namespace}.svc.{cluster_domain}"),
                format!("svc.{cluster_domain}"),
                cluster_domain.to_owned(),
            ];
            searches.extend(host.searches.iter().cloned());
            Conf {
                servers: vec![cluster_dns.to_string()],
                searches,
                options: vec!["ndots:5".to_owned()],
            }
        }
    };
    if let Some(own) = spec.and_then(|spec| spec.dns_config.as_ref()) {
        conf.servers
            .extend(own.nameservers.iter().flatten().cloned());
        conf.searches.extend(own.searches.iter().flatten().cloned());
        for option in own.options.iter().flatten() {
            let name = option.name.clone().unwrap_or_default();
            conf.options.push(match option.value.as_deref() {
                None | Some("") => name,
                Some(value) => format!("{name}:{value}"),
            });
        }
    }
    deduplicate(&mut conf.servers, |server| server);
    deduplicate(&mut conf.searches, |domain| domain);
    // The last value of an option wins (`appendOptions`, `mergeDNSOptions`).
    conf.options.reverse();
    deduplicate(&mut conf.options, |it| it.split(':').next().unwrap_or(it));
    conf.options.reverse();
    conf
}

/// Whether all nameservers are on loopback or IPv6 link-local, where a pod cannot reach them.
fn is_host_only(conf: &Conf) -> bool {
    let is_local = |server: &String| match server.split('%').next().map(str::parse::<IpAddr>) {
        Some(Ok(IpAddr::V6(address))) if address.is_unicast_link_local() => true,
        Some(Ok(address)) => address.is_loopback(),
        _ => false,
    };
    !conf.servers.is_empty() && conf.servers.iter().all(is_local)
}

/// As the kubelet's `formDNSConfigFitsLimits`, with its messages.
fn fit_limits(conf: &mut Conf) -> Vec<String> {
    let mut warnings = Vec::new();
    if conf.servers.len() > MAX_SERVERS {
        conf.servers.truncate(MAX_SERVERS);
        warnings.push(format!(
            "Nameserver limits were exceeded, some nameservers have been omitted, \
             the applied nameserver line is: {}",
            conf.servers.join(" ")
        ));
    }
    let count = conf.searches.len();
    conf.searches.truncate(MAX_SEARCHES);
    conf.searches.retain(|it| it.len() <= MAX_DOMAIN_CHARACTERS);
    while conf.searches.join(" ").len() > MAX_SEARCH_CHARACTERS {
        conf.searches.pop();
    }
    if conf.searches.len() < count {
        warnings.push(format!(
            "Search Line limits were exceeded, some search paths have been omitted, \
             the applied search line is: {}",
            conf.searches.join(" ")
        ));
    }
    warnings
}

fn deduplicate(list: &mut Vec<String>, key: fn(&str) -> &str) {
    let mut seen = std::collections::BTreeSet::new();
    list.retain(|item| seen.insert(key(item).to_owned()));
}

fn render(conf: &Conf) -> String {
    let mut lines = Vec::new();
    if !conf.searches.is_empty() {
        lines.push(format!("search {}", conf.searches.join(" ")));
    }
    lines.extend(
        conf.servers
            .iter()
            .map(|server| format!("nameserver {server}")),
    );
    if !conf.options.is_empty() {
        lines.push(format!("options {}", conf.options.join(" ")));
    }
    lines.push(String::new());
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use pintle_host::resolv::parse;

    use super::*;
    use serde_json::json;

    fn of(spec: &serde_json::Value, host: &str) -> (String, Vec<String>) {
        let pod: Pod = serde_json::from_value(json!({
            "metadata": {"name": "web", "namespace": "ns"}, "spec": spec
        }))
        .unwrap();
        let host = parse(host);
        resolv_conf(&pod, &host, "cluster.local", "10.96.0.10".parse().unwrap())
    }

    #[test]
    fn policies() {
        let cluster = "search ns.svc.cluster.local svc.cluster.local cluster.local example.org\n\
                       nameserver 10.96.0.10\noptions ndots:5\n";
        let host = "search example.org\nnameserver 192.0.2.53\noptions timeout:1\n";
        for (spec, expected) in [
            (json!({"containers": []}), cluster),
            (
                json!({"containers": [], "dnsPolicy": "ClusterFirst"}),
                cluster,
            ),
            (json!({"containers": [], "dnsPolicy": "Default"}), host),
            (json!({"containers": [], "hostNetwork": true}), host),
            (
                json!({"containers": [], "hostNetwork": true, "dnsPolicy": "ClusterFirstWithHostNet"}),
                cluster,
            ),
            (
                json!({"containers": [], "dnsPolicy": "None", "dnsConfig": {
                    "nameservers": ["1.1.1.1"], "searches": ["a.b"],
                    "options": [{"name": "ndots", "value": "2"}, {"name": "edns0"}]}}),
                "search a.b\nnameserver 1.1.1.1\noptions ndots:2 edns0\n",
            ),
            (
                json!({"containers": [], "dnsConfig": {"options": [{"name": "ndots", "value": "1"}]}}),
                "search ns.svc.cluster.local svc.cluster.local cluster.local example.org\n\
                 nameserver 10.96.0.10\noptions ndots:1\n",
            ),
        ] {
            assert_eq!(of(&spec, host), (expected.to_owned(), vec![]), "{spec}");
        }
    }

    #[test]
    fn cluster_dns_replaces_nameservers_that_only_the_host_reaches() {
        let host = "search lan\nnameserver 127.0.0.1\nnameserver fe80::1%eth0\n";
        let mut spec = json!({"dnsPolicy": "Default"});
        assert_eq!(of(&spec, host).0, "search lan\nnameserver 10.96.0.10\n");
        let mixed = format!("{host}nameserver 192.0.2.1\n");
        assert_eq!(of(&spec, &mixed).0, mixed);
        spec["hostNetwork"] = true.into();
        assert_eq!(of(&spec, host).0, host);
    }

    #[test]
    fn host_files_as_they_are_saved() {
        let directory = tempfile::tempdir().unwrap();
        let [own, resolved] = ["own", "resolved"].map(|name| directory.path().join(name));
        assert_eq!(host_conf([&own, &resolved]), Conf::default());
        std::fs::write(&resolved, "nameserver 192.0.2.9\nsearch .\n").unwrap();
        let files: [(&[u8], &str, &str); 10] = [
            (b"nameserver 127.0.0.53\nsearch .\n", "192.0.2.9", ""),
            (b"nameserver ::1\nnameserver 192.0.2.1", "::1 192.0.2.1", ""),
            (b"# B\xfcro\nnameserver 192.0.2.1\n", "192.0.2.1", ""),
            (
                b"nameserver\t192.0.2.1\r\n\r\n search a. . b\r\n",
                "192.0.2.1",
                "a b",
            ),
            (b"search a # b\n;search x\nnameserver\n", "", "a"),
            (b"nameserver fe80::1%eth0 ; router\n", "fe80::1%eth0", ""),
            (b"search a\nsearch b c\n", "", "b c"),
            (b"domain a b\n", "", "a"),
            (b"search a b\ndomain c\n", "", "a b"),
            (b"domain c\nsearch .\n", "", ""),
        ];
        for (file, servers, searches) in files {
            std::fs::write(&own, file).unwrap();
            let conf = host_conf([&own, &resolved]);
            let found = [conf.servers.join(" "), conf.searches.join(" ")];
            assert_eq!(found, [servers, searches], "{}", file.escape_ascii());
        }
    }

    #[test]
    fn options_are_merged_by_name_and_the_pods_domains_stay_as_written() {
        let options = json!([{"name": "edns0", "value": ""}, {"name": "ndots", "value": "2"}]);
        let spec = json!({"dnsPolicy": "Default", "dnsConfig": {"searches": ["a.", "."], "options": options}});
        let (text, warnings) = of(&spec, "options timeout:1 ndots:9\noptions timeout:3\n");
        assert_eq!(text, "search a. .\noptions timeout:3 edns0 ndots:2\n");
        assert!(warnings[0].contains("no nameserver"));
    }

    #[test]
    fn omitted_entries_are_reported() {
        let servers = [1, 2, 3, 4].map(|it| format!("nameserver 192.0.2.{it}\n"));
        let (text, warnings) = of(&json!({"hostNetwork": true}), &servers.concat());
        assert_eq!(text, servers[..3].concat());
        assert!(warnings[0].ends_with("line is: 192.0.2.1 192.0.2.2 192.0.2.3"));
        for (count, width, kept) in [
            (29, 2, 29),
            (30, 2, 29),
            (1, 253, 1),
            (1, 254, 0),
            (9, 253, 7_usize),
        ] {
            let domains: Vec<_> = (0..count).map(|it| format!("{it:0width$}")).collect();
            let (text, warnings) = of(&json!({}), &format!("search {}", domains.join(" ")));
            assert_eq!(parse(&text).searches[3..], domains[..kept]);
            assert_eq!(warnings.len(), usize::from(kept < count));
        }
    }

    proptest::proptest! {
        #[test]
        fn a_rendered_file_parses_to_the_same(
            text in "((nameserver|search|domain|options|#)([ \t][a.:;%]{0,4}){0,3}\r?\n){0,6}",
        ) {
            let conf = parse(&text);
            proptest::prop_assert_eq!(parse(&render(&conf)), conf);
        }
    }
}

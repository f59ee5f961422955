//! /etc/hosts of a pod, as the kubelet writes it. Pure.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::Pod;
use pintle_kube_types::access::prelude::*;
use pintle_view::pod::host_names;

/// The content (`ensureHostsFile`). `host` reads the node's file, which may be in any encoding.
pub(super) fn hosts(
    pod: &Pod,
    ips: &[IpAddr],
    cluster_domain: &str,
    host: impl FnOnce() -> Vec<u8>,
) -> Vec<u8> {
    let mut text = Vec::new();
    if pod.host_network() {
        text.extend(b"# Kubernetes-managed hosts file (host network).\n");
        text.extend(host());
    } else {
        text.extend(
            b"# Kubernetes-managed hosts file.\n\
             127.0.0.1\tlocalhost\n\
             ::1\tlocalhost ip6-localhost ip6-loopback\n\
             fe00::0\tip6-localnet\n\
             fe00::0\tip6-mcastprefix\n\
             fe00::1\tip6-allnodes\n\
             fe00::2\tip6-allrouters\n",
        );
        let (name, qualified) = host_names(pod, cluster_domain);
        for ip in ips {
            let names = match &qualified {
                Some(full) => format!("{full}\t{name}"),
                None => name.clone(),
            };
            line(&mut text, &ip.to_string(), &names);
        }
    }
    let aliases: Vec<_> = pod
        .spec
        .iter()
        .flat_map(|spec| spec.host_aliases.iter().flatten())
        .collect();
    if !aliases.is_empty() {
        text.extend(b"\n# Entries added by HostAliases.\n");
        for alias in aliases {
            let names = alias.hostnames.clone().unwrap_or_default().join("\t");
            line(&mut text, &alias.ip, &names);
        }
    }
    text
}

fn line(text: &mut Vec<u8>, address: &str, names: &str) {
    text.extend(format!("{address}\t{names}\n").bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn of(spec: &serde_json::Value, host: &[u8]) -> Vec<u8> {
        let pod = json!({"metadata": {"name": "web", "namespace": "ns"}, "spec": spec});
        let pod = serde_json::from_value(pod).unwrap();
        let ips = ["10.244.0.5", "fd00::5"].map(|ip| ip.parse().unwrap());
        hosts(&pod, &ips, "cluster.local", || host.to_vec())
    }

    #[test]
    fn each_address_has_the_qualified_and_the_short_name() {
        let (both, long) = ("web.s.ns.svc.cluster.local\tweb", "a".repeat(62));
        for (spec, names) in [
            (json!({"setHostnameAsFQDN": true}), "web"),
            (json!({"subdomain": "s"}), both),
            (json!({"subdomain": "s", "setHostnameAsFQDN": true}), both),
            (
                json!({"subdomain": "s", "hostname": "h", "hostnameOverride": "a.b"}),
                "a.b",
            ),
            (
                json!({"hostnameOverride": format!("{long}.b")}),
                long.as_str(),
            ),
        ] {
            let text = String::from_utf8(of(&spec, b"")).unwrap();
            assert!(text.contains("127.0.0.1\tlocalhost\n"));
            let expected = format!("\n10.244.0.5\t{names}\nfd00::5\t{names}\n");
            assert!(text.ends_with(&expected), "{spec}: {text}");
        }
    }

    #[test]
    fn the_nodes_file_is_copied_byte_for_byte() {
        let aliases = json!([{"ip": "192.0.2.4", "hostnames": ["foo", "bar"]}]);
        let spec = json!({"hostNetwork": true, "hostAliases": aliases});
        let parts: [&[u8]; 3] = [
            b"# Kubernetes-managed hosts file (host network).\n",
            b"# B\xfcro\r\n192.0.2.1 printer",
            b"\n# Entries added by HostAliases.\n192.0.2.4\tfoo\tbar\n",
        ];
        assert_eq!(of(&spec, parts[1]), parts.concat());
    }
}

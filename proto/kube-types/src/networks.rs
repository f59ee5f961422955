//! A pod's selection of secondary networks, by the Network Plumbing Working Group's specification.

mod addresses;
mod sharing;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use pintle_util::reason;
use pintle_util::sort::{CollectTree as _, Tree as _};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::access::PodFields;
use crate::names;

pub use addresses::{ReservedAddress, ReservedAddresses};
pub use sharing::{SHARED_WITH, may_use};

/// The API group of `NetworkAttachmentDefinition`.
pub const GROUP: &str = "k8s.cni.cncf.io";
/// Its resource.
pub const PLURAL: &str = "network-attachment-definitions";
/// Annotation of a pod: the networks that it selects.
pub const NETWORKS: &str = "k8s.v1.cni.cncf.io/networks";
/// Annotation of a pod: its interfaces. The node writes it.
pub const STATUS: &str = "k8s.v1.cni.cncf.io/network-status";
/// Annotation of a definition: the device plugin's resource from which each attachment takes a device.
pub const RESOURCE_NAME: &str = "k8s.v1.cni.cncf.io/resourceName";

/// Annotation of a pod with which Multus replaces the primary network. Without Multus it is refused.
pub const DEFAULT_NETWORK: &str = "v1.multus-cni.io/default-network";

const MAX_SELECTIONS: usize = 32;

/// A selection that cannot be honoured.
#[derive(Debug, thiserror::Error)]
pub enum SelectionError {
    /// The [`NETWORKS`] annotation is invalid.
    #[error("{}", reason::INVALID_ANNOTATION.with([&NETWORKS, .0]))]
    Invalid(String),
    /// The pod has [`DEFAULT_NETWORK`].
    #[error("{}; use {NETWORKS} with default-route", reason::INVALID_ANNOTATION.with([&DEFAULT_NETWORK, &"only Multus can replace the first network"]))]
    DefaultNetwork,
}

/// One attachment. An empty string is an absent key, as in Go.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub struct Selection {
    /// The definition.
    pub name: String,
    /// The definition's namespace; the pod's by default.
    pub namespace: String,
    /// The name in the pod; `netN` by default.
    pub interface: String,
    /// Addresses, with or without a prefix length.
    pub ips: Vec<String>,
    /// In lower case, with colons.
    pub mac: String,
    /// In the same notation.
    pub infiniband_guid: String,
    /// For a plugin with that capability.
    pub bandwidth: Option<Bandwidth>,
    /// Merged into each plugin's `args.cni`.
    pub cni_args: Option<Map<String, Value>>,
    /// The gateways of the pod's default routes. An empty list selects those that the plugins return.
    pub default_route: Option<Vec<IpAddr>>,
    /// The other keys, in lower case. Multus ignores those that it does not know.
    #[serde(flatten)]
    others: Map<String, Value>,
}

/// Rates in bits per second and bursts in bits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Bandwidth {
    ingress_rate: u64,
    ingress_burst: u64,
    egress_rate: u64,
    egress_burst: u64,
}

/// Whether the annotation's value selects nothing, as in the defaults of many charts.
pub fn is_empty(text: &str) -> bool {
    let text = text.trim();
    let list = text.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
    list.unwrap_or(text).trim().is_empty()
}

/// Whether the annotations select a network, validly or not.
pub fn is_requested(annotations: Option<&BTreeMap<String, String>>) -> bool {
    [NETWORKS, DEFAULT_NETWORK]
        .into_iter()
        .filter_map(|key| annotations?.get(key))
        .any(|text| !is_empty(text))
}

/// The attachments of a pod, in order.
pub fn of_pod(pod: &impl PodFields) -> Result<Vec<Selection>, SelectionError> {
    let meta = pod.meta();
    let annotation = |key: &str| meta.annotations().get(key);
    if annotation(DEFAULT_NETWORK).is_some_and(|it| !is_empty(it)) {
        return Err(SelectionError::DefaultNetwork);
    }
    let all = parse(
        annotation(NETWORKS).map_or("", String::as_str),
        meta.namespace(),
    )?;
    // A node chooses its static pods, so they must not grant it access to definitions.
    let is_static = annotation("kubernetes.io/config.mirror").is_some()
        || annotation("kubernetes.io/config.source").is_some_and(|it| it == "file");
    let kind = if all.is_empty() {
        return Ok(all);
    } else if is_static {
        "static pod"
    } else if pod.host_network() {
        "pod with hostNetwork"
    } else {
        return Ok(all);
    };
    Err(SelectionError::Invalid(format!(
        "a {kind} cannot have secondary networks"
    )))
}

/// Parses a JSON list, or `[NAMESPACE/]NAME[@INTERFACE]` separated by commas.
pub fn parse(text: &str, namespace: &str) -> Result<Vec<Selection>, SelectionError> {
    let mut all: Vec<Selection> = if is_empty(text) {
        Vec::new()
    } else if text.contains(['[', '{', '"']) {
        from_json(text).map_err(|error| SelectionError::Invalid(error.to_string()))?
    } else {
        let items = text.split(',').take(MAX_SELECTIONS + 1);
        items.map(Selection::from_short).collect()
    };
    if all.len() > MAX_SELECTIONS {
        return Err(SelectionError::Invalid(format!(
            "expected at most {MAX_SELECTIONS} networks"
        )));
    }
    if all.iter().filter(|it| it.default_route.is_some()).count() > 1 {
        return Err(SelectionError::Invalid(
            "expected default-route on at most one network".to_owned(),
        ));
    }
    let mut interfaces = BTreeSet::from_items(["eth0".to_owned(), "lo".to_owned()]);
    for (index, selection) in all.iter_mut().enumerate() {
        if selection.namespace.is_empty() {
            namespace.clone_into(&mut selection.namespace);
        }
        // The key's name before Multus 3.2.
        let earlier = selection.others.remove("interfacerequest");
        if selection.interface.is_empty() {
            let earlier = earlier.as_ref().and_then(Value::as_str);
            let earlier = earlier.filter(|it| !it.is_empty());
            selection.interface =
                earlier.map_or_else(|| format!("net{}", index + 1), str::to_owned);
        }
        for address in [&mut selection.mac, &mut selection.infiniband_guid] {
            *address = hardware_address(address);
        }
        selection
            .check(namespace)
            .map_err(SelectionError::Invalid)?;
        if !interfaces.insert(selection.interface.clone()) {
            return Err(SelectionError::Invalid(format!(
                "interface {} is already in use",
                selection.interface
            )));
        }
    }
    Ok(all)
}

/// As Go decodes it: keys in any case, and `null` for an absent one.
fn from_json(text: &str) -> Result<Vec<Selection>, serde_json::Error> {
    let all: Vec<Map<String, Value>> = serde_json::from_str(text)?;
    let decode = |keys: Map<String, Value>| {
        let given = keys.into_iter().filter(|(_, value)| !value.is_null());
        let given = given.map(|(key, value)| (key.to_ascii_lowercase(), value));
        serde_json::from_value(Value::Object(given.collect_tree()))
    };
    all.into_iter().map(decode).collect()
}

/// In lower case with colons, from the notations of Go's `net.ParseMAC`.
fn hardware_address(text: &str) -> String {
    let text = text.to_ascii_lowercase();
    let groups = text.split([':', '-', '.']);
    let octets = groups.flat_map(|it| it.as_bytes().chunks(2));
    let octets: Vec<_> = octets.map(String::from_utf8_lossy).collect();
    octets.join(":")
}

/// The address in `IP` or `IP/LENGTH`.
pub fn address(text: &str) -> Option<IpAddr> {
    let cidr = text.parse::<IpNet>().ok();
    cidr.map(|it| it.addr()).or_else(|| text.parse().ok())
}

impl Selection {
    /// The definition as a pod of `namespace` names it.
    pub fn reference(&self, namespace: &str) -> String {
        if self.namespace == namespace {
            self.name.clone()
        } else {
            format!("{}/{}", self.namespace, self.name)
        }
    }

    /// The keys without effect, except those of vendors, which have a dot.
    pub fn unknown_keys(&self) -> impl Iterator<Item = &String> {
        self.others.keys().filter(|it| !it.contains('.'))
    }

    /// The addresses that the pod asks for, in `ips` or through `cni-args`.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        let listed = self.arguments("ips").filter_map(Value::as_str);
        let all = self.ips.iter().map(String::as_str).chain(listed);
        all.filter_map(address)
    }

    /// The same for MAC addresses, in the notation of [`mac`](Self::mac).
    pub fn macs(&self) -> impl Iterator<Item = String> {
        let listed = self.arguments("mac").filter_map(Value::as_str);
        let all = listed.chain([self.mac.as_str()]);
        all.filter(|it| !it.is_empty()).map(hardware_address)
    }

    /// The value or list items under a key of `cni-args`, in any case.
    fn arguments(&self, key: &'static str) -> impl Iterator<Item = &Value> {
        let all = self.cni_args.iter().flatten();
        let found = all.filter(move |(name, it)| name.eq_ignore_ascii_case(key) && !it.is_null());
        found.flat_map(|(_, it)| {
            it.as_array()
                .map_or(std::slice::from_ref(it), Vec::as_slice)
        })
    }

    fn from_short(item: &str) -> Self {
        let (namespace, item) = item.split_once('/').unwrap_or(("", item));
        let (name, interface) = item.split_once('@').unwrap_or((item, ""));
        Self {
            name: name.trim().to_owned(),
            namespace: namespace.trim().to_owned(),
            interface: interface.trim().to_owned(),
            ..Self::default()
        }
    }

    /// These values reach programs that run as root, some in `CNI_ARGS` and in paths.
    fn check(&self, namespace: &str) -> Result<(), String> {
        let invalid =
            |key, value: &str, expected: &str| Err(format!("{key} {value:?}: expected {expected}"));
        if !names::dns1123_subdomain(&self.name).is_empty() {
            return invalid(
                "name",
                &self.name,
                "the name of a NetworkAttachmentDefinition",
            );
        }
        if self.namespace != namespace && !names::dns1123_label(&self.namespace).is_empty() {
            return invalid("namespace", &self.namespace, "the name of a namespace");
        }
        // Multus passes these on. They would open ports of the node past Pod Security, or take a device of the host.
        for (key, instead) in [
            ("portMappings", "a hostPort"),
            ("deviceID", "a device plugin's resource"),
        ] {
            let value = self.others.get(&key.to_ascii_lowercase());
            if value.is_some_and(|it| *it != "" && *it != Value::Array(Vec::new())) {
                return Err(format!("{key} is not supported: use {instead}"));
            }
        }
        if self.interface.len() > 15 || !names::label_value(&self.interface).is_empty() {
            return invalid(
                "interface",
                &self.interface,
                "at most 15 letters, digits, '-', '_' or '.'",
            );
        }
        if let Some(ip) = self.ips.iter().find(|it| address(it).is_none()) {
            return invalid("ips", ip, "an IP address with an optional prefix length");
        }
        // An address that only the plugin can parse would not be checked.
        let is_address = |it: &&Value| it.as_str().and_then(address).is_some();
        if let Some(ip) = self.arguments("ips").find(|it| !is_address(it)) {
            return Err(format!("cni-args.ips {ip}: expected an IP address"));
        }
        for (key, value, length) in [
            ("mac", &self.mac, 6),
            ("infiniband-guid", &self.infiniband_guid, 8),
        ] {
            let is_octet = |it: &str| it.len() == 2 && it.bytes().all(|it| it.is_ascii_hexdigit());
            let is_valid = value.len() == 3 * length - 1 && value.split(':').all(is_octet);
            if !value.is_empty() && !is_valid {
                return invalid(key, value, &format!("{length} hexadecimal octets"));
            }
        }
        // `tuning` would set sysctls past the node's allowlist. Go matches keys by Unicode case folding.
        let mut keys = self.cni_args.iter().flat_map(Map::keys);
        if let Some(key) = keys.find(|it| !it.is_ascii() || it.eq_ignore_ascii_case("sysctl")) {
            return invalid("cni-args", key, "an ASCII key other than sysctl");
        }
        match self.default_route.as_deref().unwrap_or_default() {
            [] | [_] => Ok(()),
            [one, other] if one.is_ipv4() != other.is_ipv4() => Ok(()),
            _ => Err("default-route: expected at most one gateway per address family".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn both_forms_select_the_same() {
        let json = r#"[{"name": "a"}, {"name": "b.c", "namespace": "ns", "interface": "lan"}, {"name": "a", "cni-args": null}]"#;
        let all = parse(" a, ns/b.c@lan,\r\na\n", "ns").unwrap();
        assert_eq!(all, parse(json, "ns").unwrap());
        let interfaces: Vec<_> = all.iter().map(|it| &it.interface).collect();
        assert_eq!(interfaces, ["net1", "lan", "net3"]);
        for text in ["", "\n", "[]", "[ ]\n"] {
            assert_eq!(parse(text, "ns").unwrap(), []);
        }
    }

    #[test]
    fn what_multus_accepts_is_accepted() {
        let json = r#"[{"Name": "a", "namespace": "network", "IPs": ["192.0.2.7/24"], "mac": "0200.5E00.5301",
            "interface": null, "interfaceRequest": "lan0", "gateway": ["192.0.2.1"], "org.example.rack": "a",
            "cni-args": {"IPS": ["192.0.2.8"], "Mac": "02-00-00-00-00-AA"}}]"#;
        let selection = parse(json, "ns").unwrap().remove(0);
        assert_eq!(selection.reference("ns"), "network/a");
        assert_eq!(selection.interface, "lan0");
        assert!(selection.unknown_keys().eq(["gateway"]));
        let addresses = selection.addresses().map(|it| it.to_string());
        assert!(addresses.eq(["192.0.2.7", "192.0.2.8"]));
        assert!(
            selection
                .macs()
                .eq(["02:00:00:00:00:aa", "02:00:5e:00:53:01"])
        );
    }

    #[test]
    fn what_cannot_be_honoured_is_refused() {
        let with = |keys: &str| format!(r#"[{{"name": "a", {keys}}}]"#);
        for (text, reason) in [
            ("../a".to_owned(), "the name of a namespace"),
            ("ns/../a".to_owned(), "the name of a"),
            ("a,".to_owned(), "the name of a"),
            ("a@eth0".to_owned(), "in use"),
            ("a@net2,b".to_owned(), "in use"),
            ("a@..".to_owned(), "at most 15"),
            ("a,".repeat(40), "at most 32"),
            (r#"{"name": "a"}"#.to_owned(), "expected a sequence"),
            (with(r#""portMappings": [{}]"#), "use a hostPort"),
            (with(r#""DeviceId": "0000:03:02.0""#), "deviceID is not"),
            (
                with(r#""cni-args": {"IPs": ["0300.0.2.1"]}"#),
                "an IP address",
            ),
            (with(r#""ips": ["192.0.2.1;A=b"]"#), "an IP address"),
            (with(r#""mac": "02:00:00:00:00""#), "6 hexadecimal"),
            (with(r#""cni-args": {"SysCtl": {}}"#), "other than sysctl"),
            (
                with(r#""cni-args": {"\u017fysctl": {}}"#),
                "other than sysctl",
            ),
            (
                with(r#""default-route": ["192.0.2.1", "192.0.2.2"]"#),
                "one gateway",
            ),
            (
                with(r#""default-route": []}, {"name": "b", "default-route": []"#),
                "one network",
            ),
        ] {
            let error = parse(&text, "ns").unwrap_err().to_string();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }

    #[test]
    fn another_default_network_is_a_request_that_fails() {
        for (value, is_refused) in [("kube-system/lan", true), ("", false)] {
            let mut pod = Pod::default();
            pod.metadata.annotations =
                Some([(DEFAULT_NETWORK.to_owned(), value.to_owned())].into());
            assert_eq!(is_requested(pod.metadata.annotations.as_ref()), is_refused);
            assert_eq!(of_pod(&pod).is_err(), is_refused);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 2000, ..ProptestConfig::default() })]

        #[test]
        fn a_request_never_parses_to_nothing_or_to_a_path(text in r"(a|a|a|ns/|[@,./; \[\]é]){0,7}") {
            if let Ok(all) = parse(&text, "ns") {
                prop_assert_eq!(all.is_empty(), is_empty(&text));
                for name in all.iter().flat_map(|it| [&it.name, &it.interface]) {
                    prop_assert!(name.starts_with(['a', 'n']) && !name.contains(['/', ';', ' ']));
                }
            }
        }
    }
}

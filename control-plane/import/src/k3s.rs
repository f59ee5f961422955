//! Translates k3s's `config.yaml`, its flags and its `registries.yaml` into settings. No credential is copied.

use pintle_kube_types::Object;
use pintle_kube_types::lookup::{at, entries, items, text};
use pintle_util::sort::CollectTree as _;
use serde_json::{Map, Value, json};

use crate::object::pruned;
use crate::report::{Outcome, Sheet, append};

/// Keys that keep their value under another name.
const RENAMED: [(&str, &str); 11] = [
    ("node-name", "nodeName"),
    ("node-external-ip", "nodeExternalIp"),
    ("bind-address", "bind"),
    ("advertise-address", "advertise"),
    ("cluster-cidr", "podCidr"),
    ("service-cidr", "serviceCidr"),
    ("cluster-domain", "clusterDomain"),
    ("write-kubeconfig", "kubeconfig"),
    ("write-kubeconfig-group", "kubeconfigGroup"),
    ("write-kubeconfig-mode", "kubeconfigMode"),
    ("node-ip", "nodeIp"),
];

/// Prefixes of the keys that are not needed, and why.
const REPLACED: [(&[&str], &str); 5] = [
    (
        &[
            "token",
            "agent-token",
            "server",
            "cluster-init",
            "with-node-id",
        ],
        "`pintle token create` prints the command that joins a machine",
    ),
    (
        &["etcd-", "datastore-", "disable-etcd"],
        "the store is built in, and `pintle backup` saves it",
    ),
    (&["secrets-encryption"], "Secrets are always encrypted"),
    (
        &[
            "flannel-",
            "embedded-registry",
            "cluster-dns",
            "disable-",
            "egress-selector-mode",
            "kube-proxy-arg",
            "kube-cloud-controller-manager-arg",
            "tls-san-security",
            "servicelb-namespace",
        ],
        "the component is built in",
    ),
    (
        &[
            "data-dir",
            "default-local-storage-path",
            "debug",
            "log",
            "selinux",
            "prefer-bundled-bin",
            "protect-kernel-defaults",
            "snapshotter",
            "supervisor-metrics",
            "config",
        ],
        "it concerns only k3s",
    ),
];

/// The kubelet's flags whose value is a number.
const KUBELET: [(&str, &str); 4] = [
    ("max-pods", "maxPods"),
    ("pod-max-pids", "podPidsLimit"),
    ("image-gc-high-threshold", "imageGCHighThresholdPercent"),
    ("image-gc-low-threshold", "imageGCLowThresholdPercent"),
];

/// k3s's settings of one server.
#[derive(Default)]
pub(crate) struct Files {
    pub(crate) config: Map<String, Value>,
    pub(crate) registries: Value,
}

/// A scalar or a list, as text.
fn words(value: &Value) -> Vec<String> {
    match value {
        Value::Null => Vec::new(),
        Value::Array(list) => list.iter().flat_map(words).collect(),
        Value::String(word) => vec![word.clone()],
        other => vec![other.to_string()],
    }
}

fn parts(value: &Value) -> Vec<String> {
    words(value)
        .join(",")
        .split(',')
        .filter(|it| !it.is_empty())
        .map(str::to_owned)
        .collect()
}

impl Files {
    /// Adds a later file. A key that ends in `+` appends.
    pub(crate) fn merge(&mut self, file: &Value) {
        for (key, value) in entries(file) {
            match key.strip_suffix('+') {
                Some(key) => {
                    let mut all = self.config.get(key).map(words).unwrap_or_default();
                    all.extend(words(value));
                    self.config.insert(key.to_owned(), all.into());
                }
                None => drop(self.config.insert(key.to_owned(), value.clone())),
            }
        }
    }

    /// The flags of a server, which k3s records on its Node, together with those of its config file.
    pub(crate) fn of_node(node: &Object) -> Option<Self> {
        let args: Vec<String> = serde_json::from_str(node.annotation("k3s.io/node-args")?).ok()?;
        let mut args = args.iter().peekable();
        args.next().filter(|it| *it == "server")?;
        let mut files = Self::default();
        while let Some(arg) = args.next() {
            let Some(flag) = arg.strip_prefix("--") else {
                continue;
            };
            let (key, value) = flag.split_once('=').unwrap_or_else(|| {
                (
                    flag,
                    args.next_if(|it| !it.starts_with("--"))
                        .map_or("true", String::as_str),
                )
            });
            files.merge(&json!({format!("{key}+"): value}));
        }
        Some(files)
    }

    pub(crate) fn disables(&self, component: &str) -> bool {
        self.config
            .get("disable")
            .is_some_and(|it| parts(it).iter().any(|it| it == component))
    }

    pub(crate) fn translate(&self, sheet: &mut Sheet) {
        for (key, default) in [("podCidr", "10.42.0.0/16"), ("serviceCidr", "10.43.0.0/16")] {
            sheet.server.insert(key.to_owned(), default.into());
        }
        for (key, value) in &self.config {
            let subject = format!("config.yaml/{key}");
            let is_listed = |prefixes: &[&str]| prefixes.iter().any(|it| key.starts_with(it));
            if let Some(setting) = setting(key, value, sheet) {
                sheet.translated(&subject, format!("into the setting `{setting}`"));
            } else if let Some((_, reason)) = REPLACED.iter().find(|it| is_listed(it.0)) {
                sheet.add(Outcome::Replaced, &subject, *reason);
            } else if key.ends_with("-arg") {
                flags(key, value, sheet);
            } else if key != "disable" {
                sheet.block(&subject, "it is not translated, and is left out");
            }
        }
        registries(&self.registries, sheet);
    }
}

/// Writes the setting for a key, and returns its name.
fn setting(key: &str, value: &Value, sheet: &mut Sheet) -> Option<&'static str> {
    let joined = words(value).join(",");
    let (name, translated): (_, Value) = match key {
        "embedded-registry" | "flannel-backend" => {
            let name = match joined.as_str() {
                "true" => "imageSharing",
                "wireguard-native" => "wireGuard",
                _ => return None,
            };
            sheet.cluster.insert(name.to_owned(), true.into());
            return Some(name);
        }
        "tls-san" => ("tlsSans", parts(value).into()),
        "node-taint" => ("nodeTaints", parts(value).into()),
        "https-listen-port" => ("port", joined.parse::<u16>().ok()?.into()),
        "node-label" => {
            let all = parts(value);
            let pairs = all.iter().map(|it| it.split_once('=').unwrap_or((it, "")));
            (
                "nodeLabels",
                pairs
                    .map(|(key, it)| (key.to_owned(), Value::from(it)))
                    .collect_tree::<Map<_, _>>()
                    .into(),
            )
        }
        // YAML reads 0644 as an octal number, and 644 as a decimal one.
        "write-kubeconfig-mode"
            if value.as_u64().is_some_and(|it| {
                (0o400..=0o777).contains(&it) && it != 400 && it != 440 && it != 444
            }) =>
        {
            ("kubeconfigMode", format!("0{:o}", value.as_u64()?).into())
        }
        // The second family's address is found on the same link.
        "node-ip" => ("nodeIp", parts(value).first()?.as_str().into()),
        _ => (RENAMED.iter().find(|it| it.0 == key)?.1, joined.into()),
    };
    sheet.server.insert(name.to_owned(), translated);
    Some(name)
}

/// The flags that k3s passes to a component. Their values are not shown: they can be secrets.
fn flags(key: &str, value: &Value, sheet: &mut Sheet) {
    for word in words(value) {
        let word = word.trim_start_matches('-');
        let (flag, value) = word.split_once('=').unwrap_or((word, ""));
        let subject = format!("config.yaml/{key}/{flag}");
        let known = KUBELET
            .iter()
            .find(|it| key == "kubelet-arg" && it.0 == flag);
        if let Some(((_, name), number)) = known.zip(value.parse::<u64>().ok()) {
            sheet.server.insert((*name).to_owned(), number.into());
            sheet.translated(&subject, format!("into the setting `{name}`"));
        } else if flag.ends_with("bind-address") {
            sheet.add(
                Outcome::Replaced,
                &subject,
                "the API serves the metrics of all components",
            );
        } else {
            sheet.block(&subject, "it is not translated, and is left out; the manual's Configuration lists Pintle's settings");
        }
    }
}

fn registries(file: &Value, sheet: &mut Sheet) {
    for (host, mirror) in entries(&file["mirrors"]) {
        let subject = format!("registries.yaml/mirrors/{host}");
        if !mirror["rewrite"].is_null() {
            sheet.block(
                &subject,
                "Pintle does not rewrite the names of images, so the mirror is left out",
            );
            continue;
        }
        for endpoint in items(&mirror["endpoint"]).iter().map(text) {
            let scheme = if endpoint.contains("://") {
                ""
            } else {
                "https://"
            };
            let Ok(url) = url::Url::parse(&format!("{scheme}{endpoint}")) else {
                sheet.block(&subject, "an endpoint is no URL, and is left out");
                continue;
            };
            let path = url.path().trim_end_matches('/');
            let path = if path == "/v2" { "" } else { path };
            // The origin has no user and password.
            let address = format!("{}{path}", url.origin().ascii_serialization());
            append(
                &mut sheet.server,
                &["registries", host, "mirrors"],
                address.into(),
            );
            sheet.translated(&subject, "into the setting `registries`");
            if url.password().is_some() {
                sheet.add(Outcome::Note, &subject, "its login is not copied: set `username` and `passwordFile` for the mirror's host");
            }
        }
    }
    for (host, config) in entries(&file["configs"]) {
        let (subject, tls) = (format!("registries.yaml/configs/{host}"), &config["tls"]);
        if host == "*" {
            sheet.block(
                &subject,
                "logins and CAs are set for each registry, so this is left out",
            );
            continue;
        }
        let fields = pruned(json!({
            "caFile": tls["ca_file"], "certFile": tls["cert_file"], "keyFile": tls["key_file"],
            "insecureSkipVerify": tls["insecure_skip_verify"],
        }));
        let mut server = Object(std::mem::take(&mut sheet.server));
        for (field, value) in entries(&fields) {
            server.set_path(&["registries", host, field], value.clone());
            sheet.translated(&subject, "into the setting `registries`");
        }
        sheet.server = server.0;
        if !config["auth"].is_null() {
            sheet.add(
                Outcome::Note,
                &subject,
                "its login is not copied: set `username` and `passwordFile`",
            );
        }
    }
}

/// Whether a node runs k3s.
pub(crate) fn is_k3s(node: &Object) -> bool {
    text(at(node, "/status/nodeInfo/kubeletVersion")).contains("+k3s")
}

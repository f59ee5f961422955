//! The environment of a container, as the kubelet makes it. Pure.
//!
//! From the spec, the Services of the namespace, and the ConfigMaps and Secrets that the
//! caller looks up.

use std::collections::{BTreeMap, HashMap};
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    ConfigMap, Container, EnvVarSource, FileKeySelector, Pod, Secret, Service,
};
use pintle_host::budget::{Budget, Exceeded};
use pintle_kube_types::access::prelude::*;
use pintle_reason::{NO_CONFIG_MAP, NO_KEY, NO_SECRET, Reason};
use pintle_view::Unreadable;
use pintle_volumes::downward::{Downward, DownwardError, expand, field_value, resource_value};

use super::env_file;
use crate::image::process::Variables;

/// Bytes of an environment or a command line: the most that execve(2) ever accepts. References can
/// double the size with each variable.
const SIZE_LIMIT: u64 = 6 << 20;

/// Why an environment cannot be made; Displayed as the waiting message.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum EnvironmentError {
    /// A ConfigMap or Secret is missing.
    #[error("{}", .kind.with([.name]))]
    NotFound {
        /// The message for its kind.
        kind: Reason<1>,
        /// Its name.
        name: String,
    },
    /// It exists, but the node does not have its data.
    #[error(transparent)]
    Unreadable(#[from] Unreadable),
    /// It lacks a key.
    #[error("{}", NO_KEY.with([.key, .kind, .namespace, .name]))]
    NoKey {
        /// `ConfigMap` or `Secret`.
        kind: &'static str,
        /// Its namespace.
        namespace: String,
        /// Its name.
        name: String,
        /// The key.
        key: String,
    },
    /// The file of a `fileKeyRef` cannot be read or parsed.
    #[error("couldn't parse env file {path:?}: {reason}")]
    File {
        /// Its path in the volume.
        path: String,
        /// Why.
        reason: String,
    },
    /// That file lacks a key.
    #[error("environment variable key {key:?} not found in file {path:?}")]
    NoFileKey {
        /// Its path in the volume.
        path: String,
        /// The key.
        key: String,
    },
    /// A `fieldRef` or `resourceFieldRef` has no value.
    #[error(transparent)]
    Downward(#[from] DownwardError),
    /// A value cannot be passed to execve(2). The message is that of runc's `prepareEnv`.
    #[error("invalid environment variable {0:?}: contains nul byte (\\x00)")]
    Nul(String),
    /// No process could be started with it.
    #[error(transparent)]
    TooLarge(#[from] Exceeded),
}

/// Why a command cannot be expanded.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum CommandError {
    /// No process could be started with it.
    #[error(transparent)]
    TooLarge(#[from] Exceeded),
    /// A word expands to bytes that are not text. The kubelet fails too, as CRI's arguments are strings.
    #[error("invalid word {0} of command or args: expected its variables to be UTF-8")]
    Binary(usize),
}

/// Where ConfigMaps and Secrets are looked up.
pub trait Sources {
    /// A ConfigMap of the pod's namespace.
    fn config_map(&self, name: &str) -> Result<Option<Arc<ConfigMap>>, Unreadable>;
    /// A Secret of the pod's namespace.
    fn secret(&self, name: &str) -> Result<Option<Arc<Secret>>, Unreadable>;
    /// A file in one of the pod's volumes.
    fn file(&self, volume: &str, path: &str) -> io::Result<Vec<u8>>;
    /// The value that a variable gets for the bytes of a Secret or a file.
    fn value(&self, _variable: &str, bytes: Vec<u8>) -> OsString {
        OsString::from_vec(bytes)
    }
}

/// Environment of a container in the order of its definition. Service variables come first and
/// are overridden by what the spec sets.
pub fn environment(
    pod: &Pod,
    container: &Container,
    services: &[Arc<Service>],
    downward: &Downward,
    sources: &dyn Sources,
) -> Result<Vec<(String, OsString)>, EnvironmentError> {
    let links = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.enable_service_links)
        .unwrap_or(true);
    let namespace = pod.metadata.namespace.as_deref().unwrap_or("default");
    let service_variables = service_variables(namespace, services, links);
    let mut result = Variables::default();
    let new_budget = || Budget::new("the environment", SIZE_LIMIT);
    let mut budget = new_budget();
    let mut define = |variables: &mut Variables, name: String, value: OsString| {
        // With `=`, a terminator and a pointer, as the kernel counts.
        let spent = budget.spend(name.len() + value.len() + 10);
        spent.map(|()| variables.set(name, value))
    };
    for source in container.env_from.iter().flatten() {
        let prefix = source.prefix.as_deref().unwrap_or_default();
        if let Some(reference) = &source.config_map_ref {
            let optional = reference.optional.unwrap_or(false);
            match sources.config_map(&reference.name)? {
                Some(map) => {
                    for (key, value) in map.data.iter().flatten() {
                        define(&mut result, format!("{prefix}{key}"), value.into())?;
                    }
                }
                None if optional => {}
                None => return Err(not_found(NO_CONFIG_MAP, &reference.name)),
            }
        }
        if let Some(reference) = &source.secret_ref {
            let optional = reference.optional.unwrap_or(false);
            match sources.secret(&reference.name)? {
                Some(secret) => {
                    for (key, value) in secret.data.iter().flatten() {
                        let name = format!("{prefix}{key}");
                        let value = sources.value(&name, value.0.clone());
                        define(&mut result, name, value)?;
                    }
                }
                None if optional => {}
                None => return Err(not_found(NO_SECRET, &reference.name)),
            }
        }
    }
    for variable in container.env.iter().flatten() {
        let value = match (&variable.value, &variable.value_from) {
            (_, Some(source)) => {
                match value_from(pod, container, source, downward, sources)? {
                    Some(bytes) => sources.value(&variable.name, bytes),
                    // An optional source that is missing sets nothing.
                    None => continue,
                }
            }
            (Some(value), None) => expand(value, &mut new_budget(), |name| {
                result.get(name).or_else(|| service_variables.get(name))
            })?,
            (None, None) => OsString::new(),
        };
        define(&mut result, variable.name.clone(), value)?;
    }
    for (name, value) in service_variables.into_list() {
        if result.get(&name).is_none() {
            result.set(name, value);
        }
    }
    let variables = result.into_list();
    match variables
        .iter()
        .find(|(_, value)| value.as_encoded_bytes().contains(&0))
    {
        Some((name, _)) => Err(EnvironmentError::Nul(name.clone())),
        None => Ok(variables),
    }
}

fn not_found(kind: Reason<1>, name: &str) -> EnvironmentError {
    EnvironmentError::NotFound {
        kind,
        name: name.to_owned(),
    }
}

fn value_from(
    pod: &Pod,
    container: &Container,
    source: &EnvVarSource,
    downward: &Downward,
    sources: &dyn Sources,
) -> Result<Option<Vec<u8>>, EnvironmentError> {
    let namespace = pod.namespace().to_owned();
    if let Some(field) = &source.field_ref {
        return Ok(Some(field_value(pod, field, downward)?.into()));
    }
    if let Some(field) = &source.resource_field_ref {
        return Ok(Some(
            resource_value(pod, container, field, downward)?.into(),
        ));
    }
    if let Some(reference) = &source.config_map_key_ref {
        let optional = reference.optional.unwrap_or(false);
        let Some(map) = sources.config_map(&reference.name)? else {
            return if optional {
                Ok(None)
            } else {
                Err(not_found(NO_CONFIG_MAP, &reference.name))
            };
        };
        return match map.data.as_ref().and_then(|data| data.get(&reference.key)) {
            Some(value) => Ok(Some(value.clone().into())),
            None if optional => Ok(None),
            None => Err(EnvironmentError::NoKey {
                kind: "ConfigMap",
                namespace,
                name: reference.name.clone(),
                key: reference.key.clone(),
            }),
        };
    }
    if let Some(reference) = &source.secret_key_ref {
        let optional = reference.optional.unwrap_or(false);
        let Some(secret) = sources.secret(&reference.name)? else {
            return if optional {
                Ok(None)
            } else {
                Err(not_found(NO_SECRET, &reference.name))
            };
        };
        return match secret
            .data
            .as_ref()
            .and_then(|data| data.get(&reference.key))
        {
            Some(value) => Ok(Some(value.0.clone())),
            None if optional => Ok(None),
            None => Err(EnvironmentError::NoKey {
                kind: "Secret",
                namespace,
                name: reference.name.clone(),
                key: reference.key.clone(),
            }),
        };
    }
    if let Some(reference) = &source.file_key_ref {
        return file_value(reference, sources);
    }
    Ok(Some(Vec::new()))
}

fn file_value(
    reference: &FileKeySelector,
    sources: &dyn Sources,
) -> Result<Option<Vec<u8>>, EnvironmentError> {
    let optional = reference.optional.unwrap_or(false);
    let unusable = |reason: String| EnvironmentError::File {
        path: reference.path.clone(),
        reason,
    };
    let content = match sources.file(&reference.volume_name, &reference.path) {
        Err(error) if optional && error.kind() == io::ErrorKind::NotFound => return Ok(None),
        result => result.map_err(|error| unusable(error.to_string()))?,
    };
    let value =
        env_file::lookup(&content, &reference.key).map_err(|error| unusable(error.to_string()))?;
    // The kubelet's `makeEnvironmentVariables` takes an empty value for a missing key.
    let value = value.filter(|value| !value.is_empty());
    if value.is_none() && !optional {
        return Err(EnvironmentError::NoFileKey {
            path: reference.path.clone(),
            key: reference.key.clone(),
        });
    }
    Ok(value)
}

/// `KUBERNETES_SERVICE_HOST` and the like (envvars.go). The Services of the pod's namespace
/// when `links`, and `kubernetes` of `default` unless one of them has that name (`getServiceEnvVarMap`).
fn service_variables(namespace: &str, services: &[Arc<Service>], links: bool) -> Variables {
    let mut by_name = BTreeMap::new();
    for service in services {
        let meta = &service.metadata;
        let name = meta.name();
        let own = meta.namespace.as_deref() == Some(namespace);
        let master = meta.namespace.as_deref() == Some("default") && name == "kubernetes";
        if !(own && links || master) {
            continue;
        }
        let Some(spec) = &service.spec else { continue };
        let Some(address) = spec
            .cluster_ip
            .as_deref()
            .filter(|address| !address.is_empty() && *address != "None")
        else {
            continue;
        };
        if own || !by_name.contains_key(name) {
            by_name.insert(name, (spec, address));
        }
    }
    let mut result = Variables::default();
    for (name, (spec, address)) in by_name {
        let Some(first) = spec.ports.as_ref().and_then(|ports| ports.first()) else {
            continue;
        };
        let prefix = name.to_uppercase().replace('-', "_");
        let host = if address.contains(':') {
            format!("[{address}]")
        } else {
            address.to_owned()
        };
        result.set(format!("{prefix}_SERVICE_HOST"), address.to_owned());
        result.set(format!("{prefix}_SERVICE_PORT"), first.port.to_string());
        for port in spec.ports.iter().flatten() {
            if let Some(name) = port.name.as_deref().filter(|name| !name.is_empty()) {
                let name = name.to_uppercase().replace('-', "_");
                result.set(
                    format!("{prefix}_SERVICE_PORT_{name}"),
                    port.port.to_string(),
                );
            }
        }
        // The variables of Docker's links.
        for (index, port) in spec.ports.iter().flatten().enumerate() {
            let protocol = port.protocol.as_deref().unwrap_or("TCP");
            let lower = protocol.to_lowercase();
            let url = format!("{lower}://{host}:{}", port.port);
            if index == 0 {
                result.set(format!("{prefix}_PORT"), url.clone());
            }
            let stem = format!("{prefix}_PORT_{}_{protocol}", port.port);
            result.set(stem.clone(), url);
            result.set(format!("{stem}_PROTO"), lower);
            result.set(format!("{stem}_PORT"), port.port.to_string());
            result.set(format!("{stem}_ADDR"), address.to_owned());
        }
    }
    result
}

/// Expands the words of a command. Of variables with one name, the last counts.
pub fn expand_command<'a>(
    words: &[String],
    variables: impl Iterator<Item = (&'a str, &'a OsStr)>,
) -> Result<Vec<String>, CommandError> {
    let variables: HashMap<&str, &OsStr> = variables.collect();
    let mut budget = Budget::new("the command", SIZE_LIMIT);
    let lookup = |name: &str| variables.get(name).copied();
    let expanded = (1..).zip(words).map(|(number, word)| {
        let text = expand(word, &mut budget, lookup)?.into_string();
        text.map_err(|_secret| CommandError::Binary(number))
    });
    expanded.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[derive(Default)]
    struct Maps {
        config: BTreeMap<String, Arc<ConfigMap>>,
        secrets: BTreeMap<String, Arc<Secret>>,
    }

    impl Sources for Maps {
        fn config_map(&self, name: &str) -> Result<Option<Arc<ConfigMap>>, Unreadable> {
            Ok(self.config.get(name).cloned())
        }
        fn secret(&self, name: &str) -> Result<Option<Arc<Secret>>, Unreadable> {
            Ok(self.secrets.get(name).cloned())
        }
        fn file(&self, volume: &str, path: &str) -> io::Result<Vec<u8>> {
            let content =
                ((volume, path) == ("v", "env")).then(|| b"A='1'\nE=''\nX='\xff'".to_vec());
            content.ok_or(io::ErrorKind::NotFound.into())
        }
    }

    fn pod(container: &serde_json::Value) -> Pod {
        serde_json::from_value(json!({
            "metadata": {"name": "p", "namespace": "ns", "uid": "u", "labels": {"app": "web"}},
            "spec": {"nodeName": "n1", "containers": [container]}
        }))
        .unwrap()
    }

    fn make(
        container: &serde_json::Value,
        services: &[Arc<Service>],
        maps: &Maps,
    ) -> Result<BTreeMap<String, OsString>, EnvironmentError> {
        let pod = pod(container);
        let downward = Downward {
            pod_ips: vec!["10.244.0.7".parse().unwrap()],
            host_ips: vec!["192.0.2.1".parse().unwrap()],
            node: pintle_view::resources::NodeResources {
                allocatable_cpu: 2000,
                allocatable_memory: 1 << 30,
                ..Default::default()
            },
        };
        let container = pod.spec.clone().unwrap().containers.remove(0);
        environment(&pod, &container, services, &downward, maps)
            .map(|list| list.into_iter().collect())
    }

    #[test]
    fn references_cannot_multiply_without_bound() {
        let large = "x".repeat(1 << 20);
        let mut maps = Maps::default();
        let map = serde_json::from_value(json!({"data": {"k": large}})).unwrap();
        maps.config.insert("m".into(), Arc::new(map));
        let key = json!({"configMapKeyRef": {"name": "m", "key": "k"}});
        for (field, item) in [
            ("env", json!({"name": "A", "value": "$(A)$(A)"})),
            ("env", json!({"name": "A", "valueFrom": key})),
            ("envFrom", json!({"configMapRef": {"name": "m"}})),
        ] {
            let made = make(&json!({"name": "c", field: vec![&item; 22]}), &[], &maps);
            assert!(matches!(made, Err(EnvironmentError::TooLarge(_))), "{item}");
        }
        for (count, fits) in [(6, true), (7, false)] {
            let words = vec!["$(A)".to_owned(); count];
            let expanded = expand_command(&words, [("A", OsStr::new(&large))].into_iter());
            assert_eq!(expanded.is_ok(), fits);
        }
    }

    #[test]
    fn values_and_order() {
        let made = make(
            &json!({"name": "c", "image": "i", "resources": {"limits": {"cpu": "1500m"}}, "env": [
                {"name": "A", "value": "1"},
                {"name": "B", "value": "$(A)-$(C)"},
                {"name": "C", "value": "3"},
                {"name": "NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}},
                {"name": "APP", "valueFrom": {"fieldRef": {"fieldPath": "metadata.labels['app']"}}},
                {"name": "IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}},
                {"name": "CPU", "valueFrom": {"resourceFieldRef": {"resource": "limits.cpu"}}},
                {"name": "MEM", "valueFrom": {"resourceFieldRef": {"resource": "limits.memory", "divisor": "1Mi"}}},
            ]}),
            &[],
            &Maps::default(),
        )
        .unwrap();
        for (name, value) in [
            ("A", "1"),
            ("B", "1-$(C)"),
            ("NAME", "p"),
            ("APP", "web"),
            ("IP", "10.244.0.7"),
            ("CPU", "2"),
            ("MEM", "1024"),
        ] {
            assert_eq!(made[name], value, "{name}");
        }
    }

    #[test]
    fn sources_and_what_is_missing() {
        let mut maps = Maps::default();
        let map: ConfigMap = serde_json::from_value(json!({"data": {"k": "v"}})).unwrap();
        maps.config.insert("m".into(), Arc::new(map));
        let secret: Secret = serde_json::from_value(json!({"data": {"s": "cA=="}})).unwrap();
        maps.secrets.insert("s".into(), Arc::new(secret));
        let made = make(
            &json!({"name": "c", "envFrom": [{"prefix": "P_", "configMapRef": {"name": "m"}}], "env": [
                {"name": "K", "valueFrom": {"configMapKeyRef": {"name": "m", "key": "k"}}},
                {"name": "S", "valueFrom": {"secretKeyRef": {"name": "s", "key": "s"}}},
                {"name": "O", "valueFrom": {"secretKeyRef": {"name": "no", "key": "s", "optional": true}}},
            ]}),
            &[],
            &maps,
        )
        .unwrap();
        assert_eq!(made["P_k"], "v");
        assert_eq!(made["K"], "v");
        assert_eq!(made["S"], "p");
        assert!(!made.contains_key("O"));
        for (env, message) in [
            (
                json!({"configMapKeyRef": {"name": "no", "key": "k"}}),
                "configmap \"no\" not found",
            ),
            (
                json!({"configMapKeyRef": {"name": "m", "key": "x"}}),
                "couldn't find key x in ConfigMap ns/m",
            ),
            (
                json!({"secretKeyRef": {"name": "no", "key": "k"}}),
                "secret \"no\" not found",
            ),
        ] {
            let container = json!({"name": "c", "env": [{"name": "X", "valueFrom": env}]});
            assert_eq!(
                make(&container, &[], &maps).unwrap_err().to_string(),
                message
            );
        }
    }

    #[test]
    fn bytes_that_are_not_utf_8_arrive_unchanged_or_are_refused() {
        let mut maps = Maps::default();
        let secret = serde_json::from_value(json!({"data": {"k": "a+TxeQ=="}})).unwrap();
        maps.secrets.insert("s".into(), Arc::new(secret));
        let file = json!({"volumeName": "v", "path": "env", "key": "X"});
        let container = json!({"envFrom": [{"prefix": "P_", "secretRef": {"name": "s"}}], "env": [
            {"name": "KEY", "valueFrom": {"secretKeyRef": {"name": "s", "key": "k"}}},
            {"name": "URL", "value": "<$(KEY)>"},
            {"name": "FILE", "valueFrom": {"fileKeyRef": file}},
        ]});
        let made = make(&container, &[], &maps).unwrap();
        for (name, expected) in [
            ("P_k", &b"k\xe4\xf1y"[..]),
            ("KEY", b"k\xe4\xf1y"),
            ("URL", b"<k\xe4\xf1y>"),
            ("FILE", b"\xff"),
        ] {
            assert_eq!(made[name].as_encoded_bytes(), expected, "{name}");
        }
        let command = |word: &str| {
            let variables = made.iter().map(|(name, value)| (&**name, &**value));
            expand_command(&["app".to_owned(), word.to_owned()], variables)
        };
        assert_eq!(command("$$(KEY)").unwrap(), ["app", "$(KEY)"]);
        assert_eq!(command("--key=$(KEY)"), Err(CommandError::Binary(2)));
    }

    #[test]
    fn values_from_files() {
        let no_key = "environment variable key \"B\" not found in file \"env\"";
        let no_file = "couldn't parse env file \"no\": entity not found";
        for (path, key, optional, expected) in [
            ("env", "A", false, Ok(Some("1"))),
            ("env", "B", true, Ok(None)),
            ("env", "E", true, Ok(None)),
            ("env", "E", false, Err(&*no_key.replace('B', "E"))),
            ("no", "A", true, Ok(None)),
            ("env", "B", false, Err(no_key)),
            ("no", "A", false, Err(no_file)),
        ] {
            let source = json!({"volumeName": "v", "path": path, "key": key, "optional": optional});
            let env = json!([{"name": "X", "valueFrom": {"fileKeyRef": source}}]);
            let made = make(&json!({"name": "c", "env": env}), &[], &Maps::default());
            assert_eq!(
                made.map(|mut all| all.remove("X"))
                    .map_err(|error| error.to_string()),
                expected
                    .map(|value| value.map(OsString::from))
                    .map_err(str::to_owned)
            );
        }
    }

    #[test]
    fn services_become_variables() {
        let service = |namespace: &str, name: &str, address: &str| -> Arc<Service> {
            Arc::new(
                serde_json::from_value(json!({
                    "metadata": {"name": name, "namespace": namespace},
                    "spec": {"clusterIP": address, "ports": [{"name": "http", "port": 80, "protocol": "TCP"}]}
                }))
                .unwrap(),
            )
        };
        let services = [
            service("default", "kubernetes", "10.96.0.1"),
            service("ns", "web-api", "10.96.0.9"),
            service("other", "hidden", "10.96.0.8"),
            service("ns", "headless", "None"),
        ];
        let made = make(&json!({"name": "c"}), &services, &Maps::default()).unwrap();
        assert_eq!(made["KUBERNETES_SERVICE_HOST"], "10.96.0.1");
        assert_eq!(made["WEB_API_SERVICE_PORT_HTTP"], "80");
        assert_eq!(made["WEB_API_PORT"], "tcp://10.96.0.9:80");
        assert_eq!(made["WEB_API_PORT_80_TCP_ADDR"], "10.96.0.9");
        assert!(
            !made
                .keys()
                .any(|name| name.starts_with("HIDDEN") || name.starts_with("HEADLESS"))
        );
        for (address, links, expected) in [
            ("10.96.0.7", true, "10.96.0.7"),
            ("10.96.0.7", false, "10.96.0.1"),
            ("None", true, "10.96.0.1"),
        ] {
            let mut both = [service("ns", "kubernetes", address), services[0].clone()];
            for _ in 0..2 {
                let made = service_variables("ns", &both, links);
                assert_eq!(
                    made.get("KUBERNETES_SERVICE_HOST"),
                    Some(OsStr::new(expected))
                );
                both.reverse();
            }
        }
    }

    #[test]
    fn a_variable_with_a_nul_byte_is_named_unless_it_is_overridden() {
        let env = ["a\0b", "c"].map(|value| json!({"name": "KEY", "value": value}));
        let of = |env: &[serde_json::Value]| make(&json!({"env": env}), &[], &Maps::default());
        assert_eq!(of(&env[..1]), Err(EnvironmentError::Nul("KEY".into())));
        assert_eq!(of(&env).unwrap()["KEY"], "c");
    }
}

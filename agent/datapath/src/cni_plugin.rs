//! What a runtime asks of Pintle as a plugin: variables of the environment and a document on
//! standard input become a [`Request`]; what was done becomes the answer.
//!
//! Pure. Everything a runtime may get wrong is refused here, with the specification's codes.

use std::net::IpAddr;
use std::path::PathBuf;

use ipnet::IpNet;
use serde_json::{Map, Value, json};

use crate::cni::{PluginError, Version, code, is_identifier, is_interface};
use crate::network::{Attachment, Bandwidth, Connection};

/// Keys that a plugin's configuration may have. The others would be wishes that nobody fulfils.
const KNOWN: [&str; 12] = [
    "cniVersion",
    "cniVersions",
    "name",
    "type",
    "args",
    "capabilities",
    "runtimeConfig",
    "prevResult",
    "dns",
    "ipMasq",
    "runDir",
    "dataDir",
];
/// First part of the keys that belong to the protocol.
const RESERVED: &str = "cni.dev/";
const VALID_ATTACHMENTS: &str = "cni.dev/valid-attachments";

/// A request that can be carried out.
#[derive(Clone, Debug, PartialEq)]
pub struct Request {
    /// In which version it is answered.
    pub version: Version,
    /// Where the instance is, if the configuration says so.
    pub run_dir: Option<PathBuf>,
    /// Where its data are, if the configuration says so.
    pub data_dir: Option<PathBuf>,
    /// What is asked.
    pub operation: Operation,
}

/// What is asked of a plugin.
#[derive(Clone, Debug, PartialEq)]
pub enum Operation {
    /// ADD.
    Add {
        /// The container.
        attachment: Attachment,
        /// Its network namespace.
        netns: PathBuf,
        /// Result of the plugins before this one in a chain.
        previous: Map<String, Value>,
        /// What the configuration says about names; `None`: nothing.
        dns: Option<Value>,
        /// How fast the container may send and get.
        bandwidth: Bandwidth,
    },
    /// DEL.
    Del {
        /// The container.
        attachment: Attachment,
    },
    /// CHECK.
    Check {
        /// The container.
        attachment: Attachment,
        /// Its network namespace.
        netns: PathBuf,
        /// Addresses that it got.
        addresses: Vec<IpAddr>,
    },
    /// GC.
    Gc {
        /// Name of the network.
        network: String,
        /// Containers that stay.
        valid: Vec<Attachment>,
    },
    /// STATUS.
    Status,
    /// VERSION.
    Version {
        /// The version that was asked in, which the answer repeats.
        asked: String,
    },
}

/// Why a request is refused, and the version to say it in.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{error}")]
pub struct Refusal {
    /// `cniVersion` of the answer.
    pub version: String,
    /// What is wrong.
    pub error: PluginError,
}

impl Request {
    /// Reads a request.
    pub fn read(
        variable: impl Fn(&str) -> Option<String>,
        input: &[u8],
    ) -> Result<Self, Box<Refusal>> {
        let mut version = Version::LATEST.as_str().to_owned();
        read(&variable, input, &mut version).map_err(|error| Box::new(Refusal { version, error }))
    }
}

/// `asked` becomes the version that the configuration is of, as soon as that is known.
fn read(
    variable: &dyn Fn(&str) -> Option<String>,
    input: &[u8],
    asked: &mut String,
) -> Result<Request, PluginError> {
    let command = required(variable, &["CNI_COMMAND"])?.remove(0);
    let document = parse(input);
    if let Ok(document) = &document
        && let Some(Value::String(version)) = document.get("cniVersion")
    {
        version.clone_into(asked);
    }
    if command == "VERSION" {
        // Asked with next to nothing, also by runtimes of other versions.
        return Ok(Request {
            version: Version::LATEST,
            run_dir: None,
            data_dir: None,
            operation: Operation::Version {
                asked: asked.clone(),
            },
        });
    }
    let document = document?;
    let version: Version = match document.get("cniVersion") {
        Some(Value::String(version)) => {
            version
                .parse()
                .map_err(|error: crate::cni::UnknownVersion| {
                    PluginError::new(code::INCOMPATIBLE_VERSION, "incompatible CNI versions")
                        .with(error.to_string())
                })?
        }
        _ => {
            return Err(invalid("cniVersion", "expected a string such as \"1.0.0\""));
        }
    };
    let config = Config {
        document: &document,
    };
    let operation = match command.as_str() {
        "ADD" => config.add(variable)?,
        "DEL" => Operation::Del {
            attachment: config
                .attachment(required(variable, &["CNI_CONTAINERID", "CNI_IFNAME"])?)?,
        },
        "CHECK" => {
            needs(version, Version::V0_4_0, &command)?;
            config.check(variable)?
        }
        "GC" => {
            needs(version, Version::V1_1_0, &command)?;
            config.gc()?
        }
        "STATUS" => {
            needs(version, Version::V1_1_0, &command)?;
            Operation::Status
        }
        _ => {
            return Err(environment(&format!(
                "invalid CNI_COMMAND {command:?}: expected ADD, DEL, CHECK, GC, STATUS or VERSION"
            )));
        }
    };
    Ok(Request {
        version,
        run_dir: config.path("runDir")?,
        data_dir: config.path("dataDir")?,
        operation,
    })
}

/// Variables that must be there; one error names all that are not.
fn required(
    variable: &dyn Fn(&str) -> Option<String>,
    names: &[&str],
) -> Result<Vec<String>, PluginError> {
    let values = names.iter().map(|name| variable(name).unwrap_or_default());
    let values: Vec<String> = values.collect();
    let missing: Vec<&str> = names
        .iter()
        .zip(&values)
        .filter(|(_, value)| value.is_empty())
        .map(|(name, _)| *name)
        .collect();
    if missing.is_empty() {
        return Ok(values);
    }
    Err(environment(&format!(
        "required variables are missing: {}",
        missing.join(", ")
    )))
}

fn environment(what: &str) -> PluginError {
    PluginError::new(code::INVALID_ENVIRONMENT, what)
}

fn parse(input: &[u8]) -> Result<Map<String, Value>, PluginError> {
    let refuse = |why: String| {
        PluginError::new(code::DECODE, "failed to read the network configuration").with(why)
    };
    match serde_json::from_slice(input) {
        Ok(Value::Object(document)) => Ok(document),
        Ok(_) => Err(refuse("expected a JSON object".to_owned())),
        Err(error) => Err(refuse(error.to_string())),
    }
}

fn invalid(key: &str, why: &str) -> PluginError {
    PluginError::new(
        code::INVALID_CONFIGURATION,
        format!("invalid network configuration: {key}"),
    )
    .with(why)
}

fn needs(version: Version, since: Version, command: &str) -> Result<(), PluginError> {
    if version >= since {
        return Ok(());
    }
    let why = format!(
        "{command} requires CNI version {since}, but the configuration has version {version}"
    );
    Err(PluginError::new(code::INCOMPATIBLE_VERSION, "incompatible CNI versions").with(why))
}

/// A plugin's configuration.
struct Config<'a> {
    document: &'a Map<String, Value>,
}

impl Config<'_> {
    fn network(&self) -> Result<String, PluginError> {
        match self.document.get("name") {
            Some(Value::String(name)) if is_identifier(name) => Ok(name.clone()),
            _ => Err(invalid(
                "name",
                "expected letters, digits, `_`, `.` and `-`, starting with a letter or digit",
            )),
        }
    }

    /// Of the variables CNI_CONTAINERID and CNI_IFNAME.
    fn attachment(&self, names: Vec<String>) -> Result<Attachment, PluginError> {
        let [container, interface] = <[String; 2]>::try_from(names).unwrap_or_default();
        if !is_identifier(&container) {
            return Err(environment(&format!(
                "invalid CNI_CONTAINERID {container:?}: expected a container ID"
            )));
        }
        if !is_interface(&interface) {
            return Err(environment(&format!(
                "invalid CNI_IFNAME {interface:?}: expected an interface name"
            )));
        }
        Ok(Attachment {
            network: self.network()?,
            container,
            interface,
        })
    }

    /// The attachment and its network namespace.
    fn container(
        &self,
        variable: &dyn Fn(&str) -> Option<String>,
    ) -> Result<(Attachment, PathBuf), PluginError> {
        let names = ["CNI_CONTAINERID", "CNI_IFNAME", "CNI_NETNS"];
        let mut values = required(variable, &names)?;
        let netns = values.pop().unwrap_or_default();
        Ok((self.attachment(values)?, netns.into()))
    }

    fn add(&self, variable: &dyn Fn(&str) -> Option<String>) -> Result<Operation, PluginError> {
        let unknown = self
            .document
            .iter()
            .find(|(key, _)| !KNOWN.contains(&key.as_str()) && !key.starts_with(RESERVED));
        if let Some((key, value)) = unknown {
            return Err(unsupported(
                key,
                value,
                "Pintle does its own IPAM and network setup",
            ));
        }
        if self.document.get("ipMasq") == Some(&Value::Bool(false)) {
            return Err(unsupported(
                "ipMasq",
                &Value::Bool(false),
                "traffic that leaves the cluster is always masqueraded",
            ));
        }
        let (attachment, netns) = self.container(variable)?;
        Ok(Operation::Add {
            attachment,
            netns,
            previous: self.previous()?.unwrap_or_default(),
            dns: self.document.get("dns").cloned(),
            bandwidth: self.bandwidth()?,
        })
    }

    /// The capability `bandwidth`: bits per second, 0 where there is no limit. How much a bucket
    /// holds is the same as for pods, whatever the runtime says.
    fn bandwidth(&self) -> Result<Bandwidth, PluginError> {
        let given = self.document.get("runtimeConfig");
        let given = given.and_then(|config| config.get("bandwidth"));
        let rate = |key: &str| match given.and_then(|given| given.get(key)) {
            None | Some(Value::Null) => Ok(None),
            Some(rate) => match rate.as_u64() {
                Some(rate) => Ok((rate > 0).then_some(rate)),
                None => Err(invalid("runtimeConfig", &format!("{key} must be a number"))),
            },
        };
        Ok(Bandwidth {
            ingress: rate("ingressRate")?,
            egress: rate("egressRate")?,
        })
    }

    fn previous(&self) -> Result<Option<Map<String, Value>>, PluginError> {
        match self.document.get("prevResult") {
            None | Some(Value::Null) => Ok(None),
            Some(Value::Object(result)) => {
                let lists = ["interfaces", "ips", "routes"];
                let is_list = |key: &&str| {
                    matches!(result.get(*key), None | Some(Value::Null | Value::Array(_)))
                };
                match lists.iter().find(|key| !is_list(key)) {
                    None => Ok(Some(result.clone())),
                    Some(key) => Err(invalid("prevResult", &format!("{key} must be a list"))),
                }
            }
            Some(_) => Err(invalid("prevResult", "it must be an object")),
        }
    }

    fn check(&self, variable: &dyn Fn(&str) -> Option<String>) -> Result<Operation, PluginError> {
        let (attachment, netns) = self.container(variable)?;
        let Some(previous) = self.previous()? else {
            return Err(invalid("prevResult", "CHECK needs the result of ADD"));
        };
        Ok(Operation::Check {
            attachment,
            netns,
            addresses: addresses(&previous),
        })
    }

    fn gc(&self) -> Result<Operation, PluginError> {
        let network = self.network()?;
        let Some(Value::Array(valid)) = self.document.get(VALID_ATTACHMENTS) else {
            // Without it nobody could stay.
            return Err(invalid(
                VALID_ATTACHMENTS,
                "GC requires the list of valid attachments",
            ));
        };
        let valid = valid.iter().map(|valid| {
            let text = |key: &str| valid.get(key).and_then(Value::as_str).map(str::to_owned);
            let (container, interface) = (text("containerID")?, text("ifname")?);
            Some(Attachment {
                network: network.clone(),
                container,
                interface,
            })
        });
        let valid: Option<Vec<Attachment>> = valid.collect();
        let valid = valid.ok_or_else(|| {
            invalid(
                VALID_ATTACHMENTS,
                "each attachment must have a containerID and an ifname",
            )
        })?;
        Ok(Operation::Gc { network, valid })
    }

    fn path(&self, key: &str) -> Result<Option<PathBuf>, PluginError> {
        match self.document.get(key) {
            None => Ok(None),
            Some(Value::String(path)) if path.starts_with('/') => Ok(Some(path.into())),
            Some(_) => Err(invalid(key, "it must be an absolute path")),
        }
    }
}

fn unsupported(key: &str, value: &Value, why: &str) -> PluginError {
    let message = format!("unsupported field in the network configuration: {key}: {value}");
    PluginError::new(code::UNSUPPORTED_FIELD, message).with(why)
}

/// The addresses of a result.
pub fn addresses(result: &Map<String, Value>) -> Vec<IpAddr> {
    let ips = result.get("ips").and_then(Value::as_array);
    let texts = ips
        .into_iter()
        .flatten()
        .filter_map(|ip| ip["address"].as_str());
    texts
        .filter_map(|text| text.split('/').next()?.parse().ok())
        .collect()
}

/// The answer to VERSION.
pub fn versions(asked: &str) -> Value {
    json!({
        "cniVersion": asked,
        "supportedVersions": Version::ALL.map(Version::as_str),
    })
}

/// The answer to ADD: the result so far and what was added.
pub fn added(
    version: Version,
    attachment: &Attachment,
    netns: &str,
    connection: &Connection,
    previous: Map<String, Value>,
    dns: Option<Value>,
) -> Value {
    let mut result = previous;
    result.insert("cniVersion".to_owned(), version.as_str().into());
    let mut host = json!({
        "name": connection.host_interface,
        "mac": mac(connection.host_hardware),
    });
    let mut inside = json!({
        "name": attachment.interface,
        "mac": mac(connection.hardware),
        "sandbox": netns,
    });
    if version >= Version::V1_1_0 {
        host["mtu"] = connection.mtu.into();
        inside["mtu"] = connection.mtu.into();
    }
    let before = extend(&mut result, "interfaces", [host, inside]);
    let ip = |address: IpAddr, gateway: IpAddr, family: &str| {
        let mut ip = json!({
            "address": IpNet::from(address).to_string(),
            "gateway": gateway,
            "interface": before + 1,
        });
        if version < Version::V1_0_0 {
            ip["version"] = family.into();
        }
        ip
    };
    let Connection { gateway, ipv6, .. } = connection;
    let first = ip(connection.address.into(), (*gateway).into(), "4");
    let second = ipv6.map(|(address, gateway)| ip(address.into(), gateway.into(), "6"));
    extend(&mut result, "ips", [first].into_iter().chain(second));
    let routes = connection.routes.iter().map(|route| {
        let by = match (route, ipv6) {
            (IpNet::V6(_), Some((_, gateway))) => IpAddr::V6(*gateway),
            _ => IpAddr::V4(*gateway),
        };
        json!({"dst": route.to_string(), "gw": by})
    });
    extend(&mut result, "routes", routes);
    let resolver = connection
        .resolver
        .map(|it| json!({"nameservers": [it.to_string()]}));
    let earlier = result
        .get("dns")
        .filter(|dns| dns.as_object().is_some_and(|dns| !dns.is_empty()));
    if let Some(dns) = dns.or_else(|| earlier.cloned()).or(resolver) {
        result.insert("dns".to_owned(), dns);
    }
    Value::Object(result)
}

/// Adds to a list of the result, and returns how many it had.
fn extend(
    result: &mut Map<String, Value>,
    key: &str,
    more: impl IntoIterator<Item = Value>,
) -> usize {
    let mut list = match result.remove(key) {
        Some(Value::Array(list)) => list,
        _ => Vec::new(),
    };
    let before = list.len();
    list.extend(more);
    result.insert(key.to_owned(), list.into());
    before
}

fn mac(address: [u8; 6]) -> String {
    address.map(|byte| format!("{byte:02x}")).join(":")
}

#[cfg(test)]
mod tests;

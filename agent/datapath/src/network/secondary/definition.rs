//! From a `NetworkAttachmentDefinition` and a pod's selection to the plugins' input, as Multus builds it.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use pintle_kube_types::networks::Selection;
use pintle_kube_types::object::object_entry;
use pintle_util::error::chain;
use serde_json::{Map, Value, json};

use super::Failure;
use crate::cni::chain::Joined;
use crate::cni::{NetworkList, is_identifier};
use crate::network::{PodRequest, plugins};

/// Where Multus looks for the configuration of a definition without `spec.config`.
pub(super) const MULTUS_DIR: &str = "/etc/cni/multus/net.d";

/// An attachment that a pod asks for.
#[derive(Debug)]
pub struct Wanted {
    /// From the pod's annotation.
    pub selection: Selection,
    /// The definition's `spec.config`.
    pub config: String,
    /// The ID of a device plugin's device.
    pub device: Option<String>,
}

/// The IPAM plugin to which a plugin delegates.
pub(super) fn ipam(plugin: &Map<String, Value>) -> Option<&str> {
    plugin.get("ipam")?["type"]
        .as_str()
        .filter(|it| !it.is_empty())
}

impl Wanted {
    fn document(&self, directory: &Path) -> Result<Value, String> {
        // A file that was pasted into the object may have brought its byte order mark.
        let text =
            pintle_util::text::decode(self.config.as_bytes()).map_err(|error| error.to_string())?;
        let name = &self.selection.name;
        if text.is_empty() {
            let found = NetworkList::document_named(directory, name).map_err(|it| chain(&it))?;
            let directory = directory.display();
            return found.ok_or_else(|| {
                format!("it is empty, and no file in {directory} has the name {name:?}")
            });
        }
        let document = serde_json::from_str(&text).map(Value::Object);
        document.map_err(|error| format!("expected a CNI configuration in JSON: {error}"))
    }

    fn network(&self, directory: &Path) -> Result<NetworkList, String> {
        let mut document = self.document(directory)?;
        if document["name"].is_null() || document["name"] == "" {
            document["name"] = self.selection.name.as_str().into();
        }
        // Common in definitions. Plugins read the same configuration in 0.3.1, and return a result that can be checked.
        let version = document["cniVersion"].as_str().unwrap_or_default();
        if ["", "0.1.0", "0.2.0", "0.3.0"].contains(&version) {
            document["cniVersion"] = "0.3.1".into();
        }
        let network = if document["type"].is_null() || document["type"] == "" {
            NetworkList::parse(&document)?
        } else {
            NetworkList::parse_single(&document)?
        };
        if network.plugins.is_empty() {
            return Err("expected `type` or `plugins`".to_owned());
        }
        if let Some(name) = network
            .plugins
            .iter()
            .filter_map(ipam)
            .find(|it| !is_identifier(it))
        {
            return Err(format!("invalid IPAM plugin type {name:?}"));
        }
        Ok(network)
    }

    /// `directory` has the configurations of empty definitions.
    pub(super) fn plan(
        &self,
        pod: &PodRequest,
        folders: &[PathBuf],
        directory: &Path,
    ) -> Result<Joined, Failure> {
        let mut network = self.network(directory).map_err(Failure::Config)?;
        let selection = &self.selection;
        let (mut capabilities, mut arguments) = (Map::new(), plugins::arguments(pod));
        // `ips` and `mac` are also in `CNI_ARGS` if a plugin has the capability: `macvlan` then has the MAC address
        // before it asks for a DHCP lease, and not only once `tuning` has run. The outcome is verified.
        for (capability, value, argument) in [
            (
                "ips",
                json!(selection.ips),
                Some(("IP", selection.ips.join(","))),
            ),
            (
                "mac",
                json!(selection.mac),
                Some(("MAC", selection.mac.clone())),
            ),
            ("infinibandGUID", json!(selection.infiniband_guid), None),
            ("bandwidth", json!(selection.bandwidth), None),
        ] {
            if [Value::Null, json!(""), json!([])].contains(&value) {
                continue;
            }
            if network.has_capability(capability) {
                capabilities.insert(capability.to_owned(), value);
            } else if argument.is_none() {
                return Err(Failure::Capability(capability));
            }
            // `host-local` fails to parse a list of addresses there.
            let is_host_local = |it: &Map<String, Value>| ipam(it) == Some("host-local");
            let is_harmful = capability == "ips"
                && capabilities.contains_key(capability)
                && network.plugins.iter().any(is_host_local);
            if let Some((key, text)) = argument.filter(|_| !is_harmful) {
                let _infallible = write!(arguments, ";{key}={text}");
            }
        }
        for plugin in &mut network.plugins {
            if let Some(args) = &selection.cni_args {
                object_entry(object_entry(plugin, "args"), "cni").extend(args.clone());
            }
            if let Some(device) = &self.device {
                plugin.extend(["deviceID", "pciBusID"].map(|key| (key.to_owned(), json!(device))));
            }
        }
        capabilities.extend(
            self.device
                .iter()
                .map(|it| ("deviceID".to_owned(), json!(it))),
        );
        Ok(Joined {
            network,
            folders: folders.to_vec(),
            container: pod.uid.clone(),
            interface: selection.interface.clone(),
            arguments,
            capabilities,
            result: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use pintle_kube_types::networks;

    use super::*;

    fn plan(keys: &str, config: &str) -> Result<Joined, Failure> {
        let text = format!(r#"[{{"name": "lan"{keys}}}]"#);
        let wanted = Wanted {
            selection: networks::parse(&text, "ns").unwrap().remove(0),
            config: format!("\u{feff}{{\"cniVersion\": \"0.3.0\",\r\n{config}}}"),
            device: Some("0000:03:02.0".to_owned()),
        };
        wanted.plan(&PodRequest::default(), &[], Path::new("absent"))
    }

    #[test]
    fn each_key_reaches_the_plugins() {
        let keys = r#", "ips": ["192.0.2.7/24"], "mac": "02-00-00-00-00-AA", "cni-args": {"b": 2},
            "bandwidth": {"egressRate": 8}, "infiniband-guid": "00:11:22:33:44:55:66:77""#;
        let config = r#""type": "sriov", "args": {"cni": {"a": 1}},
            "capabilities": {"ips": true, "bandwidth": true, "infinibandGUID": true}"#;
        let joined = plan(keys, config).unwrap();
        assert_eq!(joined.network.name, "lan");
        assert!(
            joined
                .arguments
                .ends_with("K8S_POD_UID=;IP=192.0.2.7/24;MAC=02:00:00:00:00:aa")
        );
        assert_eq!(joined.capabilities["ips"], json!(["192.0.2.7/24"]));
        assert_eq!(joined.capabilities["bandwidth"]["egressRate"], 8);
        assert!(joined.capabilities.contains_key("infinibandGUID"));
        let plugin = &joined.network.plugins[0];
        assert_eq!(plugin["args"], json!({"cni": {"a": 1, "b": 2}}));
        assert_eq!(plugin["deviceID"], "0000:03:02.0");
    }

    #[test]
    fn definitions_that_multus_accepts_are_accepted() {
        let directory = tempfile::tempdir().unwrap();
        let on_disk = r#"{"cniVersion": "0.4.0", "name": "lan", "plugins": [{"type": "ipvlan"}]}"#;
        let text =
            r#"[{"name": "lan", "mac": "02:00:00:00:00:01", "ips": ["192.0.2.7", "2001:db8::7"]}]"#;
        let plan = |config: &str| {
            let wanted = Wanted {
                selection: networks::parse(text, "ns").unwrap().remove(0),
                config: config.to_owned(),
                device: None,
            };
            wanted.plan(&PodRequest::default(), &[], directory.path())
        };
        assert!(plan("").unwrap_err().to_string().contains("no file in"));
        std::fs::write(directory.path().join("any.conflist"), on_disk).unwrap();
        let both = "UID=;IP=192.0.2.7,2001:db8::7;MAC=02:00:00:00:00:01";
        for (config, version, arguments) in [
            ("", "0.4.0", both),
            (r#"{"type": "macvlan"}"#, "0.3.1", both),
            (
                r#"{"cniVersion": "0.2.0", "plugins": [{"type": "macvlan", "capabilities": {"ips": true}},
                    {"type": "tuning", "capabilities": {"mac": true}}]}"#,
                "0.3.1",
                both,
            ),
            (
                r#"{"type": "macvlan", "capabilities": {"ips": true}, "ipam": {"type": "host-local"}}"#,
                "0.3.1",
                "UID=;MAC=02:00:00:00:00:01",
            ),
        ] {
            let joined = plan(config).unwrap();
            assert_eq!(joined.network.version.as_str(), version);
            assert!(joined.arguments.ends_with(arguments), "{config}");
        }
    }

    #[test]
    fn invalid_definitions_are_refused() {
        for (keys, config, reason) in [
            ("", "", "in JSON"),
            ("", r#""plugins": []"#, "expected `type`"),
            ("", r#""type": "../marker""#, "invalid plugin type"),
            (
                "",
                r#""plugins": [{"type": "/marker"}]"#,
                "invalid plugin type",
            ),
            (
                "",
                r#""type": "a", "ipam": {"type": "../marker"}"#,
                "invalid IPAM",
            ),
            (
                "",
                r#""type": "a", "name": "../marker""#,
                "invalid network name",
            ),
            (
                r#", "bandwidth": {}"#,
                r#""type": "a""#,
                "capability `bandwidth`",
            ),
        ] {
            let error = plan(keys, config).unwrap_err().to_string();
            assert!(error.contains(reason), "{config}: {error}");
        }
    }
}

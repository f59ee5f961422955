//! The config file: its parts, how it is read, and which of them an agent may have.

use std::path::{Path, PathBuf};

use pintle_agent::config::NodeSettings;
use pintle_control_plane::config::ClusterSpec;
use pintle_yaml::Dialect;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::images::ImagesFile;
use super::machine::MachineFile;
use super::resources::ResourcesFile;
use super::server::ServerFile;
use super::source::Source;
use super::{ConfigError, has_changed_role, host_name, keys, typo};
use crate::flags::Instance;

/// The config file; every key may be left out. Each part takes [its own keys](keys), and an unknown key is refused.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct ConfigFile {
    pub(super) machine: MachineFile,
    pub(super) node: NodeSettings,
    pub(super) resources: ResourcesFile,
    pub(super) images: ImagesFile,
    pub(super) server: ServerFile,
    /// The settings that all servers share.
    pub(super) cluster: ClusterSpec,
    pub(super) source: Option<Source>,
    /// The last start's [`other_file`](super::InstanceRecord::other_file).
    pub(super) last_other_file: Option<PathBuf>,
}

impl ConfigFile {
    /// Reads each part from the same text.
    pub(super) fn from_text(text: &str) -> Result<Self, pintle_yaml::Error> {
        part::<keys::Given>(text)?;
        let machine: MachineFile = part(text)?;
        Ok(Self {
            node: part(text)?,
            resources: part(text)?,
            images: part(text)?,
            server: part(text)?,
            cluster: ClusterSpec {
                dns: machine.dns.rules(),
                ..part(text)?
            },
            machine,
            source: None,
            last_other_file: None,
        })
    }

    /// The keys that its text has.
    pub(super) fn keys(&self) -> keys::Given {
        let text = self.source.as_ref().map_or("", |source| &source.text);
        // The text has been read before, so only a blank one is no map.
        part(text).unwrap_or_default()
    }

    /// Like [`Self::of_agent`], but a demoted server may keep the settings that a promotion would need again.
    pub(crate) fn of_worker(instance: &Instance, path: Option<&Path>) -> Result<Self, ConfigError> {
        match Self::of_agent(path) {
            Err(ConfigError::ServerOnly { path, .. }) if has_changed_role(&instance.data_dir) => {
                read_file(&path)
            }
            result => result,
        }
    }

    /// The file `pintle agent` was given, if any.
    pub(crate) fn of_agent(path: Option<&Path>) -> Result<Self, ConfigError> {
        let Some(path) = path else {
            return Ok(Self::default());
        };
        let mut file = read_file(path)?;
        // An empty list sets nothing, so one template can serve all machines.
        file.server.tls_sans.take_if(|names| names.is_empty());
        if file.server == ServerFile::default() && file.cluster == ClusterSpec::default() {
            return Ok(file);
        }
        let is_set = |value: &Value| {
            !value.is_null() && value.as_array().is_none_or(|list| !list.is_empty())
        };
        let mut given = file.keys().into_iter();
        let key = given.find(|(key, value)| is_set(value) && keys::OF_SERVERS.contains(&key.0));
        Err(ConfigError::ServerOnly {
            path: path.to_owned(),
            // The key `dns` also holds a node's upstreams.
            field: key.map_or("a rule in dns", |(key, _)| key.0),
        })
    }

    /// Name of the node: the flag's, the file's, or the machine's.
    pub(crate) fn node_name(&self, flag: Option<&str>) -> Result<String, ConfigError> {
        match flag.or(self.machine.node_name.as_deref()) {
            Some(name) => Ok(name.to_owned()),
            None => host_name(),
        }
    }

    /// The name somebody asked for.
    pub(crate) fn given_node_name<'a>(&'a self, flag: Option<&'a str>) -> Option<&'a str> {
        flag.or(self.machine.node_name.as_deref())
    }
}

fn part<T: DeserializeOwned + Send>(text: &str) -> Result<T, pintle_yaml::Error> {
    pintle_yaml::document(text, Dialect::ConfigPart)
}

pub(super) fn has_settings(text: &str) -> bool {
    let is_blank = |line: &str| matches!(line, "" | "---") || line.starts_with('#');
    // YAML also ends a line at a lone CR.
    let lines = text.split(['\n', '\r']);
    !lines.map(str::trim).all(is_blank)
}

pub(super) fn read_text(path: &Path) -> Result<String, ConfigError> {
    pintle_util::text::read(path).map_err(|source| ConfigError::Read {
        path: path.to_path_buf(),
        source,
    })
}

pub(super) fn read_file(path: &Path) -> Result<ConfigFile, ConfigError> {
    let text = read_text(path)?;
    let mut file = parse(path, &text)?;
    file.source = Some(Source::new(path, text));
    Ok(file)
}

pub(super) fn parse(path: &Path, text: &str) -> Result<ConfigFile, ConfigError> {
    if !has_settings(text) {
        return Ok(ConfigFile::default());
    }
    ConfigFile::from_text(text).map_err(|error| ConfigError::Parse {
        path: path.to_path_buf(),
        reason: error.with_excerpt(Some(typo::unknown_field)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<ConfigFile, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        read_file(file.path()).map_err(|error| error.to_string())
    }

    #[test]
    fn a_scalar_is_read_as_its_settings_type_after_any_comments() {
        let comments = "  # a comment\n".repeat(40);
        let file = read(&format!(
            "nodeLabels:\n{comments}  <<: {{a: 1.10, b: c}}\n  b: no\n\
            kubeconfigMode: 0640\nfencing: yes\nmaxPods: 0x10\nnodeEvictionRate: 1\nport: ~\n"
        ))
        .unwrap();
        assert_eq!(
            format!("{:?}", file.node.node_labels),
            r#"{"a": "1.10", "b": "no"}"#
        );
        assert_eq!(file.server.kubeconfig_mode.as_deref(), Some("0640"));
        assert_eq!(
            (file.cluster.fencing, file.node.max_pods(), file.server.port),
            (Some(true), 16, None)
        );
        assert_eq!(file.cluster.eviction_rate, Some(1.0));
    }

    #[test]
    fn a_string_may_look_like_a_number_that_overflows() {
        let text =
            "nodeLabels: {commit: 12e4567}\nregistries: {r.test: {username: me, password: .inf}}";
        let file = read(text).unwrap();
        assert_eq!(file.node.node_labels["commit"], "12e4567");
        assert_eq!(file.keys().len(), 2);
    }

    #[test]
    fn a_repeated_key_or_an_ambiguous_number_is_refused_with_its_line() {
        for (text, position) in [
            ("port: 1\nport: 2", "at line 2, column 1"),
            ("port: 1\nmaxPods: 010", "at line 2, column 10"),
            ("port: 1\npodCidr: 10.0.0.0/33", "at line 2, column 10"),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.contains(position), "{error}");
            assert!(error.contains("| port: 1"), "{error}");
        }
    }

    #[test]
    fn an_agent_is_refused_each_setting_of_a_server_but_not_an_empty_one() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let refused_key = |text: &str| {
            std::fs::write(&file, text).unwrap();
            match ConfigFile::of_agent(Some(file.path())) {
                Ok(_) => None,
                Err(ConfigError::ServerOnly { field, .. }) => Some(field),
                Err(error) => panic!("{text}: {error}"),
            }
        };
        for (text, key) in [
            ("maxPods: 5\ndns: {upstreams: ['192.0.2.53:53']}", None),
            ("tlsSans: []\nloadBalancerRanges: []\nbind: ~", None),
            ("bind: ~\nraftPort: 2381", Some("raftPort")),
            ("wireGuard: false", Some("wireGuard")),
            ("tlsSans: []\nwireGuard: true", Some("wireGuard")),
            (
                "dns: {hosts: [{ip: 192.0.2.1, hostnames: [a.test]}]}",
                Some("a rule in dns"),
            ),
        ] {
            assert_eq!(refused_key(text), key, "{text}");
        }
    }
}

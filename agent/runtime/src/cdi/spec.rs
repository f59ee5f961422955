//! The format of CDI spec files, up to version 1.1.0. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};

const VERSIONS: [&str; 10] = [
    "0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0", "1.0.0", "1.1.0",
];

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Spec {
    cdi_version: String,
    pub(super) kind: String,
    /// They describe the spec, and never reach a container.
    #[serde(default, rename = "annotations", deserialize_with = "or_default")]
    _annotations: BTreeMap<String, String>,
    devices: Vec<Device>,
    #[serde(default, deserialize_with = "or_default")]
    pub(super) container_edits: ContainerEdits,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Device {
    name: String,
    #[serde(default, rename = "annotations", deserialize_with = "or_default")]
    _annotations: BTreeMap<String, String>,
    container_edits: ContainerEdits,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub(super) struct ContainerEdits {
    #[serde(deserialize_with = "or_default")]
    pub(super) env: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    pub(super) device_nodes: Vec<DeviceNode>,
    #[serde(deserialize_with = "or_default")]
    pub(super) mounts: Vec<Mount>,
    #[serde(deserialize_with = "or_default")]
    pub(super) hooks: Vec<Hook>,
    #[serde(deserialize_with = "or_default")]
    pub(super) additional_gids: Vec<u32>,
    #[serde(deserialize_with = "or_default")]
    pub(super) net_devices: Vec<IgnoredAny>,
    pub(super) intel_rdt: Option<IgnoredAny>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub(super) struct DeviceNode {
    pub(super) path: PathBuf,
    pub(super) host_path: PathBuf,
    pub(super) r#type: String,
    pub(super) major: u32,
    pub(super) minor: u32,
    pub(super) file_mode: Option<u32>,
    pub(super) permissions: String,
    pub(super) uid: Option<u32>,
    pub(super) gid: Option<u32>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Mount {
    pub(super) host_path: PathBuf,
    pub(super) container_path: PathBuf,
    #[serde(default, deserialize_with = "or_default")]
    pub(super) options: Vec<String>,
    #[serde(default)]
    pub(super) r#type: String,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Hook {
    #[serde(rename = "hookName")]
    pub(super) name: String,
    pub(super) path: PathBuf,
    #[serde(default, deserialize_with = "or_default")]
    pub(super) args: Vec<String>,
    #[serde(default, deserialize_with = "or_default")]
    pub(super) env: Vec<String>,
    pub(super) timeout: Option<u32>,
}

/// Go reads `null` as an empty list or map.
fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    input: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(input)?.unwrap_or_default())
}

impl Spec {
    /// JSON is read as YAML too, as by the reference implementation.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let parsed = pintle_yaml::document(text, pintle_yaml::Dialect::Manifest);
        let spec: Self = parsed.map_err(|error| error.to_string())?;
        let version = &spec.cdi_version;
        if !VERSIONS.contains(&version.strip_prefix('v').unwrap_or(version)) {
            let [first, .., last] = VERSIONS;
            return Err(format!(
                "invalid cdiVersion {version:?}: expected a release from {first} to {last}"
            ));
        }
        let mut seen = BTreeSet::new();
        for device in &spec.devices {
            let name = format!("{}={}", spec.kind, device.name);
            if split_name(&name).is_none() {
                return Err(format!(
                    "invalid device {name:?}: expected vendor/class=name"
                ));
            }
            if !seen.insert(&device.name) {
                return Err(format!("duplicate device {name:?}"));
            }
        }
        Ok(spec)
    }

    pub(super) fn device(&self, name: &str) -> Option<&ContainerEdits> {
        let device = self.devices.iter().find(|it| it.name == name)?;
        Some(&device.container_edits)
    }
}

/// The kind and the device of a valid `vendor/class=name`.
pub(super) fn split_name(name: &str) -> Option<(&str, &str)> {
    let is_valid = |part: &str, is_first: fn(&char) -> bool, punctuation: &str| {
        part.starts_with(|c: char| is_first(&c))
            && part.ends_with(|c: char| c.is_ascii_alphanumeric())
            && part
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
    };
    let (kind, device) = name.split_once('=')?;
    let (vendor, class) = kind.split_once('/')?;
    let is_valid = is_valid(vendor, char::is_ascii_alphabetic, "_-.")
        && is_valid(class, char::is_ascii_alphabetic, "_-.")
        && is_valid(device, char::is_ascii_alphanumeric, "_-.:");
    is_valid.then_some((kind, device))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_are_octal_and_a_repeated_key_is_refused() {
        let comments = "  # a comment\n".repeat(40);
        let text = format!(
            "cdiVersion: 0.6.0\nkind: example.com/a\ndevices:\n{comments}\
            - {{name: 010, containerEdits: {{deviceNodes: [{{path: /dev/a, fileMode: 0640}}]}}}}\n"
        );
        let device = &Spec::parse(&text).unwrap().devices[0];
        assert_eq!(device.name, "010");
        assert_eq!(
            device.container_edits.device_nodes[0].file_mode,
            Some(0o640)
        );
        let error = Spec::parse(&format!("{text}kind: b")).unwrap_err();
        assert_eq!(
            error,
            "duplicate mapping key `kind` is not allowed here at line 45, column 1"
        );
    }
}

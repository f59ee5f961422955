//! The definition of an `iscsi` volume, in one form for pods and PersistentVolumes.

use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::ISCSIVolumeSource;
use sha2::{Digest, Sha256};

use crate::disk;
use crate::plugin::{PluginError, Source};

const DEFAULT_PORT: u16 = 3260;

#[derive(Debug)]
pub(super) struct Lun {
    /// Host names or addresses with their ports; `targetPortal` is the first.
    portals: Vec<(String, u16)>,
    pub(super) iqn: String,
    pub(super) number: i32,
    /// The interface record of its sessions.
    pub(super) interface: String,
    /// With `initiatorName`: that name, and the record of which `interface` is a copy.
    pub(super) initiator: Option<(String, String)>,
    pub(super) chap_discovery: bool,
    pub(super) chap_session: bool,
    pub(super) secret_name: String,
    pub(super) fs_type: String,
    pub(super) is_inline: bool,
}

/// A short file name for a text.
pub(super) fn digest(text: &str) -> String {
    hex::encode(&Sha256::digest(text)[..12])
}

/// `iscsiadm` uses names as arguments, as file names and as values in its files.
fn check_name(field: &str, name: &str) -> Result<(), PluginError> {
    let is_unsafe = |it: char| it == '/' || it.is_whitespace() || it.is_control();
    if name.starts_with(char::is_alphanumeric) && !name.contains(is_unsafe) {
        return Ok(());
    }
    Err(PluginError::Failed(format!(
        "invalid {field} {name:?}: expected a letter or digit first, and no slash or space"
    )))
}

fn portal(text: &str) -> Result<(String, u16), PluginError> {
    let unbracketed = |host: &str| host.trim_matches(['[', ']']).to_owned();
    if unbracketed(text).parse::<IpAddr>().is_ok() {
        return Ok((unbracketed(text), DEFAULT_PORT));
    }
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) => (host, port.parse().ok()),
        None => (text, Some(DEFAULT_PORT)),
    };
    let parsed = port.filter(|_| !host.is_empty());
    parsed.map(|port| (unbracketed(host), port)).ok_or_else(|| {
        PluginError::Failed(format!(
            "invalid portal {text:?}: expected HOST or HOST:PORT"
        ))
    })
}

impl Lun {
    pub(super) fn of(source: &Source) -> Result<Self, PluginError> {
        // The two types differ only in the namespace of the Secret.
        let persistent = source.persistent().and_then(|it| it.iscsi.as_ref());
        let persistent = persistent.and_then(|it| serde_json::to_value(it).ok());
        let persistent = persistent.and_then(|it| serde_json::from_value(it).ok());
        let given: ISCSIVolumeSource =
            (persistent.or_else(|| source.inline()?.iscsi.clone())).unwrap_or_default();
        let base = given.iscsi_interface.filter(|it| !it.is_empty());
        let base = base.unwrap_or_else(|| "default".to_owned());
        let fs_type = given.fs_type.unwrap_or_default();
        disk::check_fs_type(&fs_type)?;
        check_name("iqn", &given.iqn)?;
        check_name("iscsiInterface", &base)?;
        let (interface, initiator) = match given.initiator_name.filter(|it| !it.is_empty()) {
            Some(name) => {
                check_name("initiatorName", &name)?;
                let id = digest(&format!("{base} {name} {}", given.iqn.to_lowercase()));
                (format!("pintle-{id}"), Some((name, base)))
            }
            None => (base, None),
        };
        let portals = std::iter::once(&given.target_portal).chain(given.portals.iter().flatten());
        Ok(Self {
            portals: portals.map(|it| portal(it)).collect::<Result<_, _>>()?,
            iqn: given.iqn,
            number: given.lun,
            interface,
            initiator,
            chap_discovery: given.chap_auth_discovery == Some(true),
            chap_session: given.chap_auth_session == Some(true),
            secret_name: given.secret_ref.map_or_default(|it| it.name),
            fs_type,
            is_inline: source.inline().is_some(),
        })
    }

    pub(super) fn has_several_portals(&self) -> bool {
        self.portals.windows(2).any(|pair| pair[0] != pair[1])
    }

    /// Equal for volumes that may share a session.
    pub(super) fn target_key(&self) -> String {
        digest(&format!("{} {}", self.interface, self.iqn.to_lowercase()))
    }

    /// Equal for volumes that may share a device.
    pub(super) fn key(&self) -> String {
        format!("{}-lun-{}", self.target_key(), self.number)
    }

    /// The addresses of the portals, each once. Names that do not resolve are added to `errors`.
    pub(super) async fn addresses(&self, errors: &mut Vec<String>) -> Vec<SocketAddr> {
        let mut addresses = Vec::new();
        for (host, port) in &self.portals {
            match tokio::net::lookup_host((host.as_str(), *port)).await {
                Ok(found) => addresses.extend(found),
                Err(error) => errors.push(format!("{host}: {error}")),
            }
        }
        let mut seen = std::collections::BTreeSet::new();
        addresses.retain(|it| seen.insert(*it));
        addresses
    }
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::{Value, json};

    use super::*;

    pub(in crate::iscsi) fn lun(change: &Value) -> Result<Lun, PluginError> {
        let mut source =
            json!({"targetPortal": "192.0.2.1", "iqn": "iqn.2026-01.test:a", "lun": 1});
        for (key, value) in change.as_object().unwrap() {
            source[key] = value.clone();
        }
        let volume = json!({"name": "v", "iscsi": source});
        Lun::of(&Source::Inline(serde_json::from_value(volume).unwrap()))
    }

    #[tokio::test]
    async fn portals_get_the_default_port_and_are_used_once() {
        let portals = [
            "192.0.2.1:3260",
            "192.0.2.1:860",
            "fd00::1",
            "[fd00::1]",
            "[fd00::2]:860",
        ];
        let lun = lun(&json!({"portals": portals})).unwrap();
        assert_eq!(
            format!("{:?}", lun.addresses(&mut Vec::new()).await),
            "[192.0.2.1:3260, 192.0.2.1:860, [fd00::1]:3260, [fd00::2]:860]"
        );
    }

    #[test]
    fn no_field_becomes_an_option_a_path_or_a_line_of_a_record() {
        for (field, value) in [
            ("iqn", "iqn.2026-01.test:a/../../b"),
            ("iscsiInterface", "--help"),
            ("iscsiInterface", ".."),
            ("initiatorName", "iqn.2026-01.test:a\nb"),
            ("fsType", "../sh"),
            ("targetPortal", "nas:port"),
        ] {
            let error = lun(&json!({field: value})).unwrap_err().to_string();
            assert!(error.starts_with("invalid "), "{field}: {error}");
        }
    }

    #[test]
    fn luns_share_a_session_unless_their_initiators_differ() {
        let changes = [
            json!({}),
            json!({"lun": 2}),
            json!({"initiatorName": "eui.1"}),
        ];
        let [one, two, other] = changes.map(|it| lun(&it).unwrap());
        assert_eq!(one.target_key(), two.target_key());
        assert_ne!(one.key(), two.key());
        assert_ne!(one.target_key(), other.target_key());
    }
}

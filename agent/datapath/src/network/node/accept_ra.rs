//! Keeps IPv6 forwarding from changing which interfaces accept router advertisements.
//!
//! With `accept_ra=1` an interface accepts them only while it does not forward (ip-sysctl.rst), so enabling forwarding
//! would remove the host's default route. Exactly those interfaces get `accept_ra=2`, until teardown.

use std::collections::BTreeMap;
use std::path::Path;

use pintle_util::atomic::{self, Durability};
use serde::{Deserialize, Serialize};

use super::{set_sysctl, sysctl_path};
use crate::network::NetworkError;

const CONF: &str = "net/ipv6/conf";
/// In the state directory: each interface's settings before forwarding was enabled.
const RECORD: &str = "accept_ra.before";

#[derive(Serialize, Deserialize)]
struct Conf {
    forwarding: i32,
    accept_ra: i32,
}

impl Conf {
    fn needs_override(&self) -> bool {
        (self.forwarding, self.accept_ra) == (0, 1)
    }
}

/// By interface, with `all` and `default`.
fn read() -> BTreeMap<String, Conf> {
    let entries = std::fs::read_dir(sysctl_path(CONF)).into_iter().flatten();
    let all = entries.flatten().filter_map(|entry| {
        let value = |name: &str| {
            std::fs::read_to_string(entry.path().join(name))
                .ok()?
                .trim()
                .parse::<i32>()
                .ok()
        };
        let conf = Conf {
            forwarding: value("forwarding")?,
            accept_ra: value("accept_ra")?,
        };
        Some((entry.file_name().into_string().ok()?, conf))
    });
    all.collect()
}

fn recorded(path: &Path) -> Option<BTreeMap<String, Conf>> {
    serde_json::from_slice(&std::fs::read(path).ok()?).ok()
}

fn set(interface: &str, name: &str, value: &str) -> Result<(), NetworkError> {
    match set_sysctl(&format!("{CONF}/{interface}/{name}"), value) {
        Err(NetworkError::Sysctl { source, .. })
            if source.kind() == std::io::ErrorKind::NotFound =>
        {
            Ok(())
        }
        other => other,
    }
}

/// Runs before forwarding is enabled.
pub(super) fn preserve(state_dir: &Path) -> Result<(), NetworkError> {
    let (now, path) = (read(), state_dir.join(RECORD));
    if now.get("all").is_none_or(|all| all.forwarding == 1) {
        return Ok(());
    }
    // After a crash in the loop below, only the record has the original values.
    if recorded(&path).is_none() {
        serde_json::to_vec(&now)
            .map_err(std::io::Error::from)
            .and_then(|text| atomic::write(&path, &text, 0o600, Durability::Unsynced))
            .map_err(|source| NetworkError::Sysctl { path, source })?;
    }
    for (interface, _) in now.iter().filter(|(_, it)| it.needs_override()) {
        set(interface, "accept_ra", "2")?;
    }
    Ok(())
}

/// Runs after forwarding is disabled, which disables it on every interface.
pub(super) fn restore(state_dir: &Path) -> Result<(), NetworkError> {
    let path = state_dir.join(RECORD);
    let Some(before) = recorded(&path) else {
        return Ok(());
    };
    // First, because this drops the default routers of all interfaces without `accept_ra=2`.
    for (interface, _) in before.iter().filter(|(_, it)| it.forwarding != 0) {
        set(interface, "forwarding", "1")?;
    }
    for (interface, now) in read() {
        // A newer interface has inherited the default.
        let before = before.get(&interface).or(before.get("default"));
        if now.accept_ra == 2 && before.is_some_and(Conf::needs_override) {
            set(&interface, "accept_ra", "1")?;
        }
    }
    std::fs::remove_file(&path).map_err(|source| NetworkError::Sysctl { path, source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_of_the_settings_before_forwarding() {
        let samples = pintle_samples::of(pintle_util::formats::IPAM, "accept_ra.json");
        for interfaces in samples.decode::<BTreeMap<String, Conf>>() {
            assert!(interfaces["eth0"].needs_override());
        }
    }
}

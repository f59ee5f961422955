//! The value of `hostFirewall` that applies, and the record of what an upgrade has chosen.

use std::io::{self, ErrorKind};
use std::path::Path;

use pintle_util::atomic::{self, Durability};
use pintle_util::formats::HOST_FIREWALL;
use serde::{Deserialize, Serialize};

use crate::links::HostFirewall;
use crate::reconcile::Config;

/// In the agent's directory. A node without it comes from 0.6.0 or earlier.
const FILE: &str = "host-firewall.json";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    /// The upgrade has kept `bypass`, and the owner has set no value since.
    bypass: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Choice {
    /// The configured value, or the default.
    Mode(HostFirewall),
    /// `auto` with `podNetwork: cni`. The programs are not on the plugins' interfaces, where a first packet leaves the stack.
    Plugins,
    /// The node has been upgraded, and bypasses the rules until it has evaluated them.
    Undecided,
    /// The rules would have closed a port.
    Kept,
}

fn load(agent_dir: &Path) -> io::Result<Record> {
    HOST_FIREWALL.decode(&std::fs::read(agent_dir.join(FILE))?)
}

/// Gives a node that has never run the default.
pub fn record_new_node(agent_dir: &Path) -> io::Result<()> {
    std::fs::create_dir_all(agent_dir)?;
    Choice::Mode(HostFirewall::Auto).store(agent_dir)
}

impl Choice {
    pub(super) fn read(config: &Config) -> Self {
        Self::of(
            config.interfaces.firewall,
            config.has_plugins(),
            &config.agent_dir,
        )
    }

    /// An unreadable record does not open the firewall.
    fn of(setting: Option<HostFirewall>, has_plugins: bool, agent_dir: &Path) -> Self {
        match (setting, load(agent_dir)) {
            (None | Some(HostFirewall::Auto), _) if has_plugins => Self::Plugins,
            (Some(mode), _) => Self::Mode(mode),
            (None, Ok(Record { bypass: true })) => Self::Kept,
            (None, Err(error)) if error.kind() == ErrorKind::NotFound => Self::Undecided,
            (None, _) => Self::Mode(HostFirewall::Auto),
        }
    }

    /// Writes the record, unless it is current or of a later release.
    pub(super) fn store(self, agent_dir: &Path) -> io::Result<()> {
        let record = Record {
            bypass: self == Self::Kept,
        };
        let path = agent_dir.join(FILE);
        HOST_FIREWALL.check_json(&std::fs::read(&path).unwrap_or_default())?;
        if load(agent_dir).ok() == Some(record) {
            return Ok(());
        }
        atomic::write(
            &path,
            &serde_json::to_vec(&record)?,
            0o600,
            Durability::Full,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_of_the_firewall_choice() {
        let samples = pintle_samples::of(HOST_FIREWALL, "json");
        let records = samples.open(|json| HOST_FIREWALL.decode::<Record>(json));
        assert!(records.iter().all(|it| it.bypass));
    }

    #[test]
    fn a_kept_bypass_lasts_until_the_owner_sets_a_value() {
        let directory = tempfile::tempdir().unwrap();
        let (dir, auto) = (directory.path(), Choice::Mode(HostFirewall::Auto));
        assert_eq!(Choice::of(None, false, dir), Choice::Undecided);
        Choice::Kept.store(dir).unwrap();
        assert_eq!(Choice::of(None, false, dir), Choice::Kept);
        assert_eq!(Choice::of(None, true, dir), Choice::Plugins);

        let set = Choice::of(Some(HostFirewall::Bypass), false, dir);
        assert_eq!(set, Choice::Mode(HostFirewall::Bypass));
        set.store(dir).unwrap();
        assert_eq!(Choice::of(None, false, dir), auto);

        std::fs::write(dir.join(FILE), "{").unwrap();
        assert_eq!(Choice::of(None, false, dir), auto);
        record_new_node(&dir.join("new")).unwrap();
        assert_eq!(Choice::of(None, false, &dir.join("new")), auto);
    }
}

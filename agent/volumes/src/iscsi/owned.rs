//! The sessions and devices that this plugin has created. All others are the host's, and outlast the volumes that use them.
//!
//! Each has a file named `KEY@PORTAL`, which is written before the login or the scan and removed last. It holds the boot ID,
//! or nothing if 0.4.0 wrote it. The files of [`super::borrowed`] have other keys.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::{fs, io};

use pintle_util::atomic::{self, Durability};

use super::lun::Lun;
use super::sessions::Session;
use crate::bind::{failed, uncertain};
use crate::plugin::{PluginError, blocking};

fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default()
}

/// The directory of those files. A key is [`Lun::target_key`] for a session, and [`Lun::key`] for a device.
#[derive(Clone)]
pub(super) struct Owned(pub(super) PathBuf);

impl Owned {
    fn path(&self, key: &str, portal: SocketAddr) -> PathBuf {
        self.0.join(format!("{key}@{portal}"))
    }

    pub(super) async fn add(&self, key: &str, portal: SocketAddr) -> Result<(), PluginError> {
        self.write(key, portal, boot_id()).await
    }

    pub(super) async fn write(
        &self,
        key: &str,
        portal: SocketAddr,
        text: String,
    ) -> Result<(), PluginError> {
        let path = self.path(key, portal);
        blocking(move || {
            let written = atomic::write(&path, text.as_bytes(), 0o600, Durability::Full);
            written.map_err(failed(format!("create {}", path.display())))
        })
        .await
    }

    pub(super) fn read(
        &self,
        key: &str,
        portal: SocketAddr,
    ) -> Result<Option<String>, PluginError> {
        let path = self.path(key, portal);
        match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            text => text
                .map(Some)
                .map_err(uncertain(format!("read {}", path.display()))),
        }
    }

    pub(super) fn remove(&self, key: &str, portal: SocketAddr) -> Result<(), PluginError> {
        let path = self.path(key, portal);
        match fs::remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(uncertain(format!("remove {}", path.display()))),
        }
    }

    /// No session survives a reboot. One that exists despite a file of an earlier boot was opened by the host.
    pub(super) fn disown_after_reboot(
        &self,
        lun: &Lun,
        sessions: &[Session],
    ) -> Result<(), PluginError> {
        for portal in sessions.iter().filter_map(|it| it.portal) {
            for key in [lun.key(), lun.target_key()] {
                let boot = self.read(&key, portal)?.unwrap_or_default();
                if !boot.is_empty() && boot != boot_id() {
                    self.remove(&key, portal)?;
                }
            }
        }
        Ok(())
    }

    pub(super) fn portals(&self, key: &str) -> Result<Vec<SocketAddr>, PluginError> {
        let entries: Vec<fs::DirEntry> = match fs::read_dir(&self.0).and_then(Iterator::collect) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            entries => entries.map_err(uncertain(format!("list {}", self.0.display())))?,
        };
        let portals = entries.iter().filter_map(|it| {
            let name = it.file_name().into_string().ok()?;
            name.strip_prefix(key)?.strip_prefix('@')?.parse().ok()
        });
        Ok(portals.collect())
    }

    /// Those of `sessions` whose device of the LUN is the plugin's, and then the others.
    pub(super) fn partition(
        &self,
        lun: &Lun,
        sessions: Vec<Session>,
    ) -> Result<(Vec<Session>, Vec<Session>), PluginError> {
        let portals = [self.portals(&lun.key())?, self.portals(&lun.target_key())?].concat();
        let is_own = |it: &Session| it.portal.is_some_and(|portal| portals.contains(&portal));
        Ok(sessions.into_iter().partition(is_own))
    }

    /// The portals of the plugin's logins at which no session has a device.
    pub(super) fn unused(
        &self,
        lun: &Lun,
        sessions: &[Session],
    ) -> Result<Vec<SocketAddr>, PluginError> {
        let mut portals = self.portals(&lun.target_key())?;
        portals.retain(|portal| {
            (sessions.iter()).all(|it| it.portal != Some(*portal) || it.is_unused())
        });
        Ok(portals)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::iscsi::lun::tests::lun;

    #[tokio::test]
    async fn a_session_and_a_device_of_the_host_outlast_a_volume() {
        let (dir, lun) = (tempfile::tempdir().unwrap(), lun(&json!({})).unwrap());
        let owned = Owned(dir.path().to_owned());
        let portals = ["192.0.2.1:3260", "192.0.2.2:3260", "[fd00::3]:3260"];
        let [host, scanned, own] = portals.map(|it| it.parse().unwrap());
        let sessions = || {
            let at =
                |portal: SocketAddr| Session::fake(portal, dir.path().join(portal.to_string()));
            Vec::from([host, scanned, own].map(at))
        };
        owned.add(&lun.key(), scanned).await.unwrap();
        owned.add(&lun.target_key(), own).await.unwrap();
        owned.add(&format!("{}0", lun.key()), host).await.unwrap();

        let (removed, kept) = owned.partition(&lun, sessions()).unwrap();
        assert_eq!(
            (removed.len(), kept.len(), kept[0].portal),
            (2, 1, Some(host))
        );
        assert_eq!(owned.unused(&lun, &sessions()).unwrap(), [own]);

        let other_lun = dir.path().join(format!("{own}/device/target0:0:0/0:0:0:2"));
        fs::create_dir_all(other_lun).unwrap();
        assert!(owned.unused(&lun, &sessions()).unwrap().is_empty());
        // An interrupted login leaves a record and no session.
        assert_eq!(owned.unused(&lun, &[]).unwrap(), [own]);
        owned.remove(&lun.target_key(), own).unwrap();
        assert!(owned.unused(&lun, &[]).unwrap().is_empty());
    }
}

//! Changes a record of the host for one command, and then restores it.
//!
//! `iscsiadm` takes credentials only from its records, and has one record per portal for all of its users. The host's
//! values are first saved in a file, as `iscsiadm` prints them, so that they are restored after a crash too.

use std::net::SocketAddr;

use super::admin::{Admin, Settings, settings_of};
use super::lun::Lun;
use super::owned::Owned;
use crate::plugin::PluginError;

/// One record. The caller holds the lock that covers it.
pub(super) struct Borrowed<'a> {
    pub(super) admin: &'a Admin,
    pub(super) lun: &'a Lun,
    /// The arguments that select the record.
    pub(super) record: &'a [&'a str],
    pub(super) owned: &'a Owned,
    /// The key and portal of the file with the saved values.
    pub(super) file: (String, SocketAddr),
}

impl Borrowed<'_> {
    /// Applies `settings` to the record, whose text is `shown`.
    pub(super) async fn change(&self, shown: &str, settings: &Settings) -> Result<(), PluginError> {
        let saved = shown.lines().filter(|line| {
            let name = line.split(' ').next().unwrap_or_default();
            settings.iter().any(|it| it.0 == name)
        });
        let saved = saved.collect::<Vec<_>>().join("\n");
        self.owned.write(&self.file.0, self.file.1, saved).await?;
        self.admin.update(self.lun, self.record, settings).await
    }

    /// Undoes a change, if there is one.
    pub(super) async fn restore(&self) -> Result<(), PluginError> {
        let Some(saved) = self.owned.read(&self.file.0, self.file.1)? else {
            return Ok(());
        };
        self.admin
            .restore(self.lun, self.record, &settings_of(&saved))
            .await?;
        self.owned.remove(&self.file.0, self.file.1)
    }
}

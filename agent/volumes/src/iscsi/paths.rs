//! Opens and closes the sessions through which a volume reaches its LUN.
//!
//! All portals are asked at once and without the target's lock, so a silent one holds up no other portal or volume.

use std::net::SocketAddr;
use std::path::Path;

use futures_util::future::join_all;
use tokio_util::sync::CancellationToken;

use super::admin::{Admin, Chap, SESSION_EXISTS, node_record, settings_of};
use super::borrowed::Borrowed;
use super::discovery::{Cutoff, Discovery};
use super::lock;
use super::lun::Lun;
use super::owned::Owned;
use super::sessions::{self, Session};
use crate::plugin::{PluginError, blocking};

/// The paths of one LUN. The caller holds the LUN's lock.
pub(super) struct Paths<'a> {
    pub(super) admin: &'a Admin,
    pub(super) owned: &'a Owned,
    /// [`sessions::CLASSES`].
    pub(super) classes: &'a Path,
    pub(super) lun: &'a Lun,
}

impl Paths<'_> {
    /// The key of the file with the saved values of a node record.
    fn saved_key(&self) -> String {
        format!("saved-{}", self.lun.target_key())
    }

    /// The key of the file that says that a session of the plugin has a node record of the host.
    fn host_record_key(&self) -> String {
        format!("host-record-{}", self.lun.target_key())
    }

    fn borrowed<'a>(&'a self, record: &'a [&'a str], portal: SocketAddr) -> Borrowed<'a> {
        let Self {
            admin, owned, lun, ..
        } = *self;
        Borrowed {
            admin,
            lun,
            record,
            owned,
            file: (self.saved_key(), portal),
        }
    }

    fn discovery(&self) -> Discovery<'_> {
        let Self {
            admin, owned, lun, ..
        } = *self;
        Discovery { admin, owned, lun }
    }

    /// Undoes what a crash or a reboot has left, and returns the target's sessions. Needs the target's lock.
    async fn recover(&self) -> Result<Vec<Session>, PluginError> {
        self.discovery().recover().await?;
        for portal in self.owned.portals(&self.saved_key())? {
            let address = portal.to_string();
            self.borrowed(&node_record(self.lun, &address), portal)
                .restore()
                .await?;
        }
        let sessions = sessions::of(self.classes, self.lun).await?;
        self.owned.disown_after_reboot(self.lun, &sessions)?;
        Ok(sessions)
    }

    /// Returns the sessions at `portals` that have the LUN, and an error for each other portal. `responded` is
    /// cancelled as soon as one portal is known to work.
    pub(super) async fn connect(
        &self,
        portals: &[SocketAddr],
        chap: &Chap,
        responded: &CancellationToken,
        cutoff: &Cutoff,
    ) -> Result<(Vec<Session>, Vec<String>), PluginError> {
        let target = lock(self.lun.target_key()).await?;
        let sessions = &Box::pin(self.recover()).await?;
        if sessions.is_empty() {
            self.admin.create_interface(self.lun).await?;
        }
        drop(target);
        let mut discoveries = Vec::new();
        for &portal in portals {
            discoveries.push(async move {
                let tag = match sessions.iter().find(|it| it.portal == Some(portal)) {
                    Some(session) => session.check_state().map(|()| None),
                    None => self
                        .discovery()
                        .group_tag(portal, chap, cutoff)
                        .await
                        .map(Some),
                };
                tag.inspect(|_| responded.cancel())
            });
        }
        let tags = join_all(discoveries).await;

        let _target = lock(self.lun.target_key()).await?;
        let mut logins = Vec::new();
        for (&portal, tag) in portals.iter().zip(tags) {
            logins.push(async move { Box::pin(self.connect_to(portal, tag?, chap)).await });
        }
        let outcomes = join_all(logins).await;
        let (mut paths, mut errors) = (Vec::new(), Vec::new());
        for (portal, outcome) in portals.iter().zip(outcomes) {
            match outcome {
                Ok(session) => paths.push(session),
                Err(error) => errors.push(format!("{portal}: {error}")),
            }
        }
        Ok((paths, errors))
    }

    async fn session(&self, portal: SocketAddr) -> Result<Option<Session>, PluginError> {
        let sessions = sessions::of(self.classes, self.lun).await?;
        Ok(sessions.into_iter().find(|it| it.portal == Some(portal)))
    }

    async fn connect_to(
        &self,
        portal: SocketAddr,
        tag: Option<u16>,
        chap: &Chap,
    ) -> Result<Session, PluginError> {
        let (lun, failed) = (self.lun, |text: &str| PluginError::Failed(text.to_owned()));
        let session = if let Some(session) = self.session(portal).await? {
            // Any tenant can write an inline volume, and the target does not see it join a session.
            if lun.is_inline && !session.credentials().is_none_or(|it| chap.is_session(&it)) {
                return Err(failed(
                    "the node's session with this target has other CHAP credentials",
                ));
            }
            session
        } else {
            let tag = tag.ok_or_else(|| failed("the session has ended"))?;
            let mut outcome = Box::pin(self.log_in(portal, tag, chap)).await;
            let created = self.session(portal).await?;
            // A session that the host opens later must not count as the plugin's.
            if created.is_none() && self.owned.read(&lun.target_key(), portal)?.is_some() {
                outcome = outcome.and(self.release(portal).await);
            }
            outcome?;
            created.ok_or_else(|| failed("no session after the login"))?
        };
        let number = lun.number;
        if session.device(number).is_none() {
            self.owned.add(&lun.key(), portal).await?;
        }
        blocking(move || session.scan(number).map(|()| session)).await
    }

    /// The text of the host's node record for a portal. `iscsiadm` resolves a record's host name when it changes
    /// records, but not when it shows them.
    async fn host_record(&self, portal: SocketAddr) -> Result<Option<String>, PluginError> {
        let has = |key: String| self.owned.read(&key, portal).map(|it| it.is_some());
        if has(self.lun.target_key())? && !has(self.host_record_key())? {
            return Ok(None);
        }
        let all = self
            .admin
            .show(self.lun, &["-m", "node", "-T", &self.lun.iqn])
            .await?;
        let interface = self.lun.interface.clone();
        blocking(move || {
            let found = all.split("\n# END RECORD").find(|shown| {
                let settings = settings_of(shown);
                let value = |name: &str| {
                    settings
                        .iter()
                        .find(|it| it.0 == name)
                        .map_or("", |it| it.1.as_str())
                };
                let (address, port) = (value("node.conn[0].address"), value("node.conn[0].port"));
                value("iface.iscsi_ifacename") == interface
                    && sessions::resolve(address, port) == Some(portal)
            });
            Ok(found.map(str::to_owned))
        })
        .await
    }

    /// Opens a session that scans no LUN by itself. The host does not use the plugin's own record at boot.
    async fn log_in(&self, portal: SocketAddr, tag: u16, chap: &Chap) -> Result<(), PluginError> {
        let Self {
            admin, owned, lun, ..
        } = *self;
        let manual = |name: &str| (name.to_owned(), "manual".to_owned());
        let mut settings = vec![manual("node.session.scan")];
        let Some(shown) = self.host_record(portal).await? else {
            owned.remove(&self.host_record_key(), portal)?;
            owned.add(&lun.target_key(), portal).await?;
            let address = format!("{portal},{tag}");
            let record = node_record(lun, &address);
            admin.run(lun, &record, &["-o", "new"], &[]).await?;
            settings.insert(0, manual("node.startup"));
            settings.extend_from_slice(&chap.session);
            admin.update(lun, &record, &settings).await?;
            return admin
                .run(lun, &record, &["--login"], &[SESSION_EXISTS])
                .await
                .map(drop);
        };
        // A tenant must not log in with the host's credentials.
        if lun.is_inline || lun.chap_session {
            settings.extend(chap.only_session());
        }
        owned.add(&self.host_record_key(), portal).await?;
        owned.add(&lun.target_key(), portal).await?;
        let address = portal.to_string();
        let record = node_record(lun, &address);
        let borrowed = self.borrowed(&record, portal);
        let outcome = match borrowed.change(&shown, &settings).await {
            Ok(()) => admin
                .run(lun, &record, &["--login"], &[SESSION_EXISTS])
                .await
                .map(drop),
            failed => failed,
        };
        // The session keeps its credentials, and a restarted iscsid reads them from the kernel.
        borrowed.restore().await.and(outcome)
    }

    /// Gives up a login that has no session, and deletes its record unless that is the host's.
    async fn release(&self, portal: SocketAddr) -> Result<(), PluginError> {
        if self.owned.read(&self.host_record_key(), portal)?.is_none() {
            self.admin.delete_record(self.lun, portal).await?;
        }
        self.owned.remove(&self.lun.target_key(), portal)
    }

    /// Ends and releases the plugin's sessions that have no device.
    pub(super) async fn close_unused(&self) -> Result<(), PluginError> {
        let Self {
            admin, owned, lun, ..
        } = *self;
        let _target = lock(lun.target_key()).await?;
        let sessions = Box::pin(self.recover()).await?;
        let unused = owned.unused(lun, &sessions)?;
        for &portal in &unused {
            for session in &sessions {
                if session.portal == Some(portal) {
                    admin.log_out(lun, session).await?;
                }
            }
            self.release(portal).await?;
        }
        for portal in owned.portals(&self.host_record_key())? {
            if owned.read(&lun.target_key(), portal)?.is_none() {
                owned.remove(&self.host_record_key(), portal)?;
            }
        }
        let has_ended = |it: &Session| it.portal.is_some_and(|portal| unused.contains(&portal));
        if sessions.iter().all(has_ended) {
            admin.delete_interface(lun).await?;
        }
        Ok(())
    }
}

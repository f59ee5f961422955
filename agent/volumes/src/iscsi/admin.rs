//! Runs the host's `iscsiadm`, and reads and changes its records.

use std::ffi::OsStr;
use std::net::SocketAddr;
use std::process::Output;
use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use pintle_progress::{RetryLimits, Stalled};

use super::lun::Lun;
use super::sessions::Session;
use crate::helper::Helper;
use crate::plugin::PluginError;

/// A little longer than `iscsid` retries a login by default.
const TIMEOUT: Duration = Duration::from_secs(150);
/// By target.
static LIMITS: RetryLimits = RetryLimits::new();

// Exit codes.
const NO_SESSION: i32 = 2;
/// Also for a discovery record that does not exist.
const DATABASE_ERROR: i32 = 6;
pub(super) const SESSION_EXISTS: i32 = 15;
pub(super) const NO_RECORD: i32 = 21;

const DISCOVERY_AUTH: &str = "discovery.sendtargets.auth";
const SESSION_AUTH: &str = "node.session.auth";
const CREDENTIALS: [&str; 4] = ["username", "password", "username_in", "password_in"];

/// Names and values in a record.
pub(super) type Settings = Vec<(String, String)>;

/// Parses a record as `iscsiadm` prints it.
pub(super) fn settings_of(shown: &str) -> Settings {
    let pairs = shown.lines().filter_map(|line| line.split_once(" = "));
    let pairs = pairs.map(|(name, value)| (name, if value == "<empty>" { "" } else { value }));
    pairs
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

/// The CHAP settings of a volume. Not `Debug`, so that they cannot be logged.
#[derive(Default)]
pub(super) struct Chap {
    pub(super) discovery: Settings,
    pub(super) session: Settings,
}

impl Chap {
    pub(super) fn new(lun: &Lun, secret: &Secret) -> Result<Self, PluginError> {
        let settings = |prefix: &str, is_on: bool| -> Result<Settings, PluginError> {
            if !is_on {
                return Ok(Vec::new());
            }
            let mut settings = vec![(format!("{prefix}.authmethod"), "CHAP".to_owned())];
            for name in CREDENTIALS {
                let key = format!("{prefix}.{name}");
                let value = secret.data.as_ref().and_then(|data| data.get(&key));
                let Some(value) = value.filter(|it| !it.0.is_empty()) else {
                    continue;
                };
                let text = std::str::from_utf8(&value.0).ok();
                let text = text.map(|it| it.trim_end_matches('\n'));
                let Some(text) = text.filter(|it| !it.contains(char::is_control)) else {
                    return Err(PluginError::Waiting(format!(
                        "invalid key {key} of the CHAP secret: expected one line of text"
                    )));
                };
                settings.push((key, text.to_owned()));
            }
            Ok(settings)
        };
        Ok(Self {
            discovery: settings(DISCOVERY_AUTH, lun.chap_discovery)?,
            session: settings(SESSION_AUTH, lun.chap_session)?,
        })
    }

    /// The settings for sessions, and empty values in place of all other credentials that a record may have.
    pub(super) fn only_session(&self) -> Settings {
        let blank = CREDENTIALS
            .map(|name| (name, ""))
            .into_iter()
            .chain([("authmethod", "None")]);
        blank
            .map(|(name, value)| (format!("{SESSION_AUTH}.{name}"), value.to_owned()))
            .filter(|(name, _)| self.session.iter().all(|it| it.0 != *name))
            .chain(self.session.iter().cloned())
            .collect()
    }

    /// Whether these are its user name and password for sessions.
    pub(super) fn is_session(&self, [username, password]: &[String; 2]) -> bool {
        let has = |name: &str, value: &String| {
            (self.session).contains(&(format!("{SESSION_AUTH}.{name}"), value.clone()))
        };
        has("username", username) && has("password", password)
    }
}

/// The portal group tag of a target, from lines of the form `ADDRESS:PORT,TAG NAME`. Behind NAT no line has the portal.
pub(super) fn group_tag(listing: &str, portal: SocketAddr, iqn: &str) -> Option<u16> {
    let entries = listing.lines().filter_map(|line| {
        let (listed, name) = line.split_once(' ')?;
        let (address, tag) = listed.rsplit_once(',')?;
        let is_elsewhere = address.parse() != Ok(portal);
        (name.eq_ignore_ascii_case(iqn)).then_some((is_elsewhere, tag.parse::<u16>().ok()?))
    });
    entries.min().map(|(_, tag)| tag)
}

/// Whether a command failed because no record matched.
fn is_absent(output: &Output) -> bool {
    let printed = String::from_utf8_lossy(&output.stderr);
    // A database that cannot be locked gives the same code and line, after a line of its own.
    let is_not_found = printed.contains("not found") && !printed.contains("lock");
    let code = output.status.code();
    code == Some(NO_RECORD) || (code == Some(DATABASE_ERROR) && is_not_found)
}

pub(super) struct Admin(pub(super) Helper);

impl Admin {
    pub(super) fn find() -> Result<Self, PluginError> {
        Helper::find("iscsiadm", "open-iscsi or iscsi-initiator-utils").map(Self)
    }

    async fn output(&self, lun: &Lun, args: &[&str]) -> Result<Output, PluginError> {
        let args: Vec<&OsStr> = args.iter().map(OsStr::new).collect();
        let output = LIMITS.timeout(&lun.iqn, TIMEOUT, self.0.output(&args));
        output.await.map_err(|Stalled(limit)| {
            PluginError::Uncertain(format!("iscsiadm timed out after {limit:?}"))
        })?
    }

    /// Performs an action on a record and returns the output. The `accepted` exit codes are not errors.
    pub(super) async fn run(
        &self,
        lun: &Lun,
        record: &[&str],
        action: &[&str],
        accepted: &[i32],
    ) -> Result<String, PluginError> {
        let output = self.output(lun, &[record, action].concat()).await?;
        match output.status.code() {
            Some(code) if code == 0 || accepted.contains(&code) => {
                Ok(String::from_utf8_lossy(&output.stdout).into_owned())
            }
            _ => Err(self.0.failure(&output)),
        }
    }

    /// Changes a record. The error omits the output, which may quote a password.
    pub(super) async fn update(
        &self,
        lun: &Lun,
        record: &[&str],
        settings: &[(String, String)],
    ) -> Result<(), PluginError> {
        for (name, value) in settings {
            let args = [record, &["-o", "update", "-n", name, "-v", value]].concat();
            let status = self.output(lun, &args).await?.status;
            if !status.success() {
                let message = format!("failed to set {name}: iscsiadm failed ({status})");
                return Err(PluginError::Uncertain(message));
            }
        }
        Ok(())
    }

    /// The text of the selected records, with their passwords; empty if there is none. The error omits the output.
    pub(super) async fn show(&self, lun: &Lun, record: &[&str]) -> Result<String, PluginError> {
        let output = self
            .output(lun, &[record, &["-o", "show", "--show"]].concat())
            .await?;
        match output.status.code() {
            Some(0) => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            _ if is_absent(&output) => Ok(String::new()),
            _ => Err(self.0.failure(&Output {
                stdout: Vec::new(),
                ..output
            })),
        }
    }

    /// Like [`Self::update`], but in one step, and the record may have been deleted.
    pub(super) async fn restore(
        &self,
        lun: &Lun,
        record: &[&str],
        settings: &Settings,
    ) -> Result<(), PluginError> {
        let mut args = [record, &["-o", "update"]].concat();
        for (name, value) in settings {
            args.extend(["-n", name.as_str(), "-v", value.as_str()]);
        }
        let output = self.output(lun, &args).await?;
        if output.status.success() || is_absent(&output) || settings.is_empty() {
            return Ok(());
        }
        let message = format!(
            "failed to restore a record of the host: iscsiadm failed ({})",
            output.status
        );
        Err(PluginError::Uncertain(message))
    }

    /// Copies `iscsiInterface` for a volume that has an `initiatorName`. No session may use the copy.
    pub(super) async fn create_interface(&self, lun: &Lun) -> Result<(), PluginError> {
        const INITIATOR: &str = "iface.initiatorname";
        let Some((initiator, base)) = &lun.initiator else {
            return Ok(());
        };
        let record = ["-m", "iface", "-I", &lun.interface];
        // The name is set last. Another volume's discovery may be using a complete copy.
        let copy = self.run(lun, &record, &["-o", "show"], &[]).await;
        if copy
            .is_ok_and(|it| settings_of(&it).contains(&(INITIATOR.to_owned(), initiator.clone())))
        {
            return Ok(());
        }
        let shown = self
            .run(lun, &["-m", "iface", "-I", base], &["-o", "show"], &[])
            .await?;
        let given = shown.lines().filter_map(|line| line.split_once(" = "));
        let settings: Settings = given
            .filter(|(name, _)| !matches!(*name, "iface.iscsi_ifacename" | INITIATOR))
            .filter(|(_, value)| !matches!(*value, "<empty>" | "0"))
            .chain([(INITIATOR, initiator.as_str())])
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect();
        self.run(lun, &record, &["-o", "new"], &[SESSION_EXISTS])
            .await?;
        self.update(lun, &record, &settings).await
    }

    pub(super) async fn log_out(&self, lun: &Lun, session: &Session) -> Result<(), PluginError> {
        let record = ["-m", "session", "-r", &session.id];
        self.run(lun, &record, &["--logout"], &[NO_SESSION, NO_RECORD])
            .await?;
        Ok(())
    }

    /// After a failed login it may not exist, for which versions have different exit codes.
    async fn has_interface(&self, lun: &Lun) -> bool {
        let interface = ["-m", "iface", "-I", &lun.interface];
        self.run(lun, &interface, &["-o", "show"], &[])
            .await
            .is_ok()
    }

    /// Deletes the record of a portal that has no session, and with it the credentials.
    pub(super) async fn delete_record(
        &self,
        lun: &Lun,
        portal: SocketAddr,
    ) -> Result<(), PluginError> {
        let portal = portal.to_string();
        let record = node_record(lun, &portal);
        if self.has_interface(lun).await {
            self.run(lun, &record, &["-o", "delete"], &[NO_RECORD])
                .await?;
        }
        Ok(())
    }

    /// Undoes [`Self::create_interface`].
    pub(super) async fn delete_interface(&self, lun: &Lun) -> Result<(), PluginError> {
        if lun.initiator.is_some() && self.has_interface(lun).await {
            let interface = ["-m", "iface", "-I", &lun.interface];
            self.run(lun, &interface, &["-o", "delete"], &[NO_RECORD])
                .await?;
        }
        Ok(())
    }
}

/// The arguments that select a portal's record.
pub(super) fn node_record<'a>(lun: &'a Lun, portal: &'a str) -> [&'a str; 8] {
    let (target, interface) = (lun.iqn.as_str(), lun.interface.as_str());
    ["-m", "node", "-T", target, "-p", portal, "-I", interface]
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;
    use serde_json::json;

    use super::*;
    use crate::iscsi::lun::tests::lun;

    fn chap(password: &str) -> Result<Chap, PluginError> {
        let data = [("username", "me"), ("password", password)];
        let data =
            data.map(|(key, value)| (format!("{SESSION_AUTH}.{key}"), ByteString(value.into())));
        let secret = Secret {
            data: Some(data.into()),
            ..Secret::default()
        };
        Chap::new(&lun(&json!({"chapAuthSession": true}))?, &secret)
    }

    #[test]
    fn only_the_same_credentials_join_a_session() {
        let session = ["me", "hunter2"].map(str::to_owned);
        assert!(chap("hunter2\n").unwrap().is_session(&session));
        assert!(!chap("other").unwrap().is_session(&session));
        assert!(!Chap::default().is_session(&session));
    }

    #[tokio::test]
    async fn no_error_quotes_a_password() {
        let error = chap("hunter2\nnode.startup = automatic")
            .err()
            .unwrap()
            .to_string();
        assert!(
            error.starts_with("invalid key") && !error.contains("hunter2"),
            "{error}"
        );
        let (admin, lun) = (Admin(Helper("/bin/sh".into())), lun(&json!({})).unwrap());
        let (echo, chap) = (["-c", "echo \"$@\"; exit 7"], chap("hunter2").unwrap());
        let error = admin
            .update(&lun, &echo, &chap.session[2..])
            .await
            .unwrap_err();
        assert_eq!(
            error.to_string(),
            "failed to set node.session.auth.password: iscsiadm failed (exit status: 7)"
        );
    }

    #[test]
    fn the_group_tag_is_that_of_the_portal_or_else_of_the_target() {
        let listing = "192.0.2.1:3260,1 a\n[fd00::1]:3260,2 a\n192.0.2.1:3260,3 b\n";
        let tag = |portal: &str, iqn| group_tag(listing, portal.parse().unwrap(), iqn);
        assert_eq!(tag("[fd00::1]:3260", "a"), Some(2));
        assert_eq!(tag("192.0.2.9:3260", "b"), Some(3));
        assert_eq!(tag("192.0.2.1:3260", "c"), None);
    }
}

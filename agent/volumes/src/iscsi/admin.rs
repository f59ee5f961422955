//! Logins, logouts and their records, through the host's `iscsiadm`.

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
const SESSION_EXISTS: i32 = 15;
const NO_RECORD: i32 = 21;

const DISCOVERY_AUTH: &str = "discovery.sendtargets.auth";
const SESSION_AUTH: &str = "node.session.auth";

/// Names and values in a record.
type Settings = Vec<(String, String)>;

/// The CHAP settings of a volume. Not `Debug`, so that they cannot be logged.
#[derive(Default)]
pub(super) struct Chap {
    discovery: Settings,
    session: Settings,
}

impl Chap {
    pub(super) fn new(lun: &Lun, secret: &Secret) -> Result<Self, PluginError> {
        let settings = |prefix: &str, is_on: bool| -> Result<Settings, PluginError> {
            if !is_on {
                return Ok(Vec::new());
            }
            let mut settings = vec![(format!("{prefix}.authmethod"), "CHAP".to_owned())];
            for name in ["username", "password", "username_in", "password_in"] {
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

    /// Whether these are its user name and password for sessions.
    pub(super) fn is_session(&self, [username, password]: &[String; 2]) -> bool {
        let has = |name: &str, value: &String| {
            (self.session).contains(&(format!("{SESSION_AUTH}.{name}"), value.clone()))
        };
        has("username", username) && has("password", password)
    }
}

/// The portal group tag of a target, from lines of the form `ADDRESS:PORT,TAG NAME`. Behind NAT no line has the portal.
fn group_tag(listing: &str, portal: SocketAddr, iqn: &str) -> Option<u16> {
    let entries = listing.lines().filter_map(|line| {
        let (listed, name) = line.split_once(' ')?;
        let (address, tag) = listed.rsplit_once(',')?;
        let is_elsewhere = address.parse() != Ok(portal);
        (name.eq_ignore_ascii_case(iqn)).then_some((is_elsewhere, tag.parse::<u16>().ok()?))
    });
    entries.min().map(|(_, tag)| tag)
}

pub(super) struct Admin(Helper);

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
    async fn run(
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
    async fn update(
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

    /// Copies `iscsiInterface` for a volume that has an `initiatorName`. No session may use the copy.
    pub(super) async fn create_interface(&self, lun: &Lun) -> Result<(), PluginError> {
        const INITIATOR: &str = "iface.initiatorname";
        let Some((initiator, base)) = &lun.initiator else {
            return Ok(());
        };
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
        let record = ["-m", "iface", "-I", &lun.interface];
        self.run(lun, &record, &["-o", "new"], &[SESSION_EXISTS])
            .await?;
        self.update(lun, &record, &settings).await
    }

    /// Asks a portal for the target's group tag. Creates no node records, which the host might log in to at boot.
    pub(super) async fn discover(
        &self,
        portal: SocketAddr,
        lun: &Lun,
        chap: &Chap,
    ) -> Result<u16, PluginError> {
        let address = portal.to_string();
        let _portal = super::lock(address.clone()).await?;
        let record = ["-m", "discoverydb", "-t", "sendtargets", "-p", &address];
        let is_new = self.run(lun, &record, &["-o", "show"], &[]).await.is_err();
        let listing = async {
            if is_new {
                self.run(lun, &record, &["-o", "new"], &[]).await?;
            }
            self.update(lun, &record, &chap.discovery).await?;
            let action = ["-I", &lun.interface, "-o", "nonpersistent", "--discover"];
            self.run(lun, &record, &action, &[NO_RECORD]).await
        };
        let listing = listing.await;
        if is_new {
            self.run(lun, &record, &["-o", "delete"], &[NO_RECORD])
                .await?;
        }
        group_tag(&listing?, portal, &lun.iqn).ok_or_else(|| {
            PluginError::Failed(format!(
                "the portal does not offer {} to this node",
                lun.iqn
            ))
        })
    }

    /// Opens a session that scans no LUN by itself, and that the host does not reopen at boot.
    pub(super) async fn log_in(
        &self,
        (portal, tag): (SocketAddr, u16),
        lun: &Lun,
        chap: &Chap,
    ) -> Result<(), PluginError> {
        let portal = format!("{portal},{tag}");
        let record = node_record(lun, &portal);
        self.run(lun, &record, &["-o", "new"], &[]).await?;
        let manual = ["node.startup", "node.session.scan"];
        let manual = manual.map(|name| (name.to_owned(), "manual".to_owned()));
        self.update(lun, &record, &manual).await?;
        self.update(lun, &record, &chap.session).await?;
        self.run(lun, &record, &["--login"], &[SESSION_EXISTS])
            .await?;
        Ok(())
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
fn node_record<'a>(lun: &'a Lun, portal: &'a str) -> [&'a str; 8] {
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

//! What `pintle upgrade` and a machine exchange, as JSON. Neighbouring releases read each other's messages and
//! records, so a change may only add optional fields.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use pintle_proto::admin::{Check, Health, StatusResponse};
use serde::{Deserialize, Serialize};

use super::build::Build;

/// Each can be repeated, and returns a [`Report`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are those of `Record`")]
pub enum Request {
    /// Changes nothing.
    Report,
    /// Stores and checks the binary that follows.
    Stage { sha256: String, bytes: u64 },
    /// Restarts the node from the staged binary.
    Activate { sha256: String, timeout: Duration },
    /// Fails if `Install` would.
    CheckInstall,
    /// Replaces the installed binary with the staged one.
    Install,
    /// Deletes the staged binary, and restarts the node if it runs that.
    Clear,
}

/// The state of a machine.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Report {
    /// The running binary.
    pub(crate) build: Build,
    pub(crate) sha256: String,
    /// It is the staged one.
    pub(crate) is_watched: bool,
    /// Why the machine is not healthy.
    pub(crate) problem: Option<String>,
    pub(crate) record: Option<Record>,
}

impl Report {
    pub(crate) fn phase(&self) -> Option<&Phase> {
        self.record.as_ref().map(|it| &it.phase)
    }
}

/// One machine's upgrade.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) phase: Phase,
    /// The path of the installed binary.
    pub(crate) installed: PathBuf,
    pub(crate) from: Build,
    pub(crate) to: Build,
    /// Of the staged binary.
    pub(crate) sha256: String,
    pub(crate) timeout: Duration,
    /// The checks that failed before the trial, which the upgrade may be meant to fix.
    pub(crate) tolerated: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Phase {
    Staged,
    Trial,
    Healthy,
    Installed,
    Failed(String),
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { from, to, .. } = self;
        match &self.phase {
            Phase::Staged => write!(f, "{to} is staged"),
            Phase::Trial => write!(f, "{to} is starting"),
            Phase::Healthy => write!(f, "upgraded from {from}, not finalized"),
            Phase::Installed => write!(f, "{to} is installed, not finalized"),
            Phase::Failed(reason) => write!(f, "went back to {from} because {to} failed: {reason}"),
        }
    }
}

// A check's `name` is its ID. The previous release judges a trial by these, so they never change.

/// The check that fails while the agent is blocked.
pub const AGENT_CHECK: &str = "agent";
/// Checks that are never tolerated.
const ESSENTIAL: [&str; 4] = [AGENT_CHECK, "api", "store", "session"];
/// Checks that follow the leader and depend on other systems.
const UNRELATED: [&str; 3] = ["backups", "volume backups", "CA rotation"];

fn failed(status: &StatusResponse) -> impl Iterator<Item = &Check> {
    let checks = status.checks.iter();
    checks.filter(|it| it.health() == Health::Failed && !UNRELATED.contains(&it.name.as_str()))
}

/// The failed checks that do not prevent an upgrade.
pub(crate) fn tolerable(status: &StatusResponse) -> Vec<String> {
    let checks = failed(status).filter(|it| !ESSENTIAL.contains(&it.name.as_str()));
    checks.map(|it| it.name.clone()).collect()
}

/// Why a machine with this status is not healthy.
pub(crate) fn problem(status: &StatusResponse, tolerated: &[String]) -> Option<String> {
    match failed(status).find(|it| !tolerated.contains(&it.name)) {
        Some(check) => Some(format!("{}: {}", check.name, check.detail)),
        None => (!status.ready).then(|| "the node is not Ready".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A Ready node whose checks of these IDs have failed.
    fn failing(ids: &[&str]) -> StatusResponse {
        let check = |id: &&str| Check {
            name: (*id).to_owned(),
            health: Health::Failed.into(),
            detail: "blocked".to_owned(),
            ..Check::default()
        };
        StatusResponse {
            checks: ids.iter().map(check).collect(),
            ready: true,
            ..StatusResponse::default()
        }
    }

    #[test]
    fn a_blocked_agent_prevents_an_upgrade() {
        let status = failing(&["dns", "agent"]);
        let problem = problem(&status, &tolerable(&status));
        assert_eq!(problem.as_deref(), Some("agent: blocked"));
    }

    #[test]
    fn a_trial_fails_only_for_a_check_that_is_related_and_did_not_fail_before() {
        let tolerated = tolerable(&failing(&["dns"]));
        let after = failing(&["dns", "backups", "volume backups", "CA rotation"]);
        assert_eq!(problem(&after, &tolerated), None);
        let problem = problem(&failing(&["dns", "components"]), &tolerated);
        assert_eq!(problem.as_deref(), Some("components: blocked"));
    }
}

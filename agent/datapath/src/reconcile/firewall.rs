//! Sends external clients through the host's firewall while it has rules, and keeps the accept rule in its FORWARD chain.
//!
//! A node of an earlier release bypassed the rules by default. Once its upgrade is finalized, it evaluates them for the
//! ports that it serves, and [stores](choice) `bypass` if they would close one.

mod choice;

use std::time::Duration;

use pintle_proto::admin::{Check, Health};
use pintle_supervisor::Supervisor;
use pintle_view::health::check;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use self::choice::Choice;
use super::{Config, Networking};
use crate::iptables::{accept, for_each_tool};
use crate::links::HostFirewall;
use crate::nft::host::{self, RuleMonitor};
use crate::observe::Firewall;
use crate::service::Filtering;

pub use choice::record_new_node;

/// Lets a script finish its changes before Pintle adds its own.
const SETTLE: Duration = Duration::from_millis(250);
/// The rules must stay away so long before they are bypassed, because a reload begins with a flush.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(5);
/// How often an unfinalized upgrade is looked at.
const UPGRADE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval of retries, and of updates to [`Report::closed`].
const REFRESH: Duration = Duration::from_secs(30);
/// Ports that a message names.
const NAMED: usize = 5;

#[derive(Clone, Debug)]
struct Report {
    choice: Choice,
    has_rules: bool,
    /// The first ports that the rules would close, with [`Choice::Kept`].
    closed: Vec<String>,
    /// Why the accept rule or the stored choice is not in place.
    error: Option<String>,
}

impl Report {
    fn read(config: &Config) -> Self {
        Self {
            choice: Choice::read(config),
            has_rules: host::has_rules(),
            closed: Vec::new(),
            error: None,
        }
    }

    /// The mode for the Service data path.
    fn mode(&self) -> HostFirewall {
        match self.choice {
            Choice::Mode(HostFirewall::Auto) if !self.has_rules => HostFirewall::Bypass,
            Choice::Mode(mode) => mode,
            Choice::Plugins | Choice::Undecided | Choice::Kept => HostFirewall::Bypass,
        }
    }

    fn check(&self, filtering: &Filtering) -> Check {
        const BYPASS: &str = "NodePorts, host ports and load balancers bypass the host's rules";
        const ACKNOWLEDGE: &str =
            "filter external clients elsewhere, and set `hostFirewall: bypass`";
        let ok = |detail: &str| (Health::Ok, detail.to_owned(), "");
        let degraded = |cause: &str, hint| (Health::Degraded, format!("{BYPASS}{cause}"), hint);
        let (mut health, mut detail, hint) = match (self.choice, filtering) {
            (_, Filtering::On) => ok(
                "new connections to NodePorts, host ports and load balancers pass the host's rules in the prerouting and forward hooks, but not in input, where fail2ban and ufw ban by default",
            ),
            (Choice::Mode(HostFirewall::Bypass), _) => {
                ok(&format!("{BYPASS}, as `hostFirewall` says"))
            }
            (Choice::Kept, _) => {
                let cause = match &self.closed[..] {
                    [] => "no port depends on that now".to_owned(),
                    closed => format!("otherwise {}", closed.join(", and ")),
                };
                degraded(
                    &format!(", because the upgrade has kept `hostFirewall: bypass`; {cause}"),
                    "allow the intended clients in the host's rules and set `hostFirewall: auto`, or set `hostFirewall: bypass`",
                )
            }
            (Choice::Plugins, _) if !self.has_rules => ok(
                "the host has no rules for forwarded packets; with `podNetwork: cni`, Services would bypass them",
            ),
            (Choice::Mode(HostFirewall::Auto) | Choice::Undecided, _) if !self.has_rules => {
                ok("the host has no rules for forwarded packets, so Services bypass netfilter")
            }
            (Choice::Plugins, _) => degraded(" with `podNetwork: cni`", ACKNOWLEDGE),
            (Choice::Undecided, _) => degraded(" until the upgrade is finalized", ""),
            (_, Filtering::Unsupported(cause)) => degraded(&format!(": {cause}"), ACKNOWLEDGE),
            (_, Filtering::Off) => degraded(" until the Services are synced", ""),
        };
        if let Some(error) = &self.error {
            (health, detail) = (Health::Degraded, format!("{error}; {detail}"));
        }
        check("node", "host firewall", health, detail, hint)
    }
}

/// The mode with which the Service data path starts.
pub fn initial_mode(config: &Config) -> HostFirewall {
    Report::read(config).mode()
}

/// See the module's description. Cheap to clone.
#[derive(Clone)]
pub(super) struct HostRules {
    net: Networking,
    report: watch::Sender<Report>,
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work)
        .await
        .map_err(tokio::task::JoinError::try_into_panic)
    {
        Ok(done) => done,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down.
        Err(Err(_)) => std::future::pending().await,
    }
}

impl HostRules {
    pub(super) fn new(net: &Networking) -> Self {
        Self {
            net: net.clone(),
            report: watch::Sender::new(Report::read(&net.config)),
        }
    }

    pub(super) fn start(&self, supervisor: &Supervisor) {
        let component = supervisor.component("node/firewall");
        component.restart_with(self.clone(), |rules| async move {
            let changed = Notify::new();
            tokio::join!(rules.follow(&changed), rules.maintain(&changed));
        });
    }

    pub(super) fn check(&self) -> Check {
        let filtering = self.net.services.status().borrow().filtering.clone();
        self.report.borrow().check(&filtering)
    }

    fn update(&self, change: impl FnOnce(&mut Report)) {
        self.report.send_modify(change);
        let mode = self.report.borrow().mode();
        self.net.services.set_firewall(mode);
    }

    /// Runs no program, so that nothing delays the host's first rule.
    async fn follow(&self, changed: &Notify) {
        let mut monitor = RuleMonitor::open();
        loop {
            let has_rules = blocking(host::has_rules).await;
            changed.notify_one();
            let are_gone = !has_rules && self.report.borrow().has_rules;
            if are_gone && timeout(RELOAD_TIMEOUT, monitor.changed()).await.is_ok() {
                continue;
            }
            self.update(|it| it.has_rules = has_rules);
            if has_rules {
                sleep(SETTLE).await;
            }
            monitor.changed().await;
        }
    }

    async fn maintain(&self, changed: &Notify) {
        // The previous release would not remove the accept rule, and may be upgraded again with another setting.
        while self.net.config.rollback.is_possible() {
            sleep(UPGRADE_INTERVAL).await;
        }
        loop {
            let error = self.reconcile().await.err();
            let is_due = error.is_some() || self.report.borrow().choice == Choice::Kept;
            self.update(|it| it.error = error);
            tokio::select! {
                () = changed.notified() => sleep(SETTLE).await,
                () = sleep(REFRESH), if is_due => {}
            }
        }
    }

    async fn reconcile(&self) -> Result<(), String> {
        let (config, choice) = (self.net.config.clone(), self.report.borrow().choice);
        let placed = blocking(move || place_accept_rules(&config, choice)).await;
        let closed = match choice {
            Choice::Undecided | Choice::Kept => self.closed_ports().await,
            Choice::Mode(_) | Choice::Plugins => Vec::new(),
        };
        let choice = match choice {
            Choice::Undecided if closed.is_empty() => Choice::Mode(HostFirewall::Auto),
            Choice::Undecided => Choice::Kept,
            decided => decided,
        };
        let directory = self.net.config.agent_dir.clone();
        let stored = blocking(move || choice.store(&directory)).await;
        stored.map_err(|error| format!("failed to store the choice of `hostFirewall`: {error}"))?;
        self.update(|it| (it.choice, it.closed) = (choice, closed));
        placed.map_err(|error| {
            format!("failed to update the accept rule of the FORWARD chain: {error}")
        })
    }

    /// Waits for the pod network too, since the pods may still have the programs of the previous release.
    async fn closed_ports(&self) -> Vec<String> {
        let net = &self.net;
        let ports = loop {
            if net.slot.get().is_some()
                && let Some(ports) = net.services.exposed_ports().await
            {
                break ports;
            }
            sleep(SETTLE).await;
        };
        let (uplink, config) = (net.services.uplink().borrow().clone(), net.config.clone());
        let evaluate = move || {
            let uplink = uplink.filter(|_| host::has_rules())?;
            let firewall = Firewall::read(config.cluster_cidr.iter().collect());
            let closed = firewall.closed_ports(&ports, &uplink, &config.instance_id);
            Some(closed.take(NAMED).collect::<Vec<_>>())
        };
        blocking(evaluate).await.unwrap_or_default()
    }
}

/// While the node bypasses the rules no packet has the mark, and the rule shows what `auto` would let through.
fn place_accept_rules(config: &Config, choice: Choice) -> std::io::Result<()> {
    match choice {
        Choice::Mode(HostFirewall::Bypass | HostFirewall::Enforce) | Choice::Plugins => {
            host::remove_accept_rules(&config.instance_id)
        }
        Choice::Mode(HostFirewall::Auto) | Choice::Undecided | Choice::Kept => {
            for_each_tool(|tool| {
                if tool.is_ipv6 && !config.is_dual_stack() {
                    return Ok(());
                }
                accept::install(tool, &config.instance_id)
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_check_is_degraded_while_rules_are_bypassed_unasked() {
        use HostFirewall::{Auto, Bypass};
        let unsupported = Filtering::Unsupported("no nft_numgen".to_owned());
        for (choice, has_rules, filtering, health, says) in [
            (
                Choice::Mode(Auto),
                false,
                Filtering::Off,
                Health::Ok,
                "has no rules",
            ),
            (
                Choice::Mode(Auto),
                true,
                Filtering::On,
                Health::Ok,
                "pass the host's rules",
            ),
            (
                Choice::Mode(Auto),
                true,
                Filtering::Off,
                Health::Degraded,
                "until the Services",
            ),
            (
                Choice::Mode(Auto),
                true,
                unsupported,
                Health::Degraded,
                "no nft_numgen",
            ),
            (
                Choice::Mode(Bypass),
                true,
                Filtering::Off,
                Health::Ok,
                "bypass the host's rules",
            ),
            (
                Choice::Plugins,
                false,
                Filtering::Off,
                Health::Ok,
                "podNetwork: cni",
            ),
            (
                Choice::Plugins,
                true,
                Filtering::Off,
                Health::Degraded,
                "podNetwork: cni",
            ),
            (
                Choice::Undecided,
                true,
                Filtering::Off,
                Health::Degraded,
                "finalized",
            ),
            (
                Choice::Kept,
                false,
                Filtering::Off,
                Health::Degraded,
                "no port depends",
            ),
        ] {
            let report = Report {
                choice,
                has_rules,
                closed: Vec::new(),
                error: None,
            };
            let check = report.check(&filtering);
            assert!(
                check.health() == health && check.detail.contains(says),
                "{check:?}"
            );
            assert_eq!(
                report.mode() == Auto,
                choice == Choice::Mode(Auto) && has_rules
            );
        }
    }
}

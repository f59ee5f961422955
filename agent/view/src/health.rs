//! The health of the node's subsystems, and the rest of what the heartbeat reports.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pintle_proto::admin::{self, Check};
use pintle_util::sort::CollectTree as _;
use tokio::sync::watch;
use tokio::time::Instant;

/// How long a subsystem may be [`State::Restarting`] before the node is NotReady.
const RESTART_GRACE: Duration = Duration::from_secs(30);

/// A part of the node that reports its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subsystem {
    /// The pod manager, or the CRI server of a node without a cluster.
    Runtime,
    /// The pod network.
    Network,
    /// The BPF maps of Services.
    DataPath,
    /// The DNS server.
    Dns,
    /// Fails once the Node was deleted.
    Registration,
    /// Fails while the `podCIDRs` of nodes conflict.
    PodCidrs,
    /// The addresses that NetworkPolicy treats as the node's.
    PolicyAddresses,
    /// The watch on the host's links.
    Interfaces,
    /// The WireGuard key files.
    WireGuard,
    /// The public WireGuard key on the Node.
    WireGuardPublication,
    /// Fails while a full BPF map keeps entries out.
    Maps,
    /// Fails while a connection map is nearly full.
    MapPressure,
    /// The elections of LoadBalancer addresses.
    Announcements,
    /// The BGP speaker.
    Bgp,
}

impl Subsystem {
    /// Those that a Ready node needs, with their names in Node conditions and `pintle status`. The previous release judges
    /// an upgrade by these names.
    pub const REQUIRED: [(Self, &str); 4] = [
        (Self::Runtime, "runtime"),
        (Self::Network, "network"),
        (Self::DataPath, "data path"),
        (Self::Dns, "dns"),
    ];
}

/// The state of a [`Subsystem`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// It works.
    Ok,
    /// It worked until its component ended at this time. What it has set up in the kernel keeps working.
    Restarting(Instant),
    /// It does not work, for this reason.
    Failed(String),
}

/// No problem is [`State::Ok`].
impl From<Option<String>> for State {
    fn from(problem: Option<String>) -> Self {
        problem.map_or(Self::Ok, Self::Failed)
    }
}

/// One line of `pintle status`.
pub fn check(
    component: &str,
    name: &str,
    health: admin::Health,
    detail: String,
    hint: &str,
) -> Check {
    Check {
        component: component.to_owned(),
        name: name.to_owned(),
        health: health.into(),
        detail,
        hint: hint.to_owned(),
    }
}

/// A resource in the Node's status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Count {
    /// All devices.
    pub capacity: usize,
    /// The healthy ones.
    pub allocatable: usize,
}

/// The node's pressure conditions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pressure {
    /// `MemoryPressure`.
    pub memory: bool,
    /// `DiskPressure`.
    pub disk: bool,
    /// `PIDPressure`.
    pub pids: bool,
}

impl Pressure {
    /// The types of the conditions that hold.
    pub fn conditions(self) -> Vec<&'static str> {
        let all = [
            ("MemoryPressure", self.memory),
            ("DiskPressure", self.disk),
            ("PIDPressure", self.pids),
        ];
        let holding = all.into_iter().filter(|(_, holds)| *holds);
        holding.map(|(name, _)| name).collect()
    }
}

/// The state of the node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HealthReport {
    /// One that has not started yet is missing.
    pub subsystems: BTreeMap<Subsystem, State>,
    /// The control plane knows the node and heard that it is Ready.
    pub announced: bool,
    /// The pressure conditions.
    pub pressure: Pressure,
    /// The machine is shutting down.
    pub is_shutting_down: bool,
    /// For `status.volumesInUse`; `None` until the volume manager knows, which keeps the stored list.
    pub volumes_in_use: Option<BTreeSet<String>>,
    /// Those of them that the server has stored, and that no status in flight omits.
    pub volumes_reported: BTreeSet<String>,
    /// Whether the server's list has any entry.
    pub has_stored_volumes: bool,
    /// The resources of device plugins.
    pub devices: BTreeMap<String, Count>,
}

impl HealthReport {
    /// What keeps the node from being Ready.
    pub fn problems(&self) -> Vec<String> {
        Subsystem::REQUIRED
            .iter()
            .filter_map(|(subsystem, name)| match self.subsystems.get(subsystem) {
                None => Some(format!("{name} is not ready yet")),
                Some(State::Restarting(since)) if since.elapsed() >= RESTART_GRACE => {
                    Some(format!("{name} is restarting"))
                }
                Some(State::Ok | State::Restarting(_)) => None,
                Some(State::Failed(problem)) => Some(format!("{name}: {problem}")),
            })
            .chain(
                self.is_shutting_down
                    .then(|| "node is shutting down".to_owned()),
            )
            .collect()
    }

    /// Whether pods can be connected.
    pub fn has_network(&self) -> bool {
        let state = self.subsystems.get(&Subsystem::Network);
        matches!(state, Some(State::Ok | State::Restarting(_)))
    }

    /// Why a subsystem has failed, if it has.
    pub fn problem(&self, subsystem: Subsystem) -> Option<String> {
        match self.subsystems.get(&subsystem)? {
            State::Failed(problem) => Some(problem.clone()),
            State::Ok | State::Restarting(_) => None,
        }
    }

    /// The check of a subsystem, which is not ok while that restarts.
    pub fn qualify(&self, subsystem: Subsystem, mut check: Check) -> Check {
        let is_restarting = matches!(self.subsystems.get(&subsystem), Some(State::Restarting(_)));
        if is_restarting && check.health() == admin::Health::Ok {
            check.set_health(admin::Health::Degraded);
            "restarting".clone_into(&mut check.detail);
        }
        check
    }
}

/// The report, shared. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Health(watch::Sender<HealthReport>);

/// Held by the component behind a subsystem. Dropping it turns [`State::Ok`] into [`State::Restarting`].
#[derive(Debug)]
#[must_use = "the subsystem counts as restarting once this is dropped"]
pub struct Running(Health, Subsystem);

impl Drop for Running {
    fn drop(&mut self) {
        let Self(Health(report), subsystem) = self;
        report.send_modify(|report| {
            if let Some(state @ State::Ok) = report.subsystems.get_mut(subsystem) {
                *state = State::Restarting(Instant::now());
            }
        });
    }
}

impl Health {
    /// Sets the state of a subsystem.
    pub fn set(&self, subsystem: Subsystem, state: State) {
        self.0.send_if_modified(|report| {
            report.subsystems.insert(subsystem, state.clone()) != Some(state)
        });
    }

    /// Sets [`State::Failed`].
    pub fn fail(&self, subsystem: Subsystem, problem: String) {
        self.set(subsystem, State::Failed(problem));
    }

    /// Ties a subsystem to the current run of its component.
    pub fn running(&self, subsystem: Subsystem) -> Running {
        Running(self.clone(), subsystem)
    }

    /// Notes whether the control plane shows the node as Ready.
    pub fn announce(&self, ready: bool) {
        self.0.send_if_modified(|report| {
            let changed = report.announced != ready;
            report.announced = ready;
            changed
        });
    }

    /// Notes the pressure conditions; true if they changed.
    pub fn set_pressure(&self, pressure: Pressure) -> bool {
        self.0.send_if_modified(|report| {
            std::mem::replace(&mut report.pressure, pressure) != pressure
        })
    }

    /// Sets the resources of device plugins.
    pub fn set_devices(&self, devices: BTreeMap<String, Count>) {
        self.0.send_if_modified(|report| {
            std::mem::replace(&mut report.devices, devices) != report.devices
        });
    }

    /// Notes that the machine is shutting down.
    pub fn set_shutting_down(&self) {
        self.0.send_modify(|report| report.is_shutting_down = true);
    }

    /// Sets the unique names of the attachable volumes that are mounted or about to be. The heartbeat sends a change at
    /// once; see [`Self::is_volume_reported`].
    pub fn set_volumes_in_use(&self, names: BTreeSet<String>) {
        self.0.send_if_modified(|report| {
            let changed = report.volumes_in_use.as_ref() != Some(&names);
            report.volumes_reported.retain(|name| names.contains(name));
            report.volumes_in_use = Some(names);
            changed
        });
    }

    /// Notes the `volumesInUse` that the server has stored.
    pub fn set_volumes_reported(&self, stored: &[String]) {
        self.0.send_if_modified(|report| {
            let in_use = report.volumes_in_use.as_ref();
            let valid = stored
                .iter()
                .filter(|name| in_use.is_some_and(|all| all.contains(*name)));
            let now: (BTreeSet<String>, bool) = (valid.cloned().collect_tree(), !stored.is_empty());
            let changed = report.volumes_reported != now.0 || report.has_stored_volumes != now.1;
            (report.volumes_reported, report.has_stored_volumes) = now;
            changed
        });
    }

    /// Whether the attach/detach controller knows that the volume must stay attached.
    pub fn is_volume_reported(&self, name: &str) -> bool {
        self.0.borrow().volumes_reported.contains(name)
    }

    /// The report now, and when it changes.
    pub fn watch(&self) -> watch::Receiver<HealthReport> {
        self.0.subscribe()
    }

    /// The report now.
    pub fn now(&self) -> HealthReport {
        self.0.borrow().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_restart_shows_in_the_check_at_once_and_in_readiness_if_it_lasts() {
        let health = Health::default();
        assert_eq!(health.now().problems()[2], "data path is not ready yet");
        for (subsystem, _) in Subsystem::REQUIRED {
            health.set(subsystem, State::Ok);
        }
        let shown = || {
            let ok = check("node", "network", admin::Health::Ok, String::new(), "");
            health.now().qualify(Subsystem::Network, ok).health()
        };
        let running = health.running(Subsystem::Network);
        assert_eq!(shown(), admin::Health::Ok);
        drop(running);
        assert_eq!(shown(), admin::Health::Degraded);
        assert!(health.now().has_network() && health.now().problems().is_empty());
        tokio::time::sleep(RESTART_GRACE).await;
        drop(health.running(Subsystem::Network));
        assert_eq!(health.now().problems(), ["network is restarting"]);

        health.fail(Subsystem::Network, "no route".to_owned());
        drop(health.running(Subsystem::Network));
        assert_eq!(health.now().problems(), ["network: no route"]);
        assert!(!health.now().has_network());
    }
}

//! Whether the rooms a Ready node needs are up.
//!
//! Changed by the tasks that build and watch those rooms; watched by the heartbeat and by
//! whoever waits for the node.

use std::collections::{BTreeMap, BTreeSet};

use tokio::sync::watch;

/// The rooms.
pub const ROOMS: [&str; 4] = ["runtime", "network", "data path", "dns"];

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

/// State of the rooms.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HealthReport {
    /// What is wrong, by room; a room that is fine has an empty text, one that is not built yet
    /// has none.
    pub rooms: BTreeMap<&'static str, String>,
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
        ROOMS
            .iter()
            .filter_map(|room| match self.rooms.get(room) {
                None => Some(format!("{room} is not ready yet")),
                Some(words) if words.is_empty() => None,
                Some(words) => Some(format!("{room}: {words}")),
            })
            .chain(
                self.is_shutting_down
                    .then(|| "node is shutting down".to_owned()),
            )
            .collect()
    }

    /// Whether pods can be connected.
    pub fn has_network(&self) -> bool {
        self.rooms.get("network").is_some_and(String::is_empty)
    }
}

/// The report, shared. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Health(watch::Sender<HealthReport>);

impl Health {
    /// Notes how a room is; an empty text means well.
    pub fn set(&self, room: &'static str, problem: String) {
        self.0.send_if_modified(|report| {
            let changed = report.rooms.get(room) != Some(&problem);
            report.rooms.insert(room, problem);
            changed
        });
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
            let now: (BTreeSet<String>, bool) = (valid.cloned().collect(), !stored.is_empty());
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

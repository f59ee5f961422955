//! Lets people see the data path of this node.
//!
//! Watches what the BPF programs drop and what their maps have no room for. Hands drops and connections to those who
//! follow them, and makes Events. Who reacts next: `pintle net`, `pintle status` and `kubectl`.

use std::error::Error;
use std::path::PathBuf;

use pintle_ebpf_abi::map;
use pintle_ebpf_abi::tiers::VARIANTS;
use pintle_proto::admin::{Check, Drop, Health as CheckHealth};
use pintle_supervisor::Supervisor;
use pintle_view::health::{self, Subsystem};
use pintle_view::{Clock, View};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{mpsc, watch};

use super::tables::{self, MAP_FULL};
use crate::network::Network;
use crate::observe::denials::Denials;
use crate::observe::flows::FlowReader;
use crate::observe::names::FreshNames;
use crate::observe::{Drops, Flows, LiveMaps, MapUsage, Names};
use crate::service::tables::CONNECTIONS;
use crate::service::{ServiceHandle, ServiceStatus};

/// Drops that may wait for who follows them.
const WAITING: usize = 64;

/// The handles of the tasks that observe the data path. Cheap to clone.
#[derive(Clone)]
pub struct Observer {
    /// Holds the pinned maps.
    pub bpffs_dir: PathBuf,
    /// For names and Events.
    pub view: View,
    /// The dropped packets.
    pub drops: Drops,
    /// The connections.
    pub flows: Flows,
}

impl Observer {
    /// Reports drops, full maps and, by `flows`, connections, and keeps the tables.
    pub(super) fn start(
        &self,
        service: &ServiceHandle,
        flows: FlowReader,
        supervisor: &Supervisor,
    ) {
        let component = supervisor.component("node/drops");
        component.restart_with(self.clone(), |it| async move { it.read_drops().await });
        let component = supervisor.component("node/flows");
        component.restart_with((flows, self.bpffs_dir.clone()), |state| async move {
            state.0.run(&state.1, &Clock::system()).await
        });
        let state = (self.clone(), service.status());
        let component = supervisor.component("node/map-usage");
        component.restart_with(state, |mut state| async move {
            let (this, status) = &mut *state;
            let _running = this.view.health.running(Subsystem::Maps);
            this.report_full(status).await;
        });
        let (bpffs_dir, view) = (self.bpffs_dir.clone(), self.view.clone());
        tables::start(bpffs_dir, view, supervisor);
    }

    async fn read_drops(&self) -> Result<(), Box<dyn Error + Send + Sync>> {
        let (maps, clock) = (LiveMaps::open(&self.bpffs_dir)?, Clock::system());
        let denials = Denials::new(self.view.state.clone(), self.view.events.clone());
        Ok(self.drops.clone().run(&maps, denials, &clock).await?)
    }

    async fn report_full(&self, status: &mut watch::Receiver<ServiceStatus>) {
        status.mark_changed();
        while status.changed().await.is_ok() {
            let shortage = status.borrow_and_update().shortage.clone();
            self.view
                .health
                .set(Subsystem::Maps, shortage.clone().into());
            if let Some(shortage) = shortage {
                self.view.warn(MAP_FULL, shortage);
            }
        }
    }

    /// The latest drops, the oldest first; with `follow` also the later ones, until the receiver is dropped.
    pub fn drops(&self, follow: bool) -> mpsc::Receiver<Drop> {
        let (send, receive) = mpsc::channel(WAITING);
        let (newest, mut news) = self.drops.follow();
        let state = self.view.state.clone();
        tokio::spawn(async move {
            let names = Names::of(&state);
            for seen in newest {
                if send.send(seen.describe(&names)).await.is_err() {
                    return;
                }
            }
            if !follow {
                return;
            }
            let mut names = FreshNames::new(state);
            loop {
                let seen = tokio::select! {
                    seen = news.recv() => seen,
                    () = send.closed() => return,
                };
                match seen {
                    Ok(seen) => {
                        if send.send(seen.describe(names.at(seen.at))).await.is_err() {
                            return;
                        }
                    }
                    // Of a flood some are enough.
                    Err(RecvError::Lagged(_)) => {}
                    Err(RecvError::Closed) => return,
                }
            }
        });
        receive
    }

    /// What this kernel gives the data path, and how full the maps are.
    pub(super) fn checks(&self, network: Option<&Network>) -> Vec<Check> {
        let check = |name: &str, level: CheckHealth, detail: String, hint: &str| {
            health::check("data path", name, level, detail, hint)
        };
        let mut checks = crate::fitness::features(network.and_then(Network::has_netkit));
        let report = self.view.health.now();
        for (subsystem, name) in [
            (Subsystem::PodCidrs, "pod CIDRs"),
            (Subsystem::PolicyAddresses, "policy addresses"),
            (Subsystem::MapPressure, "room"),
        ] {
            let degraded = |detail| check(name, CheckHealth::Degraded, detail, "");
            checks.extend(report.problem(subsystem).map(degraded));
        }
        let usage = LiveMaps::open(&self.bpffs_dir).and_then(|maps| maps.usage());
        let usage = usage.unwrap_or_default();
        if report.problem(Subsystem::MapPressure).is_none()
            && let Some(table) = usage.iter().find(|it| it.map == CONNECTIONS)
        {
            // Each direction has an entry.
            let (used, limit) = (table.entries.div_ceil(2), table.capacity / 2);
            let detail = format!("{used} of at most {limit} connections");
            checks.push(check("connection table", CheckHealth::Ok, detail, ""));
        }
        if let Some(detail) = crowded_policy_map(&usage) {
            let hint = "raise `dataPathMemory` and restart Pintle, which keeps open connections";
            checks.push(check("policy maps", CheckHealth::Degraded, detail, hint));
        }
        if let Some(shortage) = report.problem(Subsystem::Maps) {
            checks.push(check("maps", CheckHealth::Degraded, shortage, ""));
            return checks;
        }
        let limited = usage.iter().filter(|it| !it.evicts);
        let fullest =
            limited.max_by_key(|it| it.entries.saturating_mul(1_000) / it.capacity.max(1));
        if let Some(usage) = fullest {
            let detail = format!(
                "highest usage: {}, {} of {} entries",
                usage.map, usage.entries, usage.capacity
            );
            checks.push(check("maps", CheckHealth::Ok, detail, ""));
        }
        checks
    }
}

/// An edit writes the new rules before it removes the old ones, so half of a map is all that is safe to use.
fn crowded_policy_map(usage: &[MapUsage]) -> Option<String> {
    let names = [map::REMOTES, map::REMOTES_6, map::PORTS, VARIANTS];
    let mut own = usage
        .iter()
        .filter(|usage| names.contains(&usage.map.as_str()));
    let MapUsage {
        map,
        entries,
        capacity,
        ..
    } = own.find(|usage| usage.entries > usage.capacity / 2)?;
    Some(format!(
        "network policies use {entries} of the {capacity} entries of {map}; above half, an edit can briefly deny allowed traffic"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_policy_map_is_reported_once_it_is_half_full() {
        let crowded = |map: &str, entries| {
            let map = map.to_owned();
            crowded_policy_map(&[MapUsage {
                map,
                entries,
                capacity: 100,
                evicts: false,
            }])
        };
        assert_eq!(crowded(map::REMOTES, 50), None);
        assert_eq!(crowded(map::OPEN, 100), None);
        assert!(
            crowded(map::REMOTES, 51)
                .unwrap()
                .contains("51 of the 100 entries of REMOTES")
        );
    }
}

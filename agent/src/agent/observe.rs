//! Lets people see the data path of this node.
//!
//! Watches what the BPF programs drop and what their maps have no room for. Hands drops and connections to those who
//! follow them, and makes Events. Who reacts next: `pintle net`, `pintle status` and `kubectl`.

use std::path::PathBuf;

use pintle_datapath::network::Network;
use pintle_datapath::observe::crowding::{self, Crowded};
use pintle_datapath::observe::denials::Denials;
use pintle_datapath::observe::flows::FlowReader;
use pintle_datapath::observe::names::FreshNames;
use pintle_datapath::observe::{Drops, Flows, LiveMaps, Names};
use pintle_datapath::service::{ServiceHandle, has_tcx, probe_ending};
use pintle_proto::admin::{Check, Drop, Health as CheckHealth};
use pintle_util::error::chain;
use pintle_view::Clock;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_blocking;

use super::View;
use crate::stats::MetricsError;
use crate::supervisor::{Kind, Supervisor, follow};

/// Drops that may wait for who follows them.
const WAITING: usize = 64;
/// Parts of the node's health that keep it from nothing.
const MAPS: &str = "data path maps";
const CROWDED: &str = "crowded data path maps";
/// Of the Events of both.
const MAP_FULL: &str = "DataPathMapFull";

/// The handles of the tasks that observe the data path. Cheap to clone.
#[derive(Clone)]
pub(super) struct Observer {
    pub(super) bpffs_dir: PathBuf,
    pub(super) view: View,
    pub(super) drops: Drops,
    pub(super) flows: Flows,
}

impl Observer {
    /// Tells of drops, of full maps and, by `flows`, of connections. The node works without that.
    pub(super) fn start(
        &self,
        service: &ServiceHandle,
        flows: FlowReader,
        supervisor: &Supervisor,
    ) {
        let (view, dir, drops) = (
            self.view.clone(),
            self.bpffs_dir.clone(),
            self.drops.clone(),
        );
        supervisor.spawn_cancellable("drops", Kind::Work, async move {
            let maps = match LiveMaps::open(&dir) {
                Ok(maps) => maps,
                Err(error) => {
                    tracing::warn!("drop events are unavailable: {}", chain(&error));
                    return;
                }
            };
            let denials = Denials::new(view.state, view.events);
            if let Err(error) = drops.run(&maps, denials, &Clock::system()).await {
                tracing::warn!("drop events are unavailable: {}", chain(&error));
            }
        });
        let dir = self.bpffs_dir.clone();
        supervisor.spawn_cancellable("flows", Kind::Work, async move {
            if let Err(error) = flows.run(&dir, &Clock::system()).await {
                let error = chain(&error);
                tracing::warn!("connection events are unavailable: {error}");
            }
        });
        let (view, mut status) = (self.view.clone(), service.status());
        supervisor.spawn_cancellable("full maps", Kind::Work, async move {
            follow(&mut status, |status| {
                let shortage = status.shortage.clone();
                view.health.set(MAPS, shortage.clone().unwrap_or_default());
                if let Some(shortage) = shortage {
                    view.warn(MAP_FULL, shortage);
                }
            })
            .await;
        });
        let crowded = tell_of_crowded(self.view.clone(), self.bpffs_dir.clone());
        supervisor.spawn_cancellable("crowded maps", Kind::Work, crowded);
    }

    pub(super) fn drops(&self, follow: bool) -> mpsc::Receiver<Drop> {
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
        let check = |name: &str, health: CheckHealth, detail: String, hint: &str| Check {
            component: "data path".to_owned(),
            name: name.to_owned(),
            health: health.into(),
            detail,
            hint: hint.to_owned(),
        };
        let packets = if has_tcx() {
            "programs attached via TCX, alongside any third-party programs"
        } else {
            "programs attached via clsact filters; TCX requires Linux 6.6"
        };
        let mut checks = vec![check("packets", CheckHealth::Ok, packets.to_owned(), "")];
        if let Some(has_netkit) = network.and_then(Network::has_netkit) {
            let pods = if has_netkit {
                "new pods are connected by netkit"
            } else {
                "new pods are connected by veth; netkit requires Linux 6.10 with CONFIG_NETKIT"
            };
            checks.push(check("pods", CheckHealth::Ok, pods.to_owned(), ""));
        }
        checks.push(match probe_ending() {
            Ok(()) => {
                let detail = "aborted when their backend is lost".to_owned();
                check("connections", CheckHealth::Ok, detail, "")
            }
            Err(error) => check(
                "connections",
                CheckHealth::Degraded,
                format!("hang until the TCP timeout when their backend is lost: {error}"),
                "use a kernel with CONFIG_INET_DIAG_DESTROY",
            ),
        });
        let jit = std::fs::read_to_string("/proc/sys/net/core/bpf_jit_enable");
        if jit.is_ok_and(|jit| jit.trim() == "0") {
            checks.push(check(
                "compiler",
                CheckHealth::Degraded,
                "the JIT is disabled, so BPF programs run slowly".to_owned(),
                "sysctl -w net.core.bpf_jit_enable=1",
            ));
        }
        let report = self.view.health.now();
        let words = |part: &str| report.rooms.get(part).filter(|words| !words.is_empty());
        for part in [super::network::POD_CIDRS, super::network::OWN_ADDRESSES] {
            let degraded = |detail| check(part, CheckHealth::Degraded, detail, "");
            checks.extend(words(part).cloned().map(degraded));
        }
        if let Some(crowded) = words(CROWDED) {
            let detail = crowded.clone();
            checks.push(check("room", CheckHealth::Degraded, detail, ""));
        }
        if let Some(shortage) = words(MAPS) {
            checks.push(check("maps", CheckHealth::Degraded, shortage.clone(), ""));
            return checks;
        }
        let usage = LiveMaps::open(&self.bpffs_dir).and_then(|maps| maps.usage());
        let fullest = usage.ok().and_then(|usage| {
            let fullness = |usage: &pintle_datapath::observe::maps::MapUsage| {
                usage.entries.saturating_mul(1_000) / usage.capacity.max(1)
            };
            usage.into_iter().max_by_key(fullness)
        });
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

/// Events of NetworkPolicies that are not enforced in full, as when a map is full.
pub(super) fn tell_of_policies(
    view: View,
    mut problems: watch::Receiver<Option<String>>,
    tasks: &Supervisor,
) {
    tasks.spawn_cancellable("policy problems", Kind::Work, async move {
        let tell = follow(&mut problems, |problem| {
            if let Some(problem) = problem {
                let message = format!("NetworkPolicies are not fully enforced: {problem}");
                view.warn("NetworkPolicyNotEnforced", message);
            }
        });
        tell.await;
    });
}

/// Events of maps that connections leave hardly any room: they refuse nothing, so nobody hears of it.
async fn tell_of_crowded(view: View, bpffs_dir: PathBuf) {
    let mut crowded = Crowded::default();
    loop {
        tokio::time::sleep(crowding::INTERVAL).await;
        let dir = bpffs_dir.clone();
        let read =
            async { Ok::<_, MetricsError>(spawn_blocking(move || crowding::read(&dir)).await??) };
        let maps = match read.await {
            Ok(maps) => maps,
            Err(error) => {
                let error = chain(&error);
                tracing::warn!("failed to read connection map usage: {error}");
                continue;
            }
        };
        for news in crowded.note(&maps) {
            view.warn(MAP_FULL, news);
        }
        view.health.set(CROWDED, crowded.words());
    }
}

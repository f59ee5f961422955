//! The latest result for each path, as a check of `pintle status` and as metrics.

use std::collections::BTreeMap;
use std::sync::Arc;

use ipnet::IpNet;
use parking_lot::Mutex;
use pintle_progress::Reachability;
use pintle_proto::admin::{Check, Health};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::{Path, Transport};

/// The problems that the check names.
const NAMED: usize = 5;
const UNREACHABLE_HINT: &str = "if Pintle runs on that node, allow UDP 8472 (with WireGuard, 8473) between the nodes, and ICMP echo from them and from the pod CIDR; then run `pintle net check`";
const MTU_HINT: &str = "pod traffic uses the measured size, but the hosts' own does not; correct the MTU of the nodes' interfaces or of the network between them";

#[derive(Clone, Debug)]
pub(crate) struct PathStatus {
    pub(crate) path: Path,
    /// `None` before the first result, and while a failure is being confirmed.
    pub(crate) is_up: Option<bool>,
    pub(crate) is_mtu_measured: bool,
    pub(crate) problem: Option<String>,
}

/// Shared with the [`Prober`](super::Prober). Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct PathReport {
    paths: Arc<Mutex<BTreeMap<IpNet, PathStatus>>>,
    pub(crate) reachability: Reachability,
}

impl PathReport {
    /// The server in this process may share `reachability`.
    pub fn new(reachability: Reachability) -> Self {
        Self {
            paths: Arc::default(),
            reachability,
        }
    }

    pub(super) fn remove(&self, pods: IpNet) {
        self.paths.lock().remove(&pods);
    }

    pub(super) fn clear(&self) {
        self.paths.lock().clear();
    }

    pub(super) fn set(&self, status: PathStatus) {
        self.paths.lock().insert(status.path.pods, status);
    }

    pub(crate) fn all(&self) -> Vec<PathStatus> {
        self.paths.lock().values().cloned().collect()
    }

    /// `None` until a path has a result. At worst degraded, because the fault may be the other machine's.
    pub fn check(&self) -> Option<Check> {
        let all = self.all();
        let mut problems: Vec<String> = all.iter().filter_map(|it| it.problem.clone()).collect();
        if problems.len() > NAMED {
            let more = problems.split_off(NAMED).len();
            problems.push(format!("and {more} more"));
        }
        let (health, detail, hint) = if problems.is_empty() {
            (Health::Ok, summary(&all), "")
        } else if all.iter().any(|it| it.is_up == Some(false)) {
            (Health::Degraded, problems.join("; "), UNREACHABLE_HINT)
        } else {
            (Health::Degraded, problems.join("; "), MTU_HINT)
        };
        let is_unknown = problems.is_empty() && all.iter().all(|it| it.is_up.is_none());
        (!is_unknown).then(|| Check {
            component: "data path".to_owned(),
            name: "paths".to_owned(),
            health: health.into(),
            detail,
            hint: hint.to_owned(),
        })
    }

    /// Adds the series `pintle_net_path_*` and `pintle_net_peer_unreachable`.
    pub fn register(&self, registry: &mut Registry) {
        let unreachable = Family::<[(&str, String); 1], Gauge>::default();
        for node in self.reachability.unreachable().nodes() {
            unreachable
                .get_or_create(&[("peer", node.to_owned())])
                .set(1);
        }
        registry.register(
            "pintle_net_peer_unreachable",
            "Present while this node avoids the backends on another node",
            unreachable,
        );
        let [up, mtu] = [(); 2].map(|()| Family::<[(&str, String); 3], Gauge>::default());
        for PathStatus { path, is_up, .. } in self.all() {
            let family = if path.pods.addr().is_ipv4() {
                "IPv4"
            } else {
                "IPv6"
            };
            let transport = match path.transport {
                Transport::Direct => "direct",
                Transport::Vxlan => "vxlan",
                Transport::WireGuard => "wireguard",
            };
            let labels = [
                ("peer", path.node.clone()),
                ("family", family.to_owned()),
                ("transport", transport.to_owned()),
            ];
            mtu.get_or_create(&labels).set(path.mtu().into());
            if let Some(is_up) = is_up {
                up.get_or_create(&labels).set(is_up.into());
            }
        }
        registry.register(
            "pintle_net_path_up",
            "Whether probes reach another node's pod network",
            up,
        );
        registry.register(
            "pintle_net_path_mtu_bytes",
            "MTU of the route to another node's pods",
            mtu,
        );
    }
}

fn summary(all: &[PathStatus]) -> String {
    let up = || all.iter().filter(|it| it.is_up == Some(true));
    let over = |transport| up().filter(|it| it.path.transport == transport).count();
    let counts = [
        (over(Transport::Direct), "direct"),
        (over(Transport::Vxlan), "over VXLAN"),
        (over(Transport::WireGuard), "over WireGuard"),
        (
            up().filter(|it| !it.is_mtu_measured).count(),
            "with small packets only",
        ),
        (all.len() - up().count(), "being probed"),
    ];
    let present = counts.iter().filter(|(count, _)| *count > 0);
    let parts: Vec<_> = present
        .map(|(count, what)| format!("{count} {what}"))
        .collect();
    format!(
        "{} of {} to other nodes verified: {}",
        up().count(),
        all.len(),
        parts.join(", ")
    )
}

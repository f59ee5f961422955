//! The agent's part in fencing: it starts the [`feeder`], passes it the plan in the Node's record, and reports what it
//! enforces.
//!
//! Watches: the Node. Changes: the feeder process, `RUN_DIR/fencing.json` and the Node's report. Who reacts next: the
//! fencing controller.

mod device;
pub mod feeder;
pub mod inspect;
mod modules;
mod state;

use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::OwnedFd;
use std::os::unix::net;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pintle_fencing::message::Key;
use pintle_fencing::planning::Assignment;
use pintle_fencing::record::{Record, Report, is_protected};
use pintle_fencing::witness::CAPACITY;
use pintle_kube_types::external::FENCING_PORT;
use pintle_kube_types::node_session::NodeReport;
use pintle_proto::admin::{Check, Health};
use pintle_shim::SMALL_HEAP;
use pintle_util::error::chain;
use pintle_view::health::check;
use pintle_view::{ClusterState, ControlPlane};
use tokio::net::UnixDatagram;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use feeder::{MAX_BYTES, Order, Settings, Status};

const FEEDER_SOCKET: &str = "feeder.sock";
const AGENT_SOCKET: &str = "fencing.sock";
/// Between two orders, which also find out whether the feeder runs.
const INTERVAL: Duration = Duration::from_millis(500);
/// Orders without a response, after which the feeder counts as failed.
const MAX_UNANSWERED: u32 = 40;
/// How long a shutdown waits for the node to be disarmed, and `pintle down` for the feeder to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Why the feeder does not run.
#[derive(Debug, thiserror::Error)]
enum FeederError {
    #[error("failed to listen on UDP port {FENCING_PORT}")]
    Port(#[source] io::Error),
    #[error("failed to start the watchdog feeder")]
    Start(#[from] io::Error),
    #[error("the watchdog feeder does not respond")]
    Unresponsive,
}

/// What fencing works with.
#[derive(Debug)]
pub(crate) struct Config {
    pub(crate) node: String,
    pub(crate) run_dir: PathBuf,
    pub(crate) device: Option<PathBuf>,
    /// The kernel's boot ID.
    pub(crate) boot_id: String,
    pub(crate) key: watch::Receiver<Option<Key>>,
    pub(crate) cluster: ClusterState,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Fencing {
    config: Config,
    assignment: Mutex<Assignment>,
    /// The feeder's last status, or why there is none. `None` while fencing is off.
    status: watch::Sender<Option<Result<Status, String>>>,
    /// The report that the Node should have.
    report: watch::Sender<Option<NodeReport>>,
    is_retired: Mutex<bool>,
}

impl Fencing {
    pub(crate) fn new(config: Config) -> Self {
        let stored = state::load(&config.run_dir, &config.boot_id);
        let new = || Assignment::new(rand::random_range(1..=u64::MAX));
        Self {
            assignment: Mutex::new(stored.unwrap_or_else(new)),
            config,
            status: watch::Sender::new(None),
            report: watch::Sender::new(None),
            is_retired: Mutex::new(false),
        }
    }

    /// See [`pintle_fencing::record::Plan::boot`].
    pub(crate) fn boot(&self) -> u64 {
        self.assignment.lock().plan.boot
    }

    /// Runs until it is dropped. The feeder keeps running.
    pub(crate) async fn run(&self, api: Arc<dyn ControlPlane>) -> io::Result<()> {
        let (reports, cluster) = (self.report.subscribe(), &self.config.cluster);
        tokio::select! {
            failed = self.supervise() => failed,
            () = pintle_view::report::publish(reports, Clone::clone, cluster, &*api) => Ok(()),
        }
    }

    /// Applies a change to the assignment. A crash must not lose that it is enforced, so that counts only once it is stored.
    fn update(&self, change: impl FnOnce(&mut Assignment)) -> Assignment {
        let before = self.assignment.lock().clone();
        let mut after = before.clone();
        change(&mut after);
        if after != before {
            if let Err(error) = state::save(&self.config.run_dir, &self.config.boot_id, &after) {
                tracing::error!(%error, "failed to store the fencing state");
                after.is_enforced = false;
            }
            *self.assignment.lock() = after.clone();
        }
        after
    }

    /// A record of a newer version changes nothing, so an armed node stays armed.
    fn follow_node(&self) -> Assignment {
        self.update(|assignment| {
            if let Some(node) = self.config.cluster.node()
                && let Some(Ok(version)) = node.metadata.resource_version.as_deref().map(str::parse)
                && let Ok(record) = Record::of(&node)
            {
                assignment.follow(record.as_ref(), version);
            }
        })
    }

    async fn supervise(&self) -> io::Result<()> {
        let mut node = self.config.cluster.watch_node();
        loop {
            let assignment = self.follow_node();
            if assignment.is_on {
                self.command_feeder().await?;
                continue;
            }
            self.set_status(None);
            // Without a ticket nothing is known, and a running feeder may be needed.
            if assignment.plan.ticket != 0 {
                stop_feeder(&self.config.run_dir).await;
            }
            if node.changed().await.is_err() {
                return Ok(());
            }
        }
    }

    /// Returns once fencing is off.
    async fn command_feeder(&self) -> io::Result<()> {
        modules::load_for(self.config.device.as_deref());
        let run_dir = &self.config.run_dir;
        let socket = bind(&run_dir.join(AGENT_SOCKET))?;
        socket.set_nonblocking(true)?;
        let socket = UnixDatagram::from_std(socket)?;
        let (mut buffer, mut unanswered) = (vec![0; MAX_BYTES], 0);
        let mut ticks = interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let status = tokio::select! {
                received = socket.recv(&mut buffer) => {
                    unanswered = 0;
                    Status::decode(&buffer[..received?]).map_err(|it| chain(&it))
                }
                _ = ticks.tick() => {
                    let assignment = self.follow_node();
                    if !assignment.is_on {
                        return Ok(());
                    }
                    unanswered += 1;
                    match self.order(&socket, assignment) {
                        Ok(()) if unanswered <= MAX_UNANSWERED => continue,
                        Ok(()) => Err(chain(&FeederError::Unresponsive)),
                        Err(error) => Err(chain(&error)),
                    }
                }
            };
            if let Ok(status) = &status {
                self.update(|it| it.is_enforced |= status.enforced == Some(it.plan.ticket));
            }
            self.set_status(Some(status));
        }
    }

    /// Sends the assignment to the feeder, after starting one if none runs.
    fn order(&self, socket: &UnixDatagram, assignment: Assignment) -> Result<(), FeederError> {
        let Some(key) = *self.config.key.borrow() else {
            return Ok(());
        };
        let order = Order::Run(Settings {
            node: self.config.node.clone(),
            key,
            device: self.config.device.clone(),
            assignment,
            is_retired: *self.is_retired.lock(),
        });
        let order = serde_json::to_vec(&order).map_err(io::Error::from)?;
        let path = self.config.run_dir.join(FEEDER_SOCKET);
        // Not through tokio, whose view of the socket's readiness would not recover from a full queue.
        let send = || {
            let address = socket2::SockAddr::unix(&path)?;
            socket2::SockRef::from(socket).send_to(&order, &address)
        };
        match send() {
            Err(error) if is_gone(&error) => {}
            _ => return Ok(()),
        }
        // The port also keeps a second feeder from starting.
        let peers = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, FENCING_PORT));
        let peers = peers.map_err(FeederError::Port)?;
        Command::new("/proc/self/exe")
            .arg(feeder::COMMAND)
            .env_clear()
            .env(SMALL_HEAP.0, SMALL_HEAP.1)
            .current_dir("/")
            .stdin(OwnedFd::from(peers))
            .stdout(OwnedFd::from(bind(&path)?))
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()?;
        tracing::info!("started the watchdog feeder");
        Ok(send().map(drop)?)
    }

    /// `None` while fencing is off, or the feeder has not opened its watchdog yet.
    fn report(&self) -> Option<Report> {
        let status = self.status.borrow().clone()?;
        let is_witness = status.as_ref().is_ok_and(|it| !it.is_retired);
        let assignment = self.assignment.lock();
        let asks_to_disarm = status
            .as_ref()
            .is_ok_and(|it| assignment.asks_to_disarm(it.enforced, it.silent.len()));
        let watchdog = status.map_or_else(|problem| Some(Err(problem)), |it| it.watchdog)?;
        Some(Report {
            boot: assignment.plan.boot,
            boot_id: self.config.boot_id.clone(),
            is_witness,
            asks_to_disarm,
            ticket: assignment.is_enforced.then_some(assignment.plan.ticket),
            timeout_seconds: watchdog.as_ref().ok().copied(),
            problem: watchdog.err(),
        })
    }

    fn set_status(&self, status: Option<Result<Status, String>>) {
        self.status.send_replace(status);
        self.report
            .send_replace(self.report().map(NodeReport::Fencing));
    }

    /// For a shutdown of the machine, after its pods have stopped: other nodes must not be reset for lack of this witness.
    /// Returns whether a server has disarmed the node in time.
    pub(crate) async fn retire(&self) -> bool {
        *self.is_retired.lock() = true;
        let mut statuses = self.status.subscribe();
        let is_done = statuses.wait_for(|status| match status {
            Some(Ok(status)) => status.is_retired && status.enforced.is_none(),
            _ => true,
        });
        timeout(STOP_TIMEOUT, is_done).await.is_ok()
    }

    /// The line of `pintle status`, while fencing is on.
    pub(crate) fn check(&self) -> Option<Check> {
        let node = self.config.cluster.node();
        if let Some(Err(newer)) = node.as_deref().map(Record::of) {
            let hint = "pods that need fencing do not start on this node";
            return Some(check(
                "node",
                "fencing",
                Health::Degraded,
                newer.to_string(),
                hint,
            ));
        }
        let status = self.status.borrow().clone()?;
        let assignment = self.assignment.lock().clone();
        let names: Vec<_> = assignment
            .plan
            .witnesses
            .iter()
            .map(|it| &*it.name)
            .collect();
        let is_tied = node
            .as_deref()
            .and_then(|it| Record::of(it).ok()?)
            .is_some_and(|it| it.is_tied);
        let is_armed = node.and_then(|it| Record::of(&it).ok()??.armed(Report::of(&it).as_ref()));
        let is_needed = self.config.cluster.pods().iter().any(is_protected);
        let firewall = format!("allow UDP port {FENCING_PORT} between the nodes");
        let (is_ok, detail, hint) = match &status {
            Err(problem)
            | Ok(Status {
                watchdog: Some(Err(problem)),
                ..
            }) => (
                false,
                format!("not armed: {problem}"),
                "pods on this node do not move when it is lost",
            ),
            Ok(status) if status.tracked >= CAPACITY => (
                false,
                format!("a witness for {CAPACITY} boots, which is the limit"),
                "further nodes are not armed",
            ),
            Ok(status) if assignment.asks_to_disarm(status.enforced, status.silent.len()) => (
                false,
                "armed, but no witness responds: the watchdog fires unless the leader disarms it"
                    .to_owned(),
                firewall.as_str(),
            ),
            Ok(status) => match is_armed.filter(|_| assignment.is_enforced) {
                Some(timeout) => {
                    let responding = names.len().saturating_sub(status.silent.len());
                    let names = names.join(", ");
                    (
                        true,
                        format!(
                            "armed, timeout {timeout}s; {responding} witnesses respond, of {names}"
                        ),
                        "",
                    )
                }
                None if !is_needed => (true, "not armed: no pod needs fencing".to_owned(), ""),
                None if is_tied => (
                    true,
                    "not armed: volumes tie its pods to this node".to_owned(),
                    "",
                ),
                None if names.is_empty() => (
                    false,
                    "not armed: too few witnesses".to_owned(),
                    "fencing needs three Ready nodes",
                ),
                None if status.silent.is_empty() => (true, "being armed".to_owned(), ""),
                None => (
                    false,
                    format!("not armed: no response from {}", status.silent.join(", ")),
                    firewall.as_str(),
                ),
            },
        };
        let health = if is_ok { Health::Ok } else { Health::Degraded };
        Some(check("node", "fencing", health, detail, hint))
    }
}

fn is_gone(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionRefused, NotFound};
    matches!(error.kind(), ConnectionRefused | NotFound)
}

fn bind(path: &Path) -> io::Result<net::UnixDatagram> {
    let _absent = std::fs::remove_file(path);
    net::UnixDatagram::bind(path)
}

async fn stop_feeder(run_dir: &Path) {
    let stopped = async {
        let (socket, order) = (UnixDatagram::unbound()?, serde_json::to_vec(&Order::Stop)?);
        while (socket.send_to(&order, run_dir.join(FEEDER_SOCKET)).await).is_ok() {
            sleep(Duration::from_millis(20)).await;
        }
        io::Result::Ok(())
    };
    if !matches!(timeout(STOP_TIMEOUT, stopped).await, Ok(Ok(()))) {
        tracing::warn!("failed to stop the watchdog feeder");
    }
}

/// Disarms a node whose pods are stopped and whose volumes are unmounted. Its next start counts as a new boot.
pub(crate) async fn release(run_dir: &Path) {
    stop_feeder(run_dir).await;
    state::remove(run_dir);
}

#[cfg(test)]
mod tests {
    use pintle_fencing::record::RECORD;
    use pintle_proto::node::{Change, Delta, Resource};
    use serde_json::json;

    use super::*;

    #[test]
    fn a_record_of_a_newer_version_does_not_disarm_the_node() {
        let (dir, cluster) = (tempfile::tempdir().unwrap(), ClusterState::new());
        let fencing = Fencing::new(Config {
            node: "n".to_owned(),
            run_dir: dir.path().to_owned(),
            device: None,
            boot_id: "b".to_owned(),
            key: watch::channel(None).1,
            cluster: cluster.clone(),
        });
        let follow = |version: &str, record: serde_json::Value| {
            let annotations = json!({RECORD: record.to_string()});
            let node = json!({"metadata": {"name": "n", "resourceVersion": version, "annotations": annotations}});
            let change = Change {
                resource: Resource::Node.into(),
                key: "n".to_owned(),
                object: node.to_string().into_bytes().into(),
                ..Change::default()
            };
            cluster.apply(&Delta {
                changes: vec![change],
                ..Delta::default()
            });
            fencing.follow_node()
        };
        let witnesses = json!([{"name": "a", "address": "192.0.2.1"}]);
        let plan = json!({"ticket": 5, "boot": fencing.boot(), "witnesses": witnesses});
        let armed = follow("10", plan);
        assert_eq!(armed.plan.witnesses.len(), 1);
        assert_eq!(follow("20", json!({"format": 2})), armed);
        assert_eq!(fencing.check().unwrap().health(), Health::Degraded);
        assert!(!follow("30", json!({})).is_on);
    }
}

//! Registers the node, keeps its status and Lease fresh.
//!
//! Watches the health report and the images; changes the Node object
//! and its Lease through the session. The Lease is renewed every 10 s; the status is sent when
//! it changes, and every 5 min. Both vary a little, as the kubelet's do, so that nodes that
//! started together, or that a server's return woke together, do not stay in step.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ContainerImage, NodeStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::node_session::BEHIND_CONDITION;
use pintle_progress::Stalled;
use pintle_util::backoff::Backoff;
use pintle_util::sort::Order as _;
use pintle_view::health::{State, Subsystem};
use pintle_view::{Clock, ClusterState, ControlPlane, EventSink, Health, RequestError};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::NodeAddress;
use super::object::{self, NodeFacts};
use crate::huge_pages;
use crate::image::ImageStore;
use crate::session::SessionHandle;
use crate::session::lag::{self, Lag};

const LEASE_DURATION_SECONDS: u32 = 40;
/// A Lease is renewed by this part later, at most.
const LEASE_JITTER: f64 = 0.04;
/// Renewals are timed to arrive at multiples of this on the server's clock, so that those of a large cluster share
/// wake-ups and disk syncs. It is shorter than the jitter, which must still spread nodes over the period
/// (kubernetes/kubernetes#101652).
const LEASE_SLOT_MICROS: u32 = 250_000;
/// A status is sent by this part earlier or later, at most.
const STATUS_JITTER: f64 = 0.5;
/// Servers that fail writes because they are overloaded must not get more of them.
const RETRY: Backoff = Backoff::from_millis(500, 5_000);
/// How long a restarted agent may go without another subsystem becoming ready before it reports that it is not.
const RESTART_GRACE: Duration = Duration::from_secs(10);
const WARN_INTERVAL: Duration = Duration::from_secs(30);

/// What the heartbeat is told once.
#[derive(Clone, Debug)]
pub struct HeartbeatConfig {
    /// What the node is.
    pub facts: NodeFacts,
    /// Where the node is; looked up for every status.
    pub address: NodeAddress,
    /// The HTTPS port that is open, or 0; likewise.
    pub kubelet_port: watch::Receiver<u16>,
    /// How often it is heard of.
    pub periods: Periods,
}

/// How often a node is heard of when nothing changes.
#[derive(Clone, Copy, Debug)]
pub struct Periods {
    /// Between two renewals of the Lease.
    pub lease: Duration,
    /// Between two statuses.
    pub status: Duration,
}

impl Default for Periods {
    fn default() -> Self {
        Self {
            lease: Duration::from_secs(10),
            status: Duration::from_mins(5),
        }
    }
}

impl Periods {
    fn next_lease(self) -> Instant {
        let factor = rand::random_range(1.0..1.0 + LEASE_JITTER);
        Instant::now() + self.lease.mul_f64(factor)
    }

    fn next_status(self) -> Instant {
        let factor = rand::random_range(1.0 - STATUS_JITTER..1.0 + STATUS_JITTER);
        Instant::now() + self.status.mul_f64(factor)
    }
}

/// Rounds `due` down to a slot, given that a request sent at `sent` arrived at `arrived` on the server's clock.
fn align(due: Instant, sent: Instant, arrived: &MicroTime) -> Instant {
    let micros = u128::from(arrived.0.as_microsecond().unsigned_abs()) + (due - sent).as_micros();
    let excess = u64::try_from(micros % u128::from(LEASE_SLOT_MICROS)).unwrap_or(0);
    due.checked_sub(Duration::from_micros(excess))
        .filter(|it| *it > Instant::now())
        .unwrap_or(due)
}

/// Renews the Lease every period, and at once after a registration. It does not wait for the Node to be written,
/// which an admission webhook may delay or refuse.
async fn renew_leases<F: Future<Output = Result<Option<MicroTime>, RequestError>>>(
    renew: impl Fn() -> F,
    periods: Periods,
    registered: &Notify,
    results: mpsc::Sender<Result<(), RequestError>>,
) {
    let mut due = periods.next_lease();
    loop {
        tokio::select! {
            () = tokio::time::sleep_until(due) => {}
            () = registered.notified() => {}
        }
        let sent = Instant::now();
        let result = renew().await;
        due = periods.next_lease();
        if let Ok(Some(arrived)) = &result {
            due = align(due, sent, arrived);
        }
        // One unread result is enough.
        drop(results.try_send(result.map(drop)));
    }
}

/// The task.
pub struct Heartbeat {
    config: HeartbeatConfig,
    health: Health,
    images: ImageStore,
    events: EventSink,
    control_plane: Arc<dyn ControlPlane>,
    is_connected: watch::Receiver<bool>,
    lag: watch::Receiver<Option<Lag>>,
    state: ClusterState,
    clock: Clock,
    sent: Option<NodeStatus>,
    /// Whether pods could be placed here when it was looked at last.
    open: Option<bool>,
    greeted: bool,
}

impl Heartbeat {
    /// A heartbeat that has not begun.
    pub fn new(
        config: HeartbeatConfig,
        health: Health,
        images: ImageStore,
        events: EventSink,
        session: &SessionHandle,
        state: ClusterState,
        clock: Clock,
    ) -> Self {
        Self {
            config,
            health,
            images,
            events,
            control_plane: Arc::new(session.clone()),
            is_connected: session.is_connected.clone(),
            lag: session.lag.clone(),
            state,
            clock,
            sent: None,
            open: None,
            greeted: false,
        }
    }

    /// Beats until `shutdown`.
    pub async fn run(&mut self, shutdown: CancellationToken) {
        let (control_plane, periods) = (self.control_plane.clone(), self.config.periods);
        let (registered, (results, mut renewals)) = (Notify::new(), mpsc::channel(1));
        let renew = || control_plane.renew_lease(LEASE_DURATION_SECONDS);
        let (mut is_connected, state) = (self.is_connected.clone(), self.state.clone());
        // The Lease has aged without a session, and the server admits the next node once it is renewed.
        let reconnecting = async {
            while is_connected.changed().await.is_ok() {
                if *is_connected.borrow_and_update() && state.node().is_some() {
                    registered.notify_one();
                }
            }
            std::future::pending::<()>().await;
        };
        let reporting = async {
            self.finish_restart().await;
            let mut warned: Option<Instant> = None;
            let mut pause = Duration::ZERO;
            loop {
                control_plane.connected().await;
                let began = Instant::now();
                let error = Box::pin(self.beat(&registered, &mut renewals)).await;
                tracing::debug!(%error, "failed to update node status");
                if matches!(error, RequestError::Refused { code: 410, .. }) {
                    self.stay_deleted(error.to_string()).await;
                } else if !matches!(error, RequestError::Disconnected) {
                    if warned.is_none_or(|at| at.elapsed() >= WARN_INTERVAL) {
                        warned = Some(Instant::now());
                        tracing::warn!(%error, "failed to write the Node or its Lease; retrying");
                    }
                    let has_worked = began.elapsed() >= periods.lease;
                    pause = RETRY.after(if has_worked { Duration::ZERO } else { pause });
                    pintle_supervisor::retrying("write the Node or its Lease", &error, pause);
                    let jitter = rand::random_range(0.8..1.2);
                    tokio::time::sleep(pause.mul_f64(jitter)).await;
                }
            }
        };
        tokio::select! {
            () = shutdown.cancelled() => {}
            () = renew_leases(renew, periods, &registered, results) => {}
            () = reconnecting => {}
            () = reporting => {}
        }
    }

    /// Keeps a Ready node from turning NotReady for an instant, which would move the load-balancer addresses that the
    /// control plane has assigned to it.
    async fn finish_restart(&self) {
        let stored = self.state.node().and_then(|node| node.status.clone());
        if stored.is_some_and(|status| status.has_condition("Ready")) {
            let mut health = self.health.watch();
            let ready = health.wait_for(|it| it.problems().is_empty());
            let mut fewest = usize::MAX;
            let problems = || {
                fewest = fewest.min(self.health.now().problems().len());
                fewest
            };
            tokio::select! {
                _ = ready => {}
                _ = Stalled::when_constant(RESTART_GRACE, problems) => {}
            }
        }
    }

    /// Waits until the Node exists again, as after a restore. Only the next agent process creates it.
    async fn stay_deleted(&self, message: String) {
        tracing::warn!("{message}; unless it was retired, restart the agent to register it again");
        self.health.fail(Subsystem::Registration, message);
        self.health.announce(false);
        // The deletion may not have reached the node's copy yet.
        tokio::time::sleep(RETRY.first).await;
        let mut changes = self.state.watch_node();
        while self.state.node().is_none() && changes.changed().await.is_ok() {}
    }

    /// Registers, then checks the status after each renewal of the Lease, until a request fails.
    async fn beat(
        &mut self,
        registered: &Notify,
        renewals: &mut mpsc::Receiver<Result<(), RequestError>>,
    ) -> RequestError {
        let (mut health, mut resyncs) = (self.health.watch(), self.state.watch_resyncs());
        let mut moves = self.config.address.watch();
        if let Err(error) = self.register().await {
            return error;
        }
        while renewals.try_recv().is_ok() {}
        registered.notify_one();
        let periods = self.config.periods;
        let mut status_due = periods.next_status();
        loop {
            let due = tokio::select! {
                Some(renewal) = renewals.recv() => {
                    if let Err(error) = renewal {
                        return error;
                    }
                    status_due <= Instant::now()
                }
                // The stored Node may be older than the last status, or missing.
                Ok(()) = resyncs.changed() => return RequestError::Disconnected,
                Ok(()) = moves.changed() => true,
                Ok(()) = self.lag.changed() => false,
                Ok(()) = self.config.kubelet_port.changed() => false,
                changed = health.changed() => {
                    if changed.is_err() {
                        return RequestError::Disconnected;
                    }
                    false
                }
            };
            match self.refresh(due).await {
                Err(error) => return error,
                Ok(true) => status_due = periods.next_status(),
                Ok(false) => {}
            }
        }
    }

    fn status(&mut self) -> NodeStatus {
        self.config.address.check_routes();
        self.config.facts.host.addresses = self.config.address.reported();
        self.config.facts.kubelet_port = *self.config.kubelet_port.borrow();
        let node = self.state.node();
        let before = self
            .sent
            .as_ref()
            .or_else(|| node.as_ref().and_then(|node| node.status.as_ref()));
        let health = self.health.now();
        let mut status = object::status(
            &self.config.facts,
            &health,
            self.container_images(),
            before,
            self.clock.now(),
        );
        let behind = lag::condition(*self.lag.borrow(), before, self.clock.now());
        if let Some(behind) = behind {
            status.conditions.get_or_insert_default().insert(0, behind);
        }
        status.volumes_in_use = health.volumes_in_use.map(Vec::from_iter);
        huge_pages::advertise(&huge_pages::pools(), &mut status);
        status
    }

    async fn register(&mut self) -> Result<(), RequestError> {
        let _busy = pintle_supervisor::busy();
        let status = self.status();
        let node = object::node(&self.config.facts, status.clone());
        let registered = self.control_plane.register_node(&node).await;
        if matches!(registered, Err(RequestError::Refused { code: 503, .. }))
            && status.has_condition("Ready")
            && let Some(stored) = self.state.node().and_then(|node| node.status.clone())
        {
            // A start must complete on a full disk, where the Node stays as it was.
            self.health.announce(stored.has_condition("Ready"));
        }
        registered?;
        self.health.set(Subsystem::Registration, State::Ok);
        if !self.greeted {
            self.greeted = true;
            let node = self.state.node();
            self.events.node(
                node.as_deref(),
                false,
                "Starting",
                "Starting kubelet.".to_owned(),
            );
            let taints = &self.config.facts.taints;
            let keys = node.as_deref().map(|it| taints.missing_from(it));
            if let Some(keys) = keys.filter(|it| !it.is_empty()) {
                tracing::warn!(
                    ?keys,
                    "the Node lacks taints of nodeTaints, which applies only when it is created; hint: use `kubectl taint`"
                );
            }
            let missing = &self.config.facts.missing_controllers;
            if !missing.is_empty() {
                self.events.node(
                    node.as_deref(),
                    true,
                    object::LIMITS_CONDITION,
                    object::limits_message(missing),
                );
            }
        }
        self.accepted(&status);
        Ok(())
    }

    /// Sends the status when it is due or says something new; true when it was sent.
    async fn refresh(&mut self, due: bool) -> Result<bool, RequestError> {
        let _busy = pintle_supervisor::busy();
        self.tell_when_cordoned();
        // The control plane thought the node lost: that is what it has to hear the news of.
        if let Some(status) = self.state.node().and_then(|node| node.status.clone())
            && object::is_thought_lost(&status)
        {
            self.sent = Some(status);
        }
        let status = self.status();
        let news = self
            .sent
            .as_ref()
            .is_none_or(|sent| !object::same_news(sent, &status));
        let is_stale = self.state.node().is_some_and(|node| {
            // A write of the previous agent process, or via a server that was paused, can land after a newer one.
            let differs = |type_| {
                node.status
                    .as_ref()
                    .is_some_and(|it| it.has_condition(type_))
                    != status.has_condition(type_)
            };
            differs("Ready")
                || differs(BEHIND_CONDITION)
                || object::has_stale_allocatable(&node, &status)
        });
        if !news && !due && !is_stale {
            // A volume may have left the list and returned since it was sent.
            self.report_volumes(&status);
            return Ok(false);
        }
        match self.control_plane.update_node_status(&status).await {
            Ok(()) => {}
            // The server decides whether the Node is created again.
            Err(error) if error.is_gone() => {
                self.register().await?;
                return Ok(true);
            }
            Err(error) => return Err(error),
        }
        self.accepted(&status);
        Ok(true)
    }

    /// An Event when somebody cordoned the node, or uncordoned it.
    fn tell_when_cordoned(&mut self) {
        let Some(node) = self.state.node() else {
            return;
        };
        let open = node
            .spec
            .as_ref()
            .is_none_or(|spec| spec.unschedulable != Some(true));
        if self.open.replace(open).is_some_and(|before| before != open) {
            let reason = if open {
                "NodeSchedulable"
            } else {
                "NodeNotSchedulable"
            };
            let message = format!("Node {} status is now: {reason}", self.config.facts.name);
            self.events.node(Some(&node), false, reason, message);
        }
    }

    /// The control plane has this status: Events of what changed, and readiness for all.
    fn accepted(&mut self, status: &NodeStatus) {
        let ready = status.has_condition("Ready");
        let name = &self.config.facts.name;
        let node = self.state.node();
        let before = self.sent.replace(status.clone());
        let held = |type_: &str| before.as_ref().map(|status| status.has_condition(type_));
        for (type_, when_true, when_false) in [
            (
                "MemoryPressure",
                "NodeHasInsufficientMemory",
                "NodeHasSufficientMemory",
            ),
            (
                "DiskPressure",
                "NodeHasDiskPressure",
                "NodeHasNoDiskPressure",
            ),
            (
                "PIDPressure",
                "NodeHasInsufficientPID",
                "NodeHasSufficientPID",
            ),
            ("Ready", "NodeReady", "NodeNotReady"),
        ] {
            let now = status.has_condition(type_);
            // A node that starts says what it has, but not that it is not ready yet.
            if held(type_) == Some(now) || (held(type_).is_none() && type_ == "Ready" && !now) {
                continue;
            }
            let reason = if now { when_true } else { when_false };
            let message = format!("Node {name} status is now: {reason}");
            self.events.node(node.as_deref(), false, reason, message);
        }
        if before.is_none() || held("Ready") != Some(ready) {
            tracing::info!(node = name, ready, "node readiness changed");
        }
        self.health.announce(ready);
        self.report_volumes(status);
    }

    fn report_volumes(&self, stored: &NodeStatus) {
        let names = stored.volumes_in_use.as_deref().unwrap_or_default();
        self.health.set_volumes_reported(names);
    }

    fn container_images(&self) -> Vec<ContainerImage> {
        let mut images: Vec<ContainerImage> = self
            .images
            .list()
            .into_iter()
            .map(|record| ContainerImage {
                names: Some([record.repo_digests, record.repo_tags].concat()),
                size_bytes: i64::try_from(record.size).ok(),
            })
            .collect();
        images.order_by_key(|image| std::cmp::Reverse(image.size_bytes));
        images
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_lease_is_renewed_while_the_node_cannot_be_written() {
        let (count, registered) = (Cell::new(0), Notify::new());
        let renew = || {
            count.set(count.get() + 1);
            std::future::ready(Ok(None))
        };
        let (results, _unread) = mpsc::channel(1);
        let script = async {
            tokio::time::sleep(Duration::from_secs(35)).await;
            assert_eq!(count.get(), 3);
            registered.notify_one();
            tokio::time::sleep(Duration::from_secs(1)).await;
        };
        tokio::select! {
            () = renew_leases(renew, Periods::default(), &registered, results) => {}
            () = script => {}
        }
        assert_eq!(count.get(), 4);
    }

    #[tokio::test(start_paused = true)]
    async fn renewals_share_slots_are_never_later_and_spread_out_after_a_common_start() {
        let start = Instant::now();
        let node = async |number: u64| {
            tokio::time::sleep(Duration::from_millis(number)).await;
            let arrivals = std::cell::RefCell::new(Vec::new());
            let renew = || async {
                // Each node has its own distance from a server whose clock differs.
                tokio::time::sleep(Duration::from_millis(number % 20)).await;
                let millis = i64::try_from(start.elapsed().as_millis()).unwrap() + 123_456;
                arrivals.borrow_mut().push(millis);
                Ok(k8s_openapi::jiff::Timestamp::from_millisecond(millis)
                    .ok()
                    .map(MicroTime))
            };
            let (registered, (results, _unread)) = (Notify::new(), mpsc::channel(1));
            let renewing = renew_leases(renew, Periods::default(), &registered, results);
            tokio::time::timeout(Duration::from_hours(1), renewing)
                .await
                .unwrap_err();
            arrivals.take()
        };
        let mut slots = [0; 40];
        for arrivals in futures_util::future::join_all((0..100).map(node)).await {
            for pair in arrivals.windows(2) {
                assert!((9_750..=10_425).contains(&(pair[1] - pair[0])), "{pair:?}");
                assert!(pair[1] % 250 <= 2, "{pair:?}");
            }
            slots[usize::try_from(arrivals.last().unwrap() / 250 % 40).unwrap()] += 1;
        }
        assert!(slots.iter().all(|nodes| *nodes <= 20), "{slots:?}");
    }
}

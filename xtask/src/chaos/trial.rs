//! One seed: starts the cluster and its clients, takes it through the faults and reports the verdicts.

use std::fs;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{PoisonError, RwLock};
use std::thread::{self, ScopedJoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use fastrand::Rng;
use pintle_lab::{Request, Wait, load};
use serde_json::json;

use super::client::{NAMES, SERVERS, Site};
use super::cluster::{self, Cluster, Programs};
use super::equipment::Equipment;
use super::faults::Active;
use super::invariants::{
    Record, bystanders, convergence, devices, exclusivity, leaks, progress, revocation, routes,
    status, writers,
};
use super::lock;
use super::schedule::{Fault, Kind};
use super::timeline::Timeline;

/// Between two rounds of `pintle status` during a fault.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// Writes the timeline to `dir`, and after a failure also the logs and observations.
pub(super) fn run(seed: u64, faults: &[Fault], programs: &Programs, dir: &Path) -> Result<()> {
    if dir.exists() {
        fs::remove_dir_all(dir)?;
    }
    fs::create_dir_all(dir)?;
    let released = programs
        .released
        .as_ref()
        .filter(|_| faults[0].kind == Kind::Upgrade);
    let cluster = Cluster::new(released.unwrap_or(&programs.current))?;
    let site = Site::new(&cluster.lan, seed, dir, released.is_none())?;
    let (record, running) = (Record::default(), RwLock::new(true));
    let mut trial = Trial {
        cluster,
        equipment: None,
        site: &site,
        record: &record,
        running: &running,
        programs,
        rng: Rng::with_seed(seed),
    };
    let outcome = trial.judge(faults);
    if outcome.is_err()
        && let Err(error) = trial.keep_evidence(dir)
    {
        site.timeline
            .note(format!("failed to keep the logs: {error:#}"));
    }
    outcome
}

struct Trial<'a> {
    cluster: Cluster,
    equipment: Option<Equipment>,
    site: &'a Site,
    record: &'a Record,
    /// Clients hold a read lock for each step, so the write lock suspends them. False ends them.
    running: &'a RwLock<bool>,
    programs: &'a Programs,
    rng: Rng,
}

/// Ends the clients, also after a panic.
pub(super) struct StopOnDrop<'a>(pub(super) &'a RwLock<bool>);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = false;
    }
}

/// Runs a client for as long as `running` is true.
pub(super) fn repeat(
    running: &RwLock<bool>,
    pause: Duration,
    mut step: impl FnMut() -> Result<()>,
) {
    while let Ok(guard) = running.read()
        && *guard
    {
        // A step records what matters of its failure.
        let _expected_during_faults = step();
        drop(guard);
        thread::sleep(pause.mul_f64(0.5 + fastrand::f64()));
    }
}

/// Notes each verdict, and fails if any does.
pub(super) fn conclude(
    timeline: &Timeline,
    verdicts: impl Iterator<Item = (&'static str, Result<String>)>,
) -> Result<()> {
    let mut failed = Vec::new();
    for (name, verdict) in verdicts {
        match verdict {
            Ok(counts) => timeline.note(format!("ok      {name}: {counts}")),
            Err(error) => {
                timeline.note(format!("FAILED  {name}: {error:#}"));
                failed.push(name);
            }
        }
    }
    ensure!(failed.is_empty(), failed.join(", "));
    Ok(())
}

impl Trial<'_> {
    fn judge(&mut self, faults: &[Fault]) -> Result<()> {
        let (site, record, running) = (self.site, self.record, self.running);
        self.cluster
            .bootstrap(site, &self.programs.image, include_str!("workloads.yaml"))?;
        self.converge(None)?;
        self.equip()?;
        // Without any slowness first, since a schedule may have none.
        progress::write(&record.progress, site, 0, Duration::ZERO);
        let schedule = thread::scope(|scope| -> Result<()> {
            let _stop = StopOnDrop(running);
            for (pause, step) in record.clients(site) {
                scope.spawn(move || {
                    repeat(running, pause, step);
                });
            }
            for (number, fault) in (1..).zip(faults) {
                self.apply(*fault, &format!("fault {number}/{}: {fault}", faults.len()))?;
            }
            // A very short schedule ends before the first revocation is due.
            Wait::default().until("a use of a revoked token", || {
                revocation::is_exercised(&lock(&record.revocation))
            })
        });
        // A cluster that did not converge gets only the time to finish the clients' last requests.
        let timeout = if schedule.is_ok() {
            load::allow(convergence::LIMIT)
        } else {
            Duration::from_secs(15)
        };
        let last_reads = record.finish(site, Wait::up_to(timeout));

        let steps = [("schedule", schedule), ("final reads", last_reads)];
        let steps = steps.map(|(name, result)| (name, result.map(|()| "complete".to_owned())));
        conclude(&site.timeline, steps.into_iter().chain(record.verdicts()))
    }

    /// Brings BGP and device claims into use, as soon as no node runs the last release.
    fn equip(&mut self) -> Result<()> {
        let mut nodes = self.cluster.nodes.iter();
        if self.equipment.is_some() || nodes.any(|it| it.binary != self.programs.current) {
            return Ok(());
        }
        self.site
            .timeline
            .note("starting the BGP router and the DRA drivers");
        self.equipment = Some(Equipment::install(&self.cluster, self.site, self.programs)?);
        self.converge(None)
    }

    fn apply(&mut self, fault: Fault, title: &str) -> Result<()> {
        let mut active = Active::new(fault, self.cluster.leader()?);
        match fault.kind {
            Kind::Upgrade => (0..NAMES.len()).try_for_each(|at| {
                self.cluster.nodes[at]
                    .binary
                    .clone_from(&self.programs.current);
                active.victims = vec![at];
                self.endure(&active, title)?;
                if let Some(is_current) = self.site.is_current.get(at) {
                    is_current.store(true, Ordering::Relaxed);
                }
                self.equip()
            }),
            Kind::Restore => self.restore(&active, title),
            _ => {
                // The fault meets pods that are stopping and starting.
                self.delete_pods();
                thread::sleep(Duration::from_millis(self.rng.u64(..2500)));
                self.endure(&active, title)
            }
        }
    }

    /// A restore undoes acknowledged writes by design, so the clients make none between the snapshot and its end.
    fn restore(&mut self, active: &Active, title: &str) -> Result<()> {
        const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
        let _suspended = self.running.write();
        self.site
            .timeline
            .note("saving a snapshot, then replacing pods");
        let snapshot = self.site.machine.dir().join("snapshot");
        cluster::pintle(
            &self.cluster.nodes[0],
            &[
                "snapshot",
                "save",
                "--plaintext",
                &snapshot.to_string_lossy(),
            ],
        )?;
        self.site
            .client(0)
            .ensure_exists(CONFIG_MAPS, &json!({"metadata": {"name": "undone"}}))?;
        self.delete_pods();
        self.converge(None)?;
        writers::mark(self.site, writers::RESTORE_BEGINS)?;
        self.endure(active, title)?;
        writers::mark(self.site, writers::RESTORE_ENDS)?;
        let (code, _) = self
            .site
            .client(0)
            .patient()
            .exchange(&Request::get(format!("{CONFIG_MAPS}/undone")))?;
        ensure!(
            code == 404,
            "status {code} for an object that is newer than the restored snapshot"
        );
        Ok(fs::remove_file(snapshot)?)
    }

    fn delete_pods(&mut self) {
        let mut client = self.site.client(0);
        if let Err(error) = devices::replace_pods(&mut client) {
            let note = format!("  failed to delete the pods with devices: {error:#}");
            self.site.timeline.note(note);
        }
        for pod in [
            format!("db-{}", self.rng.u8(..5)),
            format!("roaming-{}", self.rng.u8(..3)),
            format!("writer-{}", self.rng.u8(..5)),
        ] {
            if let Err(error) = client.delete(&format!("/api/v1/namespaces/default/pods/{pod}")) {
                self.site
                    .timeline
                    .note(format!("  failed to delete {pod}: {error:#}"));
            }
        }
    }

    /// Injects a fault, observes the machines while it lasts, heals it and waits for convergence.
    fn endure(&mut self, active: &Active, title: &str) -> Result<()> {
        let (site, record) = (self.site, self.record);
        let timeline = &site.timeline;
        let mut names: Vec<_> = active.victims.iter().map(|at| NAMES[*at]).collect();
        names.extend((active.fault.kind == Kind::PartialPartition).then_some(NAMES[active.peer]));
        timeline.note(format!("{title}: {}", names.join(", ")));
        let is_slow = active.fault.pressure.is_some();
        let before = is_slow.then(|| progress::readiness(site)).transpose()?;
        let began = timeline.now();
        let pressure = active.inject(&mut self.cluster, site)?;
        self.observe(active)?;
        drop(pressure);
        active.heal(&mut self.cluster, &site.machine.dir().join("snapshot"))?;
        timeline.note("  healed");
        let converged = self.converge(Some(active));
        if let [victim @ 0..SERVERS] = active.victims[..] {
            bystanders::add_fault(&record.bystanders, victim, began..timeline.now());
        }
        converged?;
        if let Some(before) = before {
            progress::add_fault(
                &record.progress,
                began,
                [before, progress::readiness(site)?],
            );
        }
        Ok(())
    }

    /// Returns when a fault that was just injected is due to end. Slowness lasts until each server has taken a write.
    fn observe(&self, active: &Active) -> Result<()> {
        let (site, record) = (self.site, self.record);
        let (timeline, injected) = (&site.timeline, site.timeline.now());
        let end = injected + active.fault.duration;
        thread::scope(|scope| {
            let writers: Vec<_> = (0..SERVERS)
                .filter(|_| active.fault.pressure.is_some())
                .map(|at| scope.spawn(move || progress::write(&record.progress, site, at, end)))
                .collect();
            let is_over =
                || timeline.now() >= end && writers.iter().all(ScopedJoinHandle::is_finished);
            while !is_over() {
                if active.fault.kind == Kind::FullDisk {
                    // Evictions free some space.
                    self.cluster.nodes[active.victims[0]]
                        .machine
                        .disk()
                        .fill()?;
                }
                status::sample(&record.status, &self.cluster, timeline, Some(active));
                exclusivity::sample_containers(&record.exclusivity, &self.cluster, timeline);
                if let Some(Equipment { router, .. }) = &self.equipment {
                    routes::sample_fault(&record.routes, router, active, injected, timeline.now())?;
                }
                let next = timeline.now() + SAMPLE_INTERVAL;
                while timeline.now() < next && !is_over() {
                    thread::sleep(Duration::from_millis(20));
                }
            }
            Ok(())
        })
    }

    /// Returns as soon as the cluster has converged, nothing is left over and `pintle status` passes everywhere.
    fn converge(&mut self, fault: Option<&Active>) -> Result<()> {
        let (site, record) = (self.site, self.record);
        let (timeline, healed) = (&site.timeline, site.timeline.now());
        let mut clients: Vec<_> = (0..SERVERS).map(|at| site.client(at)).collect();
        let mut last_obstacle = String::new();
        loop {
            for at in self.cluster.complete_resets()? {
                timeline.note(format!("  the watchdog has reset {}", NAMES[at]));
                writers::add_reset(&record.writers, timeline.now(), at, fault);
            }
            for at in 0..self.cluster.nodes.len() {
                let daemon = self.cluster.nodes[at].daemon.as_mut();
                if let Some(status) = daemon.context("no daemon")?.try_wait()?
                    && !self.cluster.is_reset(at)?
                {
                    let node = &self.cluster.nodes[at];
                    bail!(
                        "pintle on {} ended ({status}): {}",
                        node.machine.name(),
                        cluster::last_log_line(node,)
                    );
                }
            }
            // After a restore, a pod of the snapshot may start while its successor still stops on another node.
            if self.running.try_read().is_ok() {
                exclusivity::sample_containers(&record.exclusivity, &self.cluster, timeline);
            }
            let is_last_attempt = timeline.now() >= healed + load::allow(convergence::LIMIT);
            let state = (self.equipment.iter_mut())
                .try_for_each(|it| it.maintain(&self.cluster, &mut clients[0]))
                .and_then(|()| convergence::observe(&self.cluster, &mut clients));
            let waited = timeline.now().saturating_sub(healed);
            lock(&record.convergence).insert(
                healed,
                (waited, state.as_ref().err().map(|it| format!("{it:#}"))),
            );
            let outcome = state.and_then(|state| {
                if let Some(Equipment { router, .. }) = &self.equipment {
                    devices::sample(&record.devices, &self.cluster, &state, &mut clients[0])?;
                    routes::sample(&record.routes, router, &state, site)?;
                    writers::sample(&record.writers, &state)?;
                }
                leaks::sample(&record.leaks, &self.cluster, &state, healed)?;
                ensure!(
                    status::sample(&record.status, &self.cluster, timeline, None),
                    "pintle status fails"
                );
                Ok(())
            });
            let Err(error) = outcome else {
                timeline.note(format!(
                    "  converged in {:.1}s{last_obstacle}",
                    waited.as_secs_f64()
                ));
                return Ok(());
            };
            ensure!(!is_last_attempt, "{waited:.0?} after healing: {error:#}");
            last_obstacle = format!("; last obstacle: {error:#}");
            thread::sleep(Duration::from_millis(500));
        }
    }

    fn keep_evidence(&self, dir: &Path) -> Result<()> {
        fs::write(dir.join("observations"), format!("{:#?}", self.record))?;
        for (node, name) in self.cluster.nodes.iter().zip(NAMES) {
            fs::write(dir.join(format!("{name}.log")), node.instance().log())?;
            let status = cluster::try_pintle(node, &["status"], status::TIMEOUT);
            fs::write(
                dir.join(format!("{name}.status")),
                status.map_or_else(|it| it.to_string(), |it| it.1),
            )?;
        }
        if let Some(Equipment { router, .. }) = &self.equipment {
            fs::write(dir.join("router.status"), router.describe())?;
        }
        ensure!(self.site.admin.get().is_some(), "the cluster did not start");
        let core =
            ["nodes", "pods", "persistentvolumes", "events"].map(|it| format!("/api/v1/{it}"));
        for path in core.iter().map(String::as_str).chain([devices::CLAIMS]) {
            let resource = path.rsplit('/').next().unwrap_or_default();
            let list = (0..SERVERS).find_map(|at| self.site.client(at).get(path).ok());
            fs::write(
                dir.join(format!("{resource}.json")),
                format!("{:#}", list.context("no server responds")?),
            )?;
        }
        Ok(())
    }
}

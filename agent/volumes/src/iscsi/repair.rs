//! Adds the missing paths of mounted volumes with several portals, and reports those that stay missing.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use pintle_proto::admin::{Check, Health};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::discovery::Cutoff;
use super::lun::Lun;
use super::{
    Iscsi, LOCKS, POLL_INTERVAL, is_staged, lock, multipath_device, multipath_tool, sessions,
};
use crate::locks::Held;
use crate::plugin::{PluginError, Publication, Volume};

/// The time between two attempts, and the time for which an attempt waits for a portal.
const PERIOD: Duration = Duration::from_secs(30);
/// How long a discovery may continue when another operation waits for the LUN.
const YIELD_GRACE: Duration = Duration::from_secs(1);

impl Iscsi {
    /// Runs forever. `published` lists this plugin's mounted volumes, and `changes` says when that list may have changed.
    pub async fn repair_paths(
        self: Arc<Self>,
        published: impl Fn() -> Vec<(Arc<Volume>, Publication)>,
        mut changes: watch::Receiver<()>,
    ) {
        loop {
            let mut repairs = Vec::new();
            for (volume, first) in published() {
                if let Some(lun) = Lun::of(&volume.source)
                    .ok()
                    .filter(Lun::has_several_portals)
                {
                    let this = &self;
                    repairs.push(async move { this.repair(&lun, &volume, &first).await });
                }
            }
            if !repairs.is_empty() {
                join_all(repairs).await;
                sleep(PERIOD).await;
            } else if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Takes the LUN's lock, for which a repair that waits for a portal gives way.
    pub(super) async fn lock_lun(&self, lun: &Lun) -> Result<Held, PluginError> {
        let mut held = pin!(lock(lun.key()));
        loop {
            if let Ok(held) = timeout(POLL_INTERVAL, &mut held).await {
                return held;
            }
            if let Some(repair) = self.repairs.lock().get(&lun.key()) {
                repair.cancel();
            }
        }
    }

    pub(super) async fn repair(&self, lun: &Lun, volume: &Volume, first: &Publication) {
        let Some(_lun) = LOCKS.try_lock(vec![lun.key()]) else {
            return;
        };
        if volume.staging_path.as_deref().map(is_staged) != Some(Ok(true)) {
            return;
        }
        let cutoff = Cutoff::new(YIELD_GRACE);
        self.repairs.lock().insert(lun.key(), cutoff.start.clone());
        let deadline = async {
            sleep(PERIOD).await;
            cutoff.start.cancel();
            std::future::pending::<Infallible>().await
        };
        let errors = tokio::select! {
            errors = Box::pin(self.add_paths(lun, volume, first, &cutoff)) => errors,
            never = deadline => match never {},
        };
        self.repairs.lock().remove(&lun.key());
        self.report(lun, &errors.unwrap_or_else(|error| vec![error.to_string()]));
    }

    /// Returns the problems that remain.
    async fn add_paths(
        &self,
        lun: &Lun,
        volume: &Volume,
        first: &Publication,
        cutoff: &Cutoff,
    ) -> Result<Vec<String>, PluginError> {
        let mut errors = Vec::new();
        let mut missing = lun.addresses(&mut errors).await;
        let mut paths = sessions::of(&self.classes, lun).await?;
        paths.retain(|it| it.check_state().is_ok() && it.device(lun.number).is_some());
        missing.retain(|portal| paths.iter().all(|it| it.portal != Some(*portal)));
        if !missing.is_empty() {
            let (admin, chap) = (self.admin()?, self.chap(lun, &volume.source, first)?);
            let (of_lun, unused) = (self.paths(&admin, lun), CancellationToken::new());
            let (added, failed) =
                Box::pin(of_lun.connect(&missing, &chap, &unused, cutoff)).await?;
            paths.extend(added);
            errors.extend(failed);
        }
        // multipathd cannot take over a disk that was mounted while it was the only path.
        let disks = paths.iter().filter_map(|it| it.disk(lun.number)).count();
        if disks > 1 && multipath_tool().is_ok() && multipath_device(&paths, lun.number).is_none() {
            errors.push("only one path is used, because it has no multipath device; check multipathd and recreate its pods".to_owned());
        }
        Ok(errors)
    }

    /// Replaces the problems of a LUN's paths.
    pub(super) fn report(&self, lun: &Lun, errors: &[String]) {
        let mut problems = self.problems.lock();
        if errors.is_empty() {
            problems.remove(&lun.key());
            return;
        }
        let problem = format!("LUN {} of {}: {}", lun.number, lun.iqn, errors.join("; "));
        // A single host name may have addresses of a family that the target does not serve.
        if !lun.has_several_portals() || problems.insert(lun.key(), problem.clone()).is_none() {
            tracing::warn!(problem, "failed to use some iSCSI portals");
        }
    }

    /// The line of `pintle status` for volumes that lack a path; `None` if there is none.
    pub fn check(&self) -> Option<Check> {
        let problems: Vec<String> = self.problems.lock().values().cloned().collect();
        let hint = "check the portal and the network to it; the node adds the path when the portal responds";
        (!problems.is_empty()).then(|| {
            pintle_view::health::check(
                "node",
                "iscsi paths",
                Health::Degraded,
                problems.join("; "),
                hint,
            )
        })
    }
}

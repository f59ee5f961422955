//! A move up to its switch: the nodes copy while the leader reports the progress and stops the pods.

use std::time::Duration;

use futures_util::future::try_join_all;
use k8s_openapi::api::core::v1::PersistentVolume;
use pintle_client::{ListParams, object_key};
use pintle_kube_types::snapshot;
use pintle_kube_types::volume_move::{Move, Phase};
use pintle_proto::node::move_target::Action;
use pintle_util::text::bytes;
use tokio::time::{Instant, sleep};

use super::fit::Group;
use super::nodes::Latest;
use super::{MoveError, VolumeMoves};

const POLL: Duration = Duration::from_millis(200);
/// The progress is a write to the store.
const STATUS_INTERVAL: Duration = Duration::from_secs(2);

impl VolumeMoves {
    /// Returns when the record is `Switched`, or has changed otherwise.
    pub(super) async fn copy(&self, record: &Move) -> Result<(), MoveError> {
        if record.phase == Phase::Copying {
            for volume in &record.volumes {
                self.call(&record.from, Action::Unseal, volume, record)
                    .await?;
            }
        }
        let reports: Vec<_> = record.volumes.iter().map(|_| Latest::default()).collect();
        let mut relays = Vec::new();
        for (volume, report) in record.volumes.iter().zip(&reports) {
            relays.push(self.relay(volume, record, report));
        }
        tokio::select! {
            verified = try_join_all(relays) => verified?,
            changed = Box::pin(self.supervise(record, &reports)) => return changed,
        };
        // The old node unseals a volume only in another phase, so the verification holds for as long as this one does.
        self.advance(
            record,
            Phase::Stopping,
            Phase::Switched,
            "verified; switching",
        )
        .await
    }

    /// Returns if the move is cancelled. A failed request to the API must not end a copy of hours.
    async fn supervise(&self, started: &Move, reports: &[Latest]) -> Result<(), MoveError> {
        let mut reported = Instant::now();
        loop {
            sleep(POLL).await;
            match self.observe(started, reports, &mut reported).await {
                Ok(true) => {}
                Err(error) if error.is_transient() => {
                    tracing::debug!(%error, "failed to supervise the move of a volume");
                }
                ended => return ended.map(drop),
            }
        }
    }

    async fn observe(
        &self,
        started: &Move,
        reports: &[Latest],
        reported: &mut Instant,
    ) -> Result<bool, MoveError> {
        let Some((_, record)) = self.current(started).await? else {
            return Ok(false);
        };
        if !matches!(record.phase, Phase::Copying | Phase::Stopping) {
            return Ok(false);
        }
        let volumes = self.spread(&record).await?;
        let (mut sent, mut used, mut is_ready) = (0_u64, 0_u64, true);
        for report in reports {
            let report = *report.lock();
            (sent, used) = (
                sent.saturating_add(report.sent),
                used.saturating_add(report.used),
            );
            is_ready &= report.is_ready;
        }
        let status = if !is_ready {
            format!("copying: sent {} of {}", bytes(sent), bytes(used.max(sent)))
        } else if record.phase == Phase::Stopping {
            let pods = self.users(&record, &volumes).await?;
            for pod in &pods {
                self.evict(&record, pod, false).await?;
            }
            match pods.first() {
                Some(pod) => format!("waiting for pod {} to stop", object_key(&pod.metadata)),
                None => format!("copying the rest and verifying: sent {}", bytes(sent)),
            }
        } else if let Err(reason) = self.check_stop(&record, &volumes).await {
            sleep(STATUS_INTERVAL).await;
            format!("waiting: {reason}")
        } else {
            let status = format!("sent {}; stopping the pods", bytes(sent));
            self.advance(&record, Phase::Copying, Phase::Stopping, &status)
                .await?;
            *reported = Instant::now();
            return Ok(true);
        };
        if reported.elapsed() >= STATUS_INTERVAL {
            *reported = Instant::now();
            self.advance(&record, record.phase, record.phase, &status)
                .await?;
        }
        Ok(true)
    }

    /// The copy may have taken hours, in which the new node may have been cordoned or filled.
    async fn check_stop(
        &self,
        record: &Move,
        volumes: &[PersistentVolume],
    ) -> Result<(), MoveError> {
        let all = ListParams::default();
        let (mut others, _) = self.client.list::<PersistentVolume>(None, &all).await?;
        let is_source = |name: &str| record.volumes.iter().any(|it| it == name);
        others.retain(|it| !is_source(super::name_of(it)));
        let group = Group {
            volumes: volumes.to_vec(),
            pods: self.users(record, volumes).await?,
            others,
            classes: self.client.list(None, &all).await?.0,
        };
        let mut copies = group
            .others
            .iter()
            .filter(|it| snapshot::is_unpopulated(it));
        if let Some(copy) = copies.find(|it| snapshot::source(it).is_some_and(is_source)) {
            let copy = super::name_of(copy);
            return Err(MoveError::Refused(format!(
                "volume {copy} has yet to be copied from it"
            )));
        }
        if let Some(node) = self.node(&record.to).await?
            && let Some(reason) = group.obstacle(&node, &self.pods_on(&record.to, None).await?)
        {
            return Err(MoveError::Refused(format!("node {} {reason}", record.to)));
        }
        for pod in &group.pods {
            self.evict(record, pod, true).await?;
        }
        if !record.disable_eviction {
            self.check_budgets(&group.pods).await?;
        }
        Ok(())
    }
}

//! The leader's part in a CA rotation: it begins a phase once every running server has applied the one before.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use pintle_api::storage::key;
use pintle_api::storage::value::Encoded;
use pintle_pki::rotation::Phase;
use pintle_store::{Op, RangeRequest, WatchError, prefix_end};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{Ca, CaError, NODES, PREFIX, Record, SERVERS, node_key};
use crate::{api_servers, token};

/// Commands that read the admin kubeconfig just before it was rewritten get this long to finish.
const DRAIN: Duration = Duration::from_secs(5);
/// Acknowledgements that arrive together share one pass.
const BATCH: Duration = Duration::from_millis(200);
/// How often an unfinished rotation looks for stopped servers and deleted nodes.
const POLL: Duration = Duration::from_secs(1);
/// etcd allows 128 operations in a transaction.
const PAGE: usize = 100;

impl Ca {
    /// Advances rotations until `stop`.
    pub(crate) async fn lead(self: Arc<Self>, stop: CancellationToken) -> Result<(), CaError> {
        stop.run_until_cancelled(Box::pin(self.advance()))
            .await
            .unwrap_or(Ok(()))
    }

    async fn advance(&self) -> Result<(), CaError> {
        let mut changes = self.watch(PREFIX)?;
        // When all servers had applied the current phase.
        let mut applied = None;
        loop {
            let record = self.sync()?;
            let phase = record.rotation.phase;
            if phase == Phase::Active {
                self.collect_nodes(&record).await?;
            } else if self.is_applied(&record).await? {
                let elapsed = applied.get_or_insert_with(Instant::now).elapsed();
                if phase != Phase::Reissue || (!record.hold && elapsed >= DRAIN) {
                    self.next_phase(Record::clone(&record)).await?;
                    applied = None;
                }
            }
            let is_complete = phase == Phase::Active && record.pending_nodes().next().is_none();
            let wait = if is_complete { Duration::MAX } else { POLL };
            let mut change = timeout(wait, changes.next()).await.ok();
            sleep(BATCH).await;
            while let Some(batch) = change {
                batch.ok_or(WatchError::Closed)??;
                change = changes.next().now_or_never();
            }
        }
    }

    /// A stopped server applies the record before it serves again.
    async fn is_applied(&self, record: &Record) -> Result<bool, CaError> {
        for (_, running) in api_servers::others(&self.store, "").await? {
            if !self.has(&format!("{SERVERS}{}", running.server), &record.step())? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn next_phase(&self, mut record: Record) -> Result<(), CaError> {
        let mut ops = Vec::new();
        record.rotation.phase = match record.rotation.phase {
            Phase::Trust => Phase::Reissue,
            Phase::Reissue => Phase::Revoke,
            Phase::Revoke | Phase::Active => {
                // Both could be traded for a new certificate. They are deleted in the store, where no webhook or
                // finalizer can retain them.
                self.delete_signing_requests(&record).await?;
                ops.extend([
                    delete_prefix(token::store_prefix()),
                    delete_prefix(NODES.into()),
                ]);
                Phase::Active
            }
        };
        self.commit(&record, ops).await.map(drop)
    }

    /// Deletes the requests that a built-in signer could still sign.
    async fn delete_signing_requests(&self, record: &Record) -> Result<(), CaError> {
        let prefix = key::resource("certificates.k8s.io", "certificatesigningrequests");
        let mut request = RangeRequest {
            limit: PAGE,
            ..RangeRequest::prefix(prefix)
        };
        self.store.linearizable().await?;
        loop {
            let page = self.store.range(&request).await?.kvs;
            let Some(last) = page.last() else {
                return Ok(());
            };
            request.start = [&last.key[..], &[0]].concat().into();
            let mut ops = Vec::new();
            for stored in page {
                let Ok(object) = Encoded::from_stored(stored.value).and_then(|it| it.object())
                else {
                    continue;
                };
                let field = |path: [&str; 2]| object.str_at(&path).unwrap_or_default();
                if field(["spec", "signerName"]).starts_with("kubernetes.io/")
                    && field(["status", "certificate"]).is_empty()
                {
                    let (name, user) = (field(["metadata", "name"]), field(["spec", "username"]));
                    tracing::warn!(
                        name,
                        user,
                        "deleting a CertificateSigningRequest that predates the CA rotation"
                    );
                    ops.push(Op::delete(stored.key));
                }
            }
            if !ops.is_empty() {
                // If the record has changed, the caller's commit fails too.
                self.write(Some(record), ops).await?;
            }
        }
    }

    /// Revokes the former certificates of nodes that have confirmed the new CA or were deleted.
    async fn collect_nodes(&self, record: &Record) -> Result<(), CaError> {
        let (mut next, generation) = (record.clone(), record.rotation.generation());
        for name in record.pending_nodes() {
            if self.has(&format!("{NODES}{name}"), &generation.to_string())? {
                next.nodes.insert(name.to_owned(), generation);
            } else if self.store.get(&node_key(name))?.is_none() {
                next.nodes.remove(name);
            }
        }
        if next != *record {
            self.commit(&next, Vec::new()).await?;
        }
        Ok(())
    }
}

fn delete_prefix(start: bytes::Bytes) -> Op {
    Op::Delete {
        end: prefix_end(&start),
        start,
    }
}

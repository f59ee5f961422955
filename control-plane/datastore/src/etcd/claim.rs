//! Keeps two processes from acting as one server, as a server and a copy of its disk would.
//!
//! A process holds the key `/pintle/claims/SERVER` until it stops. One that finds the key held writes a challenge below
//! it, which a live holder deletes at once. The challenger is then refused; if the holder stays silent, it takes the key.
//! A holder that finds its key taken stops using etcd. Leadership and registration need a lease, and only the holder
//! gets one.

use std::time::Duration;

use bytes::Bytes;
use pintle_store::{
    Compare, Op, RangeRequest, Revision, StoreError, Txn, WatchRequest, prefix_end,
};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{EtcdStore, RETRY, Watcher};

const PREFIX: &str = "/pintle/claims/";
/// The wait for a holder that is probably this server before a reboot or a change of address.
const SHORT_SILENCE: Duration = Duration::from_secs(3);
/// The wait for any other holder. One that is silent for so long has lost its leadership too.
const LONG_SILENCE: Duration = Duration::from_secs(10);

/// A process that wants to act as a server. No field may contain a space.
#[derive(Clone, Debug)]
pub struct Claimant {
    /// The server's ID, which copies of its disk have too.
    pub server: String,
    /// Names a lock that the process holds, on one boot of one machine. An earlier holder of that lock has ended.
    pub lock: String,
    /// Where other machines reach it.
    pub address: String,
}

/// Why a process cannot act as a server.
#[derive(Debug, thiserror::Error)]
pub enum ClaimError {
    /// Another process does so, at this address.
    #[error(
        "the machine at {0} runs as this server, so one of the two data directories is a copy of the other"
    )]
    Held(String),
    /// etcd has failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// One process's claim, whether or not it holds the key.
#[derive(Debug)]
pub(super) struct Claim {
    claimant: Claimant,
    key: Bytes,
    /// `ADDRESS LOCK RANDOM`.
    value: Bytes,
    challenge: Bytes,
}

/// The address and the lock of a holder.
fn holder(value: &[u8]) -> (&str, &str) {
    let mut words = std::str::from_utf8(value).unwrap_or_default().split(' ');
    let address = words.next().unwrap_or_default();
    (address, words.next().unwrap_or_default())
}

fn held_by(value: &[u8]) -> ClaimError {
    ClaimError::Held(holder(value).0.to_owned())
}

fn txn(compares: Vec<Compare>, success: Vec<Op>) -> Txn {
    Txn {
        compares,
        success,
        failure: Vec::new(),
    }
}

impl Claim {
    pub(super) fn new(claimant: Claimant) -> Self {
        let (server, random) = (&claimant.server, rand::random::<u64>());
        Self {
            key: format!("{PREFIX}{server}").into(),
            value: format!("{} {} {random:x}", claimant.address, claimant.lock).into(),
            challenge: format!("{PREFIX}{server}/{random:x}").into(),
            claimant,
        }
    }

    /// The revision of the key, if the mirror has it as this process's.
    pub(super) fn revision(&self, store: &EtcdStore) -> Option<Revision> {
        let own = store.get(&self.key).filter(|kv| kv.value == self.value);
        own.map(|kv| kv.mod_revision)
    }

    fn unchanged(&self, revision: Revision) -> Compare {
        Compare::mod_revision(self.key.clone(), revision)
    }

    /// The range of all challenges.
    fn challenges(&self) -> (Bytes, Bytes) {
        let start = Bytes::from([&self.key[..], b"/"].concat());
        let end = prefix_end(&start);
        (start, end)
    }

    fn delete_challenges(&self) -> Op {
        let (start, end) = self.challenges();
        Op::Delete { start, end }
    }

    /// How long a holder has to respond, or `None` if it has certainly ended. A copy of a VM with its memory has the
    /// same lock, and one on another network may have the same address.
    fn silence(&self, value: &[u8]) -> Option<Duration> {
        let (address, lock) = holder(value);
        match (address == self.claimant.address, lock == self.claimant.lock) {
            (true, true) => None,
            (false, false) => Some(LONG_SILENCE),
            _ => Some(SHORT_SILENCE),
        }
    }

    /// Takes the key, unless its holder responds, and returns the key's revision.
    pub(super) async fn take(&self, store: &EtcdStore) -> Result<Revision, ClaimError> {
        let mut challenged = None;
        loop {
            store.linearizable().await?;
            let present = store.get(&self.key);
            let revision = present.as_ref().map_or(0, |kv| kv.mod_revision);
            let mut compares = vec![self.unchanged(revision)];
            if let Some(present) = present {
                if present.value == self.value {
                    return Ok(revision);
                }
                if challenged == Some(revision) {
                    return Err(held_by(&present.value));
                }
                if let Some(limit) = self.silence(&present.value) {
                    let put = Op::put(self.challenge.clone(), Bytes::new());
                    let written = store.txn(&txn(compares.clone(), vec![put])).await?;
                    if !written.succeeded {
                        continue;
                    }
                    let range = (self.challenge.clone(), Bytes::new());
                    let mut response = changes(store, range, written.revision)?;
                    let limit = crate::stretch(limit, store.latency());
                    if let Ok(None | Some(Err(_))) = timeout(limit, response.next()).await {
                        let cause = "the watch of this server's claim has ended".to_owned();
                        return Err(StoreError::Unavailable { cause }.into());
                    }
                    let is_unanswered =
                        Compare::mod_revision(self.challenge.clone(), written.revision);
                    compares.push(is_unanswered);
                    challenged = Some(revision);
                }
            }
            let put = Op::put(self.key.clone(), self.value.clone());
            let take = txn(compares, vec![put, self.delete_challenges()]);
            let taken = store.txn(&take).await?;
            if taken.succeeded {
                return Ok(taken.revision);
            }
        }
    }

    /// Responds to challenges until `stop`, and then releases the key. `held` is its revision, once it has been taken.
    pub(super) async fn keep(
        &self,
        store: &EtcdStore,
        mut held: Option<Revision>,
        stop: CancellationToken,
    ) {
        let keep = async {
            loop {
                match Box::pin(self.step(store, &mut held)).await {
                    Ok(()) => {}
                    Err(ClaimError::Store(error)) => {
                        tracing::debug!(%error, "failed to keep this server's claim");
                        sleep(RETRY).await;
                    }
                    Err(error @ ClaimError::Held(_)) => {
                        let cause = format!("{error}; stop one of them, then restart pintle");
                        store.inner.client.end(&cause);
                        std::future::pending::<()>().await;
                    }
                }
            }
        };
        stop.run_until_cancelled(keep).await;
        if let Some(revision) = self.revision(store) {
            let ops = vec![Op::delete(self.key.clone()), self.delete_challenges()];
            // The mirror has stopped, so this does not wait for it.
            let release = txn(vec![self.unchanged(revision)], ops);
            let release = store.inner.keyspace.txn(&release);
            let released = timeout(RETRY, store.inner.client.txn(&release, true)).await;
            if !matches!(released, Ok(Ok(_))) {
                tracing::debug!("failed to release this server's claim");
            }
        }
    }

    /// Handles the keys as they are, and waits for a change.
    async fn step(&self, store: &EtcdStore, held: &mut Option<Revision>) -> Result<(), ClaimError> {
        let seen = store.revision();
        let revision = match (store.get(&self.key), *held) {
            (Some(kv), _) if kv.value == self.value => kv.mod_revision,
            (Some(kv), Some(held)) if kv.mod_revision > held => return Err(held_by(&kv.value)),
            // etcd was full at the start, or has been replaced by a restored one.
            _ => {
                *held = Some(self.take(store).await?);
                return Ok(());
            }
        };
        *held = Some(revision);
        let (start, end) = self.challenges();
        let challenges = RangeRequest {
            start,
            end: end.clone(),
            ..RangeRequest::default()
        };
        if store.inner.mirror.range(&challenges).count > 0 {
            tracing::warn!("a copy of this server's data directory has tried to start");
            let respond = vec![self.delete_challenges()];
            store
                .txn(&txn(vec![self.unchanged(revision)], respond))
                .await?;
        }
        match changes(store, (self.key.clone(), end), seen)?.next().await {
            Some(Ok(_)) => {}
            _ => sleep(RETRY).await,
        }
        Ok(())
    }
}

fn changes(
    store: &EtcdStore,
    (start, end): (Bytes, Bytes),
    seen: Revision,
) -> Result<Watcher, StoreError> {
    store.watch(WatchRequest {
        start,
        end,
        from_revision: Some(seen + 1),
        ..WatchRequest::default()
    })
}

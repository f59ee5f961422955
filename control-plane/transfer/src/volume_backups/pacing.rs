//! The order in which volumes are worked on: a few nodes at a time, and on each one volume after another.
//!
//! Each volume also has a latest start, at which it begins out of turn. So none that hangs uses up another's time.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use super::{Volume, VolumeError};

const PARALLEL_NODES: usize = 8;

/// Returns the volumes that failed or did not finish by `deadline`.
pub(super) async fn for_each<F: Future<Output = Result<(), VolumeError>>>(
    volumes: Vec<Volume>,
    deadline: Instant,
    work: &impl Fn(Volume) -> F,
) -> Vec<(Volume, VolumeError)> {
    let (start, turns) = (Instant::now(), &Semaphore::new(PARALLEL_NODES));
    let mut nodes: BTreeMap<String, (Semaphore, u32)> = BTreeMap::new();
    let mut places = Vec::new();
    for volume in &volumes {
        let node = nodes.entry(volume.node.clone());
        let (_, count) = node.or_insert_with(|| (Semaphore::new(1), 0));
        *count += 1;
        places.push(*count);
    }
    let mut all = Vec::new();
    for (volume, place) in volumes.into_iter().zip(places) {
        let (node, count) = &nodes[&volume.node];
        let latest = start + deadline.saturating_duration_since(start) / (count + 1) * place;
        all.push(async move {
            let own = timeout_at(latest, node.acquire()).await;
            let _turn = (timeout_at(latest, turns.acquire()).await, own);
            let mut result = Err(VolumeError::Timeout);
            if Instant::now() < deadline {
                let done = timeout_at(deadline, Box::pin(work(volume.clone())));
                result = done.await.unwrap_or(result);
            }
            result.err().map(|error| (volume, error))
        });
    }
    join_all(all).await.into_iter().flatten().collect()
}

//! Reads the programs' [samples](pintle_ebpf_abi::sample) of new connections.

use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd as _;
use std::time::Duration;

use aya::maps::{Array, Map, MapData, MapError, RingBuf};
use pintle_ebpf_abi::sample::{self, ANSWERED, SAMPLED, SAMPLES, SLOTS};
use pintle_progress::{Hint, Reachability};
use tokio::io::Interest;

use super::{DataPath, DataPathError, map_error};
use crate::sys;

/// How long a backend has to respond before its node is probed.
const RESPONSE_TIME: Duration = Duration::from_millis(60);

impl DataPath {
    /// Reports the backends that leave a new connection unanswered. Sleeps while no connection goes to another node.
    pub(crate) async fn hint_unanswered(
        &self,
        reachability: &Reachability,
    ) -> Result<Infallible, DataPathError> {
        let (samples, ring) = (self.duplicate(SAMPLES)?, self.duplicate(SAMPLED)?);
        let samples = Array::<_, u64>::try_from(Map::Array(samples));
        let samples = samples.map_err(|source| map_error(SAMPLES, source))?;
        let failed = |source: io::Error| map_error(SAMPLED, source.into());
        let descriptor = ring.fd().as_fd().try_clone_to_owned().map_err(failed)?;
        let readable = sys::watch(descriptor, Interest::READABLE).map_err(failed)?;
        let ring = RingBuf::try_from(Map::RingBuf(ring));
        let mut ring = ring.map_err(|source| map_error(SAMPLED, source))?;
        loop {
            let next = || ring.next().map(|item| item.first_chunk().copied());
            let sampled = std::iter::from_fn(next).take(SLOTS as usize).flatten();
            let sampled: Vec<u32> = sampled.map(u32::from_ne_bytes).collect();
            if sampled.is_empty() {
                readable.readable().await.map_err(failed)?.clear_ready();
                continue;
            }
            tokio::time::sleep(RESPONSE_TIME).await;
            for address in sampled {
                let entry = samples.get(&sample::slot(address), 0);
                let entry = entry.map_err(|source| map_error(SAMPLES, source))?;
                if sample::address(entry) == address && entry & ANSWERED == 0 {
                    reachability.hint(self.inner.aliases.address(address), Hint::Unanswered);
                }
            }
        }
    }

    /// The backends whose last sampled connection is younger than `age`, and was answered.
    pub(crate) fn answered_within(&self, age: Duration) -> Result<Vec<IpAddr>, DataPathError> {
        let failed = |source: io::Error| map_error(SAMPLES, source.into());
        let samples = self.duplicate(SAMPLES)?;
        let samples =
            sys::bpf::entries::entries::<u32, u64>(samples.fd().as_fd()).map_err(failed)?;
        let now = sys::clock::monotonic_nanoseconds().map_err(failed)?;
        let is_recent = |entry| Duration::from_nanos(sample::age(entry, now)) < age;
        let answered = samples
            .into_iter()
            .filter(|it| it.1 & ANSWERED != 0 && is_recent(it.1));
        Ok(answered
            .map(|it| self.inner.aliases.address(sample::address(it.1)))
            .collect())
    }

    /// The original stays open for the programs that are loaded later.
    pub(super) fn duplicate(&self, name: &'static str) -> Result<MapData, DataPathError> {
        let loaded = self.inner.loaded.lock();
        let Some(Map::Array(data) | Map::RingBuf(data)) = loaded.ebpf.map(name) else {
            return Err(DataPathError::Missing(name));
        };
        let descriptor = data.fd().as_fd().try_clone_to_owned();
        let duplicate = descriptor
            .map_err(MapError::from)
            .and_then(MapData::from_fd);
        duplicate.map_err(|source| map_error(name, source))
    }
}

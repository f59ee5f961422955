//! Counters of services, which the programs keep for the numbers of those that were asked for.
//!
//! Watches nothing. Removes those of numbers that are no service's any more, before another one has them.
//! Who reads them: [`observe`](crate::observe).

use aya::maps::{MapData, PerCpuHashMap};
use pintle_ebpf_abi::{Entry, ServiceCount, map};

use super::{DataPath, DataPathError, collect, is_not_found, map_error};

pub(super) type Counts = PerCpuHashMap<MapData, u32, <ServiceCount as Entry>::Bytes>;

impl DataPath {
    /// Forgets the counters of services other than those that `is_kept`.
    pub(in crate::service) fn retain_counts(
        &self,
        is_kept: impl Fn(u32) -> bool,
    ) -> Result<(), DataPathError> {
        let mut loaded = self.inner.loaded.lock();
        let known = collect(map::SERVICES, loaded.maps.counts.keys())?;
        for service in known.into_iter().filter(|service| !is_kept(*service)) {
            remove(&mut loaded.maps.counts, service)?;
        }
        Ok(())
    }

    /// Forgets the counters of a service that is gone.
    pub(in crate::service) fn forget_counts(&self, service: u32) -> Result<(), DataPathError> {
        remove(&mut self.inner.loaded.lock().maps.counts, service)
    }
}

fn remove(counts: &mut Counts, service: u32) -> Result<(), DataPathError> {
    match counts.remove(&service) {
        Err(source) if !is_not_found(&source) => Err(map_error(map::SERVICES, source)),
        _ => Ok(()),
    }
}

//! Node allocatable: the capacity less reservations and hard eviction thresholds. Pure.
//! <https://kubernetes.io/docs/tasks/administer-cluster/reserve-compute-resources/>

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use pintle_kube_types::quantity::{Format, Quantity};
use pintle_shim::spec::Resources;
use pintle_view::resources::{self, NodeResources};

use crate::eviction::EvictionConfig;
use crate::eviction::threshold::Signal;
use crate::host::HostInfo;

/// Resources that pods do not get.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reserved {
    milli_cpu: u64,
    memory: u64,
    storage: u64,
    pids: u64,
}

/// An invalid reservation.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum ReservedError {
    /// The resource cannot be reserved.
    #[error("invalid resource {0:?}: expected cpu, memory, ephemeral-storage or pid")]
    Resource(String),
    /// The value is malformed or negative.
    #[error("invalid {0} {1:?}: expected a quantity such as 500m of CPU or 1Gi of memory")]
    Value(String, String),
    /// Nothing would be left for pods.
    #[error("invalid kubeReserved and systemReserved: expected less {0} than the machine has")]
    Capacity(&'static str),
}

impl Reserved {
    /// Adds `kubeReserved` or `systemReserved`.
    pub fn include(&mut self, given: &BTreeMap<String, String>) -> Result<(), ReservedError> {
        for (name, value) in given {
            let (sum, unit): (_, fn(&Quantity) -> i64) = match name.as_str() {
                "cpu" => (&mut self.milli_cpu, Quantity::milli_value),
                "memory" => (&mut self.memory, Quantity::value),
                "ephemeral-storage" => (&mut self.storage, Quantity::value),
                "pid" => (&mut self.pids, Quantity::value),
                _ => return Err(ReservedError::Resource(name.clone())),
            };
            let quantity = Quantity::parse(value).ok().filter(|it| !it.is_negative());
            let amount = quantity.and_then(|it| u64::try_from(unit(&it)).ok());
            let amount = amount.ok_or_else(|| ReservedError::Value(name.clone(), value.clone()))?;
            *sum = sum.saturating_add(amount);
        }
        Ok(())
    }

    /// The limits of all pods together. They exclude the eviction thresholds, so that eviction
    /// comes before the OOM killer.
    pub fn pods_limits(&self, host: &HostInfo, tasks: u64) -> Result<Resources, ReservedError> {
        let rest = |name, capacity: u64, reserved| match reserved {
            0 => Ok(None),
            _ if reserved < capacity => Ok(Some(capacity - reserved)),
            _ => Err(ReservedError::Capacity(name)),
        };
        rest("ephemeral-storage", host.disk, self.storage)?;
        let milli_cpu = host.cpus * 1000;
        let milli_cpu = rest("cpu", milli_cpu, self.milli_cpu)?.unwrap_or(milli_cpu);
        Ok(Resources {
            cpu_shares: Some(resources::shares(milli_cpu)),
            memory_max: rest("memory", host.memory, self.memory)?,
            pids_max: rest("pid", tasks, self.pids)?,
            ..Resources::default()
        })
    }

    /// These and the hard eviction thresholds: all that the scheduler may not hand out.
    #[must_use]
    pub fn with_thresholds(self, eviction: &EvictionConfig, host: &HostInfo) -> Self {
        let memory = eviction.withheld(Signal::Memory, host.memory);
        let storage = eviction.withheld(Signal::NodeFs, host.disk);
        Self {
            memory: self.memory.saturating_add(memory),
            storage: self.storage.saturating_add(storage),
            ..self
        }
    }

    /// The host's resources less these, and less the bytes in its huge page pools.
    pub fn remaining(&self, host: &HostInfo, huge_pages: u64) -> NodeResources {
        NodeResources {
            memory: host.memory,
            allocatable_cpu: (host.cpus * 1000).saturating_sub(self.milli_cpu),
            allocatable_memory: host
                .memory
                .saturating_sub(self.memory.saturating_add(huge_pages)),
            allocatable_storage: host.disk.saturating_sub(self.storage),
            ..NodeResources::default()
        }
    }

    /// A Node's resources less these.
    pub fn deduct(&self, mut all: BTreeMap<String, ApiQuantity>) -> BTreeMap<String, ApiQuantity> {
        let signed = |amount| i64::try_from(amount).unwrap_or(i64::MAX);
        let bytes = |amount| Quantity::from_units(signed(amount), Format::BinarySi);
        for (name, reserved) in [
            ("cpu", Quantity::from_milli(signed(self.milli_cpu))),
            ("memory", bytes(self.memory)),
            ("ephemeral-storage", bytes(self.storage)),
        ] {
            if let Some(amount) = all.get_mut(name)
                && let Ok(capacity) = Quantity::try_from(&*amount)
            {
                *amount = capacity.sub(&reserved).max(Quantity::default()).into();
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::eviction::EvictionSettings;

    fn reserve(pairs: &[(&str, &str)]) -> Result<Reserved, ReservedError> {
        let mut reserved = Reserved::default();
        for (name, value) in pairs {
            reserved.include(&[((*name).to_owned(), (*value).to_owned())].into())?;
        }
        Ok(reserved)
    }

    #[test]
    fn reservations_limit_pods_and_thresholds_only_the_scheduler() {
        let host = HostInfo {
            cpus: 2,
            memory: 4 << 30,
            disk: 100 << 30,
            ..HostInfo::default()
        };
        let reserved = reserve(&[("cpu", "500m"), ("memory", "512Mi"), ("memory", "512Mi")]);
        let reserved = reserved.unwrap();
        let limits = reserved.pods_limits(&host, 32_768).unwrap();
        assert_eq!(
            (limits.cpu_shares, limits.memory_max, limits.pids_max),
            (Some(1536), Some(3 << 30), None)
        );
        let eviction = EvictionSettings::default().parse().unwrap();
        let capacity = [
            ("cpu", "2"),
            ("ephemeral-storage", "100Gi"),
            ("memory", "4Gi"),
        ];
        let capacity = capacity.map(|(name, it)| (name.to_owned(), ApiQuantity(it.to_owned())));
        let withheld = reserved.with_thresholds(&eviction, &host);
        let allocatable = withheld.deduct(capacity.into()).into_values();
        let allocatable: Vec<String> = allocatable.map(|it| it.0).collect();
        assert_eq!(allocatable, ["1500m", "95Gi", "2972Mi"]);
        let node = withheld.remaining(&host, 2 << 20);
        assert_eq!(
            (
                node.allocatable_cpu,
                node.allocatable_storage,
                node.allocatable_memory
            ),
            (1500, 95 << 30, 2970 << 20)
        );

        let all = reserve(&[("memory", "4Gi")]).unwrap().pods_limits(&host, 1);
        assert_eq!(all, Err(ReservedError::Capacity("memory")));
        assert!(reserve(&[("gpu", "1")]).is_err() && reserve(&[("cpu", "-1m")]).is_err());
    }
}

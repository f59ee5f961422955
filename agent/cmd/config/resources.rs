//! The kubelet's settings for eviction, reserved resources, swap and node shutdown.

use std::collections::BTreeMap;
use std::time::Duration;

use pintle_agent::config::ResourceConfig;
use pintle_agent::eviction::EvictionSettings;
use pintle_agent::node::allocatable::Reserved;
use pintle_agent::node::shutdown::ShutdownPolicy;
use pintle_control_plane::deserialize_duration;
use serde::Deserialize;

use super::ConfigError;
use crate::duration;

/// That part of the config file.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ResourcesFile {
    eviction_hard: BTreeMap<String, String>,
    eviction_soft: BTreeMap<String, String>,
    eviction_soft_grace_period: BTreeMap<String, String>,
    eviction_minimum_reclaim: BTreeMap<String, String>,
    eviction_max_pod_grace_period: u32,
    #[serde(deserialize_with = "deserialize_duration")]
    eviction_pressure_transition_period: Option<Duration>,
    kube_reserved: BTreeMap<String, String>,
    system_reserved: BTreeMap<String, String>,
    memory_swap: MemorySwap,
    #[serde(rename = "userspaceOOMKill")]
    userspace_oom_kill: Option<bool>,
    #[serde(deserialize_with = "deserialize_duration")]
    shutdown_grace_period: Option<Duration>,
    #[serde(deserialize_with = "deserialize_duration")]
    shutdown_grace_period_critical_pods: Option<Duration>,
    shutdown_grace_period_by_pod_priority: Vec<ShutdownGroup>,
}

/// An entry of `shutdownGracePeriodByPodPriority`.
#[derive(Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ShutdownGroup {
    priority: i32,
    shutdown_grace_period_seconds: u32,
}

/// `memorySwap`.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct MemorySwap {
    swap_behavior: String,
}

fn invalid(field: &'static str, reason: impl Into<String>) -> ConfigError {
    let reason = reason.into();
    ConfigError::Field { field, reason }
}

impl ResourcesFile {
    pub(super) fn resolve(&self) -> Result<ResourceConfig, ConfigError> {
        let mut soft_grace = BTreeMap::new();
        for (signal, text) in &self.eviction_soft_grace_period {
            let grace = duration::parse(text).map_err(|it| invalid("evictionSoftGracePeriod", it));
            soft_grace.insert(signal.clone(), grace?);
        }
        let eviction = EvictionSettings {
            hard: self.eviction_hard.clone(),
            soft: self.eviction_soft.clone(),
            soft_grace,
            min_reclaim: self.eviction_minimum_reclaim.clone(),
            max_pod_grace: Duration::from_secs(self.eviction_max_pod_grace_period.into()),
            transition: self.eviction_pressure_transition_period,
        };
        let mut reserved = Reserved::default();
        for (field, given) in [
            ("kubeReserved", &self.kube_reserved),
            ("systemReserved", &self.system_reserved),
        ] {
            let included = reserved.include(given);
            included.map_err(|error| invalid(field, error.to_string()))?;
        }
        Ok(ResourceConfig {
            eviction: eviction
                .parse()
                .map_err(|it| invalid(it.setting, it.reason))?,
            reserved,
            limited_swap: match self.memory_swap.swap_behavior.as_str() {
                "" | "NoSwap" => false,
                "LimitedSwap" => true,
                _ => {
                    return Err(invalid(
                        "memorySwap.swapBehavior",
                        "expected NoSwap or LimitedSwap",
                    ));
                }
            },
            userspace_oom_kill: self.userspace_oom_kill,
            shutdown: self.shutdown()?,
        })
    }

    fn shutdown(&self) -> Result<ShutdownPolicy, ConfigError> {
        let total = self.shutdown_grace_period.unwrap_or_default();
        let critical = self.shutdown_grace_period_critical_pods.unwrap_or_default();
        let regular = total.checked_sub(critical).ok_or_else(|| {
            let reason = "expected at most shutdownGracePeriod";
            invalid("shutdownGracePeriodCriticalPods", reason)
        })?;
        let field = "shutdownGracePeriodByPodPriority";
        let mut groups = BTreeMap::new();
        for group in &self.shutdown_grace_period_by_pod_priority {
            let grace = Duration::from_secs(group.shutdown_grace_period_seconds.into());
            if groups.insert(group.priority, grace).is_some() {
                return Err(invalid(field, "expected each priority once"));
            }
        }
        match (total.is_zero(), groups.is_empty()) {
            (true, true) => Ok(ShutdownPolicy::default()),
            (true, false) => Ok(ShutdownPolicy::by_priority(groups)),
            (false, true) => Ok(ShutdownPolicy::regular_and_critical(regular, critical)),
            (false, false) => Err(invalid(field, "cannot be set with shutdownGracePeriod")),
        }
    }
}

//! What each pod used of the disk when a volume was last held. Pure.
//!
//! That volume's writer has made the disk short, so only what a pod adds afterwards counts against it.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;
use pintle_kube_types::access::prelude::*;

use super::rank::Usage;
use super::threshold::Signal;

/// Empty while no volume is held.
#[derive(Debug, Default)]
pub(super) struct Baseline {
    /// The time of that hold, in Unix seconds.
    since: Option<i64>,
    /// By signal and UID.
    usage: BTreeMap<(Signal, String), u64>,
}

impl Baseline {
    /// Takes the time of the last hold. Returns whether the pods must be measured, because it is a new one.
    pub(super) fn follow(&mut self, last_hold: Option<i64>) -> bool {
        let has_changed = std::mem::replace(&mut self.since, last_hold) != last_hold;
        if has_changed {
            self.usage.clear();
        }
        has_changed && last_hold.is_some()
    }

    /// The first `usage` since the hold, which after a reboot has to wait for the pod's sandbox. Zero for a later pod.
    pub(super) fn of(&mut self, signal: Signal, pod: &Pod, usage: Option<&Usage>) -> u64 {
        let created = pod.metadata.creation_timestamp.as_ref();
        let is_older =
            (created.zip(self.since)).is_some_and(|(at, since)| at.0.as_second() < since);
        usage.filter(|_| is_older).map_or(0, |usage| {
            let uid = pod.uid().to_owned();
            *self.usage.entry((signal, uid)).or_insert(usage.total)
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_keeps_what_it_used_before_the_last_hold() {
        let metadata = json!({"uid": "u", "creationTimestamp": "1970-01-01T00:01:40Z"});
        let pod = serde_json::from_value(json!({"metadata": metadata})).unwrap();
        let mut baseline = Baseline::default();
        // The pod is from second 100.
        for (last_hold, is_due, used, expected) in [
            (None, false, Some(1), 0),
            (Some(50), true, Some(2), 0),
            (Some(150), true, Some(3), 3),
            (Some(160), true, None, 0),
            (Some(160), false, Some(4), 4),
            (Some(160), false, Some(9), 4),
            (None, false, Some(9), 0),
        ] {
            assert_eq!(baseline.follow(last_hold), is_due, "{used:?}");
            let usage = used.map(|total| Usage {
                total,
                ..Usage::default()
            });
            assert_eq!(
                baseline.of(Signal::NodeFs, &pod, usage.as_ref()),
                expected,
                "{used:?}"
            );
        }
    }
}

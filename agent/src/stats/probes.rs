//! `/metrics/probes`: the results of each pod's probes.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::exposition::{Exposition, Number};
use crate::pod::machine::ProbeKind;
use crate::pod::worker::PodTable;

/// Container, probe type and result.
type Key = (String, &'static str, &'static str);

/// The attempts of one pod's probes. Cheap to clone; clones count together.
#[derive(Clone, Debug, Default)]
pub struct ProbeCounts(Arc<Mutex<BTreeMap<Key, u64>>>);

impl ProbeCounts {
    /// Counts an attempt; `healthy` is `None` if it could not be made.
    pub fn record(&self, container: &str, kind: ProbeKind, healthy: Option<bool>) {
        let result = match healthy {
            Some(true) => "successful",
            Some(false) => "failed",
            None => "unknown",
        };
        let key = (container.to_owned(), kind.title(), result);
        *self.0.lock().entry(key).or_default() += 1;
    }
}

pub(super) fn page(table: &PodTable) -> String {
    let mut page = Exposition::default();
    page.family("prober_probe_total", "Probe attempts by result.");
    for entry in table.select(|_| true) {
        for ((container, kind, result), count) in &*entry.probes.0.lock() {
            let labels = [
                ("container", container.as_str()),
                ("namespace", &entry.summary.namespace),
                ("pod", &entry.summary.name),
                ("pod_uid", entry.uid()),
                ("probe_type", kind),
                ("result", result),
            ];
            page.sample(&labels, Some(Number::Integer(*count)));
        }
    }
    page.finish()
}

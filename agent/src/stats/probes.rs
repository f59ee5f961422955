//! `/metrics/probes`: the results of each pod's probes.

use super::exposition::{Exposition, Number};
use crate::pod::PodTable;

pub(super) fn page(table: &PodTable) -> String {
    let mut page = Exposition::default();
    page.family("prober_probe_total", "Probe attempts by result.");
    for entry in table.select(|_| true) {
        for ((container, kind, result), count) in &entry.probes.all() {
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

//! Replaces first-to-last address ranges with CIDRs, which is the only form that is stored.

use pintle_kube_types::cidr::parse_range;
use pintle_kube_types::lookup::text;
use serde_json::Value;

/// Of a list with ranges. One IPv6 range can take 254 CIDRs.
const MAX_CIDRS: usize = 4096;

/// Expands the ranges in a list. Validation refuses those that remain.
pub(super) fn expand(list: Option<&mut Value>) {
    let Some(entries) = list.and_then(Value::as_array_mut) else {
        return;
    };
    for entry in std::mem::take(entries) {
        let cidrs = (entries.len() < MAX_CIDRS).then(|| parse_range(text(&entry)));
        match cidrs.flatten() {
            Some(cidrs) => entries.extend(cidrs.iter().map(|it| Value::from(it.to_string()))),
            None => entries.push(entry),
        }
    }
}

//! Binding conditions: a driver must report a device as ready, such as attached to the node, before its pod is bound. Pure.

use k8s_openapi::api::resource::v1::{AllocationResult, ResourceClaim};
use pintle_kube_types::access::prelude::*;

use super::demand::excerpt;
use super::inventory::results;

pub(super) fn has_conditions(allocation: &AllocationResult) -> bool {
    results(allocation).any(|it| it.binding_conditions.iter().flatten().next().is_some())
}

/// Whether all binding conditions of the stored allocation are true. Fails if a failure condition is.
pub(super) fn is_ready(claim: &ResourceClaim) -> Result<bool, String> {
    let Some(status) = &claim.status else {
        return Ok(true);
    };
    let mut is_ready = true;
    for result in status.allocation.iter().flat_map(results) {
        let reported = |type_: &String| {
            let mut devices = status.devices.iter().flatten();
            let device = devices.find(|it| {
                (&it.driver, &it.pool, &it.device, &it.share_id)
                    == (
                        &result.driver,
                        &result.pool,
                        &result.device,
                        &result.share_id,
                    )
            })?;
            device.conditions.or_zero().true_condition(type_)
        };
        let mut failures = result.binding_failure_conditions.iter().flatten();
        if let Some(failure) = failures.find_map(reported) {
            let (device, type_) = (&result.device, &failure.type_);
            let detail = excerpt(&format!("{}: {}", failure.reason, failure.message));
            return Err(format!(
                "has a device that failed to bind: {device} is {type_} ({detail})"
            ));
        }
        let mut conditions = result.binding_conditions.iter().flatten();
        is_ready &= conditions.all(|it| reported(it).is_some());
    }
    Ok(is_ready)
}

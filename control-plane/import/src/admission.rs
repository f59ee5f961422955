//! Asks the old cluster whether it would admit the pods that it runs. Its rules move too, so a refusal would stop both the
//! move and its undo.

use k8s_openapi::api::core::v1::{PersistentVolumeClaimVolumeSource, Volume};
use pintle_kube_codec::Codec as _;
use pintle_kube_types::Object;
use pintle_transfer::partial_restore::portable;

use crate::assess::Assessment;
use crate::cluster::Cluster;
use crate::error::{ImportError, Result};
use crate::inventory::Item;
use crate::object::subject;
use crate::report::Outcome;

fn sample(workload: &Item) -> Option<Object> {
    let mut pod = workload.new_pod();
    for name in workload
        .claim_templates()
        .iter()
        .filter_map(|claim| claim.metadata.name.as_ref())
    {
        let volumes = pod.spec.as_mut()?.volumes.get_or_insert_default();
        volumes.retain(|volume| volume.name != *name);
        volumes.push(Volume {
            name: name.clone(),
            persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
                claim_name: name.clone(),
                read_only: None,
            }),
            ..Volume::default()
        });
    }
    let mut pod = portable::prepare(&Object::from_value(pod.to_json_value().ok()?)?, "").0;
    pod.set_name("pintle-import-dry-run");
    Some(pod)
}

/// Stores nothing.
pub(crate) async fn check(old: &Cluster, assessment: &mut Assessment<'_>) -> Result<()> {
    let running = assessment
        .moving()
        .filter(|object| object.defines_pods() && object.ready() > 0);
    let running: Vec<_> = running.collect();
    for workload in running {
        let Some(pod) = sample(workload) else {
            continue;
        };
        let reason = match old.try_create(&pod).await {
            Err(ImportError::Api { source, .. }) if source.code().is_some() => source.to_string(),
            other => {
                other?;
                continue;
            }
        };
        if reason.contains("cannot create resource") {
            let detail = "the credentials allow no dry run of a pod, so it is not known whether the running pods would be admitted again";
            assessment.sheet.add(Outcome::Note, "admission", detail);
            break;
        }
        // The pods that run use up the quota.
        if !reason.contains("exceeded quota") {
            let detail = format!(
                "the old cluster would refuse its pods now, so neither a move nor an undo could start them: {reason}"
            );
            assessment.sheet.block(&subject(workload), detail);
        }
    }
    Ok(())
}

//! VolumeSnapshots, and claims that wait for a data source.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;

use pintle_kube_types::access::prelude::*;
use pintle_kube_types::snapshot::{COPY_METHOD, GROUP};
use pintle_rest::Resource;
use serde::Deserialize;

use super::document::Document;
use super::inquiry::{Inquiry, Lookup, Need};
use super::{Cause, Code, Finding, Link};

const SNAPSHOT: Resource = Resource::new(GROUP, "v1", "volumesnapshots", "VolumeSnapshot", true);
/// Seconds after which a snapshot controller that has not reported counts as absent.
const CONTROLLER_TIMEOUT: i64 = 30;

/// The fields of a VolumeSnapshot that are read here.
#[derive(Deserialize)]
struct VolumeSnapshot {
    #[serde(default)]
    status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    ready_to_use: bool,
    error: Option<Failure>,
    bound_volume_snapshot_content_name: Option<String>,
}

#[derive(Deserialize)]
struct Failure {
    message: Option<String>,
}

pub(super) fn explain(inquiry: &mut Inquiry<'_>, snapshot: &Document) -> Option<Finding> {
    let VolumeSnapshot { status } = inquiry.parse(snapshot)?;
    if status.ready_to_use {
        let method = snapshot.annotation(COPY_METHOD);
        let method = method.map(|it| format!(", taken by {it}"));
        let summary = format!("ready to use{}", method.unwrap_or_default());
        return Some(Finding::new(summary, None));
    }
    let name = snapshot.name();
    let cause = if let Some(message) = status.error.and_then(|error| error.message) {
        Cause::problem(Code::VolumeFailed, format!("snapshot {name} has failed"))
            .fact(message)
            .advise("Remove the cause, and it is retried; or delete the snapshot")
    } else if status.bound_volume_snapshot_content_name.is_none() {
        let severity = inquiry.overdue(snapshot.created(), CONTROLLER_TIMEOUT);
        let summary = format!("no snapshot controller has processed snapshot {name}");
        Cause::new(Code::Condition, severity, summary).advise(
            "Check that its claim is bound and that the snapshot controller runs; CSI drivers need one installed",
        )
    } else {
        Cause::progressing(Code::Condition, format!("snapshot {name} is being taken"))
    };
    Some(Finding::new("not ready to use", [cause]))
}

fn is_pending(inquiry: &mut Inquiry<'_>, snapshot: &Document) -> bool {
    let parsed = inquiry.parse::<VolumeSnapshot>(snapshot);
    parsed.is_some_and(|snapshot| !snapshot.status.ready_to_use)
}

/// What a pending claim's data source keeps it waiting for.
pub(super) async fn of_claim(
    inquiry: &mut Inquiry<'_>,
    claim: &PersistentVolumeClaim,
) -> Vec<Cause> {
    let Some(source) = &claim.spec.or_zero().data_source else {
        return Vec::new();
    };
    let kind = source.kind.as_str();
    let name = source.name.as_str();
    let resource = match (source.api_group.or_zero(), kind) {
        (GROUP, "VolumeSnapshot") => SNAPSHOT,
        ("", "PersistentVolumeClaim") => Resource::PERSISTENT_VOLUME_CLAIM,
        _ => return Vec::new(),
    };
    let link = Link::new(kind, claim.namespace(), name);
    let summary = |why: &str| format!("claim {} is not bound: {why}", claim.name());
    // Both come only once the source was usable, and it need not exist from then on.
    let events = inquiry.events(claim, Need::Detail).await;
    let latest = (events.iter())
        .filter(|it| matches!(&*it.reason, "Provisioning" | "ProvisioningFailed"))
        .min_by_key(|it| (it.age, !it.is_warning));
    let failed = |event: String| {
        let why = format!("{kind} {name} cannot be copied");
        Cause::problem(Code::ClaimUnbound, summary(&why))
            .fact(event)
            .advise("Remove the cause, and it is retried; or recreate the claim")
    };
    let cause = match latest {
        Some(event) if event.is_warning => failed(event.describe()),
        Some(event) => {
            let why = format!("{kind} {name} is being copied");
            Cause::progressing(Code::ClaimUnbound, summary(&why)).fact(event.describe())
        }
        None => match (inquiry.get_any(&resource, claim.namespace(), name, Need::Detail)).await {
            Lookup::Missing => {
                let why = format!("its data source, {kind} {name}, does not exist");
                Cause::problem(Code::ClaimUnbound, summary(&why))
                    .at(link)
                    .advise("Create it, or recreate the claim with another dataSource")
            }
            Lookup::Found(source) if resource == SNAPSHOT && is_pending(inquiry, &source) => {
                return inquiry.follow(&*source).await;
            }
            _ => match events.iter().find(|it| it.reason == "DataSourceNotReady") {
                Some(event) => failed(event.describe()),
                None => return Vec::new(),
            },
        },
    };
    vec![cause]
}

//! VolumeSnapshots, and claims that wait for a data source.

use pintle_kube_types::lookup::text;
use pintle_kube_types::snapshot::{COPY_METHOD, GROUP};
use pintle_rest::Resource;

use super::document::Document;
use super::inquiry::{Inquiry, Lookup, Need};
use super::{Cause, Code, Finding, Link};

const SNAPSHOT: Resource = Resource::new(GROUP, "v1", "volumesnapshots", "VolumeSnapshot", true);
/// Seconds after which a snapshot controller that has not reported counts as absent.
const CONTROLLER_TIMEOUT: i64 = 30;

pub(super) fn explain(inquiry: &Inquiry<'_>, snapshot: &Document) -> Finding {
    let status = &snapshot["status"];
    if status["readyToUse"] == true {
        let method = snapshot["metadata"]["annotations"][COPY_METHOD].as_str();
        let method = method.map(|it| format!(", taken by {it}"));
        return Finding::new(format!("ready to use{}", method.unwrap_or_default()), None);
    }
    let name = snapshot.name();
    let cause = if let Some(message) = status["error"]["message"].as_str() {
        Cause::problem(Code::VolumeFailed, format!("snapshot {name} has failed"))
            .fact(message)
            .advise("Remove the cause, and it is retried; or delete the snapshot")
    } else if status["boundVolumeSnapshotContentName"].is_null() {
        let severity = inquiry.overdue(snapshot.created(), CONTROLLER_TIMEOUT);
        let summary = format!("no snapshot controller has processed snapshot {name}");
        Cause::new(Code::Condition, severity, summary).advise(
            "Check that its claim is bound and that the snapshot controller runs; CSI drivers need one installed",
        )
    } else {
        Cause::progressing(Code::Condition, format!("snapshot {name} is being taken"))
    };
    Finding::new("not ready to use", [cause])
}

/// What a pending claim's data source keeps it waiting for.
pub(super) async fn of_claim(inquiry: &mut Inquiry<'_>, claim: &Document) -> Vec<Cause> {
    let source = &claim["spec"]["dataSource"];
    let (kind, name) = (text(&source["kind"]), text(&source["name"]));
    let resource = match (text(&source["apiGroup"]), kind) {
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
        None => match (inquiry.get(&resource, claim.namespace(), name, Need::Detail)).await {
            Lookup::Missing => {
                let why = format!("its data source, {kind} {name}, does not exist");
                Cause::problem(Code::ClaimUnbound, summary(&why))
                    .at(link)
                    .advise("Create it, or recreate the claim with another dataSource")
            }
            Lookup::Found(it) if resource == SNAPSHOT && it["status"]["readyToUse"] != true => {
                return inquiry.follow(&it).await;
            }
            _ => match events.iter().find(|it| it.reason == "DataSourceNotReady") {
                Some(event) => failed(event.describe()),
                None => return Vec::new(),
            },
        },
    };
    vec![cause]
}

//! Objects and annotations that only another distribution's program reads, while that program is not installed, and the
//! marks of an import from such a distribution.

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment};
use pintle_kube_types::access::Workload;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::cluster_config as config;
use pintle_kube_types::foreign::{Pattern, Program, conventions};
use pintle_kube_types::lookup::items;
use pintle_rest::Kind;
use serde_json::json;

use super::announcement::CONFIG;
use super::document::{AnySpec, Document, Subject as _};
use super::inquiry::{Inquiry, Lookup, Need};
use super::{Cause, Code, Severity};

/// A whole object without effect is a problem, and an annotation a note.
pub(super) async fn ignored(inquiry: &mut Inquiry<'_>, object: &Document) -> Vec<Cause> {
    let (kind, mut causes) = (object.kind(), Vec::new());
    let metadata = json!({"name": object.name(), "namespace": object.namespace(), "annotations": object.annotations()});
    let rows: Vec<_> = conventions(&object.resource.group, kind, &metadata).collect();
    for row in rows {
        let (need, severity) = match row.annotation() {
            Some(_) => (Need::Detail, Severity::Note),
            None => (Need::Verdict, Severity::Problem),
        };
        if let Pattern::AnnotationWithout(_, setting) = row.pattern
            && is_set(inquiry, setting, need).await != Some(false)
        {
            continue;
        }
        if is_installed(inquiry, row.program, need).await != Some(false) {
            continue;
        }
        let summary = format!("{} has no effect", row.subject(kind));
        let name = row.program.name;
        let cause = Cause::new(Code::NoEffect, severity, summary)
            .fact(format!("only {name} reads it, and no workload runs {name}"))
            .advise(format!("On Pintle, {}", row.instead));
        causes.push(cause);
    }
    causes
}

/// The advice for what an import has stopped. Starting it by hand would let both clusters write.
pub(super) fn stopped_by_import(cause: Cause) -> Cause {
    cause
        .fact(
            "`pintle import` keeps it stopped, because the other cluster may have the current data",
        )
        .advise("If it should run here, resume the import or pass --undo, with the same --state")
}

/// Whether a list in the cluster's settings has items; `None` if they cannot be read.
async fn is_set(inquiry: &mut Inquiry<'_>, setting: &str, need: Need) -> Option<bool> {
    let settings = match inquiry.get_any(&CONFIG, "", config::NAME, need).await {
        Lookup::Missing => return Some(false),
        other => other.found()?,
    };
    let AnySpec { spec } = inquiry.parse(&settings)?;
    Some(!items(&spec[setting]).is_empty())
}

/// `None` if the workloads cannot be listed.
async fn is_installed(inquiry: &mut Inquiry<'_>, program: &Program, need: Need) -> Option<bool> {
    let daemon_sets = inquiry.all::<DaemonSet>("", need).await?;
    if daemon_sets.iter().any(|workload| runs(workload, program)) {
        return Some(true);
    }
    let deployments = inquiry.all::<Deployment>("", need).await?;
    Some(deployments.iter().any(|workload| runs(workload, program)))
}

fn runs(workload: &(impl Kind + Workload), program: &Program) -> bool {
    let mut containers = workload.pod_spec().containers.iter();
    // A private registry can have the image under any name.
    containers.any(|container| program.has_image(workload.namespace(), container.image.or_zero()))
        || (!program.is_system_only && program.has_name(workload.name()))
}

//! Objects and annotations that only another distribution's program reads, while that program is not installed, and the
//! marks of an import from such a distribution.

use pintle_kube_types::cluster_config as config;
use pintle_kube_types::foreign::{Pattern, Program, conventions};
use pintle_kube_types::lookup::{items, text};
use pintle_rest::Resource;

use super::document::Document;
use super::inquiry::{Inquiry, Need};
use super::{Cause, Code, Severity};

const SETTINGS: Resource = Resource::new(
    config::GROUP,
    config::VERSION,
    config::PLURAL,
    config::KIND,
    false,
);

/// A whole object without effect is a problem, and an annotation a note.
pub(super) async fn ignored(inquiry: &mut Inquiry<'_>, object: &Document) -> Vec<Cause> {
    let (kind, mut causes) = (object.kind(), Vec::new());
    let rows: Vec<_> = conventions(&object.resource.group, kind, &object["metadata"]).collect();
    for row in rows {
        let (need, severity) = match row.annotation() {
            Some(_) => (Need::Detail, Severity::Note),
            None => (Need::Verdict, Severity::Problem),
        };
        if let Pattern::AnnotationWithout(_, setting) = row.pattern {
            let all = inquiry.all(&SETTINGS, "", need).await;
            let is_set = |it: &Document| !items(&it["spec"][setting]).is_empty();
            if all.is_none_or(|it| it.iter().any(is_set)) {
                continue;
            }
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

/// `None` if the workloads cannot be listed.
async fn is_installed(inquiry: &mut Inquiry<'_>, program: &Program, need: Need) -> Option<bool> {
    for resource in [Resource::DAEMON_SET, Resource::DEPLOYMENT] {
        for workload in inquiry.all(&resource, "", need).await? {
            let (namespace, pod) = (workload.namespace(), &workload["spec"]["template"]["spec"]);
            let mut images = items(&pod["containers"])
                .iter()
                .map(|it| text(&it["image"]));
            // A private registry can have the image under any name.
            if images.any(|it| program.has_image(namespace, it))
                || (!program.is_system_only && program.has_name(workload.name()))
            {
                return Some(true);
            }
        }
    }
    Some(false)
}

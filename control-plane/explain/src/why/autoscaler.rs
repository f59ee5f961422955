//! HorizontalPodAutoscalers: what is behind the conditions that their controller reports.

use pintle_kube_types::lookup::text;
use pintle_reason as reason;
use pintle_rest::{ResolveError, Resource};

use super::document::{Document, describe};
use super::inquiry::{Inquiry, Lookup, Need};
use super::{Cause, Code, Link, referent};

pub(super) async fn causes(inquiry: &mut Inquiry<'_>, autoscaler: &Document) -> Vec<Cause> {
    const FIELD: &str = "spec.scaleTargetRef";
    let namespace = autoscaler.namespace();
    let [version, kind, name] =
        ["apiVersion", "kind", "name"].map(|it| text(&autoscaler["spec"]["scaleTargetRef"][it]));
    let link = Link::new(kind, namespace, name);
    // The controller goes by the group, whatever the version.
    let group = pintle_rest::split_api_version(version).0;
    let qualified = if group.is_empty() {
        format!("{kind}.v1.")
    } else {
        format!("{kind}.{group}")
    };
    let built_in = super::generic::OWNED
        .into_iter()
        .find(|it| it.kind == kind && it.group == group);
    let resource = match built_in {
        Some(resource) => Ok(resource),
        None => inquiry.api().resolve(&qualified).await,
    };
    let resource = match resource {
        Ok(resource) if resource.kind == kind && resource != Resource::SECRET => resource,
        Ok(_) | Err(ResolveError::UnknownKind { .. }) => {
            let summary = format!("apiVersion {version:?} has no kind {kind} that can be scaled");
            let cause = Cause::problem(Code::ReferenceMissing, summary);
            return vec![cause.step(format!("Correct {FIELD}"), autoscaler.kubectl("edit", &[]))];
        }
        Err(error) => {
            inquiry.skip(&link.to_string(), &error.to_string(), Need::Verdict);
            return Vec::new();
        }
    };
    let target = match inquiry.get(&resource, namespace, name, Need::Verdict).await {
        Lookup::Found(target) => target,
        Lookup::Missing => return vec![referent::missing(autoscaler, FIELD, link)],
        Lookup::NotChecked => return Vec::new(),
    };
    let (active, limited) = (
        autoscaler.condition("ScalingActive"),
        autoscaler.condition("ScalingLimited"),
    );
    if let Some(request) = reason::NO_REQUEST.first(text(&active["message"])) {
        let summary =
            format!("the pods of {link} request no {request}, so their utilization is undefined");
        let change = format!("Set resources.requests.{request} in every container");
        let cause = Cause::problem(Code::RequestMissing, summary)
            .at(link)
            .fact(describe(active));
        vec![cause.step(change, target.kubectl("edit", &[]))]
    } else if active["status"] == "False" {
        // Pods that do not run have no metrics.
        inquiry.follow(&target).await
    } else if autoscaler.condition("AbleToScale").is_null() && autoscaler.resource.version != "v1" {
        vec![Cause::progressing(
            Code::Condition,
            "its controller has not reported on it yet",
        )]
    } else if limited["status"] == "True" && limited["reason"] == "TooManyReplicas" {
        let cause = Cause::note(
            Code::Condition,
            "the load calls for more pods than maxReplicas allows",
        );
        vec![cause.step(
            "To scale further, raise maxReplicas",
            autoscaler.kubectl("edit", &[]),
        )]
    } else {
        Vec::new()
    }
}

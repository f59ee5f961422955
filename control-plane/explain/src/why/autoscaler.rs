//! HorizontalPodAutoscalers: what is behind the conditions that their controller reports.

use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use pintle_kube_types::access::ConditionFields;
use pintle_kube_types::access::prelude::*;
use pintle_reason as reason;
use pintle_rest::{ResolveError, Resource};

use super::document::{Document, Subject as _, describe};
use super::inquiry::{Inquiry, Lookup, Need};
use super::{Cause, Code, Link, referent};

pub(super) async fn causes(inquiry: &mut Inquiry<'_>, document: &Document) -> Vec<Cause> {
    const FIELD: &str = "spec.scaleTargetRef";
    let Some(autoscaler) = inquiry.decode::<HorizontalPodAutoscaler>(&document.object) else {
        return Vec::new();
    };
    let namespace = autoscaler.namespace();
    let reference = &autoscaler.spec.scale_target_ref;
    let version = reference.api_version.or_zero();
    let kind = reference.kind.as_str();
    let name = reference.name.as_str();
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
    let target = match inquiry
        .get_any(&resource, namespace, name, Need::Verdict)
        .await
    {
        Lookup::Found(target) => target,
        Lookup::Missing => return vec![referent::missing(document, FIELD, link)],
        Lookup::NotChecked => return Vec::new(),
    };
    let active = autoscaler.condition("ScalingActive");
    let limited = autoscaler.true_condition("ScalingLimited");
    if let Some(active) = active
        && let Some(request) = reason::NO_REQUEST.first(active.message())
    {
        let summary =
            format!("the pods of {link} request no {request}, so their utilization is undefined");
        let change = format!("Set resources.requests.{request} in every container");
        let cause = Cause::problem(Code::RequestMissing, summary)
            .at(link)
            .fact(describe(active));
        vec![cause.step(change, target.kubectl("edit", &[]))]
    } else if active.is_some_and(ConditionFields::is_false) {
        // Pods that do not run have no metrics.
        inquiry.follow(&*target).await
    } else if autoscaler.condition("AbleToScale").is_none() {
        vec![Cause::progressing(
            Code::Condition,
            "its controller has not reported on it yet",
        )]
    } else if limited.is_some_and(|limit| limit.reason() == "TooManyReplicas") {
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

//! ResourceClaims, and the pods that wait for them. Selectors are not evaluated here: the scheduler's message names the
//! one that failed.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceRequestAllocationResult, ResourceClaim, ResourceClaimConsumerReference,
    ResourceSlice,
};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::device_claims::{self, ClaimName, MAX_CONSUMERS};
use pintle_reason as reason;
use pintle_rest::Resource;
use pintle_util::sort::CollectTree as _;
use pintle_util::text::count;

use super::document::Subject as _;
use super::inquiry::{Inquiry, Lookup, Need};
use super::pod::fix;
use super::referent;
use super::words::{kubectl, some};
use super::{Cause, Code, Finding, Link, refusal, under};

/// Seconds that the controller may take to create or reserve a claim.
const CONTROLLER_TIMEOUT: i64 = 30;

fn claim_names(pod: &Pod) -> impl Iterator<Item = &str> {
    let claims = device_claims::of_pod(pod).into_iter();
    claims.filter_map(|(_, name)| name.get())
}

fn allocation(claim: &ResourceClaim) -> Option<&AllocationResult> {
    claim.status.or_zero().allocation.as_ref()
}

fn is_allocated(claim: &ResourceClaim) -> bool {
    allocation(claim).is_some()
}

fn results(claim: &ResourceClaim) -> &[DeviceRequestAllocationResult] {
    let devices = allocation(claim).and_then(|allocation| allocation.devices.as_ref());
    devices.map_or_default(|devices| devices.results.or_zero())
}

fn devices(claim: &ResourceClaim) -> String {
    let all = results(claim).iter();
    some(all.map(|result| format!("{}/{}/{}", result.driver, result.pool, result.device)))
}

fn reserved_for(claim: &ResourceClaim) -> &[ResourceClaimConsumerReference] {
    claim.status.or_zero().reserved_for.or_zero()
}

fn consumers(claim: &ResourceClaim) -> String {
    let all = reserved_for(claim).iter();
    some(all.map(|consumer| format!("{}/{}", consumer.resource, consumer.name)))
}

fn classes(claim: &ResourceClaim) -> Vec<&str> {
    let mut classes = Vec::new();
    for request in claim.spec.or_zero().devices.or_zero().requests.or_zero() {
        let exact = request.exactly.as_ref();
        classes.extend(exact.map(|exact| exact.device_class_name.as_str()));
        let alternatives = request.first_available.or_zero().iter();
        classes.extend(alternatives.map(|alternative| alternative.device_class_name.as_str()));
    }
    classes
}

/// What the first faulty claim of a pod keeps it waiting for, apart from the scheduler and the driver.
pub(super) async fn of_pod(inquiry: &mut Inquiry<'_>, pod: &Pod) -> Vec<Cause> {
    let namespace = pod.namespace();
    for (entry, name) in device_claims::of_pod(pod) {
        let claim: Lookup<ResourceClaim> = match name {
            ClaimName::Shared(name) | ClaimName::Generated(name) => {
                inquiry.get(namespace, name, Need::Detail).await
            }
            ClaimName::Pending => Lookup::Missing,
            ClaimName::NotNeeded => continue,
        };
        let causes = match (claim, &entry.resource_claim_template_name) {
            (Lookup::Found(claim), _) => under(&claim.link(), unusable(inquiry, pod, &claim).await),
            (Lookup::Missing, Some(template)) => not_created(inquiry, pod, template).await,
            (Lookup::Missing, None) => {
                let link = Link::new("ResourceClaim", namespace, name.get().unwrap_or_default());
                vec![referent::missing(pod, "spec.resourceClaims", link)]
            }
            (Lookup::NotChecked, _) => continue,
        };
        if !causes.is_empty() {
            return causes;
        }
    }
    Vec::new()
}

async fn not_created(inquiry: &mut Inquiry<'_>, pod: &Pod, template: &str) -> Vec<Cause> {
    let resource = Resource::RESOURCE_CLAIM_TEMPLATE;
    if let Some(cause) =
        referent::check(inquiry, pod, "spec.resourceClaims", &resource, template).await
    {
        return vec![cause];
    }
    let events = inquiry.events(pod, Need::Verdict).await;
    let failure = events.iter().find(|it| {
        it.reason == "FailedResourceClaimCreation" && !reason::NO_CLAIM_TEMPLATE.is_in(&it.message)
    });
    if let Some(event) = failure {
        return refusal::explain(inquiry, pod, "ResourceClaim", &event.message).await;
    }
    let severity = inquiry.overdue(pod.created(), CONTROLLER_TIMEOUT);
    let summary = format!("no ResourceClaim has been created from template {template} yet");
    let advice = "If that lasts, run `pintle status` on a server, and read the leader's log";
    vec![Cause::new(Code::ClaimMissing, severity, summary).advise(advice)]
}

async fn unusable(inquiry: &mut Inquiry<'_>, pod: &Pod, claim: &ResourceClaim) -> Vec<Cause> {
    let name = claim.name();
    let node = pod.node_name();
    let reserved = reserved_for(claim);
    let cause = |what: &str| {
        Cause::problem(
            Code::DeviceUnavailable,
            format!("ResourceClaim {name} {what}"),
        )
    };
    let cause = if reserved.iter().any(|consumer| consumer.uid == pod.uid()) {
        return Vec::new();
    } else if claim.is_deleting() {
        cause("is being deleted")
            .fact(format!("it is reserved for: {}", consumers(claim)))
            .advise("Create it again once it is gone")
    } else if reserved.len() >= MAX_CONSUMERS {
        let cause = cause(&format!("has reached its limit of {MAX_CONSUMERS} pods"));
        fix(cause, pod, "Use another claim")
    } else if node.is_empty() && is_allocated(claim) {
        return Vec::new();
    } else if node.is_empty() {
        return referent::of_object(inquiry, claim).await;
    } else {
        let cause = if is_allocated(claim) {
            let mut cause = cause("is not reserved for the pod");
            cause.severity = inquiry.overdue(pod.created(), CONTROLLER_TIMEOUT);
            cause.fact(format!(
                "node {node} must be able to reach {}",
                devices(claim)
            ))
        } else {
            cause("is not allocated").fact("only the scheduler allocates, and nodeName bypasses it")
        };
        fix(cause, pod, "Replace nodeName with a nodeSelector")
    };
    vec![cause]
}

/// How far the allocator got on a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    NoDevices,
    ClassSelector,
    Mismatch,
    /// The free devices do not satisfy the constraints together. Those in use may not either.
    Combination,
    InUse,
}

impl Stage {
    fn of(text: &str) -> Option<Self> {
        let [_, why] = reason::CANNOT_ALLOCATE.parse(text)?;
        let would_fit =
            |[needed, _, matching]: [&str; 3]| needed.parse::<u64>().ok() <= matching.parse().ok();
        Some(if reason::NO_DEVICES.parse(why).is_some() {
            Self::NoDevices
        } else if reason::CLASS_SELECTOR.parse(why).is_some() {
            Self::ClassSelector
        } else if reason::NEEDED_BY_OTHERS.parse(why).is_some()
            || reason::NONE_AGREE.parse(why).is_some()
        {
            Self::Combination
        } else if reason::ALL_IN_USE.parse(why).is_some()
            || reason::TOO_FEW_FREE.parse(why).is_some_and(would_fit)
        {
            Self::InUse
        } else {
            Self::Mismatch
        })
    }
}

/// Adds what is behind those of the scheduler's reasons that are about devices. Each has its number of nodes.
pub(super) async fn refine(
    inquiry: &mut Inquiry<'_>,
    pod: &Pod,
    reasons: &[(usize, &str)],
    mut cause: Cause,
) -> Cause {
    let staged = reasons
        .iter()
        .filter_map(|it| Some((Stage::of(it.1)?, it.0, it.1)));
    let Some((stage, nodes, reason)) = staged.max() else {
        return cause;
    };
    let mut summary = Some(format!("{} {reason}", count(nodes, "node")));
    let list = kubectl(&["get", "resourceslices", "-o", "yaml"], "", &[]);
    cause = match stage {
        Stage::InUse => cause
            .facts(holders(inquiry, pod).await)
            .advise("Wait for the pods that hold the devices, or delete one"),
        Stage::Combination => cause.facts(holders(inquiry, pod).await).step(
            "Compare the requests and their constraints with the published devices",
            list,
        ),
        Stage::Mismatch if reason::DEVICES_TAINTED.is_in(reason) => cause
            .step(
                "Look for a rule that taints the devices",
                kubectl(&["get", "devicetaintrules", "-o", "yaml"], "", &[]),
            )
            .step("Or for a taint that their driver has published", list),
        Stage::Mismatch => cause.step("Compare the request with the published devices", list),
        Stage::NoDevices | Stage::ClassSelector => {
            let slices = inquiry.all::<ResourceSlice>("", Need::Detail).await;
            if slices.as_ref().is_some_and(Vec::is_empty) {
                summary = Some("no DRA driver has published any device".to_owned());
            } else if reasons.iter().any(|it| Stage::of(it.1).is_none()) {
                // The nodes with the devices may be those that another filter rejects.
                summary = None;
            }
            cause.facts(slices.as_deref().map(pools)).step(
                "Check that the class's driver runs on the nodes with the devices",
                list,
            )
        }
    };
    if let Some(summary) = summary.filter(|_| cause.code == Code::Unschedulable) {
        (cause.code, cause.summary) = (Code::DeviceUnavailable, summary);
    }
    cause
}

fn pools(slices: &[ResourceSlice]) -> String {
    let pools: BTreeSet<_> = (slices.iter().map(|slice| &slice.spec))
        .map(|spec| format!("{}/{}", spec.driver, spec.pool.name))
        .collect_tree();
    format!("published pools: {}", some(pools))
}

/// The allocated claims of the classes that the pod requests or, if there are none, of any class.
async fn holders(inquiry: &mut Inquiry<'_>, pod: &Pod) -> Option<String> {
    let claims: Vec<ResourceClaim> = match inquiry.all("", Need::Detail).await {
        Some(claims) => claims,
        None => inquiry.all(pod.namespace(), Need::Detail).await?,
    };
    let own: BTreeSet<_> = claim_names(pod).collect_tree();
    let wanted: BTreeSet<_> = (claims.iter())
        .filter(|it| it.namespace() == pod.namespace() && own.contains(it.name()))
        .flat_map(classes)
        .collect_tree();
    let (alike, others): (Vec<_>, Vec<_>) = (claims.iter())
        .filter(|claim| {
            results(claim)
                .iter()
                .any(|result| result.admin_access != Some(true))
        })
        .partition(|claim| classes(claim).iter().any(|class| wanted.contains(class)));
    let held = [alike, others].into_iter().find(|it| !it.is_empty())?;
    let held = held.iter().map(|it| {
        let (namespace, name) = (it.namespace(), it.name());
        format!("{namespace}/{name} ({} for {})", devices(it), consumers(it))
    });
    Some(format!("claims that hold devices: {}", some(held)))
}

pub(super) async fn claim(inquiry: &mut Inquiry<'_>, claim: &ResourceClaim) -> Finding {
    if is_allocated(claim) {
        let summary = format!(
            "Allocated {}, reserved for {}",
            devices(claim),
            consumers(claim)
        );
        return Finding::new(summary, None);
    }
    let causes = referent::of_object(inquiry, claim).await;
    // A survey examines the pods anyway.
    if !causes.is_empty() || inquiry.is_survey() {
        return Finding::new("Pending", causes);
    }
    let path = Resource::POD.collection(claim.namespace());
    let pods = inquiry.list(&Resource::POD, &path, Need::Verdict).await;
    let user = (pods.unwrap_or_default().iter())
        .filter_map(|it| inquiry.decode::<Pod>(it))
        .find(|pod| !pod.has_ended() && claim_names(pod).any(|it| it == claim.name()));
    match user {
        Some(pod) => Finding::new("Pending", inquiry.follow(&pod).await),
        None => Finding::new("Pending until a pod uses it", None),
    }
}

/// Completes the cause for the finalizer of a deleted claim.
pub(super) async fn in_use(
    inquiry: &mut Inquiry<'_>,
    claim: &ResourceClaim,
    cause: Cause,
) -> Vec<Cause> {
    let cause = cause.fact(format!("the claim is reserved for: {}", consumers(claim)));
    let mut users = reserved_for(claim).iter();
    if let Some(user) = users.find(|consumer| consumer.resource == "pods")
        && let Lookup::Found(pod) = inquiry
            .get::<Pod>(claim.namespace(), &user.name, Need::Detail)
            .await
    {
        if pod.is_deleting() {
            return [inquiry.follow(&*pod).await, vec![cause]].concat();
        }
        let advice = "Delete those pods; removing the finalizer would free devices that are in use";
        return vec![
            cause
                .at(pod.link())
                .step(advice, pod.kubectl("delete", &[])),
        ];
    }
    vec![cause.advise("Pintle removes it once status.reservedFor is empty")]
}

//! ResourceClaims, and the pods that wait for them. Selectors are not evaluated here: the scheduler's message names the
//! one that failed.

use std::collections::BTreeSet;

use pintle_kube_types::device_claims::MAX_CONSUMERS;
use pintle_kube_types::lookup::{items, text};
use pintle_reason as reason;
use pintle_rest::Resource;
use pintle_util::sort::CollectTree as _;
use serde_json::Value;

use super::document::{Document, find, has_ended};
use super::inquiry::{Inquiry, Lookup, Need};
use super::pod::fix;
use super::referent::{self, values};
use super::words::{count, kubectl, some};
use super::{Cause, Code, Finding, Link, refusal, under};

/// Seconds that the controller may take to create or reserve a claim.
const CONTROLLER_TIMEOUT: i64 = 30;

/// The claim of an entry of the pod's `spec.resourceClaims`, if it has a name yet.
fn claim_name<'a>(pod: &'a Document, entry: &'a Value) -> Option<&'a str> {
    let named = entry["resourceClaimName"].as_str();
    named.or_else(|| status_of(pod, entry)["resourceClaimName"].as_str())
}

fn status_of<'a>(pod: &'a Document, entry: &Value) -> &'a Value {
    find(
        &pod["status"]["resourceClaimStatuses"],
        "name",
        text(&entry["name"]),
    )
}

fn claim_names(pod: &Document) -> impl Iterator<Item = &str> {
    let entries = items(&pod["spec"]["resourceClaims"]).iter();
    entries.filter_map(|entry| claim_name(pod, entry))
}

fn is_allocated(claim: &Document) -> bool {
    !claim["status"]["allocation"].is_null()
}

fn results(claim: &Document) -> &[Value] {
    items(&claim["status"]["allocation"]["devices"]["results"])
}

fn devices(claim: &Document) -> String {
    let path = |it: &Value| {
        ["driver", "pool", "device"]
            .map(|key| text(&it[key]))
            .join("/")
    };
    some(results(claim).iter().map(path))
}

fn consumers(claim: &Document) -> String {
    let all = items(&claim["status"]["reservedFor"]).iter();
    some(all.map(|it| format!("{}/{}", text(&it["resource"]), text(&it["name"]))))
}

fn classes(claim: &Document) -> impl Iterator<Item = &str> {
    let path = |kind| format!("spec.devices.requests.{kind}.deviceClassName");
    let lists = ["exactly", "firstAvailable"].map(|kind| values(&claim.json, &path(kind)));
    lists.into_iter().flatten().map(text)
}

/// What the first faulty claim of a pod keeps it waiting for, apart from the scheduler and the driver.
pub(super) async fn of_pod(inquiry: &mut Inquiry<'_>, pod: &Document) -> Vec<Cause> {
    let (resource, namespace) = (Resource::RESOURCE_CLAIM, pod.namespace());
    for entry in items(&pod["spec"]["resourceClaims"]) {
        let name = claim_name(pod, entry);
        let claim = match name {
            Some(name) => inquiry.get(&resource, namespace, name, Need::Detail).await,
            None if status_of(pod, entry).is_null() => Lookup::Missing,
            None => continue,
        };
        let causes = match (claim, entry["resourceClaimTemplateName"].as_str()) {
            (Lookup::Found(claim), _) => under(&claim.link(), unusable(inquiry, pod, &claim).await),
            (Lookup::Missing, Some(template)) => not_created(inquiry, pod, template).await,
            (Lookup::Missing, None) => {
                let link = Link::new(&resource.kind, namespace, name.unwrap_or_default());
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

async fn not_created(inquiry: &mut Inquiry<'_>, pod: &Document, template: &str) -> Vec<Cause> {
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

async fn unusable(inquiry: &mut Inquiry<'_>, pod: &Document, claim: &Document) -> Vec<Cause> {
    let (name, node) = (claim.name(), text(&pod["spec"]["nodeName"]));
    let reserved = &claim["status"]["reservedFor"];
    let cause = |what: &str| {
        Cause::problem(
            Code::DeviceUnavailable,
            format!("ResourceClaim {name} {what}"),
        )
    };
    let cause = if !find(reserved, "uid", &pod.meta.uid).is_null() {
        return Vec::new();
    } else if claim.is_deleted() {
        cause("is being deleted")
            .fact(format!("it is reserved for: {}", consumers(claim)))
            .advise("Create it again once it is gone")
    } else if items(reserved).len() >= MAX_CONSUMERS {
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
    pod: &Document,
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
            let slices = inquiry
                .all(&Resource::RESOURCE_SLICE, "", Need::Detail)
                .await;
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

fn pools(slices: &[Document]) -> String {
    let pools: BTreeSet<_> = (slices.iter().map(|it| &it["spec"]))
        .map(|it| format!("{}/{}", text(&it["driver"]), text(&it["pool"]["name"])))
        .collect_tree();
    format!("published pools: {}", some(pools))
}

/// The allocated claims of the classes that the pod requests or, if there are none, of any class.
async fn holders(inquiry: &mut Inquiry<'_>, pod: &Document) -> Option<String> {
    let resource = Resource::RESOURCE_CLAIM;
    let claims = match inquiry.all(&resource, "", Need::Detail).await {
        Some(claims) => claims,
        None => {
            inquiry
                .all(&resource, pod.namespace(), Need::Detail)
                .await?
        }
    };
    let own: BTreeSet<_> = claim_names(pod).collect_tree();
    let wanted: BTreeSet<_> = (claims.iter())
        .filter(|it| it.namespace() == pod.namespace() && own.contains(it.name()))
        .flat_map(classes)
        .collect_tree();
    let (alike, others): (Vec<_>, Vec<_>) = (claims.iter())
        .filter(|claim| results(claim).iter().any(|it| it["adminAccess"] != true))
        .partition(|claim| classes(claim).any(|it| wanted.contains(it)));
    let held = [alike, others].into_iter().find(|it| !it.is_empty())?;
    let held = held.iter().map(|it| {
        let (namespace, name) = (it.namespace(), it.name());
        format!("{namespace}/{name} ({} for {})", devices(it), consumers(it))
    });
    Some(format!("claims that hold devices: {}", some(held)))
}

pub(super) async fn claim(inquiry: &mut Inquiry<'_>, claim: &Document) -> Finding {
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
        .filter_map(|it| inquiry.decode(&Resource::POD, it))
        .find(|pod| !has_ended(pod) && claim_names(pod).any(|it| it == claim.name()));
    match user {
        Some(pod) => Finding::new("Pending", inquiry.follow(&pod).await),
        None => Finding::new("Pending until a pod uses it", None),
    }
}

/// Completes the cause for the finalizer of a deleted claim.
pub(super) async fn in_use(
    inquiry: &mut Inquiry<'_>,
    claim: &Document,
    cause: Cause,
) -> Vec<Cause> {
    let cause = cause.fact(format!("the claim is reserved for: {}", consumers(claim)));
    let user = find(&claim["status"]["reservedFor"], "resource", "pods");
    if let Some(name) = user["name"].as_str()
        && let Lookup::Found(pod) = inquiry
            .get(&Resource::POD, claim.namespace(), name, Need::Detail)
            .await
    {
        if pod.is_deleted() {
            return [inquiry.follow(&pod).await, vec![cause]].concat();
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

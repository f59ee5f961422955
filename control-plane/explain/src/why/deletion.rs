//! What holds the deletion of an object: finalizers, dependents, and the content of a namespace.

use pintle_kube_types::device_claims;
use pintle_kube_types::lookup::{items, text};
use pintle_kube_types::storage::{
    ATTRIBUTES_CLASS_PROTECTION, CLAIM_PROTECTION, LOCAL_FINALIZER, LOCAL_NODE, VOLUME_PROTECTION,
};
use pintle_kube_types::volume_move::{MOVE_NODES, other_nodes};
use pintle_reason as reason;
use pintle_rest::{Object, Resource};
use serde_json::json;

use super::advice::Change;
use super::document::{Document, describe, has_ended, time};
use super::inquiry::{Event, Inquiry, Need};
use super::symptom::DELETION_SLACK;
use super::words::{duration, kubectl, some};
use super::{
    Cause, Code, Finding, Link, Severity, admission, devices, generic, is_explained, storage,
};

const API_SERVICE: Resource = Resource::new(
    "apiregistration.k8s.io",
    "v1",
    "apiservices",
    "APIService",
    false,
);

const CRD_CLEANUP: &str = "customresourcecleanup.apiextensions.k8s.io";

/// Objects of one kind that are examined, except in a survey.
const MAX_REMAINING: usize = 3;

/// Seconds since the deletion was due, and how that bears on the verdict.
fn overdue(inquiry: &Inquiry<'_>, object: &Document) -> (i64, Severity) {
    match inquiry.age(time(&object["metadata"]["deletionTimestamp"])) {
        age @ ..=DELETION_SLACK => (age, Severity::Progressing),
        age => (age, Severity::Problem),
    }
}

/// Any object but a pod.
pub(super) async fn explain(inquiry: &mut Inquiry<'_>, object: &Document) -> Finding {
    let mut causes = finalizers(inquiry, object).await;
    if object.resource == Resource::NAMESPACE {
        causes.extend(content(inquiry, object).await);
    }
    if !is_explained(&causes) {
        let conditions = items(&object["status"]["conditions"]).iter();
        let cause = Cause::progressing(Code::Terminating, "it is being deleted");
        causes.push(cause.facts(conditions.filter(|it| it["status"] == "True").map(describe)));
    }
    let age = duration(overdue(inquiry, object).0);
    Finding::new(format!("Terminating for {age}"), causes)
}

pub(super) async fn of_pod(inquiry: &mut Inquiry<'_>, pod: &Document) -> Vec<Cause> {
    let (age, severity) = overdue(inquiry, pod);
    let node = text(&pod["spec"]["nodeName"]);
    if node.is_empty() || has_ended(pod) {
        let causes = finalizers(inquiry, pod).await;
        if !causes.is_empty() {
            return causes;
        }
    }
    let disruption = describe(pod.condition("DisruptionTarget"));
    if severity == Severity::Progressing {
        let cause = Cause::progressing(Code::Terminating, "the pod is being stopped");
        return vec![
            cause
                .fact(format!("its grace period ends in {}", duration(-age)))
                .fact(disruption),
        ];
    }
    let events = inquiry.events(pod, Need::Detail).await;
    let cause = Cause::problem(
        Code::Terminating,
        "the node has not finished stopping the pod",
    )
    .fact(format!("its grace period ended {} ago", duration(age)))
    .facts(
        events
            .iter()
            .find(|it| it.reason == "FailedKillPod")
            .map(Event::describe),
    )
    .fact(disruption)
    .advise(format!(
        "Run `pintle status` on node {node}, and read its log"
    ));
    vec![cause]
}

async fn finalizers(inquiry: &mut Inquiry<'_>, object: &Document) -> Vec<Cause> {
    let (age, severity) = overdue(inquiry, object);
    let mut causes = Vec::new();
    for (index, finalizer) in items(&object["metadata"]["finalizers"]).iter().enumerate() {
        let name = text(finalizer);
        let summary = format!("finalizer {name} blocks the deletion of {}", object.link());
        let cause = Cause::new(Code::Finalizer, severity, summary)
            .fact(format!("the deletion has been due for {}", duration(age)));
        match name {
            CLAIM_PROTECTION => causes.extend(claim_in_use(inquiry, object, cause).await),
            device_claims::FINALIZER if object.resource == Resource::RESOURCE_CLAIM => {
                causes.extend(devices::in_use(inquiry, object, cause).await);
            }
            VOLUME_PROTECTION => {
                let claim = &object["spec"]["claimRef"];
                let link = Link::new(
                    "PersistentVolumeClaim",
                    text(&claim["namespace"]),
                    text(&claim["name"]),
                );
                let command = kubectl(&["delete", &link.to_string()], &link.namespace, &[]);
                let cause = cause.fact(format!(
                    "the volume is bound to claim {}/{}",
                    link.namespace, link.name
                ));
                causes.push(
                    cause
                        .at(link)
                        .step("If its data is no longer needed, delete the claim", command)
                        .requires("its data is no longer needed"),
                );
            }
            CRD_CLEANUP if object.kind() == "CustomResourceDefinition" => {
                causes.extend(custom_resources(inquiry, object, cause).await);
            }
            ATTRIBUTES_CLASS_PROTECTION => causes.push(cause.step(
                "Pintle removes it once no claim or volume uses the class; list them",
                kubectl(&["get", "pvc,pv", "-A"], "", &[]),
            )),
            "networking.k8s.io/service-cidr-finalizer" => {
                causes.push(addresses_in_use(inquiry, object, cause).await);
            }
            "foregroundDeletion" => {
                let found = generic::dependents(inquiry, object).await;
                if is_explained(&found) {
                    causes.extend(found);
                } else {
                    causes.push(cause.advise(
                        "Look for objects whose ownerReferences name it; they are deleted first",
                    ));
                }
            }
            _ => {
                let path = format!("/metadata/finalizers/{index}");
                let patch = json!([{"op": "test", "path": path, "value": name}, {"op": "remove", "path": path}]);
                let command = object.kubectl("patch", &["--type=json", "-p", &patch.to_string()]);
                let annotations = &object["metadata"]["annotations"];
                let advice = match annotations[LOCAL_NODE].as_str() {
                    Some(node) if name == LOCAL_FINALIZER => {
                        match other_nodes(text(&annotations[MOVE_NODES]), node).first() {
                            Some(other) => format!(
                                "Check node {other}, which must delete its copy from a move, and needs Pintle 0.7 for that"
                            ),
                            None => format!("Check node {node}, which must delete the data"),
                        }
                    }
                    _ => "Check that the controller of this finalizer runs, and read its log"
                        .to_owned(),
                };
                let cause = cause
                    .facts(manager(object, name).map(|it| format!("the finalizer was set by {it}")))
                    .advise(advice)
                    .step("Only if it is permanently gone, skip its cleanup", command)
                    .requires("the controller of the finalizer is gone for good");
                causes.push(if object.resource == Resource::PERSISTENT_VOLUME_CLAIM {
                    cause.changes(Change::delete_claim(object))
                } else {
                    cause
                });
            }
        }
    }
    causes
}

/// The field manager that owns a finalizer.
fn manager<'a>(object: &'a Document, finalizer: &str) -> Option<&'a str> {
    let key = format!("v:\"{finalizer}\"");
    let mut entries = items(&object["metadata"]["managedFields"]).iter();
    let entry = entries.find(|it| !it["fieldsV1"]["f:metadata"]["f:finalizers"][&key].is_null())?;
    entry["manager"].as_str()
}

async fn addresses_in_use(
    inquiry: &mut Inquiry<'_>,
    service_cidr: &Document,
    cause: Cause,
) -> Cause {
    let cidrs = items(&service_cidr["spec"]["cidrs"]).iter();
    let cidrs: Vec<_> = cidrs
        .filter_map(|it| pintle_kube_types::cidr::parse(text(it)))
        .collect();
    let is_inside = |address: std::net::IpAddr| cidrs.iter().any(|it| it.contains(&address));
    let services = inquiry
        .all(&Resource::SERVICE, "", Need::Detail)
        .await
        .map(|mut all| {
            all.retain(|it| {
                items(&it["spec"]["clusterIPs"])
                    .iter()
                    .any(|it| text(it).parse().is_ok_and(is_inside))
            });
            let names = all
                .iter()
                .map(|it| format!("{}/{}", it.namespace(), it.name()));
            format!("Services with a ClusterIP in it: {}", some(names))
        });
    cause.facts(services).advise(
        "Recreate or delete those Services; Pintle removes the finalizer once no address is in use",
    )
}

async fn claim_in_use(inquiry: &mut Inquiry<'_>, claim: &Document, cause: Cause) -> Vec<Cause> {
    let path = Resource::POD.collection(claim.namespace());
    let pods = inquiry
        .list(&Resource::POD, &path, Need::Detail)
        .await
        .unwrap_or_default();
    let mut users = Vec::new();
    for object in pods.iter() {
        let uses = |pod: &Document| {
            !text(&pod["spec"]["nodeName"]).is_empty()
                && storage::claim_names(pod)
                    .iter()
                    .any(|(name, _)| name == claim.name())
        };
        users.extend(inquiry.decode(&Resource::POD, object).filter(uses));
    }
    let cause = cause.facts((!users.is_empty()).then(|| {
        format!(
            "pods that use the claim: {}",
            some(users.iter().map(Document::name))
        )
    }));
    if let Some(pod) = users.iter().find(|pod| !pod.is_deleted()) {
        let advice = "To let the deletion finish, delete those pods";
        let cause = super::restart::keep_data(inquiry, claim, cause).await;
        return vec![
            cause
                .at(pod.link())
                .step(advice, pod.kubectl("delete", &[]))
                .changes(Change::delete_claim(claim)),
        ];
    }
    // They are being deleted already, so what holds them is the root cause.
    let mut causes = Vec::new();
    if let Some(pod) = users.first() {
        causes = inquiry.follow(pod).await;
    }
    causes.push(cause);
    causes
}

/// What remains in a terminating namespace, according to its conditions.
async fn content(inquiry: &mut Inquiry<'_>, namespace: &Document) -> Vec<Cause> {
    let mut causes = Vec::new();
    let holds = |type_| Some(namespace.condition(type_)).filter(|it| it["status"] == "True");
    if let Some(condition) = holds("NamespaceDeletionDiscoveryFailure") {
        let services = inquiry
            .all(&API_SERVICE, "", Need::Detail)
            .await
            .unwrap_or_default();
        for service in &services {
            if service.condition("Available")["status"] == "False" {
                causes.extend(inquiry.follow(service).await);
            }
        }
        let cause = Cause::problem(
            Code::Terminating,
            "an API group is unavailable, so its objects cannot be deleted",
        )
        .fact(describe(condition))
        .step(
            "Repair its server, or delete its APIService",
            kubectl(&["get", "apiservices"], "", &[]),
        );
        causes.push(cause);
    }
    if let Some(condition) = holds("NamespaceDeletionContentFailure") {
        let cause = Cause::problem(
            Code::Terminating,
            "the API refuses to delete some of its objects",
        );
        causes.push(
            cause
                .fact(describe(condition))
                .advise("Fix the cause given in the message"),
        );
    }
    let remaining = holds("NamespaceContentRemaining").map_or("", |it| text(&it["message"]));
    let list = reason::CONTENT_REMAINS.last(remaining).unwrap_or_default();
    let kinds: Vec<&str> = (list.split(", "))
        .filter_map(|it| Some(reason::INSTANCES.first(it)?.trim_end_matches('.')))
        .collect();
    for kind in kinds {
        // Listing Secrets would fetch their data.
        if kind == "secrets" {
            let finalizers = holds("NamespaceFinalizersRemaining").map(describe);
            let command = kubectl(&["get", "secrets"], namespace.name(), &[]);
            let cause = Cause::new(
                Code::Finalizer,
                overdue(inquiry, namespace).1,
                "Secrets remain in it",
            );
            causes.push(
                cause
                    .facts(finalizers)
                    .step("Run `pintle why` on one of them", command),
            );
            continue;
        }
        let resource = match inquiry.api().resolve(kind).await {
            Ok(resource) => resource,
            Err(error) => {
                inquiry.skip(kind, &error.to_string(), Need::Verdict);
                continue;
            }
        };
        if resource == Resource::POD {
            let path = resource.collection(namespace.name());
            let objects = inquiry
                .list(&resource, &path, Need::Verdict)
                .await
                .unwrap_or_default();
            let pods: Vec<&Object> = objects.iter().collect();
            causes.extend(super::pod::causes(inquiry, &pods, super::pod::Leftovers::Matter).await);
            continue;
        }
        causes.extend(remaining_objects(inquiry, &resource, namespace.name()).await);
    }
    causes
}

/// What holds the objects of a resource in a namespace, or in all if that is empty.
async fn remaining_objects(
    inquiry: &mut Inquiry<'_>,
    resource: &Resource,
    namespace: &str,
) -> Vec<Cause> {
    let path = resource.collection(namespace);
    let objects = inquiry
        .list(resource, &path, Need::Verdict)
        .await
        .unwrap_or_default();
    let limit = if inquiry.is_survey() {
        objects.len()
    } else {
        MAX_REMAINING
    };
    let mut causes = Vec::new();
    for object in objects.iter().take(limit) {
        if let Some(object) = inquiry.decode(resource, object) {
            causes.extend(inquiry.follow(&object).await);
        }
    }
    if objects.len() > limit {
        let what = format!("{} more {}", objects.len() - limit, resource.plural);
        inquiry.skip(&what, "they remain too", Need::Detail);
    }
    causes
}

/// What keeps the API from deleting the objects of a terminating CRD.
async fn custom_resources(
    inquiry: &mut Inquiry<'_>,
    definition: &Document,
    cause: Cause,
) -> Vec<Cause> {
    let spec = &definition["spec"];
    let mut causes = admission::conversion(inquiry, definition).await;
    // The storage version is the least likely to need the conversion webhook.
    let version = items(&spec["versions"])
        .iter()
        .filter(|it| it["served"] == true)
        .max_by_key(|it| it["storage"] == true);
    if let Some(version) = version {
        let resource = Resource {
            group: text(&spec["group"]).to_owned().into(),
            version: text(&version["name"]).to_owned().into(),
            plural: text(&spec["names"]["plural"]).to_owned().into(),
            kind: text(&spec["names"]["kind"]).to_owned().into(),
            namespaced: spec["scope"] == "Namespaced",
        };
        causes.extend(remaining_objects(inquiry, &resource, "").await);
    }
    if !is_explained(&causes) {
        let cause = cause
            .fact("Pintle removes it once all objects of this kind are deleted")
            .fact(describe(definition.condition("Terminating")))
            .step(
                "List those that remain",
                kubectl(&["get", definition.name(), "-A"], "", &[]),
            );
        causes.push(cause);
    }
    causes
}

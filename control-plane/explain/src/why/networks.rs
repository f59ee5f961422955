//! A pod that waits for a secondary network. No default role reads definitions, so the node's message decides.

use k8s_openapi::api::core::v1::Pod;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::networks::SHARED_WITH;
use pintle_reason as reason;

use super::pod::fix;
use super::words::kubectl;
use super::{Cause, Code, Link};

const KIND: &str = "NetworkAttachmentDefinition";

/// The cause, if the message of a failed sandbox names a definition.
pub(super) fn in_sandbox(pod: &Pod, message: &str) -> Option<Cause> {
    let [reference] = reason::NETWORK_FAILED.find(message)?;
    let (namespace, node) = (pod.namespace(), pod.node_name());
    let (home, name) = reference.split_once('/').unwrap_or((namespace, reference));
    let problem =
        |code, summary: String| Cause::problem(code, summary).at(Link::new(KIND, home, name));
    let edit = kubectl(&["edit", &format!("net-attach-def/{name}")], home, &[]);
    if reason::NETWORK_NOT_SHARED.is_in(message) {
        let summary = format!(
            "{KIND} {reference} does not exist or is not shared with namespace {namespace}"
        );
        let change = format!(
            "As an administrator, add {namespace} to its annotation {SHARED_WITH}; the pod then starts by itself"
        );
        let cause = problem(Code::NetworkMissing, summary).step(change, edit);
        return Some(fix(cause, pod, "Or correct the name"));
    }
    if reason::NO_NETWORK.first(message) == Some(name) {
        let cause = problem(
            Code::NetworkMissing,
            format!("{KIND} {name} does not exist"),
        )
        .advise(format!(
            "Create it in namespace {namespace}; the pod then starts by itself"
        ));
        return Some(fix(cause, pod, "Or correct the name"));
    }
    let cause = problem(
        Code::NetworkFailed,
        format!("the node cannot attach the pod to network {reference}"),
    );
    let failure = reason::PLUGIN_FAILED.last(message).unwrap_or_default();
    // The quoted phrases are those of the CNI plugins.
    Some(if reason::NO_PLUGIN.parse(failure).is_some() {
        cause.advise(format!(
            "Install the CNI plugin on node {node}, or set cniBinDirs there"
        ))
    } else if message.contains("dialing DHCP daemon") {
        cause.advise(format!("Run the CNI plugins' `dhcp daemon` on node {node}"))
    } else if reason::NO_NETWORK_DEVICE.is_in(message) {
        fix(cause, pod, "Request the device")
    } else if reason::ADDRESS_RESERVED.is_in(message) {
        fix(
            cause,
            pod,
            "Ask for an address that the cluster does not use",
        )
        .step("Or exclude it from the definition's ipam", edit)
    } else if message.contains("Link not found") {
        let cause = cause.step(
            format!("Create the definition's parent interface on node {node}, or correct its name"),
            edit,
        );
        fix(
            cause,
            pod,
            "Or select the nodes that have it with a nodeSelector",
        )
    } else if message.contains("missing IP config") || message.contains("in CIDR notation") {
        let change =
            "With static IPAM, set \"ips\": [\"ADDRESS/PREFIX\"] in the networks annotation";
        fix(cause, pod, change).step("Or correct the definition's ipam", edit)
    } else {
        cause.step(
            format!(
                "Compare the definition with the pod's annotation and the interfaces of node {node}"
            ),
            edit,
        )
    })
}

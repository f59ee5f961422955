//! A pod whose node lacks its runtime handler, or whose chained CNI plugins fail.

use k8s_openapi::api::core::v1::Pod;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::node_features::is_sandbox_handler;
use pintle_reason as reason;

use super::pod::fix;
use super::{Cause, Code};

/// The cause, if a node's message names a handler.
pub(super) fn missing_handler(pod: &Pod, message: &str) -> Option<Cause> {
    let [handler] = reason::NO_HANDLER.find(message)?;
    let node = pod.node_name();
    let summary = format!("node {node} has no runtime handler {handler}");
    let cause = Cause::problem(Code::SandboxFailed, summary);
    if is_sandbox_handler(handler) {
        let change = "Pintle runs no sandboxing runtime. If the pod is safe without one, remove its runtimeClassName";
        return Some(fix(cause, pod, change));
    }
    let (kind, effect) = if handler.starts_with("nvidia") {
        (
            "nvidia",
            "any pod of that class can then take the node's GPUs through CDI, without requesting them",
        )
    } else {
        ("default", "the pod then gets the built-in runtime")
    };
    let cause = cause.advise(format!(
        "Set `runtimeHandlers: {{{handler}: {kind}}}` on node {node} and restart Pintle there; {effect}"
    ));
    Some(fix(cause, pod, "Or remove runtimeClassName"))
}

/// The cause, if a node's message is about its `cniChain`.
pub(super) fn chain(pod: &Pod, message: &str) -> Option<Cause> {
    reason::CHAIN_FAILED.find(message)?;
    let node = pod.node_name();
    let summary = format!("the chained CNI plugins of node {node} did not accept the pod");
    Some(
        Cause::problem(Code::SandboxFailed, summary)
            .advise(format!("Check the pod that installs them on node {node}; this pod then starts by itself"))
            .advise("If you have uninstalled a plugin, remove its entry from the file that cniChain names there"),
    )
}

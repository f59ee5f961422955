//! WireGuard and second networks.

use super::*;

#[test]
fn a_node_needs_a_key_while_wireguard_is_on() {
    let config = |is_on: bool| {
        format!(
            "{{apiVersion: config.pintle.io/v1alpha1, kind: ClusterConfig, metadata: {{name: cluster}}, spec: {{wireGuard: {is_on}}}}}"
        )
    };
    let fake = cluster(&[
        &config(false),
        &event("node-n1", "WireGuardFailed", "not supported"),
    ]);
    healthy(&fake, "node/n1", &[]);
    fake.apply(&config(true));
    problem(
        &fake,
        "node/n1",
        &[Code::WireGuardFailed],
        &["cut off", "not supported"],
    );
    fake.delete("Event", "default", "node-n1.WireGuardFailed");
    let forged = event("node-n1", "WireGuardFailed", "forged");
    fake.apply(&forged.replace("metadata: {", "metadata: {namespace: tenant, "));
    let text = problem(&fake, "node/n1", &[Code::WireGuardFailed], &[]);
    assert!(!text.contains("forged"), "{text}");
    let key = "annotations: {pintle.io/wireguard-key: k}, labels:";
    fake.apply(&node("n1", "", "True").replace("labels:", key));
    healthy(&fake, "node/n1", &[]);
}

#[test]
fn a_definition_of_another_namespace_needs_sharing() {
    let message = pintle_reason::NETWORK_NOT_SHARED.with([&"network/lan", &"default"]);
    let fake = cluster(&[
        &POD.waiting("p", "ContainerCreating", ""),
        &event("pod-p", "FailedCreatePodSandBox", &message),
    ]);
    let advice = "add default to its annotation pintle.io/shared-with";
    problem(&fake, "pod/p", &[Code::NetworkMissing], &[advice]);
}

#[test]
fn common_plugin_errors_have_their_own_advice() {
    for (error, advice) in [
        ("Link not found", "nodeSelector"),
        (
            "address 192.0.2.1 is reserved for load balancers",
            "does not use",
        ),
        ("IPAM plugin returned missing IP config", "ADDRESS/PREFIX"),
        (
            "the 'ip' field is expected to be in CIDR notation",
            "ADDRESS/PREFIX",
        ),
    ] {
        let message = format!("NetworkAttachmentDefinition \"lan\": failed (add): {error}");
        let fake = cluster(&[
            &POD.waiting("p", "ContainerCreating", ""),
            &event("pod-p", "FailedCreatePodSandBox", &message),
        ]);
        problem(&fake, "pod/p", &[Code::NetworkFailed], &[advice]);
    }
}

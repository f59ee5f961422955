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
    let key = "annotations: {pintle.io/wireguard-key: k}, labels:";
    fake.apply(&node("n1", "", "True").replace("labels:", key));
    healthy(&fake, "node/n1", &[]);
}

#[test]
fn common_plugin_errors_have_their_own_advice() {
    for (error, advice) in [
        ("Link not found", "nodeSelector"),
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

//! A webhook in a pod of another node.

use nix::sys::signal::Signal;

use crate::harness::node::{Start as _, cluster, lan, text};

/// nginx speaks no TLS on this port, so a TLS error shows that a call reached the pod.
const MANIFEST: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: hook, labels: {app: hook}}
spec: {nodeName: node2, containers: [{name: web, image: "nginx:1.27"}]}
---
apiVersion: v1
kind: Service
metadata: {name: hook}
spec: {selector: {app: hook}, ports: [{port: 443, targetPort: 80}]}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: hook}
webhooks:
  - name: hook.example.org
    admissionReviewVersions: [v1]
    sideEffects: None
    clientConfig: {service: {namespace: default, name: hook}}
    rules: [{operations: [CREATE], apiGroups: [""], apiVersions: [v1], resources: [resourcequotas]}]
"#;

#[test]
#[ignore = "full: starts two nodes for one call"]
fn a_webhook_is_reached_while_its_agent_is_down() {
    let Some(lan) = lan() else { return };
    let [server, mut other] = cluster(&lan).servers(1).workers(1).busybox().up();
    other.import(&["nginx-1.27"]);
    server.enter();
    server.wait("the manifest applies", |server| {
        server
            .kubectl_stdin("apply -f -", MANIFEST)
            .status
            .success()
    });
    let is_reached = |what: &str| {
        server.wait(what, |server| {
            let refusal = text(&server.try_kubectl("create quota q --dry-run=server").stderr);
            refusal.contains("tls: received corrupt message")
        });
    };
    is_reached("a call through the agent");
    other.signal(Signal::SIGKILL);
    is_reached("a direct call");
}

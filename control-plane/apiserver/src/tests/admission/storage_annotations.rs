//! The annotations of the built-in storage.

use super::*;

#[tokio::test]
async fn an_annotation_that_would_be_ignored_is_refused() {
    let api = Api::start().await;
    let volumes = "/api/v1/persistentvolumes";
    let claims = "/api/v1/namespaces/default/persistentvolumeclaims";
    let classes = "/apis/storage.k8s.io/v1/storageclasses";
    for (path, fields) in [
        (
            volumes,
            "spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}, csi: {driver: local.pintle.io, volumeHandle: a}}",
        ),
        (
            claims,
            "spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}",
        ),
        (classes, "provisioner: local.pintle.io"),
    ] {
        api.create(path, named("a", fields)).await;
    }
    for (annotation, owner) in [
        ("backup.pintle.io/restore: 'true'", volumes),
        ("backup.pintle.io/exclude: 'true'", claims),
        ("local.pintle.io/freeze-timeout: 1m", claims),
        ("local.pintle.io/overcommit: 'false'", classes),
    ] {
        let patch = format!("metadata: {{annotations: {{{annotation}}}}}");
        for path in [volumes, claims, classes] {
            let answer = merge(&api, path, "a", &patch).await;
            if path == owner {
                assert_eq!(answer.code, 200, "{}", answer.body);
            } else {
                refused(&answer, 403, "set it on the");
            }
        }
    }
    let patch = "metadata: {annotations: {backup.pintle.io/exclude: 'True'}}";
    refused(&merge(&api, claims, "a", patch).await, 403, "expected");

    let of_host =
        "spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}, hostPath: {path: /a}}";
    for (path, fields, key) in [
        (volumes, of_host, "backup.pintle.io/restore"),
        (classes, "provisioner: a.test", "local.pintle.io/overcommit"),
    ] {
        api.create(path, named("other", fields)).await;
        let patch = format!("metadata: {{annotations: {{{key}: 'true'}}}}");
        let answer = merge(&api, path, "other", &patch).await;
        refused(&answer, 403, "of local.pintle.io");
    }
}

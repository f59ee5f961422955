//! PersistentVolumes and claims: validation, quotas and LimitRanges.

use super::*;

const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";
const VOLUMES: &str = "/api/v1/persistentvolumes";

fn claim(name: &str, size: &str) -> Value {
    let request = format!("resources: {{requests: {{storage: {size}}}}}");
    named(
        name,
        &format!("spec: {{accessModes: [ReadWriteOnce], storageClassName: fast, {request}}}"),
    )
}

#[tokio::test]
async fn claims_and_volumes_are_stored_with_a_warning() {
    let api = Api::start().await;
    let volume = |source: &str| {
        let spec =
            format!("spec: {{accessModes: [ReadWriteOnce], capacity: {{storage: 1Gi}}, {source}}}");
        named("v", &spec)
    };
    for (source, message) in [
        ("", "spec: Required value: must specify a volume type"),
        ("local: {path: /a}", "Local volume requires node affinity"),
        ("gcePersistentDisk: {pdName: a}", "in-tree volume plugins"),
    ] {
        refused(&api.post(VOLUMES, volume(source)).await, 422, message);
    }
    for (path, object) in [
        (VOLUMES, volume("hostPath: {path: /a}")),
        (CLAIMS, claim("c", "1Gi")),
    ] {
        let answer = api.post(path, object).await;
        assert!(warnings(&answer)[0].contains("stay Pending"));
        assert_eq!(answer.body["status"]["phase"], "Pending");
        assert_eq!(answer.body["spec"]["volumeMode"], "Filesystem");
    }
    let moved = merge(&api, VOLUMES, "v", "spec: {hostPath: {path: /b}}").await;
    refused(&moved, 422, "spec.persistentvolumesource is immutable");
    let grown = merge(
        &api,
        CLAIMS,
        "c",
        "spec: {resources: {requests: {storage: 2Gi}}}",
    )
    .await;
    refused(&grown, 422, "spec is immutable after creation");
}

#[tokio::test]
async fn quotas_and_limit_ranges_bound_claims() {
    let api = Api::start().await;
    let by_class = "fast.storageclass.storage.k8s.io/persistentvolumeclaims";
    let hard = format!("spec: {{hard: {{requests.storage: 3Gi, {by_class}: 2}}}}");
    api.create(QUOTAS, named("q", &hard)).await;
    let limits = "spec: {limits: [{type: PersistentVolumeClaim, max: {storage: 2Gi}}]}";
    api.create(LIMITS, named("l", limits)).await;

    refused(
        &api.post(CLAIMS, claim("a", "3Gi")).await,
        403,
        "maximum storage usage per PersistentVolumeClaim is 2Gi, but request is 3Gi",
    );
    api.create(CLAIMS, claim("a", "2Gi")).await;
    refused(
        &api.post(CLAIMS, claim("b", "2Gi")).await,
        403,
        "requested: requests.storage=2Gi, used: requests.storage=2Gi, limited: requests.storage=3Gi",
    );
    api.create(CLAIMS, claim("b", "1Mi")).await;
    let third = api.post(CLAIMS, claim("c", "1Mi")).await;
    refused(&third, 403, &format!("limited: {by_class}=2"));
}

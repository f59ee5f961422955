//! PersistentVolumes and claims: validation, classes, quotas and LimitRanges.

use super::*;

const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";
const VOLUMES: &str = "/api/v1/persistentvolumes";
const STORAGE: &str = "/apis/storage.k8s.io/v1";
const CLASSES: &str = "/apis/storage.k8s.io/v1/storageclasses";

fn claim(name: &str, size: &str) -> Value {
    let request = format!("resources: {{requests: {{storage: {size}}}}}");
    named(
        name,
        &format!("spec: {{accessModes: [ReadWriteOnce], storageClassName: fast, {request}}}"),
    )
}

#[tokio::test]
async fn claims_and_volumes_are_validated_and_protected() {
    let api = Api::start().await;
    let volume = |source: &str| {
        let spec =
            format!("spec: {{accessModes: [ReadWriteOnce], capacity: {{storage: 1Gi}}, {source}}}");
        named("v", &spec)
    };
    for (source, message) in [
        ("", "spec: Required value: must specify a volume type"),
        ("local: {path: /a}", "Local volume requires node affinity"),
        ("fc: {}, hostPath: {path: /a}", "spec.fc: Forbidden"),
    ] {
        refused(&api.post(VOLUMES, volume(source)).await, 422, message);
    }
    let dry_run = format!("{VOLUMES}?dryRun=All");
    assert_eq!(
        warnings(&api.post(&dry_run, volume("fc: {wwids: [a]}")).await),
        ["spec.fc: no node can mount this type of volume; use a CSI driver"]
    );
    for (path, object, kind) in [
        (VOLUMES, volume("hostPath: {path: /a}"), "pv"),
        (CLAIMS, claim("c", "1Gi"), "pvc"),
    ] {
        let answer = api.post(path, object).await;
        assert!(warnings(&answer).is_empty());
        assert_eq!(
            answer.body["metadata"]["finalizers"],
            json!([format!("kubernetes.io/{kind}-protection")])
        );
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

/// Changes the status of a claim.
async fn report(api: &Api, name: &str, status: &str) -> Answer {
    let (path, fields) = (format!("{name}/status"), format!("status: {{{status}}}"));
    merge(api, CLAIMS, &path, &fields).await
}

async fn resize(api: &Api, size: &str) -> Answer {
    let fields = format!("spec: {{resources: {{requests: {{storage: {size}}}}}}}");
    merge(api, CLAIMS, "a", &fields).await
}

#[tokio::test]
async fn a_claim_without_a_class_gets_the_default_once() {
    let api = Api::start().await;
    let classless = |name: &str, class: Value| {
        let mut claim = claim(name, "1Gi");
        claim["spec"]["storageClassName"] = class;
        claim
    };
    let early = api.create(CLAIMS, classless("early", Value::Null)).await;
    assert_eq!(early["spec"]["storageClassName"], Value::Null);
    for (name, provisioner, expected) in [
        ("local", "local.pintle.io", "local"),
        ("own", "example.org/a", "own"),
    ] {
        let mut class = named(name, &format!("provisioner: {provisioner}"));
        class["metadata"]["annotations"] =
            json!({"storageclass.kubernetes.io/is-default-class": "true"});
        api.create(CLASSES, class).await;
        let claim = api.create(CLAIMS, classless(name, Value::Null)).await;
        assert_eq!(claim["spec"]["storageClassName"], expected);
    }
    let none = api.create(CLAIMS, classless("none", json!(""))).await;
    assert_eq!(none["spec"]["storageClassName"], "");

    let late = merge(&api, CLAIMS, "early", "spec: {storageClassName: own}").await;
    assert_eq!(late.code, 200, "{}", late.body);
    let again = merge(&api, CLAIMS, "early", "spec: {storageClassName: local}").await;
    refused(&again, 422, "spec is immutable");
    let annotation = "metadata: {annotations: {volume.beta.kubernetes.io/storage-class: local}}";
    let annotated = merge(&api, CLAIMS, "early", annotation).await;
    refused(&annotated, 422, "field is immutable");
}

#[tokio::test]
async fn a_bound_claim_grows_within_its_class_and_quota() {
    let api = Api::start().await;
    api.create(QUOTAS, named("q", "spec: {hard: {requests.storage: 4Gi}}"))
        .await;
    api.create(CLASSES, named("fast", "provisioner: a")).await;
    api.create(CLAIMS, claim("a", "1Gi")).await;
    report(&api, "a", "phase: Bound, capacity: {storage: 1Gi}").await;
    refused(&resize(&api, "3Gi").await, 403, "must support resize");
    merge(&api, CLASSES, "fast", "allowVolumeExpansion: true").await;
    refused(&resize(&api, "5Gi").await, 403, "exceeded quota");
    assert_eq!(resize(&api, "3Gi").await.code, 200);

    // A failed expansion may be retried with less, but the volume never shrinks.
    refused(&resize(&api, "1Gi").await, 422, "less than status.capacity");
    assert_eq!(resize(&api, "2Gi").await.code, 200);
    let allocated = report(&api, "a", "allocatedResources: {storage: 5Gi}").await;
    refused(&allocated, 403, "requested: requests.storage=3Gi");
}

#[tokio::test]
async fn a_claim_counts_for_each_attributes_class_that_it_refers_to() {
    let api = Api::start().await;
    api.create(CLAIMS, claim("a", "1Gi")).await;
    report(&api, "a", "phase: Bound").await;
    merge(&api, CLAIMS, "a", "spec: {volumeAttributesClassName: b}").await;
    report(&api, "a", "currentVolumeAttributesClassName: gold").await;
    let unset = merge(&api, CLAIMS, "a", "spec: {volumeAttributesClassName: null}").await;
    refused(&unset, 422, "update to nil is forbidden");

    let term = "{scopeName: VolumeAttributesClass, operator: In, values: [gold]}";
    let scope = format!("scopeSelector: {{matchExpressions: [{term}]}}");
    let quota = format!("spec: {{hard: {{persistentvolumeclaims: 1}}, {scope}}}");
    api.create(QUOTAS, named("q", &quota)).await;
    let mut gold = claim("b", "1Gi");
    gold["spec"]["volumeAttributesClassName"] = "gold".into();
    refused(&api.post(CLAIMS, gold).await, 403, "exceeded quota");
    api.create(CLAIMS, claim("b", "1Gi")).await;
}

#[tokio::test]
async fn claim_templates_follow_the_rules_of_claims() {
    let api = Api::start().await;
    let spec = claim("data", "1Gi")["spec"].take();
    let mut pod = pod_with("p", "volumes: [{name: v, ephemeral: {}}]");
    pod["spec"]["volumes"][0]["ephemeral"]["volumeClaimTemplate"] = json!({"spec": {}});
    let answer = api.post(PODS, pod.clone()).await;
    refused(
        &answer,
        422,
        "volumeClaimTemplate.spec.accessModes: Required",
    );
    pod["spec"]["volumes"] = json!([
        {"name": "v", "ephemeral": {"volumeClaimTemplate": {"spec": spec}}},
        {"name": "w", "persistentVolumeClaim": {"claimName": "p-v"}},
    ]);
    refused(&api.post(PODS, pod).await, 422, "must not reference a PVC");

    let sets = "/apis/apps/v1/namespaces/default/statefulsets";
    let container = "{name: c, image: i, volumeMounts: [{name: data, mountPath: /d}]}";
    let template =
        format!("{{metadata: {{labels: {{a: b}}}}, spec: {{containers: [{container}]}}}}");
    let spec = format!("spec: {{selector: {{matchLabels: {{a: b}}}}, template: {template}}}");
    let mut set = named("db", &spec);
    set["spec"]["volumeClaimTemplates"] = json!([claim("data", "0")]);
    refused(&api.post(sets, set.clone()).await, 422, "greater than zero");
    set["spec"]["volumeClaimTemplates"] = json!([claim("data", "1Gi")]);
    let stored = api.create(sets, set.clone()).await;
    let template = &stored["spec"]["volumeClaimTemplates"][0];
    assert_eq!(template["spec"]["volumeMode"], "Filesystem");
    let path = format!("{sets}/db");
    assert_eq!(api.put(&path, set.clone()).await.code, 200);
    set["spec"]["volumeClaimTemplates"] = json!([claim("data", "2Gi")]);
    refused(&api.put(&path, set).await, 422, "spec: Forbidden");
}

#[tokio::test]
async fn storage_kinds_are_printed_and_keep_their_identity() {
    let api = Api::start().await;
    for (plural, fields, cells, change, message) in [
        (
            "storageclasses",
            "provisioner: a",
            json!(["a", "Delete", "Immediate", false]),
            "reclaimPolicy: Retain",
            "reclaimPolicy: Invalid value",
        ),
        (
            "volumeattributesclasses",
            "driverName: a, parameters: {b: c}",
            json!(["a"]),
            "parameters: {b: d}",
            "updates to parameters are forbidden",
        ),
        (
            "csidrivers",
            "spec: {}",
            json!([true, false, false, "<unset>", false, "Persistent"]),
            "spec: {attachRequired: false}",
            "field is immutable",
        ),
        (
            "csinodes",
            "spec: {drivers: [{name: a, nodeID: b}]}",
            json!([1]),
            "spec: {drivers: [{name: a, nodeID: c}]}",
            "field is immutable",
        ),
        (
            "volumeattachments",
            "spec: {attacher: a, nodeName: b, source: {persistentVolumeName: c}}",
            json!(["a", "c", "b", false]),
            "spec: {nodeName: d}",
            "field is immutable",
        ),
    ] {
        let path = format!("{STORAGE}/{plural}");
        api.create(&path, named("x", fields)).await;
        let accept = [("accept", "application/json;as=Table;g=meta.k8s.io;v=v1")];
        let table = api.call(Method::GET, &path, &accept, String::new()).await;
        let row = table.body["rows"][0]["cells"].as_array().unwrap();
        assert_eq!(json!(row[1..row.len() - 1]), cells, "{plural}");
        refused(&merge(&api, &path, "x", change).await, 422, message);
    }
}

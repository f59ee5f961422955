//! Fields and rules that are newer than the kube-apiserver of the differential test.

use super::*;

const SLICES: &str = "/apis/resource.k8s.io/v1/resourceslices";

fn slice(name: &str, device: &str) -> Value {
    let pool = format!("{{name: {name}, resourceSliceCount: 1}}");
    named(
        name,
        &format!(
            "spec: {{driver: d.io, allNodes: true, pool: {pool}, devices: [{{name: d, {device}}}]}}"
        ),
    )
}

#[tokio::test]
async fn alpha_fields_are_refused_wherever_they_are_written() {
    let api = Api::start().await;
    api.create(PODS, pod_with("p", "volumes: [{name: v}]"))
        .await;
    let template = yaml(
        "spec: {template: {spec: {volumes: [{name: v, secret: {secretName: s, defaultUser: 0}}]}}}",
    );
    let mount =
        "name: e, image: i, volumeMounts: [{name: v, mountPath: /v, bindMountOptions: [noexec]}]";
    let token = format!("{NAMESPACE}/serviceaccounts/default/token");
    let csi_nodes = "/apis/storage.k8s.io/v1/csinodes";
    for (answer, field, gate) in [
        (
            api.post(
                PODS,
                pod_with("x", "volumes: [{name: v, emptyDir: {mode: 0}}]"),
            )
            .await,
            "spec.volumes[0].emptyDir.mode",
            "EmptyDirVolumeMode",
        ),
        (
            api.post(
                "/apis/apps/v1/namespaces/default/deployments",
                merge_patch(&deployment("x"), &template).unwrap(),
            )
            .await,
            "spec.template.spec.volumes[0].secret.defaultUser",
            "AtomicWriteVolumeUserFields",
        ),
        (
            pod_updates::debug(&api, "p", mount).await,
            "spec.ephemeralContainers[0].volumeMounts[0].bindMountOptions",
            "VolumeBindMountOptions",
        ),
        (
            merge(
                &api,
                PODS,
                "p/status",
                "status: {volumeHealth: [{name: v}]}",
            )
            .await,
            "status.volumeHealth",
            "CSIVolumeHealth",
        ),
        (
            api.post(
                csi_nodes,
                named(
                    "n1",
                    "spec: {drivers: []}, status: {storageHealth: [{name: d}]}",
                ),
            )
            .await,
            "status.storageHealth",
            "CSIVolumeHealth",
        ),
        (
            api.post(
                &token,
                yaml("spec: {attestations: {admissionReviewAPIGroups: [apps]}}"),
            )
            .await,
            "spec.attestations",
            "APIServerWebhookAuthenticationToken",
        ),
    ] {
        let why = format!("{field}: Forbidden: the alpha feature {gate} is not supported");
        refused(&answer, 422, &why);
    }
    // What a Go client sends without the features.
    api.create(csi_nodes, named("n1", "spec: {drivers: []}, status: {}"))
        .await;
    api.create(PODS, pod_with("x", "evictionResponders: []"))
        .await;
}

#[tokio::test]
async fn the_fields_that_kubernetes_removed_are_unknown() {
    let api = Api::start().await;
    api.create(PODS, pod("p")).await;
    let claims = yaml(
        "nodeAllocatableResourceClaimStatuses: [{resourceClaimName: c, resources: {cpu: '1'}}]",
    );
    let path = format!("{PODS}/p/status");
    let answer = api
        .patch(&path, "merge-patch+json", json!({"status": claims}))
        .await;
    assert_eq!(
        answer.body["status"]["nodeAllocatableResourceClaimStatuses"],
        json!([{"resourceClaimName": "c"}])
    );
    let mapped = slice(
        "s",
        "nodeAllocatableResourceMappings: {cpu: {capacityKey: k}}",
    );
    let path = format!("{SLICES}?fieldValidation=Strict");
    refused(&api.post(&path, mapped).await, 400, "unknown field");
}

#[tokio::test]
async fn pod_level_resources_are_completed_after_admission_and_then_kept() {
    let api = Api::start().await;
    let range =
        "spec: {limits: [{type: Container, default: {cpu: 1}, defaultRequest: {cpu: 100m}}]}";
    api.create(LIMITS, named("l", range)).await;
    let sent = pod_with("p", "resources: {requests: {memory: 1Gi}}");
    let mut stored = api.create(PODS, sent.clone()).await;
    let completed = yaml("requests: {cpu: 100m, memory: 1Gi}, limits: {cpu: '1'}");
    assert_eq!(stored["spec"]["resources"], completed);
    stored["metadata"]["resourceVersion"].take();
    for resources in [&sent["spec"]["resources"], &Value::Null] {
        stored["spec"]["resources"] = resources.clone();
        let answer = api.put(&format!("{PODS}/p"), stored.clone()).await;
        assert_eq!(
            answer.body["spec"]["resources"], completed,
            "{}",
            answer.body
        );
    }
    let resized = api.put(&format!("{PODS}/p/resize"), stored.clone()).await;
    assert_eq!(
        resized.body["spec"]["resources"], completed,
        "{}",
        resized.body
    );
    stored["spec"]["resources"] = yaml("requests: {memory: 2Gi}");
    refused(
        &api.put(&format!("{PODS}/p"), stored).await,
        422,
        "may not change fields",
    );

    let above = api
        .create(PODS, pod_with("above", "resources: {requests: {cpu: 2}}"))
        .await;
    assert_eq!(
        above["spec"]["resources"],
        yaml("requests: {cpu: '2'}, limits: {cpu: '2'}")
    );
    let empty = api.create(PODS, pod_with("empty", "resources: {}")).await;
    assert_eq!(empty["spec"]["resources"], json!({}));
}

#[tokio::test]
async fn slices_are_selected_by_pool() {
    let api = Api::start().await;
    for name in ["a", "b"] {
        api.create(SLICES, slice(name, "")).await;
    }
    let list = api
        .get(&format!("{SLICES}?fieldSelector=spec.pool.name=b"))
        .await
        .body;
    assert_eq!(list["items"].as_array().unwrap().len(), 1);
    assert_eq!(list["items"][0]["metadata"]["name"], "b");
}

#[tokio::test]
async fn two_more_sysctls_are_baseline_from_v1_37() {
    let api = Api::start().await;
    warnings(&label(&api, "enforce", "baseline").await);
    let sysctls = "securityContext: {sysctls: [{name: net.ipv4.tcp_notsent_lowat, value: '1'}, \
        {name: net.ipv4.tcp_slow_start_after_idle, value: '0'}]}";
    api.create(PODS, pod_with("latest", sysctls)).await;
    warnings(&label(&api, "enforce-version", "v1.36").await);
    refused(
        &api.post(PODS, pod_with("older", sysctls)).await,
        403,
        "forbidden sysctls",
    );
}

#[tokio::test]
async fn static_names_and_unsafe_deletions_of_readable_objects_are_refused() {
    let api = Api::start().await;
    let hooks = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    refused(
        &api.post(hooks, named("a.static.k8s.io", "")).await,
        422,
        "are reserved",
    );

    api.create(PODS, pod("p")).await;
    let (path, option) = (
        format!("{PODS}/p"),
        "ignoreStoreReadErrorWithClusterBreakingPotential",
    );
    let json = [("content-type", "application/json")];
    let delete = async |is_set: bool| {
        api.call(
            Method::DELETE,
            &path,
            &json,
            json!({option: is_set}).to_string(),
        )
        .await
    };
    for answer in [
        delete(true).await,
        api.delete(&format!("{path}?{option}=true")).await,
    ] {
        refused(
            &answer,
            422,
            "is exclusively used to delete corrupt object(s)",
        );
    }
    assert_eq!(delete(false).await.code, 200);
}

#[tokio::test]
async fn the_table_of_definitions_shows_scope_and_versions() {
    let (api, path) = (
        Api::start().await,
        "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
    );
    let mut widgets = definitions::widgets();
    let stored = widgets["spec"]["versions"][0].clone();
    let other = |name: &str, served: bool| {
        merge_patch(
            &stored,
            &json!({"name": name, "served": served, "storage": false}),
        )
        .unwrap()
    };
    widgets["spec"]["versions"] = json!([other("v2", true), other("v3", false), stored]);
    let created = api.create(path, widgets).await;
    let accept = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    let table = api.call(Method::GET, path, &accept, "").await.body;
    let time = &created["metadata"]["creationTimestamp"];
    assert_eq!(
        table["rows"][0]["cells"],
        json!([
            "widgets.example.com",
            "Namespaced",
            "v1(storage),v2",
            time,
            "example.com",
            "Widget",
            "",
            true
        ])
    );
}

#[tokio::test]
async fn an_unreadable_object_fails_its_lists_until_it_is_deleted() {
    const SECRETS: &str = "/api/v1/namespaces/default/secrets";
    let mut api = Api::start().await;
    for name in ["db", "db-2"] {
        api.create(SECRETS, named(name, "type: Opaque")).await;
    }
    let damage = pintle_store::Op::put("/registry/secrets/default/db", "damaged");
    let txn = pintle_store::Txn {
        compares: Vec::new(),
        success: vec![damage],
        failure: Vec::new(),
    };
    api.store.txn(txn).await.unwrap();
    // The watch cache has followed the damage, and then loads it.
    for _ in 0..2 {
        let watch = format!("{SECRETS}?watch=1");
        for path in [SECRETS, "/api/v1/secrets?labelSelector=a", &watch] {
            refused(&api.get(path).await, 500, "secrets default/db;");
        }
        let other = format!("{SECRETS}?fieldSelector=metadata.name%3Ddb-2");
        for path in ["/api/v1/namespaces/kube-system/secrets", &other] {
            assert_eq!(api.get(path).await.code, 200, "{path}");
        }
        api.server = Api::serve(&api.store).await;
    }

    let rules = "rules: [{apiGroups: [''], resources: [secrets], verbs: [delete]}]";
    let binding = "roleRef: {kind: ClusterRole, name: x}, subjects: [{kind: User, name: jane}]";
    for (plural, fields) in [("clusterroles", rules), ("clusterrolebindings", binding)] {
        let path = format!("/apis/rbac.authorization.k8s.io/v1/{plural}");
        api.create(&path, named("x", fields)).await;
    }
    let path = format!("{SECRETS}/db?ignoreStoreReadErrorWithClusterBreakingPotential=true");
    let jane = api.as_user("jane");
    refused(&jane.delete(&path).await, 403, "unsafe-delete-ignore");
    let guarded = format!("{path}&uid=1");
    refused(&api.delete(&guarded).await, 422, "together with");
    assert_eq!(api.delete(&format!("{path}&dryRun=All")).await.code, 200);
    assert_eq!(api.get(SECRETS).await.code, 500);
    assert_eq!(api.delete(&path).await.code, 200);
    assert_eq!(
        api.get(SECRETS).await.body["items"][0]["metadata"]["name"],
        "db-2"
    );
    api.create(SECRETS, named("db", "type: Opaque")).await;
}

#[tokio::test]
async fn a_status_update_keeps_the_claims_that_it_omits() {
    let api = Api::start().await;
    let spec = "resourceClaims: [{name: gpu, resourceClaimTemplateName: t}],
        containers: [{name: c, image: i, resources: {limits: {a.b/c: 1}}}]";
    api.create(PODS, pod_with("p", spec)).await;
    let claims = "status: {resourceClaimStatuses: [{name: gpu, resourceClaimName: c}],
        extendedResourceClaimStatus: {resourceClaimName: e,
            requestMappings: [{containerName: c, resourceName: a.b/c, requestName: r}]}}";
    let mut pod = merge(&api, PODS, "p/status", claims).await.body;
    let stored = pod["status"].clone();
    assert_eq!(stored["resourceClaimStatuses"][0]["name"], "gpu", "{pod}");
    // As a client sends it that is older than these fields.
    let status = pod["status"].as_object_mut().unwrap();
    status.retain(|field, _| !field.contains("Claim"));
    let answer = api.put(&format!("{PODS}/p/status"), pod).await;
    assert_eq!(answer.body["status"], stored);
}

#[tokio::test]
async fn an_invalid_balancing_annotation_is_refused_unless_it_is_stored() {
    const SERVICES: &str = "/api/v1/namespaces/default/services";
    let api = Api::start().await;
    let stored = api
        .create(SERVICES, named("s", "spec: {ports: [{port: 80}]}"))
        .await;
    for (annotations, why) in [
        ("pintle.io/weights: 'web=9,canary=0.5'", "NAME=WEIGHT"),
        ("pintle.io/load-balancing: fastest", "one of random"),
        ("pintle.io/forwarding: DSR", "one of snat"),
        (
            "pintle.io/forwarding: dsr, pintle.io/load-balancing: random",
            "is maglev",
        ),
    ] {
        let patch = format!("metadata: {{annotations: {{{annotations}}}}}");
        refused(&merge(&api, SERVICES, "s", &patch).await, 422, why);
    }
    let invalid = "metadata: {annotations: {pintle.io/weights: a=x}}";
    store_patched(&api, "/registry/services/default/s", &stored, invalid).await;
    let edit = "metadata: {labels: {a: b}}";
    assert_eq!(merge(&api, SERVICES, "s", edit).await.code, 200);
}

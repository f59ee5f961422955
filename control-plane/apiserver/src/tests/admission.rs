//! Pod Security, LimitRange, PriorityClass and RuntimeClass. Messages are kube-apiserver's.

use pintle_api::storage::value::Encoded;
use pintle_kube_types::Object;
use pintle_kube_types::patch::merge::merge_patch;

use super::*;

mod additions;
mod claims;
mod cluster_policy;
mod devices;
mod inputs;
mod networks;
mod node_restriction;
mod pod_certificates;
mod pod_security;
mod pod_updates;
mod policy_dns;
mod quota;
mod secrets;
mod storage_annotations;

const NAMESPACE: &str = "/api/v1/namespaces/default";
const LIMITS: &str = "/api/v1/namespaces/default/limitranges";
const QUOTAS: &str = "/api/v1/namespaces/default/resourcequotas";
const PRIORITIES: &str = "/apis/scheduling.k8s.io/v1/priorityclasses";
const RUNTIMES: &str = "/apis/node.k8s.io/v1/runtimeclasses";

/// The fields of a YAML flow mapping.
fn yaml(fields: &str) -> Value {
    pintle_yaml::from_str(&format!("{{{fields}}}")).unwrap()
}

fn named(name: &str, fields: &str) -> Value {
    yaml(&format!("metadata: {{name: {name}}}, {fields}"))
}

fn pod_with(name: &str, spec: &str) -> Value {
    merge_patch(&pod(name), &json!({"spec": yaml(spec)})).unwrap()
}

fn sized(name: &str, resources: &str) -> Value {
    pod_with(
        name,
        &format!("containers: [{{name: c, image: i, resources: {{{resources}}}}}]"),
    )
}

async fn merge(api: &Api, collection: &str, name: &str, fields: &str) -> Answer {
    api.patch(
        &format!("{collection}/{name}"),
        "merge-patch+json",
        yaml(fields),
    )
    .await
}

async fn label(api: &Api, key: &str, value: &str) -> Answer {
    let labels = format!("metadata: {{labels: {{pod-security.kubernetes.io/{key}: {value}}}}}");
    merge(api, "/api/v1/namespaces", "default", &labels).await
}

#[track_caller]
fn refused(answer: &Answer, code: u16, message: &str) {
    let found = answer.body["message"].as_str().unwrap_or_default();
    assert!(
        answer.code == code && found.contains(message),
        "expected {code} {message}: {}",
        answer.body
    );
}

/// The warnings of a request that must succeed.
#[track_caller]
fn warnings(answer: &Answer) -> Vec<String> {
    assert!(answer.code < 300, "{}", answer.body);
    let headers = answer.headers.get_all("warning").iter();
    headers
        .map(|header| serde_json::from_slice(&header.as_bytes()["299 - ".len()..]).unwrap())
        .collect()
}

#[tokio::test]
async fn an_object_that_only_another_program_reads_gets_a_warning() {
    let api = Api::start().await;
    let map = yaml("apiVersion: v1, kind: ConfigMap, metadata: {name: coredns-custom}");
    let path = |namespace: &str| format!("/api/v1/namespaces/{namespace}/configmaps");
    let found = warnings(&api.post(&path("kube-system"), map.clone()).await);
    assert!(
        found.len() == 1 && found[0].contains("no effect"),
        "{found:?}"
    );
    assert!(warnings(&api.post(&path("default"), map).await).is_empty());
}

#[tokio::test]
async fn pod_security_refuses_pods_and_warns_about_the_rest() {
    let api = Api::start().await;
    for name in ["a", "b"] {
        api.create(PODS, pod_with(name, "hostPID: true")).await;
    }
    assert_eq!(
        warnings(&label(&api, "enforce", "baseline").await),
        [
            r#"existing pods in namespace "default" violate the new PodSecurity enforce level "baseline:latest""#,
            "a (and 1 other pod): host namespaces",
        ]
    );
    let image = yaml("spec: {containers: [{name: c, image: x}]}");
    let answer = api
        .patch(&format!("{PODS}/a"), "strategic-merge-patch+json", image)
        .await;
    refused(&answer, 403, "host namespaces (hostPID=true)");

    label(&api, "enforce", "restricted").await;
    let report = concat!(
        r#"PodSecurity "restricted:latest": allowPrivilegeEscalation != false (container "c" must set "#,
        r#"securityContext.allowPrivilegeEscalation=false), unrestricted capabilities (container "c" must set "#,
        r#"securityContext.capabilities.drop=["ALL"]), runAsNonRoot != true (pod or container "c" must set "#,
        r#"securityContext.runAsNonRoot=true), seccompProfile (pod or container "c" must set "#,
        r#"securityContext.seccompProfile.type to "RuntimeDefault" or "Localhost")"#,
    );
    refused(
        &api.post(PODS, pod("root")).await,
        403,
        &format!("pods \"root\" is forbidden: violates {report}"),
    );
    let warning = [format!("would violate {report}")];
    assert_eq!(
        warnings(&api.post(DEPLOYMENTS, deployment("web")).await),
        warning
    );

    label(&api, "enforce", "privileged").await;
    label(&api, "audit", "restricted").await;
    assert_eq!(warnings(&api.post(PODS, pod("audited")).await).len(), 0);
    label(&api, "warn", "restricted").await;
    assert_eq!(warnings(&api.post(PODS, pod("warned")).await), warning);

    refused(
        &label(&api, "audit", "strict").await,
        422,
        "must be one of privileged, baseline, restricted",
    );
    for version in ["v1.01", "v2.0", "v1"] {
        refused(
            &label(&api, "warn-version", version).await,
            422,
            r#"must be "latest" or "v1.x""#,
        );
    }
}

/// Writes to the store, as a release with fewer rules did.
async fn store_patched(api: &Api, key: &'static str, object: &Value, patch: &str) {
    let object = Object::from_value(merge_patch(object, &yaml(patch)).unwrap()).unwrap();
    let put = pintle_store::Op::Put {
        key: key.into(),
        value: Encoded::encode(&object).stored(),
        lease: 0,
    };
    let txn = pintle_store::Txn {
        compares: Vec::new(),
        success: vec![put],
        failure: Vec::new(),
    };
    api.store.txn(txn).await.unwrap();
}

#[tokio::test]
async fn objects_stored_without_admission_stay_updatable() {
    let api = Api::start().await;
    let path = format!("{PODS}/old");
    let stored_pod = api.create(PODS, pod_with("old", "hostPID: true")).await;
    for (key, object, patch) in [
        (
            "/registry/pods/default/old",
            stored_pod,
            "spec: {runtimeClassName: gvisor, overhead: {cpu: 1m}, preemptionPolicy: Never}",
        ),
        (
            "/registry/namespaces/default",
            api.get(NAMESPACE).await.body,
            "metadata: {labels: {pod-security.kubernetes.io/enforce: typo}}",
        ),
    ] {
        store_patched(&api, key, &object, patch).await;
    }
    api.create(
        LIMITS,
        named("l", "spec: {limits: [{type: Container, max: {cpu: 1}}]}"),
    )
    .await;
    api.create(QUOTAS, named("q", "spec: {hard: {pods: 0, cpu: 0}}"))
        .await;

    refused(&api.post(PODS, pod("new")).await, 403, "restricted:latest");
    assert_eq!(label(&api, "audit", "baseline").await.code, 200);
    for (name, patch) in [
        (
            "old",
            "metadata: {finalizers: [a.b/c]}, spec: {priority: null, activeDeadlineSeconds: 9}",
        ),
        ("old/status", "status: {phase: Running}"),
    ] {
        let answer = merge(&api, PODS, name, patch).await;
        assert_eq!(answer.code, 200, "{}", answer.body);
    }
    assert_eq!(api.delete(&path).await.code, 200);
    merge(&api, PODS, "old", "metadata: {finalizers: null}").await;
    assert_eq!(api.get(&path).await.code, 404);
}

#[tokio::test]
async fn limit_ranges_default_and_bound_new_pods() {
    let api = Api::start().await;
    let spec = "spec: {limits: [{type: Container, min: {cpu: 50m, memory: 1Mi}, max: {cpu: 1}, \
                maxLimitRequestRatio: {cpu: 4}}, {type: Pod, max: {cpu: 1500m}}]}";
    api.create(LIMITS, named("l", spec)).await;
    let created = api.create(PODS, pod("a")).await;
    assert_eq!(
        created["spec"]["containers"][0]["resources"],
        yaml("requests: {cpu: '1', memory: 1Mi}, limits: {cpu: '1'}")
    );
    assert_eq!(
        created["metadata"]["annotations"]["kubernetes.io/limit-ranger"],
        "LimitRanger plugin set: cpu, memory request for container c; cpu limit for container c"
    );
    assert_eq!(created["status"]["qosClass"], "Burstable");
    api.create(PODS, sized("edge", "requests: {cpu: 250m}"))
        .await;
    api.create(
        PODS,
        pod_with("init", "initContainers: [{name: i, image: i}]"),
    )
    .await;
    for (pod, message) in [
        (
            sized("b", "limits: {cpu: 10m}"),
            "minimum cpu usage per Container is 50m, but request is 10m",
        ),
        (
            sized("b", "limits: {cpu: 2}"),
            "[maximum cpu usage per Container is 1, but limit is 2, maximum",
        ),
        (
            sized("b", "requests: {cpu: 200m}"),
            "per Container is 4, but provided ratio is 5.000000",
        ),
        (
            pod_with(
                "b",
                "initContainers: [{name: i, image: i, restartPolicy: Always}]",
            ),
            "maximum cpu usage per Pod is 1500m, but limit is 2",
        ),
    ] {
        refused(&api.post(PODS, pod).await, 403, message);
    }
    api.delete(&format!("{LIMITS}/l")).await;
    api.create(PODS, sized("b", "limits: {cpu: 2}")).await;
}

#[tokio::test]
async fn pods_get_the_priority_of_their_class_or_the_default() {
    let api = Api::start().await;
    let critical = api
        .create(
            PODS,
            pod_with("a", "priorityClassName: system-node-critical"),
        )
        .await;
    assert_eq!(critical["spec"]["priority"], 2_000_001_000);
    refused(
        &api.delete(&format!("{PRIORITIES}/system-cluster-critical"))
            .await,
        403,
        "cannot be deleted",
    );

    let default = "value: 7, globalDefault: true, preemptionPolicy: Never";
    api.create(PRIORITIES, named("usual", default)).await;
    refused(
        &api.post(PRIORITIES, named("second", default)).await,
        403,
        "usual is already marked as default",
    );
    assert_eq!(
        merge(&api, PRIORITIES, "usual", "description: d")
            .await
            .code,
        200
    );
    refused(
        &merge(&api, PRIORITIES, "usual", "value: 8").await,
        422,
        "may not be changed in an update.",
    );
    let created = api.create(PODS, pod("b")).await;
    assert_eq!(created["spec"]["priorityClassName"], "usual");
    assert_eq!(created["spec"]["priority"], 7);
    assert_eq!(created["spec"]["preemptionPolicy"], "Never");
    for (spec, message) in [
        (
            "priorityClassName: x",
            "no PriorityClass with name x was found",
        ),
        ("priority: 9", "priority (9) must not be provided"),
        (
            "preemptionPolicy: PreemptLowerPriority",
            "computed Never from",
        ),
    ] {
        refused(&api.post(PODS, pod_with("c", spec)).await, 403, message);
    }
}

#[tokio::test]
async fn a_pod_is_admitted_with_any_handler() {
    let api = Api::start().await;
    api.create(RUNTIMES, named("kata", "handler: kata")).await;
    let pod = pod_with("a", "runtimeClassName: kata");
    let created = api.create(PODS, pod).await;
    assert_eq!(created["spec"]["runtimeClassName"], "kata");
}

#[tokio::test]
async fn runtime_classes_shape_or_refuse_pods() {
    let api = Api::start().await;
    let class = "handler: runc, overhead: {podFixed: {cpu: 10m}}, \
                 scheduling: {nodeSelector: {a: b}, tolerations: [{operator: Exists}]}";
    api.create(RUNTIMES, named("r", class)).await;
    let created = api
        .create(
            PODS,
            pod_with("a", "runtimeClassName: r, nodeSelector: {c: d}"),
        )
        .await;
    assert_eq!(created["spec"]["overhead"], yaml("cpu: 10m"));
    assert_eq!(created["spec"]["nodeSelector"], yaml("a: b, c: d"));
    assert_eq!(
        created["spec"]["tolerations"],
        json!([{"operator": "Exists"}])
    );
    for (spec, message) in [
        (
            "runtimeClassName: gvisor",
            r#"is forbidden: pod rejected: RuntimeClass "gvisor" not found"#,
        ),
        (
            "runtimeClassName: r, nodeSelector: {a: ''}",
            "conflict: runtimeClass.scheduling.nodeSelector[a] = b",
        ),
        (
            "runtimeClassName: r, overhead: {cpu: 1}",
            "Pod's Overhead doesn't match",
        ),
        (
            "overhead: {cpu: 1}",
            "Pod Overhead set without corresponding RuntimeClass",
        ),
    ] {
        refused(&api.post(PODS, pod_with("b", spec)).await, 403, message);
    }
    refused(
        &merge(&api, RUNTIMES, "r", "handler: crun").await,
        422,
        "field is immutable",
    );
}

#[tokio::test]
async fn invalid_policy_objects_are_rejected() {
    let api = Api::start().await;
    let limit = |item: &str| {
        (
            LIMITS,
            named("x", &format!("spec: {{limits: [{{{item}}}]}}")),
        )
    };
    let quota = |spec: &str| (QUOTAS, named("x", &format!("spec: {{{spec}}}")));
    for ((path, object), message) in [
        (limit("type: Foo"), "must be a standard limit type"),
        (limit("type: Pod, default: {cpu: 1}"), "default: Forbidden"),
        (
            limit("type: Pod, max: {pods: 1}"),
            "standard resource for containers",
        ),
        (
            limit("type: Pod, min: {cpu: 3}, max: {cpu: 1}"),
            "min value 3 is greater than max value 1",
        ),
        (
            limit("type: Pod, maxLimitRequestRatio: {cpu: 0.5}"),
            "ratio 500m is less than 1",
        ),
        (
            limit("type: PersistentVolumeClaim"),
            "storage value is required",
        ),
        (quota("hard: {x: 1}"), "standard resource for quota"),
        (quota("hard: {pods: 1.5}"), "must be an integer"),
        (quota("hard: {cpu: -1}"), "greater than or equal to 0"),
        (
            quota("hard: {cpu: 1}, scopes: [BestEffort]"),
            "unsupported scope applied",
        ),
        (
            quota("scopes: [Terminating, NotTerminating]"),
            "conflicting scopes",
        ),
        (
            quota("scopeSelector: {matchExpressions: [{scopeName: PriorityClass, operator: In}]}"),
            "values: Required",
        ),
        (
            (PRIORITIES, named("system-x", "value: 1")),
            "not a known system priority class",
        ),
        (
            (PRIORITIES, named("x", "value: 1000000001")),
            "maximum allowed value",
        ),
        (
            (RUNTIMES, named("x", "handler: A")),
            "handler: Invalid value",
        ),
        (
            (
                RUNTIMES,
                named("x", "handler: a, overhead: {podFixed: {cpu: -1}}"),
            ),
            "overhead.limits[cpu]",
        ),
    ] {
        refused(&api.post(path, object).await, 422, message);
    }
}

#[tokio::test]
async fn a_csi_driver_may_keep_pods_off_the_nodes_that_lack_it() {
    const FIELD: &str = "preventPodSchedulingIfMissing";
    let (api, path) = (Api::start().await, "/apis/storage.k8s.io/v1/csidrivers");
    let created = api.post(path, named("d", "spec: {}")).await;
    assert_eq!(created.body["spec"][FIELD], false);
    let changed = merge(&api, path, "d", &format!("spec: {{{FIELD}: true}}")).await;
    assert_eq!(changed.body["spec"][FIELD], true);
    assert!(warnings(&changed).is_empty());
}

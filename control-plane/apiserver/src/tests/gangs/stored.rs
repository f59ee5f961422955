//! PodGroups and Workloads in the store, where they have the form of `v1alpha2` that 0.6.0 reads and writes.

use pintle_api::storage::key;
use pintle_api::storage::value::Encoded;
use pintle_kube_types::Object;
use pintle_kube_types::lookup::items;
use pintle_kube_types::scheduling::{INITIALLY_SCHEDULED, SCHEDULED};
use pintle_store::{Op, Txn};

use super::*;

const ALPHA: &str = "scheduling.k8s.io/v1alpha2";
const BETA: &str = "scheduling.k8s.io/v1beta1";

/// An object named `a`, in both versions.
struct Sample {
    kind: &'static str,
    plural: &'static str,
    alpha_spec: Value,
    beta_spec: Value,
    /// What an apply of `alpha_spec` owns in the spec.
    alpha_fields: Value,
}

fn samples() -> [Sample; 2] {
    let policy = json!({"gang": {"minCount": 2}});
    let owned_policy = json!({"f:gang": {"f:minCount": {}}});
    let group = Sample {
        kind: "PodGroup",
        plural: "podgroups",
        alpha_spec: json!({
            "schedulingPolicy": policy, "disruptionMode": "PodGroup",
            "podGroupTemplateRef": {"workload": {"workloadName": "w", "podGroupTemplateName": "t"}},
        }),
        beta_spec: json!({
            "schedulingPolicy": policy, "disruptionMode": {"all": {}},
            "workloadRef": {"workloadName": "w", "templateName": "t"},
        }),
        alpha_fields: json!({
            "f:schedulingPolicy": owned_policy, "f:disruptionMode": {},
            "f:podGroupTemplateRef": {"f:workload": {"f:workloadName": {}, "f:podGroupTemplateName": {}}},
        }),
    };
    let templates = |mode: Value| json!({"podGroupTemplates": [{"name": "t", "schedulingPolicy": policy, "disruptionMode": mode}]});
    let workload = Sample {
        kind: "Workload",
        plural: "workloads",
        alpha_spec: templates(json!("Pod")),
        beta_spec: templates(json!({"single": {}})),
        alpha_fields: json!({"f:podGroupTemplates": {r#"k:{"name":"t"}"#: {
            ".": {}, "f:name": {}, "f:schedulingPolicy": owned_policy, "f:disruptionMode": {},
        }}}),
    };
    [group, workload]
}

impl Sample {
    fn collection(&self) -> String {
        format!("/apis/{BETA}/namespaces/default/{}", self.plural)
    }

    async fn apply(&self, api: &Api, manager: &str, spec: &Value) -> Answer {
        let object =
            json!({"apiVersion": BETA, "kind": self.kind, "metadata": {"name": "a"}, "spec": spec});
        let path = format!("{}/a?fieldManager={manager}", self.collection());
        api.patch(&path, "apply-patch+yaml", object).await
    }
}

fn store_key(plural: &str) -> bytes::Bytes {
    let prefix = key::resource("scheduling.k8s.io", plural);
    key::object(&prefix, Some("default"), "a")
}

/// The object `a` as it is stored.
fn load(api: &Api, plural: &str) -> Value {
    let record = api.store.get(&store_key(plural)).unwrap().unwrap();
    let value = Encoded::from_stored(record.value).unwrap();
    value.object().unwrap().into_value()
}

/// Writes the object `a` past the API.
async fn store(api: &Api, plural: &str, object: Value) {
    let value = Encoded::encode(&Object::from_value(object).unwrap()).stored();
    let txn = Txn {
        success: vec![Op::put(store_key(plural), value)],
        ..Txn::default()
    };
    api.store.txn(txn).await.unwrap();
}

#[tokio::test]
async fn v1alpha2_is_not_served() {
    let api = Api::start().await;
    let group = api.get("/apis/scheduling.k8s.io").await.body;
    let versions = items(&group["versions"]).iter();
    let versions: Vec<_> = versions.map(|version| &version["version"]).collect();
    assert_eq!(versions, ["v1", "v1beta1"]);
    for path in [
        format!("/apis/{ALPHA}"),
        format!("/apis/{ALPHA}/podgroups"),
        format!("/apis/{ALPHA}/workloads"),
        format!("/openapi/v3/apis/{ALPHA}"),
    ] {
        let response = api.send(Method::GET, &path, &[], Body::empty()).await;
        assert_eq!(response.status(), 404, "{path}");
    }
    let openapi = api.get("/openapi/v2").await.body.to_string();
    assert!(openapi.contains("scheduling.v1beta1") && !openapi.contains("scheduling.v1alpha2"));
}

#[tokio::test]
async fn objects_are_stored_as_0_6_0_reads_them() {
    let api = Api::start().await;
    for sample in samples() {
        let applied = accepted(sample.apply(&api, "gitops", &sample.beta_spec).await);
        let stored = load(&api, sample.plural);
        assert_eq!(stored["apiVersion"], ALPHA);
        assert_eq!(stored["spec"], sample.alpha_spec);
        // 0.6.0 serves `v1beta1` too, so it knows the paths of such an entry.
        let entries = &stored["metadata"]["managedFields"];
        assert_eq!(*entries, applied["metadata"]["managedFields"]);
    }
}

#[tokio::test]
async fn an_object_that_was_applied_in_v1alpha2_is_read_as_if_applied_in_v1beta1() {
    let api = Api::start().await;
    for sample in samples() {
        let mut expected = accepted(sample.apply(&api, "gitops", &sample.beta_spec).await);
        let mut stored = load(&api, sample.plural);
        stored["spec"] = sample.alpha_spec.clone();
        let entry = &mut stored["metadata"]["managedFields"][0];
        entry["apiVersion"] = ALPHA.into();
        entry["fieldsV1"] = json!({"f:spec": sample.alpha_fields});
        store(&api, sample.plural, stored).await;

        let read = api.get(&format!("{}/a", sample.collection())).await.body;
        expected["metadata"]["resourceVersion"] = read["metadata"]["resourceVersion"].clone();
        assert_eq!(read, expected);
        let listed = api.get(&sample.collection()).await.body;
        assert_eq!(listed["items"][0]["metadata"], expected["metadata"]);
        // Its manager changes the manifest's version, and that is no write.
        let applied = accepted(sample.apply(&api, "gitops", &sample.beta_spec).await);
        assert_eq!(applied, expected);
    }
    let [group, _] = samples();
    for spec in [
        json!({"schedulingPolicy": {"gang": {"minCount": 3}}}),
        json!({"workloadRef": {"templateName": "other"}}),
    ] {
        let answer = group.apply(&api, "other", &spec).await;
        refused(&answer, "conflict with \"gitops\"");
    }
}

#[tokio::test]
async fn the_updates_of_one_manager_in_both_versions_become_one_entry() {
    let api = Api::start().await;
    api.create(GROUPS, object("a", GANG)).await;
    let entry = |version: &str, time: &str, spec: Value| {
        json!({
            "manager": "m", "operation": "Update", "apiVersion": version, "time": time,
            "fieldsType": "FieldsV1", "fieldsV1": {"f:spec": spec},
        })
    };
    let policy = json!({"f:gang": {"f:minCount": {}}});
    let later = "2026-02-01T00:00:00Z";
    let mut stored = load(&api, "podgroups");
    stored["metadata"]["managedFields"] = json!([
        entry(
            ALPHA,
            "2026-01-01T00:00:00Z",
            json!({"f:disruptionMode": {}})
        ),
        entry(BETA, later, json!({"f:schedulingPolicy": policy})),
    ]);
    store(&api, "podgroups", stored).await;

    let read = api.get(&format!("{GROUPS}/a")).await.body;
    let owned =
        json!({"f:disruptionMode": {".": {}, "f:single": {}}, "f:schedulingPolicy": policy});
    assert_eq!(
        read["metadata"]["managedFields"],
        json!([entry(BETA, later, owned)])
    );
}

#[tokio::test]
async fn the_initial_condition_is_stored_only_once_it_differs() {
    let api = Api::start().await;
    api.create(GROUPS, object("a", GANG)).await;
    let condition = |type_: &str, status: &str| {
        let time = "2026-01-01T00:00:00Z";
        json!({"type": type_, "status": status, "reason": "A", "message": "", "lastTransitionTime": time})
    };
    let [waits, runs] = ["False", "True"].map(|status| condition(SCHEDULED, status));
    let [never_ran, ran] = ["False", "True"].map(|status| condition(INITIALLY_SCHEDULED, status));
    let path = format!("{GROUPS}/a");
    for (written, stored, served) in [
        (json!([waits]), json!([waits]), json!([waits, never_ran])),
        (json!([runs, ran]), json!([runs]), json!([runs, ran])),
        (
            json!([waits, never_ran]),
            json!([waits]),
            json!([waits, never_ran]),
        ),
        (
            json!([waits, ran]),
            json!([waits, ran]),
            json!([waits, ran]),
        ),
        (json!([ran]), json!([ran]), json!([ran])),
    ] {
        let patch = json!({"status": {"conditions": written}});
        accepted(api.patch(&format!("{path}/status"), MERGE, patch).await);
        assert_eq!(load(&api, "podgroups")["status"]["conditions"], stored);
        assert_eq!(api.get(&path).await.body["status"]["conditions"], served);
        assert_eq!(row(&api, &path).await[4], "A");
    }
}

/// The garbage collector, the namespace controller and quotas work on this list.
#[tokio::test]
async fn controllers_find_both_kinds() {
    let api = Api::start().await;
    let resources = api.server.client(UserInfo::apiserver()).resources();
    for sample in samples() {
        let of_kind = resources.iter().filter(|info| info.kind == sample.kind);
        let versions: Vec<_> = of_kind.map(|info| info.gvr.api_version()).collect();
        assert_eq!(versions, [BETA]);
    }
}

//! CustomResourceDefinitions: validation, names, conditions and deletion.

use pintle_api::storage::value::Encoded;
use pintle_kube_types::Object;
use pintle_store::{Op, Txn};
use tokio_util::sync::CancellationToken;

use super::*;

pub(super) const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const MERGE: &str = "merge-patch+json";
const CLEANUP: &str = "customresourcecleanup.apiextensions.k8s.io";

pub(super) fn definition(plural: &str, group: &str, kind: &str) -> Value {
    let size = json!({"size": {"type": "integer"}});
    let schema =
        json!({"type": "object", "properties": {"spec": {"type": "object", "properties": size}}});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{group}")},
        "spec": {
            "group": group, "scope": "Namespaced", "names": {"plural": plural, "kind": kind},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}],
        },
    })
}

pub(super) fn widgets() -> Value {
    definition("widgets", "example.com", "Widget")
}

fn path(name: &str) -> String {
    format!("{CRDS}/{name}")
}

/// `TYPE=STATUS:REASON` of each condition.
fn conditions(definition: &Value) -> Vec<String> {
    let all = definition["status"]["conditions"].as_array().unwrap();
    let describe = |it: &Value| format!("{}={}:{}", it["type"], it["status"], it["reason"]);
    all.iter().map(|it| describe(it).replace('"', "")).collect()
}

const ESTABLISHED: [&str; 2] = [
    "NamesAccepted=True:NoConflicts",
    "Established=True:InitialNamesAccepted",
];

/// `FIELD: MESSAGE` of each cause of a 422.
fn causes(answer: &Answer) -> Vec<String> {
    assert_eq!(answer.code, 422, "{}", answer.body);
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let causes = answer.body["details"]["causes"].as_array().unwrap().iter();
    causes
        .map(|it| format!("{}: {}", text(&it["field"]), text(&it["message"])))
        .collect()
}

impl Api {
    /// Polls a path until the response satisfies the predicate.
    async fn await_definition(&self, name: &str, is_done: impl Fn(&Answer) -> bool) -> Value {
        pintle_wait::retry(async || match self.get(&path(name)).await {
            answer if is_done(&answer) => Ok(answer.body),
            answer => Err(answer.body),
        })
        .await
    }

    /// Stores widgets directly, so that it does not matter whether they are served.
    async fn store_widgets(&self, names: impl IntoIterator<Item = String>, finalizers: &[&str]) {
        let put = |name: String| {
            let metadata = json!({"name": name, "namespace": "default", "finalizers": finalizers});
            let widget =
                json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": metadata});
            let widget = Encoded::encode(&Object::from_value(widget).unwrap());
            Op::put(widget_key(&name), widget.stored())
        };
        let txn = Txn {
            success: names.into_iter().map(put).collect(),
            ..Txn::default()
        };
        self.store.txn(txn).await.unwrap();
    }

    fn stored_widget(&self, name: &str) -> Option<Object> {
        let stored = self.store.get(widget_key(name).as_bytes()).unwrap()?;
        Some(
            Encoded::from_stored(stored.value)
                .unwrap()
                .object()
                .unwrap(),
        )
    }

    /// Another server on the same store.
    async fn second_server(&self) -> Self {
        Self {
            server: Self::serve(&self.store).await,
            ..self.as_user("admin")
        }
    }
}

fn widget_key(name: &str) -> String {
    format!("/registry/widgets.example.com/default/{name}")
}

fn has(condition: &str) -> impl Fn(&Answer) -> bool {
    move |answer| answer.code == 200 && conditions(&answer.body).iter().any(|it| it == condition)
}

#[tokio::test]
async fn a_definition_is_defaulted_and_established_by_its_create() {
    let api = Api::start().await;
    let mut sent = widgets();
    sent["status"] = json!({"acceptedNames": {"plural": "other"}, "storedVersions": ["v9"]});
    sent["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["nullable"] = json!(false);
    let created = api.create(CRDS, sent).await;
    let names = json!({"plural": "widgets", "singular": "widget", "kind": "Widget", "listKind": "WidgetList"});
    assert_eq!(created["spec"]["names"], names);
    assert_eq!(created["spec"]["conversion"], json!({"strategy": "None"}));
    assert_eq!(created["spec"]["versions"], widgets()["spec"]["versions"]);
    assert_eq!(created["status"]["acceptedNames"], names);
    assert_eq!(created["status"]["storedVersions"], json!(["v1"]));
    assert_eq!(conditions(&created), ESTABLISHED);
    let owned = &created["metadata"]["managedFields"][0]["fieldsV1"];
    assert_eq!(owned["f:spec"]["f:versions"], json!({}));

    let path = path("widgets.example.com");
    assert_eq!(api.put(&path, created.clone()).await.body, created);
    let status = format!("{path}/status");
    assert_eq!(api.put(&status, created.clone()).await.body, created);
}

#[tokio::test]
async fn the_schema_is_decoded_like_the_rest() {
    let api = Api::start().await;
    let mut sent = widgets();
    let pointer = "/spec/versions/0/schema/openAPIV3Schema/properties/spec";
    sent.pointer_mut(pointer).unwrap()["descripton"] = json!("typo");
    let strict = format!("{CRDS}?fieldValidation=Strict");
    let refused = api.post(&strict, sent.clone()).await;
    let message = refused.body["message"].as_str().unwrap();
    let field = "spec.versions[0].schema.openAPIV3Schema.properties.spec.descripton";
    assert!(
        message.ends_with(&format!("unknown field {field:?}")),
        "{message}"
    );
    let created = api.create(CRDS, sent).await;
    assert_eq!(created["spec"]["versions"], widgets()["spec"]["versions"]);

    let patch = json!([{"op": "add", "path": format!("{pointer}/required"), "value": "size"}]);
    let path = path("widgets.example.com");
    let refused = api.patch(&path, "json-patch+json", patch).await;
    assert!(causes(&refused)[0].contains("cannot unmarshal string"));
}

#[tokio::test]
async fn invalid_definitions_are_refused() {
    let api = Api::start().await;
    let mut v2 = widgets()["spec"]["versions"][0].clone();
    v2["name"] = json!("v2");
    let first = widgets()["spec"]["versions"][0].clone();
    let scale =
        json!({"scale": {"specReplicasPath": ".size", "statusReplicasPath": ".status.size"}});
    let webhook =
        json!({"clientConfig": {"url": "https://127.0.0.1:1"}, "conversionReviewVersions": ["v2"]});
    for (parent, field, value, expected) in [
        (
            "/metadata",
            "name",
            json!("other.example.com"),
            r#"metadata.name: Invalid value: "other.example.com": must be spec.names.plural+"."+spec.group"#,
        ),
        (
            "/spec",
            "scope",
            json!("Global"),
            r#"spec.scope: Unsupported value: "Global": supported values: "Cluster", "Namespaced""#,
        ),
        (
            "/spec/names",
            "listKind",
            json!("Widget"),
            r#"spec.names.listKind: Invalid value: "Widget": kind and listKind may not be the same"#,
        ),
        (
            "/spec",
            "versions",
            json!([first, v2]),
            r#"status.storedVersions: Invalid value: ["v1"]: must have the storage version v2"#,
        ),
        (
            "/spec/versions/0",
            "schema",
            Value::Null,
            "spec.versions[0].schema.openAPIV3Schema: Required value",
        ),
        (
            "/spec/versions/0/schema/openAPIV3Schema/properties/spec",
            "type",
            json!(""),
            "spec.validation.openAPIV3Schema.properties[spec].type: Required value: must not be empty for specified object fields",
        ),
        (
            "/spec/versions/0",
            "deprecationWarning",
            json!("old"),
            r#"spec.versions[0].deprecationWarning: Invalid value: "old": can only be set for deprecated versions"#,
        ),
        (
            "/spec/versions/0",
            "subresources",
            scale,
            r#"spec.subresources.scale.specReplicasPath: Invalid value: ".size": should be a json path under .spec"#,
        ),
        (
            "/spec/versions/0",
            "additionalPrinterColumns",
            json!([{"name": "a", "type": "string", "jsonPath": "a"}]),
            r#"spec.additionalPrinterColumns[0].JSONPath: Invalid value: "a": must be a simple json path starting with ."#,
        ),
        (
            "/spec/versions/0",
            "selectableFields",
            json!([{"jsonPath": ".spec.size"}, {"jsonPath": ".spec.size"}]),
            r#"spec.selectableFields[1].jsonPath: Duplicate value: ".spec.size""#,
        ),
        (
            "/spec",
            "conversion",
            json!({"strategy": "Webhook", "webhook": webhook}),
            r#"spec.conversion.conversionReviewVersions: Invalid value: ["v2"]: must include at least one of v1, v1beta1"#,
        ),
    ] {
        let mut sent = widgets();
        sent.pointer_mut(parent).unwrap()[field] = value;
        let causes = causes(&api.post(CRDS, sent).await);
        assert_eq!(causes.last().unwrap(), expected);
    }

    let mut sent = widgets();
    sent["spec"]["versions"][0]["deprecated"] = json!(true);
    sent["spec"]["versions"][0]["deprecationWarning"] = json!("é \"a\"\r\nX-Header: 1");
    let refused = api.post(CRDS, sent).await;
    assert!(causes(&refused)[0].ends_with("non-printable character found at index 6"));
}

#[tokio::test]
async fn a_stored_version_stays_until_it_is_migrated() {
    let api = Api::start().await;
    let path = path("widgets.example.com");
    api.create(CRDS, widgets()).await;
    let mut v1 = widgets()["spec"]["versions"][0].clone();
    let mut v2 = v1.clone();
    (v1["storage"], v2["name"]) = (json!(false), json!("v2"));
    let versions = |versions: Value| json!({"spec": {"versions": versions}});
    let both = api.patch(&path, MERGE, versions(json!([v1, v2]))).await;
    assert_eq!(both.body["status"]["storedVersions"], json!(["v1", "v2"]));
    assert_eq!(both.body["metadata"]["generation"], 2);
    let refused = api.patch(&path, MERGE, versions(json!([v2]))).await;
    assert!(
        causes(&refused)[0]
            .starts_with(r#"status.storedVersions[0]: Invalid value: "v1": missing"#)
    );

    // The conditions and names of the server survive a client's status.
    let own = json!([{"type": "Migrated", "status": "True", "reason": "Done"}, {"type": "Established", "status": "False"}]);
    let status =
        json!({"storedVersions": ["v2"], "conditions": own, "acceptedNames": {"plural": "other"}});
    let status = json!({"status": status});
    let migrated = api.patch(&format!("{path}/status"), MERGE, status).await;
    assert_eq!(conditions(&migrated.body)[0], "Migrated=True:Done");
    assert_eq!(conditions(&migrated.body)[1..], ESTABLISHED);
    assert_eq!(
        migrated.body["status"]["acceptedNames"]["plural"],
        "widgets"
    );
    assert_eq!(
        api.patch(&path, MERGE, versions(json!([v2]))).await.code,
        200
    );

    let scope = json!({"spec": {"scope": "Cluster"}});
    assert_eq!(
        causes(&api.patch(&path, MERGE, scope).await),
        [r#"spec.scope: Invalid value: "Cluster": field is immutable"#]
    );
}

#[tokio::test]
async fn a_name_in_use_is_accepted_once_it_is_free() {
    let api = Api::start().await;
    let short = |names: &[&str]| json!({"spec": {"names": {"shortNames": names}}});
    let mut first = widgets();
    first["spec"]["names"]["shortNames"] = json!(["w"]);
    api.create(CRDS, first).await;
    let elsewhere = definition("widgets", "example.org", "Widget");
    assert_eq!(conditions(&api.create(CRDS, elsewhere).await), ESTABLISHED);

    let mut second = definition("gadgets", "example.com", "Gadget");
    second["spec"]["names"]["shortNames"] = json!(["w", "widget"]);
    let second = api.create(CRDS, second).await;
    assert_eq!(
        conditions(&second),
        [
            "NamesAccepted=False:ShortNamesConflict",
            "Established=False:NotAccepted"
        ]
    );
    assert_eq!(
        second["status"]["conditions"][0]["message"],
        r#"["w" is already in use, "widget" is already in use]"#
    );
    let gadgets = "gadgets.example.com";
    api.patch(&path(gadgets), MERGE, short(&["w"])).await;
    let widgets = path("widgets.example.com");
    api.patch(&widgets, MERGE, short(&["wi"])).await;
    let second = api.await_definition(gadgets, has(ESTABLISHED[1])).await;
    assert_eq!(
        second["status"]["acceptedNames"]["shortNames"],
        json!(["w"])
    );

    // An established definition keeps the names that it has.
    let first = api.patch(&widgets, MERGE, short(&["w"])).await.body;
    assert_eq!(conditions(&first)[1], ESTABLISHED[1]);
    assert_eq!(
        first["status"]["acceptedNames"]["shortNames"],
        json!(["wi"])
    );
    api.delete(&path(gadgets)).await;
    let first = api.await_definition("widgets.example.com", has(ESTABLISHED[0]));
    assert_eq!(
        first.await["status"]["acceptedNames"]["shortNames"],
        json!(["w"])
    );
}

#[tokio::test]
async fn racing_servers_accept_a_kind_once() {
    let first = Api::start().await;
    let second = first.second_server().await;
    let creates = (0..8).map(|i| {
        let api = [&first, &second][i % 2];
        api.create(CRDS, definition(&format!("a{i}"), "example.com", "Widget"))
    });
    let created = futures_util::future::join_all(creates).await;
    let established = created.iter().filter(|it| conditions(it) == ESTABLISHED);
    assert_eq!(established.count(), 1);
}

#[tokio::test]
async fn a_built_in_resource_is_out_of_reach() {
    let api = Api::start().await;
    let name = "priorityclasses.scheduling.k8s.io";
    let mut sent = definition("priorityclasses", "scheduling.k8s.io", "Shadow");
    assert!(causes(&api.post(CRDS, sent.clone()).await)[0].starts_with(
        "metadata.annotations[api-approved.kubernetes.io]: Required value: protected groups must"
    ));
    sent["metadata"]["annotations"] =
        json!({"api-approved.kubernetes.io": "https://example.com/1"});
    assert_eq!(
        conditions(&api.create(CRDS, sent).await),
        [
            "KubernetesAPIApprovalPolicyConformant=True:ApprovedAnnotation",
            "NamesAccepted=False:PluralConflict",
            "Established=False:NotAccepted"
        ]
    );
    let forged = json!({"status": {"conditions": [{"type": "Established", "status": "True"}]}});
    api.patch(&format!("{}/status", path(name)), MERGE, forged)
        .await;
    api.delete(&path(name)).await;
    api.await_definition(name, |it| it.code == 404).await;
    let class = "/apis/scheduling.k8s.io/v1/priorityclasses/system-node-critical";
    assert_eq!(api.get(class).await.body["kind"], "PriorityClass");
}

#[tokio::test]
async fn deletion_waits_for_the_objects_and_survives_a_restart() {
    let api = Api::start().await;
    let name = "widgets.example.com";
    let mut sent = widgets();
    sent["metadata"]["finalizers"] = json!(["example.com/other"]);
    sent["spec"]["versions"][0]["served"] = json!(false);
    let webhook =
        json!({"clientConfig": {"url": "https://127.0.0.1:1"}, "conversionReviewVersions": ["v1"]});
    sent["spec"]["conversion"] = json!({"strategy": "Webhook", "webhook": webhook});
    api.create(CRDS, sent).await;
    let names = || (0..100).map(|i| format!("w{i}"));
    api.store_widgets(names(), &[]).await;
    api.store_widgets(["held".to_owned()], &["example.com/hold"])
        .await;

    let marked = api.delete(&path(name)).await.body;
    assert_eq!(
        marked["metadata"]["finalizers"],
        json!(["example.com/other", CLEANUP])
    );
    assert_eq!(
        conditions(&marked)[2],
        "Terminating=True:InstanceDeletionPending"
    );
    let stop = CancellationToken::new();
    stop.cancel();
    api.server.run(stop).await.unwrap();

    let api = api.second_server().await;
    let in_progress = has("Terminating=True:InstanceDeletionInProgress");
    api.await_definition(name, in_progress).await;
    assert!(names().all(|name| api.stored_widget(&name).is_none()));
    assert!(
        api.stored_widget("held")
            .unwrap()
            .deletion_timestamp()
            .is_some()
    );

    api.store_widgets(["held".to_owned()], &[]).await;
    let completed = has("Terminating=False:InstanceDeletionCompleted");
    let held = api.await_definition(name, completed).await;
    assert_eq!(held["metadata"]["finalizers"], json!(["example.com/other"]));
    assert!(api.stored_widget("held").is_none());
}

#[tokio::test]
async fn removing_the_finalizer_by_hand_keeps_the_objects() {
    let api = Api::start().await;
    let name = "widgets.example.com";
    api.create(CRDS, widgets()).await;
    api.store_widgets(["held".to_owned()], &["example.com/hold"])
        .await;
    api.delete(&path(name)).await;
    let none = json!({"metadata": {"finalizers": null}});
    assert_eq!(api.patch(&path(name), MERGE, none).await.code, 200);
    assert_eq!(api.get(&path(name)).await.code, 404);
    let held = "/apis/example.com/v1/namespaces/default/widgets/held";
    assert_eq!(api.get(held).await.code, 404);
    assert_eq!(conditions(&api.create(CRDS, widgets()).await), ESTABLISHED);
    assert_eq!(api.get(held).await.code, 200);
}

#[tokio::test]
async fn a_placeholder_ca_bundle_delays_establishing() {
    let api = Api::start().await;
    let path = path("widgets.example.com");
    let conversion = |bundle: Value| {
        let config = json!({"service": {"namespace": "a", "name": "b"}, "caBundle": bundle});
        json!({"strategy": "Webhook", "webhook": {"clientConfig": config, "conversionReviewVersions": ["v1"]}})
    };
    let mut sent = widgets();
    sent["spec"]["conversion"] = conversion(json!("Cg=="));
    let created = api.create(CRDS, sent).await;
    assert_eq!(conditions(&created)[1], "Established=False:InvalidCABundle");
    let webhook = &created["spec"]["conversion"]["webhook"];
    assert_eq!(webhook["clientConfig"]["service"]["port"], 443);

    let patch = |bundle| json!({"spec": {"conversion": conversion(bundle)}});
    let fixed = api.patch(&path, MERGE, patch(Value::Null)).await;
    assert_eq!(conditions(&fixed.body), ESTABLISHED);
    let refused = api.patch(&path, MERGE, patch(json!("Cg=="))).await;
    assert!(causes(&refused)[0].starts_with("spec.conversion.webhookClientConfig.caBundle"));
}

#[tokio::test]
async fn openapi_follows_the_served_versions() {
    let api = Api::start().await;
    let path = path("widgets.example.com");
    let published = async |version: &str| {
        let name = format!("com.example.{version}.Widget");
        let v2 = api.get("/openapi/v2").await.body["definitions"][&name].take();
        let v3 = format!("/openapi/v3/apis/example.com/{version}");
        let v3 = api.get(&v3).await.body;
        let v3 = &v3["components"]["schemas"][&name];
        assert_eq!(v2["properties"]["spec"], v3["properties"]["spec"]);
        v2
    };
    let mut sent = widgets();
    sent["spec"]["versions"][0]["selectableFields"] = json!([{"jsonPath": ".spec.size"}]);
    let mut first = sent["spec"]["versions"][0].clone();
    api.create(CRDS, sent).await;
    let v1 = published("v1").await;
    let written = &first["schema"]["openAPIV3Schema"]["properties"]["spec"];
    assert_eq!(&v1["properties"]["spec"], written);
    assert_eq!(
        v1["x-kubernetes-selectable-fields"],
        json!([{"fieldPath": "spec.size"}])
    );

    first["served"] = json!(false);
    let open = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let second = json!({"name": "v2", "served": true, "storage": false, "schema": {"openAPIV3Schema": open}});
    let versions = json!({"spec": {"versions": [first, second]}});
    assert_eq!(api.patch(&path, MERGE, versions).await.code, 200);
    assert_eq!(published("v1").await, Value::Null);
    let gvk = json!([{"group": "example.com", "version": "v2", "kind": "Widget"}]);
    assert_eq!(
        published("v2").await,
        json!({"type": "object", "x-kubernetes-group-version-kind": gvk})
    );

    api.delete(&path).await;
    api.await_definition("widgets.example.com", |it| it.code == 404)
        .await;
    assert_eq!(published("v2").await, Value::Null);
}

//! Custom resources in several versions. `spec.size` of `v1` is `spec.count` in `v2`.

use parking_lot::Mutex;
use pintle_kube_types::Object;

use super::*;
use crate::tests::https::Mock;

const V2: &str = "/apis/example.com/v2/namespaces/default/gadgets";

/// A conversion webhook.
#[derive(Default)]
struct Converter {
    /// The number of objects in each request.
    batches: Mutex<Vec<usize>>,
    /// A JSON pointer and a value that falsify each response.
    lie: Mutex<Option<(&'static str, Value)>>,
    /// Held to make the webhook hang.
    gate: tokio::sync::Mutex<()>,
}

impl Converter {
    async fn respond(&self, body: &str) -> String {
        let mut review: Value = serde_json::from_str(body).unwrap();
        let request = review["request"].take();
        let mut objects = request["objects"].as_array().unwrap().clone();
        self.batches.lock().push(objects.len());
        drop(self.gate.lock().await);
        let desired = &request["desiredAPIVersion"];
        let (from, to) = if desired == "example.com/v2" {
            ("size", "count")
        } else {
            ("count", "size")
        };
        for object in &mut objects {
            assert_ne!(object["apiVersion"], *desired);
            object["apiVersion"] = desired.clone();
            object["spec"][to] = object["spec"][from].clone();
            object["metadata"]["generation"] = 99.into();
        }
        review["response"] = json!({"uid": request["uid"], "result": {"status": "Success"}, "convertedObjects": objects});
        if let Some((pointer, value)) = self.lie.lock().clone() {
            *review.pointer_mut(pointer).unwrap() = value;
        }
        review.to_string()
    }

    fn take_batches(&self) -> Vec<usize> {
        std::mem::take(&mut self.batches.lock())
    }
}

fn versions(storage: &str) -> [Value; 2] {
    [("v1", "size"), ("v2", "count")].map(|(name, field)| {
        let properties = json!({field: {"type": "integer"}, "color": {"type": "string"}});
        let mut version = version(name, name == storage, &properties);
        version["selectableFields"] = json!([{"jsonPath": format!(".spec.{field}")}]);
        version
    })
}

fn gadget_v2(name: &str, spec: &Value) -> Value {
    let mut object = gadget(name, spec);
    object["apiVersion"] = "example.com/v2".into();
    object
}

async fn with_webhook(review_version: &str) -> (Api, Arc<Converter>, Mock) {
    let converter = Arc::new(Converter::default());
    let shared = converter.clone();
    let handler = move |body: String| async move { shared.respond(&body).await };
    let mock = Mock::start(axum::Router::new().fallback(handler)).await;
    let mut definition = crd(&versions("v1"));
    let webhook = json!({"conversionReviewVersions": [review_version], "clientConfig": mock.client_config("/")});
    definition["spec"]["conversion"] = json!({"strategy": "Webhook", "webhook": webhook});
    let api = Api::start().await;
    api.create(CRDS, definition).await;
    (api, converter, mock)
}

fn stored(api: &Api, name: &str) -> Object {
    let key = format!("/registry/gadgets.example.com/default/{name}");
    let value = api.store.get(key.as_bytes()).unwrap().unwrap().value;
    pintle_api::storage::value::Encoded::from_stored(value)
        .unwrap()
        .object()
        .unwrap()
}

#[tokio::test]
async fn without_a_webhook_only_the_version_changes() {
    let api = Api::start().await;
    api.create(CRDS, crd(&versions("v1"))).await;
    let created = api
        .create(V2, gadget_v2("a", &json!({"count": 1, "color": "red"})))
        .await;
    assert_eq!(
        (&created["apiVersion"], &created["spec"]),
        (&json!("example.com/v2"), &json!({"color": "red"}))
    );
    assert_eq!(stored(&api, "a").api_version(), "example.com/v1");

    // An update without changes migrates the object.
    edit_crd(&api, "replace", "/spec/versions", json!(versions("v2"))).await;
    assert_eq!(stored(&api, "a").api_version(), "example.com/v1");
    let migrated = accepted(api.patch(GADGET, MERGE, json!({})).await);
    assert_eq!(stored(&api, "a").api_version(), "example.com/v2");
    assert_eq!(migrated["metadata"]["generation"], 1);
    assert_eq!(
        accepted(api.patch(GADGET, MERGE, json!({})).await),
        migrated
    );
}

#[tokio::test]
async fn a_webhook_converts_each_revision_once_and_in_batches() {
    for review_version in ["v1", "v1beta1"] {
        let (api, converter, _mock) = with_webhook(review_version).await;
        for (name, size) in [("a", 1), ("b", 2)] {
            api.create(GADGETS, gadget(name, &json!({"size": size})))
                .await;
        }
        edit_crd(&api, "replace", "/spec/versions", json!(versions("v2"))).await;
        api.create(V2, gadget_v2("c", &json!({"count": 3}))).await;
        assert!(converter.take_batches().is_empty());
        let list = api.get(V2).await.body;
        assert_eq!(
            each(&list["items"], "/spec"),
            json!([{"count": 1}, {"count": 2}, {"count": 3}])
        );
        assert_eq!(
            each(&list["items"], "/metadata/generation"),
            json!([1, 1, 1])
        );
        let mut watch = api.watch(&format!("{V2}?watch=1")).await;
        assert_eq!(watch.next().await.unwrap()["object"], list["items"][0]);
        assert_eq!(
            each(&api.get(GADGETS).await.body["items"], "/spec/size"),
            json!([1, 2, 3])
        );
        assert_eq!(converter.take_batches(), [2, 1]);

        let created = api.create(GADGETS, gadget("d", &json!({"size": 4}))).await;
        assert_eq!(created["spec"], json!({"size": 4}));
        assert_eq!(stored(&api, "d").0["spec"], json!({"count": 4}));
    }
}

#[tokio::test]
async fn field_selectors_see_the_requested_version() {
    let (api, _converter, _mock) = with_webhook("v1").await;
    for (name, size) in [("a", 1), ("b", 2), ("c", 2)] {
        api.create(GADGETS, gadget(name, &json!({"size": size})))
            .await;
    }
    let selected = format!("{V2}?fieldSelector=spec.count=2");
    let first = api.get(&format!("{selected}&limit=1")).await.body;
    let token = first["metadata"]["continue"].as_str().unwrap();
    let second = api
        .get(&format!("{selected}&limit=1&continue={token}"))
        .await
        .body;
    let names = [&first, &second].map(|page| each(&page["items"], "/metadata/name"));
    assert_eq!(
        (names, second["metadata"].get("continue")),
        ([json!(["b"]), json!(["c"])], None)
    );

    let mut watch = api.watch(&format!("{selected}&watch=1")).await;
    for spec in [
        json!({"size": 3}),
        json!({"size": 2}),
        json!({"color": "red"}),
        json!({"size": 1}),
    ] {
        accepted(api.patch(GADGET, MERGE, json!({"spec": spec})).await);
    }
    accepted(api.delete(&selected).await);
    for expected in [
        "ADDED b",
        "ADDED c",
        "ADDED a",
        "MODIFIED a",
        "DELETED a",
        "DELETED b",
        "DELETED c",
    ] {
        assert_eq!(watch.summary().await, expected);
    }
    assert_eq!(
        each(&api.get(V2).await.body["items"], "/metadata/name"),
        json!(["a"])
    );
}

#[tokio::test]
async fn managers_own_a_field_across_versions() {
    let (api, _converter, _mock) = with_webhook("v1").await;
    let apply_v2 = async |query: &str, spec: Value| {
        api.patch(
            &format!("{V2}/a?fieldManager={query}"),
            APPLY,
            gadget_v2("a", &spec),
        )
        .await
    };
    let apply_v1 = async |query: &str| {
        let configuration = gadget("a", &json!({"size": 1, "color": "red"}));
        accepted(
            api.patch(
                &format!("{GADGET}?fieldManager={query}"),
                APPLY,
                configuration,
            )
            .await,
        )
    };
    apply_v1("one").await;
    assert_refused(
        &apply_v2("two", json!({"count": 2})).await,
        409,
        r#"conflict with "one": .spec.size"#,
    );
    let forced = accepted(apply_v2("two&force=true", json!({"count": 2})).await);
    let owned = each(&forced["metadata"]["managedFields"], "/fieldsV1/f:spec");
    assert_eq!(owned, json!([{"f:color": {}}, {"f:count": {}}]));

    let retaken = apply_v1("one&force=true").await;
    assert_eq!(
        each(&retaken["metadata"]["managedFields"], "/manager"),
        json!(["one"])
    );
    let moved = accepted(apply_v2("one", json!({"color": "red"})).await);
    assert_eq!(moved["spec"], json!({"color": "red"}));
    assert_eq!(
        each(&moved["metadata"]["managedFields"], "/apiVersion"),
        json!(["example.com/v2"])
    );
}

#[tokio::test]
async fn only_an_apply_needs_the_webhook_for_a_manager_of_another_version() {
    let (api, converter, _mock) = with_webhook("v1").await;
    api.create(V2, gadget_v2("a", &json!({"count": 1}))).await;
    *converter.lie.lock() = Some(("/response", Value::Null));
    let patch = json!({"spec": {"size": 2}});
    let patched = accepted(api.patch(GADGET, "merge-patch+json", patch).await);
    assert_eq!(patched["spec"]["size"], 2);
    let (path, applied) = (
        format!("{GADGET}?fieldManager=m"),
        gadget("a", &json!({"color": "red"})),
    );
    assert_refused(
        &api.patch(&path, APPLY, applied).await,
        500,
        "no response provided",
    );
}

#[tokio::test]
async fn a_wrong_response_fails_the_request_by_name() {
    let (api, converter, mock) = with_webhook("v1").await;
    let mut sent = gadget("a", &json!({"size": 1}));
    sent["metadata"]["labels"] = json!({"a": "b"});
    api.create(GADGETS, sent).await;
    let path = format!("{V2}/a");
    for (pointer, value, message) in [
        ("", json!([]), "failed: expected webhook response of"),
        ("/response", json!(null), "failed: no response provided"),
        (
            "/response/uid",
            json!("x"),
            "failed: expected response.uid=",
        ),
        ("/response/result", json!({"message": "no"}), "failed: no"),
        (
            "/response/convertedObjects",
            json!([]),
            "returned 0 objects, expected 1",
        ),
        (
            "/response/convertedObjects/0",
            json!(1),
            "invalid groupVersion",
        ),
        (
            "/response/convertedObjects/0/kind",
            json!("X"),
            "invalid kind",
        ),
        (
            "/response/convertedObjects/0/metadata/uid",
            json!("x"),
            "must have the same UID",
        ),
        (
            "/response/convertedObjects/0/metadata/labels/a",
            json!(1),
            "invalid metadata.labels",
        ),
        (
            "/response/convertedObjects/0/metadata/labels/a",
            json!("-"),
            "metadata.labels: Invalid value",
        ),
    ] {
        *converter.lie.lock() = Some((pointer, value));
        let answer = api.get(&path).await;
        assert_refused(
            &answer,
            500,
            "conversion webhook for example.com/v1, Kind=Gadget",
        );
        assert_refused(&answer, 500, message);
    }
    *converter.lie.lock() = Some(("/response/convertedObjects/0/metadata/labels/a", json!("c")));
    assert_eq!(
        api.get(&path).await.body["metadata"]["labels"],
        json!({"a": "c"})
    );

    let url = mock.url("/");
    *converter.lie.lock() = None;
    edit_crd(
        &api,
        "remove",
        "/spec/conversion/webhook/clientConfig/caBundle",
        Value::Null,
    )
    .await;
    assert_refused(&api.get(V2).await, 500, &format!("failed: Post {url:?}"));
    let mut watch = api.watch(&format!("{V2}?watch=1")).await;
    assert_eq!(watch.next().await.unwrap()["type"], "ERROR");
    assert_eq!(watch.next().await, None);
}

#[tokio::test]
async fn a_hanging_webhook_delays_only_the_requests_that_need_it() {
    let (api, converter, _mock) = with_webhook("v1").await;
    let hard = json!({"hard": {"count/gadgets.example.com": "9", "configmaps": "9"}});
    let quota = json!({"metadata": {"name": "q"}, "spec": hard});
    api.create("/api/v1/namespaces/default/resourcequotas", quota)
        .await;
    accepted(api.get(GADGETS).await);
    let _closed = converter.gate.lock().await;
    let others = async {
        pintle_wait::until(|| !converter.take_batches().is_empty()).await;
        api.create(CONFIG_MAPS, config_map("x")).await;
        let mut watch = api.watch(&format!("{GADGETS}?watch=1")).await;
        api.create(GADGETS, gadget("a", &json!({}))).await;
        accepted(api.delete(CRD).await);
        assert_eq!(watch.summary().await, "ADDED a");
        assert_eq!(watch.summary().await, "DELETED a");
        assert_eq!(watch.next().await, None);
    };
    tokio::select! {
        answer = api.post(V2, gadget_v2("b", &json!({}))) => panic!("{answer:?}"),
        () = others => {}
    }
}

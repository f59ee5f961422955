//! API Priority and Fairness: the two kinds, their default objects, and requests under load.

use std::task::Poll;

use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};

use super::https::Mock;
use super::*;

const ROOT: &str = "/apis/flowcontrol.apiserver.k8s.io/v1";
const SCHEMAS: &str = "/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas";
const LEVELS: &str = "/apis/flowcontrol.apiserver.k8s.io/v1/prioritylevelconfigurations";
const FLOOD: &str = "system:serviceaccount:default:flood";
const OTHER: &str = "system:serviceaccount:default:other";

fn schema(name: &str, level: &str) -> Value {
    let subject =
        json!({"kind": "ServiceAccount", "serviceAccount": {"namespace": "default", "name": "*"}});
    let rule = json!({"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "namespaces": ["*"]});
    json!({
        "metadata": {"name": name},
        "spec": {
            "priorityLevelConfiguration": {"name": level},
            "distinguisherMethod": {"type": "ByUser"},
            "rules": [{"subjects": [subject], "resourceRules": [rule]}],
        },
    })
}

/// A level with three seats, which borrows none.
fn level(name: &str, response: &str) -> Value {
    let queuing = (response == "Queue").then(|| json!({}));
    let limited = json!({
        "nominalConcurrencyShares": 1, "borrowingLimitPercent": 0,
        "limitResponse": {"type": response, "queuing": queuing},
    });
    json!({"metadata": {"name": name}, "spec": {"type": "Limited", "limited": limited}})
}

impl Api {
    /// A server whose seats are never taken back, and whose service accounts may do everything.
    async fn with_accounts() -> Self {
        let api = Self::start().await;
        api.server.flow_control().set_lease(Duration::from_hours(1));
        let binding = json!({
            "metadata": {"name": "accounts"},
            "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
            "subjects": [{"kind": "Group", "name": "system:serviceaccounts"}],
        });
        api.create(
            "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings",
            binding,
        )
        .await;
        api
    }

    /// As above, with the accounts of `default` at a small level.
    async fn with_small_level(response: &str) -> Self {
        let api = Self::with_accounts().await;
        api.create(LEVELS, level("small", response)).await;
        api.create(SCHEMAS, schema("small", "small")).await;
        api.wait_for_dangling("small", "False").await;
        api
    }

    async fn get_as(&self, user: &str, path: &str) -> ::http::Response<Body> {
        self.send(Method::GET, path, &[("impersonate-user", user)], "")
            .await
    }

    pub(super) async fn poll_until(
        &self,
        path: &str,
        is_reached: impl Fn(&Value) -> bool,
    ) -> Value {
        pintle_wait::retry(async || match self.get(path).await.body {
            body if is_reached(&body) => Ok(body),
            body => Err(body),
        })
        .await
    }

    async fn wait_for_dangling(&self, name: &str, status: &str) -> Value {
        let is_set = |it: &Value| it["type"] == "Dangling" && it["status"] == status;
        let has = |it: &Value| {
            it["status"]["conditions"]
                .as_array()
                .is_some_and(|all| all.iter().any(is_set))
        };
        self.poll_until(&format!("{SCHEMAS}/{name}"), has).await
    }

    /// Waits until the series of a metric whose labels contain `labels` has this value.
    async fn wait_for_metric(&self, name: &str, labels: &str, value: usize) {
        let (start, end) = (
            format!("apiserver_flowcontrol_{name}{{"),
            format!("}} {value}"),
        );
        let is_it =
            |line: &str| line.starts_with(&start) && line.contains(labels) && line.ends_with(&end);
        self.poll_until("/metrics", |text| text.as_str().unwrap().lines().any(is_it))
            .await;
    }
}

/// Creates by [`FLOOD`] whose bodies never arrive. Dropping it disconnects them all.
struct Flood {
    tasks: JoinSet<Answer>,
    handles: Vec<AbortHandle>,
    executing: mpsc::UnboundedReceiver<usize>,
}

impl Flood {
    fn start(api: &Api, requests: usize) -> Self {
        let (reading, executing) = mpsc::unbounded_channel();
        let mut tasks = JoinSet::new();
        let handles = (0..requests).map(|index| {
            let (api, mut reading) = (api.as_user("admin"), Some(reading.clone()));
            let body = futures_util::stream::poll_fn(move |_| {
                if let Some(reading) = reading.take() {
                    reading.send(index).unwrap_or_default();
                }
                Poll::<Option<Result<Vec<u8>, Status>>>::Pending
            });
            // With `expect`, the body of a refused request is not read.
            let headers = [("impersonate-user", FLOOD), ("expect", "100-continue")];
            let body = Body::from_stream(body);
            tasks.spawn(async move { api.call(Method::POST, CONFIG_MAPS, &headers, body).await })
        });
        let handles = handles.collect();
        Self {
            tasks,
            handles,
            executing,
        }
    }

    async fn disconnect_one_that_executes(&mut self) {
        self.handles[self.executing.recv().await.unwrap()].abort();
    }
}

#[tokio::test]
async fn a_flooding_account_starves_neither_its_level_nor_nodes_nor_the_administrator() {
    const LOW: &str = r#"priority_level="workload-low""#;
    let api = Api::with_accounts().await;
    let mut flood = Flood::start(&api, 670);
    // Its level's 245 seats and the 123 that the others lend; then a hand of 6 queues of 50.
    api.wait_for_metric("current_executing_seats", LOW, 368)
        .await;
    api.wait_for_metric("current_inqueue_requests", LOW, 300)
        .await;
    api.wait_for_metric("rejected_requests_total", r#"reason="queue-full""#, 2)
        .await;
    let refused = flood.tasks.join_next().await.unwrap().unwrap();
    assert_eq!(
        (refused.code, &refused.body["reason"]),
        (429, &json!("TooManyRequests"))
    );
    assert_eq!(refused.headers["retry-after"], "1");
    for (header, path) in [
        (
            "x-kubernetes-pf-flowschema-uid",
            format!("{SCHEMAS}/service-accounts"),
        ),
        (
            "x-kubernetes-pf-prioritylevel-uid",
            format!("{LEVELS}/workload-low"),
        ),
    ] {
        let uid = refused.headers[header].to_str().unwrap();
        assert_eq!(api.get(&path).await.body["metadata"]["uid"], uid);
    }

    api.create(CONFIG_MAPS, config_map("by-admin")).await;
    let node = json!({"metadata": {"name": "n"}});
    api.as_user("node:n").create("/api/v1/nodes", node).await;
    assert_eq!(api.as_user("jane").get("/api").await.code, 200);
    assert_eq!(api.as_user("").get("/readyz").await.code, 200);

    let (other, ()) = tokio::join!(api.get_as(OTHER, CONFIG_MAPS), async {
        api.wait_for_metric("current_inqueue_requests", LOW, 301)
            .await;
        // It waits for one request of each of the flood's queues.
        for _ in 0..7 {
            flood.disconnect_one_that_executes().await;
        }
    });
    assert_eq!(other.status(), 200);
    api.wait_for_metric("current_inqueue_requests", LOW, 293)
        .await;

    drop(flood);
    api.wait_for_metric("current_executing_seats", LOW, 0).await;
    api.wait_for_metric("current_inqueue_requests", LOW, 0)
        .await;
    assert_eq!(api.get_as(FLOOD, CONFIG_MAPS).await.status(), 200);
}

#[tokio::test]
async fn stalled_requests_give_way_to_a_queued_one() {
    let api = Api::with_small_level("Queue").await;
    let _flood = Flood::start(&api, 3);
    api.wait_for_metric("current_executing_seats", "small", 3)
        .await;
    let (other, ()) = tokio::join!(api.get_as(OTHER, CONFIG_MAPS), async {
        api.wait_for_metric("current_inqueue_requests", "small", 1)
            .await;
        api.server.flow_control().set_lease(Duration::ZERO);
    });
    assert_eq!(other.status(), 200);
    api.wait_for_metric("current_executing_requests", "small", 3)
        .await;
}

#[tokio::test]
async fn a_webhook_can_call_back_at_the_level_that_waits_for_it() {
    let api = Arc::new(Api::with_small_level("Queue").await);
    let (caller, all_seated) = (api.clone(), Arc::new(tokio::sync::Barrier::new(3)));
    let webhook = move |axum::Json(mut review): axum::Json<Value>| async move {
        all_seated.wait().await;
        let allowed = caller.get_as(OTHER, PODS).await.status() == 200;
        review["response"] = json!({"uid": review["request"]["uid"], "allowed": allowed});
        axum::Json(review)
    };
    let mock = Mock::start(axum::Router::new().fallback(webhook)).await;
    let rule = json!({"operations": ["*"], "apiGroups": [""], "apiVersions": ["*"], "resources": ["configmaps"]});
    let webhook = json!({
        "name": "back.example.org", "clientConfig": mock.client_config("/"), "rules": [rule],
        "admissionReviewVersions": ["v1"], "sideEffects": "None", "timeoutSeconds": 30,
    });
    let path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    let configuration = json!({"metadata": {"name": "back"}, "webhooks": [webhook]});
    api.create(path, configuration).await;

    let creates = ["a", "b", "c"].map(|name| {
        let (headers, body) = (&[("impersonate-user", OTHER)], config_map(name).to_string());
        api.call(Method::POST, CONFIG_MAPS, headers, body)
    });
    let (answers, ()) = tokio::join!(futures_util::future::join_all(creates), async {
        api.wait_for_metric("current_inqueue_requests", "small", 3)
            .await;
        api.server.flow_control().set_lease(Duration::ZERO);
    });
    assert!(answers.iter().all(|it| it.code == 201), "{answers:?}");
}

#[tokio::test]
async fn a_watch_holds_its_seat_only_for_its_initial_events() {
    if !pintle_needs::own_process() {
        return;
    }
    let api = Api::with_small_level("Reject").await;
    api.create(CONFIG_MAPS, config_map("a")).await;
    let (path, mut watches) = (format!("{CONFIG_MAPS}?watch=1"), Vec::new());
    for _ in 0..3 {
        let body = api.get_as(OTHER, &path).await.into_body();
        watches.push(Frames {
            body,
            buffer: Vec::new(),
        });
    }
    assert_eq!(api.get_as(OTHER, PODS).await.status(), 429);
    let terminations = api.metric("apiserver_request_terminations_total", "429");
    assert_eq!(terminations.await, Some(1.0));
    let watch = &mut watches[0];
    assert_eq!(watch.summary().await, "ADDED a");
    let (event, ()) = tokio::join!(watch.summary(), async {
        api.wait_for_metric("current_executing_seats", "small", 2)
            .await;
        assert_eq!(api.get_as(OTHER, PODS).await.status(), 200);
        api.create(CONFIG_MAPS, config_map("b")).await;
    });
    assert_eq!(event, "ADDED b");
}

#[tokio::test]
async fn a_large_list_holds_several_seats_until_it_is_sent() {
    let api = Api::with_accounts().await;
    for name in ["a", "b", "c"] {
        let object = json!({"metadata": {"name": name}, "data": {"a": "x".repeat(150_000)}});
        api.create(CONFIG_MAPS, object).await;
    }
    // Waits for the watch cache.
    api.get(PODS).await;
    for (query, seats) in [
        ("", 5),
        ("?limit=1", 2),
        ("?fieldSelector=metadata.name%3Da", 1),
    ] {
        let response = api.get_as(OTHER, &format!("{CONFIG_MAPS}{query}")).await;
        api.wait_for_metric("current_executing_seats", "workload-low", seats)
            .await;
        let mut body = response.into_body();
        while body.frame().await.is_some() {}
        api.wait_for_metric("current_executing_seats", "workload-low", 0)
            .await;
    }
}

#[tokio::test]
async fn a_schema_applies_only_while_its_level_exists() {
    let api = Api::with_accounts().await;
    let own = api.create(SCHEMAS, schema("s", "l")).await;
    assert_eq!(own["spec"]["matchingPrecedence"], 1000);
    let applies = async || {
        let response = api.get_as(OTHER, PODS).await;
        let uid = response.headers()["x-kubernetes-pf-flowschema-uid"]
            .to_str()
            .unwrap();
        own["metadata"]["uid"] == uid
    };
    let dangling = api.wait_for_dangling("s", "True").await;
    assert_eq!(dangling["status"]["conditions"][0]["reason"], "NotFound");
    assert!(!applies().await);
    api.create(LEVELS, level("l", "Reject")).await;
    api.wait_for_dangling("s", "False").await;
    api.wait_for_metric("nominal_limit_seats", r#""l""#, 3)
        .await;
    assert!(applies().await);
    api.delete(&format!("{LEVELS}/l")).await;
    api.wait_for_dangling("s", "True").await;
    assert!(!applies().await);
}

#[tokio::test]
async fn default_objects_are_valid_and_restored_unless_opted_out() {
    let api = Api::start().await;
    for (path, count) in [(SCHEMAS, 11), (LEVELS, 8)] {
        let list = api.get(path).await.body;
        assert_eq!(list["items"].as_array().unwrap().len(), count);
        for object in list["items"].as_array().unwrap() {
            let again =
                json!({"metadata": {"name": object["metadata"]["name"]}, "spec": object["spec"]});
            // Validation comes before the check that the name is free.
            assert_eq!(api.post(path, again).await.code, 409, "{object}");
        }
    }
    let patch = async |path: String, body| api.patch(&path, "merge-patch+json", body).await.code;
    let precedence = json!({"spec": {"matchingPrecedence": 7}});
    assert_eq!(
        patch(format!("{SCHEMAS}/catch-all"), precedence.clone()).await,
        422
    );
    let shares = json!({"spec": {"exempt": {"nominalConcurrencyShares": 9}}});
    assert_eq!(patch(format!("{LEVELS}/exempt"), shares).await, 200);
    let mut opted_out = precedence.clone();
    opted_out["metadata"] = json!({"annotations": {"apf.kubernetes.io/autoupdate-spec": "false"}});
    assert_eq!(
        patch(format!("{SCHEMAS}/system-nodes"), opted_out).await,
        200
    );
    let probes = format!("{SCHEMAS}/probes");
    assert_eq!(patch(probes.clone(), precedence).await, 200);
    api.poll_until(&probes, |it| it["spec"]["matchingPrecedence"] == 2)
        .await;

    // The next restoration is a minute away; until then a stand-in exempts the administrator.
    api.delete(&format!("{SCHEMAS}/exempt")).await;
    api.create(SCHEMAS, schema("s", "system")).await;
    api.wait_for_dangling("s", "False").await;
    let headers = api.get(PODS).await.headers;
    let exempt = api.get(&format!("{LEVELS}/exempt")).await.body;
    assert_eq!(
        exempt["metadata"]["uid"],
        headers["x-kubernetes-pf-prioritylevel-uid"]
            .to_str()
            .unwrap()
    );

    Api::serve(&api.store).await;
    api.wait_for_dangling("exempt", "False").await;
    let exempt = api.get(&format!("{LEVELS}/exempt")).await.body;
    assert_eq!(exempt["spec"]["exempt"]["nominalConcurrencyShares"], 9);
    let nodes = api.get(&format!("{SCHEMAS}/system-nodes")).await.body;
    assert_eq!(nodes["spec"]["matchingPrecedence"], 7);
}

/// The steps of the conformance tests "should support the FlowSchema API operations" and its sibling.
#[tokio::test]
async fn both_kinds_support_the_api_operations() {
    let api = Api::start().await;
    assert!(
        api.get("/apis")
            .await
            .body
            .to_string()
            .contains(&ROOT["/apis/".len()..])
    );
    let discovery = api.get(ROOT).await.body;
    assert_eq!(discovery["resources"].as_array().unwrap().len(), 4);
    let with_shares = |shares: u32| json!({"limited": {"nominalConcurrencyShares": shares}});
    for (path, mut object, change) in [
        (
            SCHEMAS,
            schema("", "global-default"),
            json!({"matchingPrecedence": 9999}),
        ),
        (LEVELS, level("", "Reject"), with_shares(4)),
    ] {
        object["metadata"] = json!({"generateName": "e2e-", "labels": {"e2e": "x"}});
        let mut name = String::new();
        for _ in 0..3 {
            let created = api.create(path, object.clone()).await;
            created["metadata"]["name"]
                .as_str()
                .unwrap()
                .clone_into(&mut name);
            if path == SCHEMAS {
                api.wait_for_dangling(&name, "False").await;
            }
        }
        let (one, selected) = (
            format!("{path}/{name}"),
            format!("{path}?labelSelector=e2e%3Dx"),
        );
        let list = api.get(&selected).await.body;
        assert_eq!(list["items"].as_array().unwrap().len(), 3);
        let version = list["metadata"]["resourceVersion"].as_str().unwrap();
        let mut watch = api
            .watch(&format!("{selected}&watch=1&resourceVersion={version}"))
            .await;

        let patch = json!({"metadata": {"annotations": {"patched": "true"}}, "spec": change});
        let mut patched = api.patch(&one, "merge-patch+json", patch).await.body;
        assert_eq!(patched["metadata"]["generation"], 2);
        assert_eq!(watch.summary().await, format!("MODIFIED {name}"));
        patched["metadata"]["annotations"]["updated"] = "true".into();
        assert_eq!(
            api.put(&one, patched).await.body["metadata"]["annotations"]["updated"],
            "true"
        );

        let status = format!("{one}/status");
        let condition = json!({"type": "PatchStatusFailed", "status": "False", "reason": "e2e"});
        let patch = json!({"status": {"conditions": [condition]}});
        let patched = api.patch(&status, "merge-patch+json", patch).await.body;
        assert_eq!(patched["status"]["conditions"][0]["reason"], "e2e");
        if path == SCHEMAS {
            api.wait_for_dangling(&name, "False").await;
        }
        let mut current = api.get(&status).await.body;
        let conditions = current["status"]["conditions"].as_array_mut().unwrap();
        conditions.push(json!({"type": "StatusUpdateFailed", "status": "False"}));
        let updated = api.put(&status, current.clone()).await.body;
        assert_eq!(updated["status"], current["status"]);

        assert_eq!(api.delete(&one).await.code, 200);
        assert_eq!(api.get(&one).await.code, 404);
        assert_eq!(
            api.delete(&selected).await.body["items"]
                .as_array()
                .unwrap()
                .len(),
            2
        );
        assert_eq!(api.get(&selected).await.body["items"], json!([]));
    }
}

#[tokio::test]
async fn tables_have_the_columns_of_kubernetes() {
    let api = Api::start().await;
    let accept = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    for (path, age, expected) in [
        (
            format!("{SCHEMAS}/probes"),
            4,
            json!(["probes", "exempt", 2, "<none>", "False"]),
        ),
        (
            format!("{LEVELS}/system"),
            6,
            json!(["system", "Limited", 30, 64, 6, 50]),
        ),
        (
            format!("{LEVELS}/catch-all"),
            6,
            json!(["catch-all", "Limited", 5, "<none>", "<none>", "<none>"]),
        ),
    ] {
        let mut table = api.call(Method::GET, &path, &accept, "").await.body;
        table["rows"][0]["cells"]
            .as_array_mut()
            .unwrap()
            .remove(age);
        assert_eq!(table["rows"][0]["cells"], expected);
    }
}

#[tokio::test]
async fn schemas_are_listed_by_precedence_and_a_copy_of_a_default_is_kept() {
    let api = Api::start().await;
    for (name, is_default) in [("own", "false"), ("copy", "true")] {
        let mut object = schema(name, "workload-low");
        object["metadata"]["annotations"] =
            json!({"apf.kubernetes.io/autoupdate-spec": is_default});
        api.create(SCHEMAS, object).await;
    }
    // The first server may be within its minute between restorations.
    Box::pin(Api::serve(&api.store)).await;
    let copy = format!("{SCHEMAS}/copy");
    pintle_wait::eventually("it has a condition", async || {
        api.get(&copy).await.body["status"]["conditions"].is_array()
    })
    .await;
    let table = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    let table = api.call(Method::GET, SCHEMAS, &table, "").await.body;
    let rows = table["rows"].as_array().unwrap().iter();
    let rows: Vec<_> = rows
        .map(|it| {
            (
                it["cells"][2].as_i64().unwrap(),
                it["cells"][0].as_str().unwrap(),
            )
        })
        .collect();
    assert!(
        rows.is_sorted() && rows.contains(&(1000, "own")) && rows.contains(&(1000, "copy")),
        "{rows:?}"
    );
}

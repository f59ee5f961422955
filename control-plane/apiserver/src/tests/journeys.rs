//! `journey.pintle.io`, against mock agents.

use jiff::{SignedDuration, Timestamp};
use pintle_proto::node::stream_frame::Frame;
use pintle_proto::node::{Channel, StreamData, StreamFrame};

use super::rbac::{MERGE, assert_refused};
use super::*;

const GROUP: &str = "/apis/journey.pintle.io/v1alpha1";
const JOURNEYS: &str = "/apis/journey.pintle.io/v1alpha1/namespaces/default/journeys";
const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";

/// Agents named `journey-BEHAVIOUR[.N]`. They have what a query names, since the moment of the request.
pub(super) async fn open(node: &str, target: &Target) -> Option<NodeStream> {
    let (Target::Metrics(target), Some(behaviour)) = (target, node.strip_prefix("journey-")) else {
        return None;
    };
    assert_eq!(target.path, "/journey");
    let behaviour = behaviour.split('.').next().unwrap();
    let now = match behaviour {
        "silent" => std::future::pending().await,
        "ahead" => Timestamp::now().as_microsecond() + 3_600_000_000,
        _ => Timestamp::now().as_microsecond(),
    };
    let named = |name: &str| -> Vec<&str> {
        let mut parameters = target.query.split('&');
        let list = parameters.find_map(|it| it.strip_prefix(name)?.strip_prefix('='));
        list.into_iter().flat_map(|it| it.split(',')).collect()
    };
    let pods = named("pod").into_iter().chain(["of-another-namespace"]);
    let pods = pods.map(|uid| {
        let pull =
            json!({"name": "pull", "image": uid, "startUs": now, "attempts": 2, "failures": 1});
        json!({"uid": uid, "receivedUs": now, "phases": [pull]})
    });
    let since = if behaviour == "reused" { 1 } else { now };
    let backends = named("address").into_iter();
    let backends = backends.map(|address| json!({"address": address, "sinceUs": since}));
    let backends: Value = backends.collect();
    let services = named("service").into_iter().map(|name| match behaviour {
        "pending" => json!({"name": name, "programmed": true, "backends": []}),
        "local" => json!({"name": name, "programmed": true, "unselected": named("address")}),
        _ => json!({"name": name, "programmed": true, "backends": backends}),
    });
    let page = json!({
        "nowUs": now, "pods": pods.collect::<Value>(),
        "servicesSynced": true, "services": services.collect::<Value>(),
    });
    let data = |channel: Channel, text: String| {
        let (channel, data) = (channel.into(), text.into());
        Frame::Data(StreamData { channel, data })
    };
    let status = match behaviour {
        "old" => {
            r#"{"status":"Failure","reason":"NotFound","code":404,"message":"404 page not found"}"#
        }
        _ => r#"{"status":"Success"}"#,
    };
    let frames = [
        data(Channel::Stderr, "application/json".to_owned()),
        data(Channel::Stdout, page.to_string()),
        Frame::Status(status.into()),
    ];
    let (sender, frames_in) = tokio::sync::mpsc::channel(8);
    for frame in frames.map(Some) {
        sender.try_send(StreamFrame { frame }).unwrap();
    }
    Some(NodeStream {
        frames_in,
        frames_out: tokio::sync::mpsc::channel(1).0,
    })
}

fn uid(object: &Value) -> &str {
    object["metadata"]["uid"].as_str().unwrap()
}

fn time(value: &Value) -> Timestamp {
    let text = value.as_str().expect("a time");
    text.parse().unwrap()
}

fn now() -> Timestamp {
    Timestamp::from_microsecond(Timestamp::now().as_microsecond()).unwrap()
}

fn owned(mut object: Value, owner: &Value) -> Value {
    object["metadata"]["ownerReferences"] = json!([{
        "apiVersion": owner["apiVersion"], "kind": owner["kind"], "name": owner["metadata"]["name"],
        "uid": uid(owner), "controller": true,
    }]);
    object
}

impl Api {
    async fn journey(&self, object: &Value) -> Value {
        let answer = self.get(&format!("{JOURNEYS}/{}", uid(object))).await;
        assert_eq!(answer.code, 200, "{}", answer.body);
        answer.body
    }

    async fn merge(&self, path: &str, patch: Value) {
        let answer = self.patch(path, MERGE, patch).await;
        assert_eq!(answer.code, 200, "{}", answer.body);
    }

    async fn set_pod_status(&self, name: &str, phase: &str, ready: &str) {
        let status = json!({"phase": phase, "conditions": [{"type": "Ready", "status": ready}]});
        let path = format!("{PODS}/{name}/status");
        self.merge(&path, json!({"status": status})).await;
    }

    async fn pod_on(&self, name: &str, node: &str) -> Value {
        let mut pod = pod(name);
        pod["spec"]["nodeName"] = node.into();
        self.create(PODS, pod).await
    }

    async fn add_node(&self, name: &str, ready: &str) {
        let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
        let node = json!({"metadata": {"name": name}, "status": status});
        self.create("/api/v1/nodes", node).await;
    }

    /// Makes a pod a ready endpoint of a new Service.
    async fn expose(&self, pod: &Value, service: Value) {
        let name = service["metadata"]["name"].clone();
        self.create(SERVICES, service).await;
        let endpoint =
            json!({"addresses": ["10.244.0.7"], "targetRef": {"kind": "Pod", "uid": uid(pod)}});
        let slice = json!({
            "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
            "addressType": "IPv4", "endpoints": [endpoint],
        });
        self.create(SLICES, slice).await;
    }

    /// Runs a write, and asserts that the time at `pointer` of the object's Journey is of that write.
    async fn assert_timed<T>(&self, object: &Value, pointer: &str, write: impl Future<Output = T>) {
        let before = now();
        write.await;
        let journey = self.journey(object).await;
        let recorded = journey.pointer(pointer);
        let recorded = time(recorded.unwrap_or_else(|| panic!("no {pointer} in {journey}")));
        assert!(
            (before..=now()).contains(&recorded),
            "{pointer} in {journey}"
        );
    }
}

#[tokio::test]
async fn each_step_of_a_pod_has_the_time_of_its_write() {
    let api = Api::start().await;
    let mut held = pod("web");
    held["metadata"]["finalizers"] = json!(["example.com/hold"]);
    let web = api.create(PODS, held).await;
    let first = api.journey(&web).await;
    let fields: Vec<_> = first.as_object().unwrap().keys().collect();
    for absent in ["bound", "node", "running", "ready", "deleting", "services"] {
        assert!(!fields.iter().any(|it| *it == absent), "{first}");
    }
    let (path, binding) = (format!("{PODS}/web"), format!("{PODS}/web/binding"));
    let target = json!({"metadata": {"name": "web"}, "target": {"name": "journey-exact"}});
    Box::pin(api.assert_timed(&web, "/bound/time", api.create(&binding, target))).await;
    for (phase, ready, pointer) in [
        ("Running", "False", "/running/time"),
        ("Running", "True", "/ready/time"),
        ("Running", "False", "/readiness/0/time"),
        ("Succeeded", "False", "/finished/time"),
    ] {
        let write = api.set_pod_status("web", phase, ready);
        Box::pin(api.assert_timed(&web, pointer, write)).await;
    }
    Box::pin(api.assert_timed(&web, "/deleting/time", api.delete(&path))).await;
    assert_eq!(api.journey(&web).await["created"], first["created"]);

    // The same name, another object.
    let release = json!({"metadata": {"finalizers": null}});
    api.merge(&path, release).await;
    let before = now();
    let again = api.journey(&api.create(PODS, pod("web")).await).await;
    assert!(time(&again["created"]["time"]) >= before && again["bound"].is_null());
    let gone = api.get(&format!("{JOURNEYS}/{}", uid(&web))).await;
    assert_eq!(gone.code, 404);
}

#[tokio::test]
async fn a_generation_has_its_time_its_manager_and_what_it_changed() {
    let api = Api::start().await;
    let path = format!("{DEPLOYMENTS}?fieldManager=helm");
    let web = api.create(&path, deployment("web")).await;
    let restart = json!({"template": {"metadata": {"annotations": {"restarted": "now"}}}});
    for (index, (path, spec)) in (1..).zip([
        ("web/scale?fieldManager=scaler", json!({"replicas": 5})),
        ("web/scale?fieldManager=scaler", json!({"replicas": 6})),
        ("web?fieldManager=rollout", restart),
    ]) {
        let (path, pointer) = (
            format!("{DEPLOYMENTS}/{path}"),
            format!("/generations/{index}/time"),
        );
        let write = api.merge(&path, json!({"spec": spec}));
        Box::pin(api.assert_timed(&web, &pointer, write)).await;
    }
    let status = json!({"status": {"replicas": 1}});
    api.merge(&format!("{DEPLOYMENTS}/web/status"), status)
        .await;
    let mut journey = api.journey(&web).await;
    assert_eq!(journey["created"]["manager"], "helm");
    assert_eq!(journey["generation"], 4);
    for generation in journey["generations"].as_array_mut().unwrap() {
        generation.as_object_mut().unwrap().remove("time");
    }
    let expected = json!([
        {"generation": 1, "manager": "helm", "replicas": 3},
        {"generation": 2, "manager": "scaler", "replicas": 5, "changed": ["replicas"]},
        {"generation": 3, "manager": "scaler", "replicas": 6, "changed": ["replicas"]},
        {"generation": 4, "manager": "rollout", "replicas": 6, "changed": ["template"]},
    ]);
    assert_eq!(journey["generations"], expected);
}

#[tokio::test]
async fn a_server_that_starts_later_knows_only_later_times() {
    let api = Api::start().await;
    let (workload, web) = (
        api.create(DEPLOYMENTS, deployment("web")).await,
        api.pod_on("web", "journey-exact").await,
    );
    api.expose(&web, service("web")).await;
    let later = Api {
        server: Box::pin(Api::serve(&api.store)).await,
        ..api.as_user("admin")
    };
    let write = api.set_pod_status("web", "Running", "True");
    Box::pin(later.assert_timed(&web, "/ready/time", write)).await;
    let (journey, unknown) = (later.journey(&web).await, json!({}));
    for pointer in ["/created", "/bound", "/services/0/endpoint"] {
        assert_eq!(journey.pointer(pointer), Some(&unknown), "{pointer}");
    }
    let journey = later.journey(&workload).await;
    assert_eq!(
        (&journey["created"], &journey["generation"]),
        (&unknown, &json!(1))
    );
    assert!(journey["generations"].is_null());
}

#[tokio::test]
async fn selectors_find_a_workload_with_all_that_it_controls() {
    let api = Api::start().await;
    let web = api.create(DEPLOYMENTS, deployment("web")).await;
    let mut set = owned(deployment("web-1"), &web);
    set["kind"] = "ReplicaSet".into();
    let sets = "/apis/apps/v1/namespaces/default/replicasets";
    let set = api.create(sets, set).await;
    let mut member = owned(pod("web-1-a"), &set);
    member["metadata"]["labels"] = json!({"app": "web"});
    let member = api.create(PODS, member).await;
    let other = api.create(CONFIG_MAPS, config_map("other")).await;
    api.create(PODS, owned(pod("loose"), &other)).await;
    let below = |owner: &Value| format!("fieldSelector=root={}", uid(owner));
    for (query, expected) in [
        ("limit=500".to_owned(), "web web-1 loose web-1-a"),
        (below(&web), "web web-1 web-1-a"),
        (below(&web) + ",object.kind!=Pod", "web web-1"),
        (below(&set), "web-1 web-1-a"),
        (below(&member), "web-1-a"),
        (below(&other), "loose"),
        (
            format!("fieldSelector=metadata.name={}", uid(&set)),
            "web-1",
        ),
        ("fieldSelector=object.name=loose".to_owned(), "loose"),
        ("labelSelector=app=web".to_owned(), "web-1-a"),
    ] {
        let list = api.get(&format!("{JOURNEYS}?{query}")).await.body;
        let items = list["items"].as_array().unwrap().iter();
        let names: Vec<_> = items
            .filter_map(|it| it["object"]["name"].as_str())
            .collect();
        assert_eq!(names.join(" "), expected, "{query}");
    }
    assert_eq!(api.journey(&member).await["owner"]["uid"], uid(&set));
}

#[tokio::test]
async fn a_nodes_times_are_on_the_servers_clock_or_unknown() {
    let api = Api::start().await;
    let skewed = api.pod_on("skewed", "journey-ahead").await;
    let before = now();
    let node = api.journey(&skewed).await["node"].take();
    let error = SignedDuration::from_micros(node["clockErrorMicros"].as_i64().unwrap());
    assert!(error <= now().duration_since(before));
    for converted in [&node["received"]["time"], &node["phases"][0]["start"]] {
        assert!((before..=now()).contains(&time(converted)), "{node}");
    }
    assert_eq!(node["phases"][0]["failures"], 1);
    for (node, why) in [
        ("journey-silent", "no response within 2s"),
        ("journey-old", "the node does not serve /journey"),
        ("untyped", "no media type"),
        ("lost", "has no session"),
    ] {
        let journey = api.journey(&api.pod_on(node, node).await).await;
        assert!(journey["node"]["unknown"].as_str().unwrap().contains(why));
        assert!(journey["bound"]["time"].is_string());
    }
}

#[tokio::test]
async fn a_pod_is_reachable_once_every_responding_node_has_it() {
    let api = Api::start().await;
    let web = api.pod_on("web", "journey-exact").await;
    for node in ["ahead", "exact", "local", "pending"] {
        api.add_node(&format!("journey-{node}"), "True").await;
    }
    api.add_node("untyped", "True").await;
    api.add_node("journey-silent", "Unknown").await;
    let write = api.expose(&web, service("web"));
    Box::pin(api.assert_timed(&web, "/services/0/endpoint/time", write)).await;
    let mut headless = service("x");
    headless["spec"]["clusterIP"] = "None".into();
    api.expose(&web, headless).await;
    let services = api.journey(&web).await["services"].take();
    let counts =
        json!({"total": 6, "asked": 5, "programmed": 2, "pending": 1, "skipped": 1, "unknown": 1});
    assert_eq!(services[0]["nodes"], counts);
    assert_eq!(services[1]["headless"], true);
    assert!(services[0]["reachable"].is_null() && services[1]["reachable"].is_null());

    api.delete("/api/v1/nodes/journey-pending").await;
    let service = api.journey(&web).await["services"][0].take();
    let [endpoint, reachable] = ["endpoint", "reachable"].map(|it| time(&service[it]["time"]));
    assert!((endpoint..=now()).contains(&reachable), "{service}");

    api.add_node("journey-reused", "True").await;
    let journey = api.journey(&web).await;
    assert_eq!(journey["services"][0]["reachable"], json!({}));
}

#[tokio::test]
async fn no_node_is_asked_about_a_service_of_another_proxy() {
    let api = Api::start().await;
    let web = api.pod_on("web", "journey-exact").await;
    api.add_node("journey-pending", "True").await;
    let mut foreign = service("web");
    foreign["metadata"]["labels"] = json!({"service.kubernetes.io/service-proxy-name": ""});
    api.expose(&web, foreign).await;
    let service = api.journey(&web).await["services"][0].take();
    assert_eq!(service["headless"], true);
    assert_eq!(service["nodes"]["asked"], 0);
}

#[tokio::test]
async fn a_nodes_page_is_no_older_than_the_last_step_of_its_pods() {
    let api = Api::start().await;
    let web = api.pod_on("web", "journey-exact").await;
    for (ready, step) in [("False", "running"), ("True", "ready")] {
        api.journey(&web).await;
        api.set_pod_status("web", "Running", ready).await;
        let journey = api.journey(&web).await;
        let fetched = time(&journey["node"]["received"]["time"]);
        assert!(fetched >= time(&journey[step]["time"]), "{journey}");
    }
}

#[tokio::test]
async fn a_request_asks_a_bounded_number_of_nodes() {
    let api = Api::start().await;
    let names: Vec<_> = (0..260).map(|i| format!("journey-exact.{i:03}")).collect();
    let pods = names.iter().map(|node| Box::pin(api.pod_on(node, node)));
    let pods = futures_util::future::join_all(pods).await;
    for node in &names[..40] {
        api.add_node(node, "True").await;
    }
    api.expose(&pods[0], service("web")).await;
    let list = api.get(JOURNEYS).await.body;
    let items = list["items"].as_array().unwrap();
    let asked = items.iter().filter(|it| it["node"]["unknown"].is_null());
    assert_eq!((items.len(), asked.count()), (260, 256));
    let nodes = &items[0]["services"][0]["nodes"];
    assert_eq!([&nodes["total"], &nodes["asked"]], [40, 32]);
}

#[tokio::test]
async fn a_viewer_reads_its_own_namespace_only() {
    let api = Api::start().await;
    let web = api.pod_on("web", "journey-exact").await;
    let theirs = "/apis/apps/v1/namespaces/kube-system/deployments";
    let theirs = api.create(theirs, deployment("theirs")).await;
    let jane = api.as_user("jane");
    assert_eq!(jane.get(JOURNEYS).await.code, 403);
    let binding = json!({
        "metadata": {"name": "view"}, "subjects": [{"kind": "User", "name": "jane"}],
        "roleRef": {"kind": "ClusterRole", "name": "system:aggregate-to-view"},
    });
    let bindings = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings";
    api.create(bindings, binding).await;
    let list = jane.get(JOURNEYS).await.body;
    assert_eq!(list["items"].as_array().unwrap().len(), 1);
    assert_eq!(list["items"][0]["node"]["phases"][0]["image"], uid(&web));
    assert!(!list.to_string().contains("of-another-namespace"));
    for (path, code) in [
        (format!("{JOURNEYS}/{}", uid(&theirs)), 404),
        (format!("{GROUP}/namespaces/kube-system/journeys"), 403),
        (format!("{GROUP}/journeys"), 403),
    ] {
        assert_eq!(jane.get(&path).await.code, code, "{path}");
    }
    let by_root = format!("{JOURNEYS}?fieldSelector=root={}", uid(&theirs));
    assert_eq!(jane.get(&by_root).await.body["items"], json!([]));
    let all = api.get(&format!("{GROUP}/journeys")).await.body;
    assert_eq!(all["items"].as_array().unwrap().len(), 2);
}

#[tokio::test]
async fn journeys_are_printed_and_described_but_never_written() {
    let api = Api::start().await;
    let web = api.pod_on("web", "journey-exact").await;
    let one = format!("{JOURNEYS}/{}", uid(&web));
    let table = [("accept", "application/json;as=Table;g=meta.k8s.io;v=v1")];
    let table = api.call(Method::GET, &one, &table, "").await.body;
    let cells = table["rows"][0]["cells"].as_array().unwrap();
    assert_eq!(
        cells[1..6],
        ["pod/web", "0ms", "<none>", "<none>", "<none>"]
    );
    let discovery = api.get(GROUP).await.body;
    assert_eq!(discovery["resources"][0]["verbs"], json!(["get", "list"]));
    let document = api.get(&format!("/openapi/v3{GROUP}")).await.body;
    let schema = &document["components"]["schemas"]["io.pintle.journey.v1alpha1.Journey"];
    let journey = api.journey(&web).await;
    for field in journey.as_object().unwrap().keys() {
        assert!(schema["properties"][field].is_object(), "{field}");
    }
    for answer in [
        api.post(JOURNEYS, journey.clone()).await,
        api.put(&one, journey).await,
        api.patch(&one, MERGE, json!({})).await,
        api.delete(&one).await,
        api.delete(JOURNEYS).await,
        api.get(&format!("{JOURNEYS}?watch=1")).await,
    ] {
        assert_eq!(answer.code, 405, "{}", answer.body);
    }
    for (query, message) in [
        ("continue=x", "not paged"),
        ("resourceVersion=1", "as they are now"),
        ("fieldSelector=phase=Running", "not supported"),
    ] {
        assert_refused(&api.get(&format!("{JOURNEYS}?{query}")).await, 400, message);
    }
}

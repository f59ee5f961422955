//! PodGroups and Workloads in `v1beta1`.

use pintle_api::request::negotiate::PROTOBUF;

use super::*;

const FIELDS: &str = "disruptionMode: {all: {}}, workloadRef: {workloadName: w, templateName: a}";

/// With the PriorityClass `high`.
async fn start() -> Api {
    let api = Api::start().await;
    let class = json!({"metadata": {"name": "high"}, "value": 9});
    api.create("/apis/scheduling.k8s.io/v1/priorityclasses", class)
        .await;
    api
}

fn gang(fields: &str) -> Value {
    object("g", &format!("{GANG}, {fields}"))
}

fn workload(templates: &str) -> Value {
    object("w", &format!("podGroupTemplates: [{templates}]"))
}

#[tokio::test]
async fn pod_groups_are_validated_and_only_min_count_changes() {
    let api = start().await;
    let answer = api.post(GROUPS, object("g", "")).await;
    refused(&answer, "must specify one of: `basic`, `gang`");
    #[rustfmt::skip]
    let invalid = [
        ("disruptionMode: {}", "must specify one of: `single`, `all`"),
        ("disruptionMode: {single: {}, all: {}}", "must specify exactly one of: `single`, `all`"),
        ("disruptionMode: Pod", "cannot unmarshal string"),
        ("workloadRef: {workloadName: w}", "spec.workloadRef.templateName: Required value"),
        ("workloadRef: {workloadName: W, templateName: a}", "spec.workloadRef.workloadName: Invalid value"),
        ("priorityClassName: low", "no PriorityClass with name low was found"),
        ("priorityClassName: high, priority: 8", "(8) must match the priority computed (9)"),
        ("priority: 9", "(9) must match the priority computed (0)"),
        ("priorityClassName: system-node-critical", "must be less than or equal to 1000000000"),
        ("resourceClaims: [{name: a}]", "spec.resourceClaims: Forbidden"),
        ("schedulingConstraints: {topology: [{key: a}]}", "spec.schedulingConstraints: Forbidden"),
        ("preemptionPolicy: Never", "spec.preemptionPolicy: Forbidden"),
        ("parentCompositePodGroupName: a", "spec.parentCompositePodGroupName: Forbidden"),
    ];
    for (fields, message) in invalid {
        refused(&api.post(GROUPS, gang(fields)).await, message);
    }
    let basic = object("basic", "schedulingPolicy: {basic: {}}");
    let expected = json!({"disruptionMode": {"single": {}}, "schedulingPolicy": {"basic": {}}});
    assert_eq!(api.create(GROUPS, basic).await["spec"], expected);
    let to_gang = object(
        "basic",
        "schedulingPolicy: {basic: null, gang: {minCount: 1}}",
    );
    let path = format!("{GROUPS}/basic");
    let answer = api.patch(&path, MERGE, to_gang).await;
    refused(&answer, "field cannot be set once created");

    // The Workload need not exist.
    let group = gang(&format!("{FIELDS}, priorityClassName: high"));
    assert_eq!(api.create(GROUPS, group).await["spec"]["priority"], 9);
    let path = format!("{GROUPS}/g");
    #[rustfmt::skip]
    let invalid = [
        ("schedulingPolicy: {gang: {minCount: -1}}", "must be greater than or equal to 1"),
        ("schedulingPolicy: {basic: {}, gang: null}", "field cannot be cleared once set"),
        ("disruptionMode: null", "spec.disruptionMode: Invalid value"),
        ("workloadRef: {templateName: b}", "spec.workloadRef: Invalid value"),
        ("priority: 1", "spec.priority: Invalid value: 1: field is immutable"),
        ("priorityClassName: null", "spec.priorityClassName: Invalid value"),
        ("preemptionPolicy: Never", "spec.preemptionPolicy: Forbidden"),
    ];
    for (fields, message) in invalid {
        refused(&api.patch(&path, MERGE, object("g", fields)).await, message);
    }
    let larger = object("g", "schedulingPolicy: {gang: {minCount: 3}}");
    let larger = accepted(api.patch(&path, MERGE, larger).await);
    assert_eq!(larger["metadata"]["generation"], 2);
    let cells = row(&api, &path).await;
    assert_eq!([&cells[1], &cells[2]], ["Gang(3)", "w"]);
}

#[tokio::test]
async fn workloads_keep_their_templates_and_have_one_priority() {
    let api = start().await;
    let template = |name: &str, count: i32, fields: &str| {
        format!("{{name: {name}, schedulingPolicy: {{gang: {{minCount: {count}}}}}, {fields}}},")
    };
    let (a, b) = (template("a", 2, ""), template("b", 2, ""));
    #[rustfmt::skip]
    let invalid = [
        (String::new(), "must specify one of: `podGroupTemplates`"),
        (a.repeat(2), "[1]: Duplicate value"),
        (a.repeat(9), "Too many: 9"),
        (template("A", 2, ""), "[0].name: Invalid value"),
        ("{name: a}".to_owned(), "[0].schedulingPolicy: Invalid"),
        (template("a", 2, "disruptionMode: {}"), "[0].disruptionMode: Invalid value"),
        (template("a", 2, "priorityClassName: A"), "[0].priorityClassName: Invalid value"),
        (template("b", 2, "priority: 1") + &a, "detected multiple priority configurations"),
        (template("a", 2, "resourceClaims: [{name: a}]"), "[0].resourceClaims: Forbidden"),
    ];
    for (templates, message) in invalid {
        let answer = api.post(WORKLOADS, workload(&templates)).await;
        refused(&answer, message);
    }
    let composite = object("w", "compositePodGroupTemplates: [{name: a}]");
    let answer = api.post(WORKLOADS, composite).await;
    refused(&answer, "spec.compositePodGroupTemplates: Forbidden");

    api.create(WORKLOADS, workload(&format!("{a}{b}"))).await;
    let path = format!("{WORKLOADS}/w");
    #[rustfmt::skip]
    let invalid = [
        (a.clone(), "item may not be removed"),
        (template("c", 2, "") + &a + &b, "[0]: Forbidden: item may not be added"),
        (format!("{a}{b}{a}"), "[2]: Duplicate value"),
        (template("b", 0, "") + &a, "minCount: Required value"),
        (template("b", 2, "disruptionMode: {all: {}}") + &a, "field is immutable"),
    ];
    for (templates, message) in invalid {
        let answer = api.patch(&path, MERGE, workload(&templates)).await;
        refused(&answer, message);
    }
    let resized = workload(&(template("b", 5, "") + &a));
    accepted(api.patch(&path, MERGE, resized.clone()).await);
    let stored = api.get(&format!("{WORKLOADS}/w")).await.body;
    assert_eq!(stored["spec"], resized["spec"]);
}

#[tokio::test]
async fn a_round_trip_changes_nothing() {
    let api = start().await;
    let priority = "priorityClassName: high, priority: 9";
    let template = format!("{{name: a, {GANG}, {priority}, disruptionMode: {{single: {{}}}}}}");
    for (collection, name, sent) in [
        (WORKLOADS, "w", workload(&template)),
        (GROUPS, "g", gang(&format!("{FIELDS}, {priority}"))),
    ] {
        let mut events = api.watch(&format!("{collection}?watch=true")).await;
        let created = api.create(collection, sent.clone()).await;
        assert_eq!(created["spec"], sent["spec"]);
        let path = format!("{collection}/{name}");
        assert_eq!(api.get(&path).await.body, created);
        let listed = api.get(collection).await.body;
        assert_eq!(listed["items"][0]["spec"], sent["spec"], "{path}");
        assert_eq!(accepted(api.put(&path, created.clone()).await), created);

        let accept = [("accept", PROTOBUF)];
        let response = api.send(Method::GET, &path, &accept, Body::empty()).await;
        assert_eq!(response.headers()["content-type"], PROTOBUF);
        let bytes = response.collect().await.unwrap().to_bytes();
        let headers = [("content-type", PROTOBUF), ("accept", "application/json")];
        let answer = api.call(Method::PUT, &path, &headers, bytes).await;
        assert_eq!(accepted(answer), created, "{path}");

        accepted(api.delete(&path).await);
        for type_ in ["ADDED", "DELETED"] {
            let event = events.next().await.unwrap();
            assert_eq!(event["type"], type_);
            assert_eq!(event["object"]["apiVersion"], "scheduling.k8s.io/v1beta1");
            assert_eq!(event["object"]["spec"], sent["spec"]);
        }
    }
}

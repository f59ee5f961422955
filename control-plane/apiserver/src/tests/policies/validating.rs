//! ValidatingAdmissionPolicy in admission.

use super::*;
use crate::tests::audit::Audited;

/// Creates a policy with a binding, which denies unless `bound` says otherwise.
async fn install(api: &Api, name: &str, resource: &str, spec: &Value, bound: &Value) {
    api.create(VALIDATING, policy(name, resource, spec)).await;
    let bound = with(&json!({"validationActions": ["Deny"]}), bound);
    api.create(VALIDATING_BINDINGS, binding(name, &bound)).await;
}

fn replicas(count: i64) -> Value {
    with(&deployment("web"), &json!({"spec": {"replicas": count}}))
}

#[tokio::test]
async fn a_policy_denies_with_its_variables_messages_and_reasons() {
    let api = Api::start().await;
    let spec = json!({
        "variables": [
            {"name": "replicas", "expression": "object.spec.replicas"},
            {"name": "odd", "expression": "variables.replicas % 2 == 1"},
            {"name": "unused", "expression": "object.nope"},
        ],
        "validations": [
            {"expression": "variables.replicas > 1", "messageExpression": "'got ' + string(variables.replicas)"},
            {"expression": "variables.odd", "message": "even", "messageExpression": "'got ' + variables.replicas"},
            {"expression": "variables.replicas < 9", "reason": "Forbidden"},
        ],
    });
    let selector =
        json!({"matchResources": {"namespaceSelector": {"matchLabels": {"checked": "yes"}}}});
    install(&api, "p", "deployments", &spec, &selector).await;
    assert_eq!(api.dry_run(DEPLOYMENTS, replicas(1)).await.code, 201);
    let label = json!({"metadata": {"labels": {"checked": "yes"}}});
    api.patch("/api/v1/namespaces/default", "merge-patch+json", label)
        .await;

    let denied = api.post(DEPLOYMENTS, replicas(1)).await.body;
    let cause = "ValidatingAdmissionPolicy 'p' with binding 'p' denied request: got 1";
    let expected = json!({
        "apiVersion": "v1", "kind": "Status", "metadata": {}, "status": "Failure", "code": 422, "reason": "Invalid",
        "message": format!(r#"deployments.apps "web" is forbidden: {cause}"#),
        "details": {"name": "web", "group": "apps", "kind": "deployments", "causes": [{"message": cause}]},
    });
    assert_eq!(denied, expected);
    let answer = api.post(DEPLOYMENTS, replicas(2)).await;
    assert_refused(&answer, 422, "denied request: even");
    let answer = api.post(DEPLOYMENTS, replicas(9)).await;
    assert_refused(&answer, 403, "failed expression: variables.replicas < 9");
    api.create(DEPLOYMENTS, replicas(3)).await;
    api.create(CONFIG_MAPS, config_map("unmatched")).await;

    let other = Api {
        server: Box::pin(Api::serve(&api.store)).await,
        ..api.as_user("admin")
    };
    let (path, even) = (
        format!("{DEPLOYMENTS}/web"),
        json!({"spec": {"replicas": 4}}),
    );
    let answer = other.patch(&path, "merge-patch+json", even.clone()).await;
    assert_refused(&answer, 422, "denied request: even");
    let warns = json!({"validationActions": ["Warn", "Audit"]});
    api.change_spec(VALIDATING_BINDINGS, "p", warns).await;
    // After a consistent list, the other server's watch cache has the change.
    other.get(VALIDATING_BINDINGS).await;
    let answer = other.patch(&path, "merge-patch+json", even).await;
    assert_eq!(answer.code, 200);
    let warning =
        r#"299 - "Validation failed for ValidatingAdmissionPolicy 'p' with binding 'p': even""#;
    assert_eq!(answer.headers["warning"], warning);
}

#[tokio::test]
async fn failures_and_annotations_reach_the_audit_log() {
    let rules = "omitStages: [RequestReceived], rules: [{level: Metadata}]";
    let audited = Box::pin(Audited::start(rules)).await;
    let spec = json!({
        "validations": [{"expression": "true"}, {"expression": "false", "message": "no"}],
        "auditAnnotations": [
            {"key": "value", "valueExpression": "' a=' + object.data.a"},
            {"key": "empty", "valueExpression": "''"},
            {"key": "absent", "valueExpression": "null"},
        ],
    });
    let audits = json!({"validationActions": ["Audit"]});
    install(&audited.api, "p", "configmaps", &spec, &audits).await;
    audited.api.create(CONFIG_MAPS, config_map("a")).await;
    let events = audited.events().await;
    let annotations = &events.last().unwrap()["annotations"];
    let keys = annotations.as_object().unwrap().keys();
    assert!(keys.filter(|key| key.starts_with("p/")).eq(["p/value"]));
    assert_eq!(annotations["p/value"], "a=1");
    let failure = &annotations["validation.policy.admission.k8s.io/validation_failure"];
    let failure: Value = serde_json::from_str(failure.as_str().unwrap()).unwrap();
    let expected = json!([{
        "message": "no", "policy": "p", "binding": "p", "expressionIndex": 1, "validationActions": ["Audit"],
    }]);
    assert_eq!(failure, expected);
}

#[tokio::test]
async fn expressions_see_the_request_the_namespace_and_the_authorizer() {
    let api = Api::start().await;
    let rules = ["create,update,delete core configmaps", "get /checked"];
    grant_everywhere(&api, "editor", &rules).await;
    let holds = [
        "request.userInfo.username == 'jane' && 'people' in request.userInfo.groups",
        "request.namespace == 'default' && request.name == 'a' && request.kind.kind == 'ConfigMap'",
        "namespaceObject.metadata.labels['kubernetes.io/metadata.name'] == 'default'",
        "(request.operation == 'CREATE') == (oldObject == null)",
        "(request.operation == 'DELETE') == (object == null)",
        "authorizer.requestResource.check('update').allowed() && !authorizer.requestResource.check('get').allowed()",
        "authorizer.path('/checked').check('get').reason().startsWith('RBAC: allowed by')",
        "!authorizer.serviceAccount('default', 'default').group('').resource('configmaps').check('update').allowed()",
        "authorizer.serviceAccount('kube-system', 'replicaset-controller').group('').resource('pods').check('create').allowed()",
        "request.operation != 'DELETE' || !has(oldObject.data)",
    ];
    let spec = json!({"validations": holds.map(|it| json!({"expression": it}))});
    install(&api, "p", "configmaps", &spec, &json!({})).await;
    let (jane, path) = (api.as_user("jane"), format!("{CONFIG_MAPS}/a"));
    jane.create(CONFIG_MAPS, config_map("a")).await;
    let answer = jane.delete(&path).await;
    assert_refused(&answer, 422, r#"configmaps "a" is forbidden"#);
    assert_refused(&answer, 422, "!has(oldObject.data)");
    let emptied = jane.put(&path, json!({"metadata": {"name": "a"}})).await;
    assert_eq!(emptied.code, 200, "{}", emptied.body);
    assert_eq!(jane.delete(&path).await.code, 200);
}

#[tokio::test]
async fn errors_follow_the_failure_policy_and_a_false_condition_wins() {
    let api = Api::start().await;
    install(&api, "p", "configmaps", &checks("true"), &json!({})).await;
    let conditions = |sources: &[&str]| {
        let named = sources.iter().enumerate();
        let named = named.map(|(index, it)| json!({"name": format!("c{index}"), "expression": it}));
        json!({"matchConditions": named.collect::<Value>(), "validations": [{"expression": "false"}]})
    };
    let no_such_key = "expression 'object.nope == 1' resulted in error: no such key: nope";
    let annotation =
        json!({"auditAnnotations": [{"key": "a", "valueExpression": "string(object.nope)"}]});
    let unknown = json!({"paramKind": {"apiVersion": "a.b/v1", "kind": "Nope"}});
    let cleared = json!({"matchConditions": [], "auditAnnotations": [], "validations": [{"expression": "true"}]});
    for (spec, error) in [
        (checks("object.nope == 1"), Some(no_such_key)),
        (conditions(&["true", "object.nope == 1"]), Some(no_such_key)),
        (conditions(&["object.nope == 1", "false"]), None),
        (annotation, Some("resulted in error: no such key: nope")),
        (
            unknown,
            Some(
                "ValidatingAdmissionPolicy 'p' denied request: failed to configure policy: failed to find resource referenced by paramKind: 'a.b/v1, Kind=Nope'",
            ),
        ),
    ] {
        for failure_policy in ["Fail", "Ignore"] {
            let mut spec = with(&cleared, &spec);
            spec["failurePolicy"] = failure_policy.into();
            api.change_spec(VALIDATING, "p", spec).await;
            let answer = api.dry_run(CONFIG_MAPS, config_map("a")).await;
            match error {
                Some(error) if failure_policy == "Fail" => assert_refused(&answer, 422, error),
                _ => assert_eq!(answer.code, 201, "{}", answer.body),
            }
        }
    }
}

#[tokio::test]
async fn parameters_are_selected_by_name_or_labels() {
    let api = Api::start().await;
    let spec = json!({
        "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
        "matchConditions": [{"name": "enabled", "expression": "has(params.data)"}],
        "validations": [{
            "expression": "object.spec.replicas <= int(params.data.a)",
            "messageExpression": "'above ' + params.metadata.name",
        }],
    });
    let named = json!({"paramRef": {"name": "limit", "parameterNotFoundAction": "Deny"}});
    install(&api, "p", "deployments", &spec, &named).await;
    let refused = async |count, text: &str| {
        assert_refused(&api.dry_run(DEPLOYMENTS, replicas(count)).await, 422, text);
    };
    let admitted = async |count| {
        let answer = api.dry_run(DEPLOYMENTS, replicas(count)).await;
        assert_eq!(answer.code, 201, "{}", answer.body);
    };
    let missing = "failed to configure binding: no params found for policy binding with `Deny` parameterNotFoundAction";
    refused(1, missing).await;
    let mut large = config_map("limit");
    large["data"]["padding"] = "x".repeat(20_000).into();
    api.create(CONFIG_MAPS, large).await;
    admitted(1).await;
    refused(2, "above limit").await;
    let elsewhere =
        json!({"paramRef": {"namespace": "kube-system", "parameterNotFoundAction": "Allow"}});
    api.change_spec(VALIDATING_BINDINGS, "p", elsewhere).await;
    admitted(2).await;

    api.server.registry().register(widgets());
    let custom = json!({
        "paramKind": {"apiVersion": "example.com/v1", "kind": "Widget"},
        "matchConditions": [],
        "validations": [{
            "expression": "object.spec.replicas <= params.spec.size",
            "messageExpression": "'above ' + params.metadata.name",
        }],
    });
    api.change_spec(VALIDATING, "p", custom).await;
    refused(1, "paramRef.namespace must not be provided").await;
    let selector =
        json!({"name": null, "namespace": null, "selector": {"matchLabels": {"limit": "yes"}}});
    api.change_spec(VALIDATING_BINDINGS, "p", json!({"paramRef": selector}))
        .await;
    for (name, size, label) in [("a", 5, "yes"), ("b", 3, "yes"), ("c", 0, "no")] {
        let metadata = json!({"name": name, "labels": {"limit": label}});
        let widget = widget(&metadata, &json!({"size": size}));
        api.create(WIDGETS, widget).await;
    }
    admitted(3).await;
    refused(4, "above b").await;
}

#[tokio::test]
async fn a_policy_that_denies_everything_can_be_deleted() {
    let api = Api::start().await;
    api.create(DEPLOYMENTS, deployment("web")).await;
    install(&api, "p", "*/*", &checks("false"), &json!({})).await;
    let scale = json!({"spec": {"replicas": 4}});
    let path = format!("{DEPLOYMENTS}/web/scale");
    let answer = api.patch(&path, "merge-patch+json", scale).await;
    assert_refused(&answer, 422, "failed expression: false");
    let review = json!({"spec": {"resourceAttributes": {"verb": "get", "resource": "pods"}}});
    let reviews = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
    api.create(reviews, review).await;

    // A server starts, and restores its own objects.
    Box::pin(Api::serve(&api.store)).await;
    assert_eq!(api.delete(&format!("{VALIDATING}/p")).await.code, 200);
    api.create(CONFIG_MAPS, config_map("a")).await;
    assert_eq!(api.delete(VALIDATING_BINDINGS).await.code, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_costly_policy_is_stopped_at_its_limits() {
    let api = Api::start().await;
    // Each scan of the text costs a tenth of its length.
    let scans = |count| vec!["!object.data.a.contains('y')"; count].join(" && ");
    let large = with(
        &config_map("a"),
        &json!({"data": {"a": "x".repeat(900_000)}}),
    );
    install(&api, "p", "configmaps", &checks(&scans(10)), &json!({})).await;
    let answer = api.dry_run(CONFIG_MAPS, large.clone()).await;
    assert_eq!(answer.code, 201, "{}", answer.body["message"]);

    api.change_spec(VALIDATING, "p", checks(&scans(12))).await;
    let answer = api.dry_run(CONFIG_MAPS, large.clone()).await;
    assert_refused(&answer, 422, "actual cost limit exceeded");

    let many = json!({"validations": vec![json!({"expression": scans(10)}); 12]});
    api.change_spec(VALIDATING, "p", many).await;
    let answer = api.dry_run(CONFIG_MAPS, large).await;
    assert_refused(&answer, 422, "running out of cost budget");
}

#[tokio::test]
async fn a_long_chain_of_variables_does_not_overflow_the_stack() {
    let api = Api::start().await;
    let chain = (0..2000).map(|index| {
        let source = match index {
            0 => "1".to_owned(),
            _ => format!("variables.v{}", index - 1),
        };
        json!({"name": format!("v{index}"), "expression": source})
    });
    let variables = json!({"variables": chain.collect::<Value>()});
    let spec = with(&checks("variables.v1999 == 2"), &variables);
    install(&api, "p", "configmaps", &spec, &json!({})).await;
    let answer = api.post(CONFIG_MAPS, config_map("a")).await;
    assert_refused(&answer, 422, "variables.v1999 == 2");
}

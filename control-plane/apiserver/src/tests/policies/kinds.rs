//! The four kinds as API objects.

use tokio_util::sync::CancellationToken;

use super::*;

fn mutating_spec(mutation: &Value) -> Value {
    json!({"reinvocationPolicy": "Never", "mutations": [mutation]})
}

#[tokio::test]
async fn all_kinds_support_the_standard_operations() {
    let api = Api::start().await;
    let param_ref = json!({"name": "a", "parameterNotFoundAction": "Allow"});
    let param_kind = json!({"apiVersion": "v1", "kind": "ConfigMap"});
    let validating = with(&checks("true"), &json!({"paramKind": param_kind}));
    let ignore = json!({"failurePolicy": "Ignore"});
    let rename = json!({"policyName": "other"});
    let denies = json!({"validationActions": ["Deny"], "paramRef": param_ref});
    let mutating = mutating_spec(&applies("Object{}"));
    for (path, object, change, cells) in [
        (
            VALIDATING,
            policy("a", "pods", &validating),
            &ignore,
            [json!(1), json!("v1/ConfigMap")],
        ),
        (
            MUTATING,
            policy("a", "pods", &mutating),
            &ignore,
            [json!(1), json!("<unset>")],
        ),
        (
            VALIDATING_BINDINGS,
            binding("a", &denies),
            &rename,
            [json!("a"), json!("*/a")],
        ),
        (
            MUTATING_BINDINGS,
            binding("a", &json!({})),
            &rename,
            [json!("a"), json!("<unset>")],
        ),
    ] {
        let discovery = api.get(ROOT).await.body;
        let mut resources = discovery["resources"].as_array().unwrap().iter();
        let served =
            resources.find(|it| path == format!("{ROOT}/{}", it["name"].as_str().unwrap()));
        assert_eq!(served.unwrap()["categories"], json!(["api-extensions"]));

        let mut watch = api.watch(&format!("{path}?watch=1")).await;
        let created = api.create(path, object.clone()).await;
        let table = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
        let table = api.call(Method::GET, path, &table, Body::empty()).await;
        let row = table.body["rows"][0]["cells"].as_array().unwrap();
        assert_eq!(row[1..3], cells);

        let own = format!("{path}/a");
        assert_eq!(api.put(&own, object).await.code, 422, "no resourceVersion");
        let changed = with(&created, &json!({"spec": change}));
        let updated = api.put(&own, changed).await.body;
        assert_eq!(updated["metadata"]["generation"], 2, "{updated}");
        assert_eq!(api.delete(path).await.code, 200);
        for event in ["ADDED a", "MODIFIED a", "DELETED a"] {
            assert_eq!(watch.summary().await, event);
        }
    }
}

#[tokio::test]
async fn the_status_subresource_changes_only_the_status() {
    let api = Api::start().await;
    let mut sent = policy("a", "pods", &checks("true"));
    sent["status"] = json!({"observedGeneration": 7});
    let created = api.create(VALIDATING, sent).await;
    assert_eq!(created["status"], json!({}));
    assert_eq!(created["spec"]["failurePolicy"], "Fail");

    let status = json!({"conditions": [{
        "type": "Checked", "status": "True", "reason": "Test", "message": "",
        "lastTransitionTime": "2026-01-01T00:00:00Z",
    }]});
    let patch = json!({
        "metadata": {"labels": {"a": "b"}}, "spec": {"failurePolicy": "Ignore"}, "status": status,
    });
    let path = format!("{VALIDATING}/a/status");
    let patched = api.patch(&path, "merge-patch+json", patch).await.body;
    assert_eq!(patched["status"], status);
    assert_eq!(patched["spec"], created["spec"]);
    assert_eq!(patched["metadata"].get("labels"), None);
}

#[tokio::test]
async fn invalid_policies_are_refused() {
    let api = Api::start().await;
    let message = |source: &str| json!({"validations": [{"expression": "true", "messageExpression": source}]});
    let variables = |names: [&str; 2], source: &str| {
        let variables = names.map(|name| json!({"name": name, "expression": source}));
        with(&checks("true"), &json!({"variables": variables}))
    };
    let condition = json!({"matchConditions": [{"name": "a", "expression": "variables.a == 1"}]});
    for (spec, error) in [
        (checks("object.x"), "must evaluate to bool but got dyn"),
        (
            checks("1 +"),
            "compilation failed: ERROR: <input>:1:4: Syntax error",
        ),
        (checks("params.x == 1"), "undeclared reference to 'params'"),
        (checks("request.nope == 1"), "undefined field 'nope'"),
        (message("1"), "must evaluate to string but got int"),
        (
            message("authorizer.path('/').check('get').reason()"),
            "undeclared reference to 'authorizer'",
        ),
        (
            json!({"auditAnnotations": [{"key": "a", "valueExpression": "1"}]}),
            "must evaluate to one of [string null_type] but got int",
        ),
        (
            variables(["a", "b"], "variables.b"),
            "spec.variables[1].expression: Invalid value",
        ),
        (variables(["a", "a"], "1"), "variables[1].name: Duplicate"),
        (
            variables(["a", "if"], "1"),
            "must be a valid CEL identifier",
        ),
        (
            variables(["a", "a-b"], "1"),
            "must be a valid CEL identifier",
        ),
        (
            with(&variables(["a", "b"], "1"), &condition),
            "undeclared reference to 'variables'",
        ),
    ] {
        let answer = api.post(VALIDATING, policy("a", "pods", &spec)).await;
        assert_refused(&answer, 422, error);
    }

    let valid = mutating_spec(&applies("Object{}"));
    let deletes = json!({"resourceRules": [{
        "apiGroups": [""], "apiVersions": ["v1"], "operations": ["DELETE"], "resources": ["pods"],
    }]});
    let both = with(
        &applies("Object{}"),
        &json!({"jsonPatch": {"expression": "[]"}}),
    );
    for (spec, error) in [
        (
            mutating_spec(&applies("Object.spec{}")),
            "must evaluate to Object but got Object.spec",
        ),
        (
            mutating_spec(&patches("[1]")),
            "must evaluate to list(JSONPatch) but got list(int)",
        ),
        (
            mutating_spec(&both),
            "must not be specified when patchType is ApplyConfiguration",
        ),
        (
            mutating_spec(&json!({"patchType": "JSONPatch"})),
            "spec.mutations[0].jsonPatch: Required value",
        ),
        (
            json!({"mutations": [applies("Object{}")]}),
            "spec.reinvocationPolicy: Required value",
        ),
        (
            json!({"reinvocationPolicy": "Never"}),
            "mutations must contain at least one item",
        ),
        (
            with(&valid, &json!({"matchConstraints": deletes})),
            r#"spec.matchConstraints.resourceRules.operations: Unsupported value: "DELETE""#,
        ),
    ] {
        let answer = api.post(MUTATING, policy("a", "pods", &spec)).await;
        assert_refused(&answer, 422, error);
    }
    let deletes = binding("a", &json!({"matchResources": deletes}));
    let answer = api.post(MUTATING_BINDINGS, deletes).await;
    assert_refused(&answer, 422, r#"Unsupported value: "DELETE""#);
}

#[tokio::test]
async fn parameters_need_the_permission_to_read_them() {
    let api = Api::start().await;
    let rules = ["* admissionregistration.k8s.io *", "get core configmaps"];
    grant_everywhere(&api, "author", &rules).await;
    let jane = api.as_user("jane");
    let reading = |name: &str, kind: &str| {
        let param_kind = json!({"paramKind": {"apiVersion": "v1", "kind": kind}});
        policy(name, "pods", &with(&checks("true"), &param_kind))
    };
    jane.create(VALIDATING, reading("maps", "ConfigMap")).await;
    let answer = jane.post(VALIDATING, reading("secrets", "Secret")).await;
    let error = r#"spec.paramKind: Forbidden: user "jane" must have "get" permission on all objects of the referenced paramKind (kind=Secret, apiVersion=v1)"#;
    assert_refused(&answer, 422, error);
    api.create(VALIDATING, reading("secrets", "Secret")).await;
    let ignore = json!({"failurePolicy": "Ignore"});
    jane.change_spec(VALIDATING, "secrets", ignore).await;

    let bound = |name: &str, reference: Value| {
        let reference = with(&reference, &json!({"parameterNotFoundAction": "Deny"}));
        let spec = json!({"validationActions": ["Deny"], "paramRef": reference});
        binding(name, &spec)
    };
    let named = || json!({"name": "a"});
    for (object, error) in [
        (
            bound("secrets", named()),
            r#"does not have "get" permission on the object referenced by paramRef"#,
        ),
        (
            bound("maps", json!({"selector": {}})),
            r#"does not have "list" permission"#,
        ),
        (bound("later", named()), "unable to get policy later"),
    ] {
        assert_refused(&jane.post(VALIDATING_BINDINGS, object).await, 422, error);
    }
    let object = bound("maps", named());
    jane.create(VALIDATING_BINDINGS, object).await;
    let path = format!("{VALIDATING_BINDINGS}/maps");
    let patch = json!({"spec": {"policyName": "secrets"}});
    let answer = jane.patch(&path, "merge-patch+json", patch).await;
    assert_refused(&answer, 422, "spec.paramRef: Forbidden");
}

/// The next status that has the type check of this generation.
async fn type_check(watch: &mut Frames, generation: i64) -> Value {
    loop {
        let mut event = watch.next().await.unwrap();
        let status = &mut event["object"]["status"];
        if status["observedGeneration"] == generation {
            return status["typeChecking"].take();
        }
    }
}

#[tokio::test]
async fn expressions_are_type_checked_against_built_in_and_custom_kinds() {
    let api = Api::start().await;
    let (server, stop) = (api.server.clone(), CancellationToken::new());
    let _guard = stop.clone().drop_guard();
    let client = server.client(UserInfo::apiserver());
    tokio::spawn(async move { server.check_policy_types(client, stop).await });
    let naming = |group: &str, plural: &str| {
        json!({"matchConstraints": {"resourceRules": [{
            "apiGroups": [group], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": [plural],
        }]}})
    };
    let mut watch = api.watch(&format!("{VALIDATING}?watch=1")).await;
    let correct = checks(
        "object.spec.replicas > 1 && object.metadata.namespace != '' && \
         object.spec.template.spec.containers.all(c, has(c.resources.limits) && c.image != '')",
    );
    let spec = with(&naming("apps", "deployments"), &correct);
    api.create(VALIDATING, policy("a", "", &spec)).await;
    assert_eq!(type_check(&mut watch, 1).await, json!({}));

    let confused = json!({"validations": [{
        "expression": "object.spec.replicas > '1'",
        "messageExpression": "'got ' + object.spec.replicas",
    }]});
    api.change_spec(VALIDATING, "a", confused).await;
    let warnings = &type_check(&mut watch, 2).await["expressionWarnings"];
    let expected = json!({
        "fieldRef": "spec.validations[0].expression",
        "warning": "apps/v1, Kind=Deployment: ERROR: <input>:1:22: found no matching overload for '_>_' applied to '(int, string)'\n \
            | object.spec.replicas > '1'\n | .....................^\n",
    });
    assert_eq!(warnings[0], expected);
    assert_eq!(
        warnings[1]["fieldRef"],
        "spec.validations[0].messageExpression"
    );
    let warning = warnings[1]["warning"].as_str().unwrap();
    assert!(warning.contains("'_+_' applied to '(string, int)'"));

    // The kind appears after the policy.
    let misspelt = checks("object.spec.size < 10 && object.spec.colour == 'red'");
    let spec = with(&naming("example.com", "widgets"), &misspelt);
    api.change_spec(VALIDATING, "a", spec).await;
    assert_eq!(type_check(&mut watch, 3).await, json!({}));
    api.server.registry().register(widgets());
    let checked = type_check(&mut watch, 3).await;
    let warning = checked["expressionWarnings"][0]["warning"].to_string();
    assert!(warning.contains("undefined field 'colour'"), "{warning}");
}

//! Webhooks that deny, lie, hang or are gone.

use super::*;

fn misbehave(path: &str, _: &Value) -> Value {
    match path {
        "deny" => {
            let status = json!({"code": 403, "reason": "Forbidden", "message": "no"});
            json!({"allowed": false, "status": status, "warnings": ["a", "b\nc", "a"]})
        }
        "deny-ok" => json!({"allowed": null, "status": {"code": 200, "reason": "why"}}),
        "uid" => json!({"uid": "other"}),
        "types" => json!({"allowed": "true"}),
        "untyped" => json!({"patch": "W10="}),
        "not-a-patch" => patch(&json!({"a": 1})),
        "missing" => add("/spec/a/b", 1),
        "wrong-type" => add("/data/a", 1),
        "kind" => add("/kind", "Secret"),
        "namespace" => add("/metadata/namespace", "kube-system"),
        "invalid" => add("/metadata/name", "No"),
        _ => add("/data/b", "2"),
    }
}

#[tokio::test]
async fn only_a_failed_call_can_be_ignored() {
    if !pintle_needs::own_process() {
        return;
    }
    let (api, hooks) = (Api::start().await, Hooks::start(misbehave).await);
    // The code with `Fail`, the code with `Ignore`, and a part of the message.
    for (path, codes, fault) in [
        (
            "deny",
            [403, 403],
            "admission webhook \"deny.example.org\" denied the request: no",
        ),
        ("deny-ok", [400, 400], "denied the request: why"),
        (
            "uid",
            [500, 201],
            "\"uid.example.org\": received invalid webhook response: expected response.uid=",
        ),
        ("types", [500, 201], "received invalid webhook response"),
        (
            "untyped",
            [500, 201],
            "response.patch but not response.patchType",
        ),
        ("not-a-patch", [500, 201], "undecodable patch"),
        (
            "missing",
            [500, 500],
            "patch of admission webhook \"missing.example.org\": operation '/0' failed at path '/spec/a/b'",
        ),
        ("wrong-type", [500, 500], "cannot unmarshal number"),
        ("kind", [500, 500], "cannot be handled as a ConfigMap"),
        ("namespace", [400, 400], "does not match the namespace"),
        ("invalid", [422, 422], "metadata.name"),
    ] {
        for (policy, code) in ["Fail", "Ignore"].into_iter().zip(codes) {
            let more = json!({"failurePolicy": policy});
            configure(&api, MUTATING, "a", &[hooks.webhook(path, &["*"], &more)]).await;
            let answer = api
                .post(&format!("{CONFIG_MAPS}?dryRun=All"), config_map("c"))
                .await;
            assert_eq!(answer.code, code, "{path} {policy}: {}", answer.body);
            assert!(
                code == 201 || message(&answer).contains(fault),
                "{}",
                answer.body
            );
            if path == "deny" {
                let warnings: Vec<_> = answer.headers.get_all("warning").iter().collect();
                assert_eq!(warnings, ["299 - \"a\""]);
            }
            let counted = match (path, policy) {
                ("uid", "Ignore") => Some(("fail_open_count", "}")),
                ("deny", _) => Some((
                    "rejection_count",
                    r#",operation="CREATE",error_type="no_error",rejection_code="403"}"#,
                )),
                _ => None,
            };
            if let Some((name, more)) = counted {
                let name = format!("apiserver_admission_webhook_{name}");
                let labels = format!(r#"{{name="{path}.example.org",type="admit"{more}"#);
                assert_eq!(api.metric(&name, &labels).await, Some(1.0), "{name}");
            }
            assert_eq!(api.delete(&format!("{MUTATING}/a")).await.code, 200);
        }
    }
}

#[tokio::test]
async fn v1beta1_responses_are_checked_less() {
    let api = Api::start().await;
    let bare = async |Json(review): Json<Value>| {
        let mut response = add("/data/version", review["apiVersion"].clone());
        response["patchType"].take();
        response["allowed"] = true.into();
        Json(json!({"response": response}))
    };
    let mock = Mock::start(axum::Router::new().fallback(bare)).await;
    let more = json!({"admissionReviewVersions": ["v2", "v1beta1", "v1"]});
    configure(&api, MUTATING, "a", &[webhook(&mock, "a", &["*"], &more)]).await;
    let created = api.create(CONFIG_MAPS, config_map("c")).await;
    assert_eq!(created["data"]["version"], "admission.k8s.io/v1beta1");
}

#[tokio::test]
async fn a_patch_is_refused_where_nothing_can_change() {
    let (api, hooks) = (Api::start().await, Hooks::start(misbehave).await);
    api.create(CONFIG_MAPS, config_map("c")).await;
    let webhooks = [hooks.webhook("patch", &["*"], &Value::Null)];
    for (collection, fault) in [
        (
            VALIDATING,
            "validating webhook may not return response.patch",
        ),
        (MUTATING, "which is not supported for this operation"),
    ] {
        configure(&api, collection, "a", &webhooks).await;
        let answer = api.delete(&format!("{CONFIG_MAPS}/c")).await;
        assert!(message(&answer).ends_with(fault), "{}", answer.body);
    }
}

#[tokio::test]
async fn a_hanging_webhook_times_out_and_holds_no_quota_lock() {
    if !pintle_needs::own_process() {
        return;
    }
    let (api, hooks) = (Api::start().await, Hooks::start(|_, _| Value::Null).await);
    let quota =
        json!({"metadata": {"name": "q"}, "spec": {"hard": {"configmaps": "9", "secrets": "9"}}});
    api.create("/api/v1/namespaces/default/resourcequotas", quota)
        .await;
    let webhooks = [
        hooks.webhook("hang", &["configmaps"], &json!({"timeoutSeconds": 30})),
        hooks.webhook("seen", &["configmaps"], &Value::Null),
    ];
    configure(&api, VALIDATING, "a", &webhooks).await;
    let other = async {
        pintle_wait::until(|| !hooks.take().is_empty()).await;
        let secret = json!({"metadata": {"name": "s"}});
        api.create("/api/v1/namespaces/default/secrets", secret)
            .await
    };
    tokio::select! {
        biased;
        answer = Box::pin(api.post(CONFIG_MAPS, config_map("c"))) => panic!("{answer:?}"),
        _ = Box::pin(other) => {}
    }

    let short = json!({"webhooks": [{"name": "hang.example.org", "timeoutSeconds": 1}]});
    api.patch(
        &format!("{VALIDATING}/a"),
        "strategic-merge-patch+json",
        short,
    )
    .await;
    assert_eq!(
        message(&api.post(CONFIG_MAPS, config_map("c")).await),
        format!(
            "Internal error occurred: failed calling webhook \"hang.example.org\": failed to call webhook: \
             Post \"{}\": context deadline exceeded",
            hooks.mock.url("/hang?timeout=1s")
        )
    );
    let seconds = async |name| api.metric(name, "\"configmaps\"").await.unwrap();
    let total = seconds("apiserver_request_duration_seconds_sum").await;
    assert!(total - seconds("apiserver_request_sli_duration_seconds_sum").await > 0.99);
}

#[tokio::test]
async fn a_server_starts_while_a_webhook_for_everything_is_gone() {
    let (api, hooks) = (Api::start().await, Hooks::start(misbehave).await);
    // A start recreates the Service.
    assert_eq!(
        api.delete(&format!("{SERVICES}/kubernetes")).await.code,
        200
    );
    let gone = json!({"clientConfig": {"service": {"namespace": "default", "name": "gone"}}});
    for collection in [MUTATING, VALIDATING] {
        configure(
            &api,
            collection,
            "a",
            &[hooks.webhook("gone", &["*/*"], &gone)],
        )
        .await;
    }
    let second = Api {
        server: Api::serve(&api.store).await,
        ..api.as_user("admin")
    };
    assert_eq!(
        second.get(&format!("{SERVICES}/kubernetes")).await.code,
        200
    );
    let answer = second.post(CONFIG_MAPS, config_map("c")).await;
    assert!(
        message(&answer).ends_with("service \"gone\" not found"),
        "{}",
        answer.body
    );
    for collection in [MUTATING, VALIDATING] {
        assert_eq!(second.delete(collection).await.code, 200);
    }
    second.create(CONFIG_MAPS, config_map("c")).await;
}

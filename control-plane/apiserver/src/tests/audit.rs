//! The audit log: which events a request leaves, and what they hold.

use std::path::PathBuf;

use k8s_openapi::api::core::v1::ConfigMap;
use pintle_api::audit::{AuditConfig, LogFile, PeerAddress, Policy};
use pintle_client::{DeleteParams, Patch};

use super::*;

pub(super) struct Audited {
    pub(super) api: Api,
    path: PathBuf,
}

impl Audited {
    /// A second server on the store of a first, whose bootstrap is therefore not in the log.
    pub(super) async fn start(policy: &str) -> Self {
        let mut api = Api::start().await;
        let path = api.directory.as_ref().unwrap().path().join("audit.log");
        let text = format!("{{apiVersion: audit.k8s.io/v1, kind: Policy, {policy}}}");
        let file = LogFile {
            path: path.clone(),
            max_size: 1 << 20,
            max_backups: 0,
            max_age: None,
        };
        let audit = AuditConfig {
            policy: Policy::parse(&text).unwrap(),
            file: Some(file),
        };
        let config = ApiConfig {
            audit: Some(audit),
            ..api.server.config().clone()
        };
        api.server = ApiServer::build(config).await.unwrap();
        Self { api, path }
    }

    pub(super) async fn events(&self) -> Vec<Value> {
        self.api.server.flush_audit_log().await;
        let text = std::fs::read_to_string(&self.path).unwrap();
        let events = text.lines().map(|line| serde_json::from_str(line).unwrap());
        events.collect()
    }
}

/// The values at these JSON pointers, one line per event.
fn summary(events: &[Value], pointers: &[&str]) -> Vec<String> {
    let line = |event: &Value| {
        let text = |pointer: &&str| match event.pointer(pointer) {
            Some(Value::String(text)) => text.clone(),
            Some(value) => value.to_string(),
            None => "-".to_owned(),
        };
        pointers.iter().map(text).collect::<Vec<_>>().join(" ")
    };
    events.iter().map(line).collect()
}

#[tokio::test]
async fn an_event_has_the_format_of_kubernetes() {
    let audited = Audited::start("rules: [{level: Metadata}]").await;
    let request = Request::get(format!("{CONFIG_MAPS}?fieldSelector=metadata.name%3Da"))
        .header("x-user", "admin")
        .header("user-agent", "kubectl")
        .header("impersonate-user", "jane")
        .header("impersonate-group", GROUP_MASTERS)
        .header("x-forwarded-for", "192.0.2.7, bogus, 192.0.2.8")
        .extension(PeerAddress("::ffff:192.0.2.9".parse().unwrap()));
    let router = audited.api.server.router();
    let response = router.oneshot(request.body(Body::empty()).unwrap()).await;
    let response = response.unwrap();
    let mut events = audited.events().await;
    assert_eq!(events.len(), 2);
    assert_eq!(events[0]["stage"], "RequestReceived");
    assert_eq!(events[0]["auditID"], events[1]["auditID"]);
    let event = events[1].as_object_mut().unwrap();
    for field in ["requestReceivedTimestamp", "stageTimestamp"] {
        let time = event.remove(field).unwrap();
        assert_eq!(
            time.as_str().unwrap().len(),
            "2026-01-01T00:00:00.000000Z".len()
        );
    }
    let groups = [GROUP_MASTERS, GROUP_AUTHENTICATED];
    assert_eq!(
        events[1],
        json!({
            "kind": "Event", "apiVersion": "audit.k8s.io/v1", "level": "Metadata",
            "auditID": response.headers()["audit-id"].to_str().unwrap(),
            "stage": "ResponseComplete",
            "requestURI": "/api/v1/namespaces/default/configmaps?fieldSelector=metadata.name%3Da",
            "verb": "list",
            "user": {"username": "admin", "groups": groups},
            "impersonatedUser": {"username": "jane", "groups": groups},
            "sourceIPs": ["192.0.2.7", "192.0.2.8", "192.0.2.9"],
            "userAgent": "kubectl",
            "objectRef": {"resource": "configmaps", "namespace": "default", "name": "a", "apiVersion": "v1"},
            "responseStatus": {"metadata": {}, "code": 200},
            "annotations": {"authorization.k8s.io/decision": "allow", "authorization.k8s.io/reason": ""},
        })
    );
}

#[tokio::test]
async fn the_level_decides_which_bodies_are_logged() {
    let audited = Audited::start(
        "omitStages: [RequestReceived], omitManagedFields: true, rules: [
            {level: Metadata, resources: [{resources: [secrets]}]},
            {level: Request, verbs: [patch]},
            {level: RequestResponse, resources: [{resources: [configmaps]}]}]",
    )
    .await;
    let (api, one) = (&audited.api, format!("{CONFIG_MAPS}/a"));
    let secret = json!({"metadata": {"name": "s"}, "stringData": {"a": "hidden"}});
    api.create("/api/v1/namespaces/default/secrets", secret)
        .await;
    api.create(CONFIG_MAPS, config_map("a")).await;
    let apply = [("content-type", "application/apply-patch+yaml")];
    let yaml = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\ndata: {a: '2'}\n";
    let path = format!("{one}?fieldManager=m&force=true");
    api.call(Method::PATCH, &path, &apply, yaml).await;
    api.get(CONFIG_MAPS).await;
    assert!(api.get(PODS).await.headers.contains_key("audit-id"));
    let options = r#"{"propagationPolicy": "Background"}"#;
    api.call(Method::DELETE, &one, &[], options).await;
    api.get(&one).await;
    let generated = json!({"metadata": {"generateName": "g-"}});
    let generated = api.create(CONFIG_MAPS, generated).await;

    let events = audited.events().await;
    let fields = [
        "/verb",
        "/objectRef/name",
        "/responseStatus/code",
        "/requestObject/data/a",
        "/responseObject/kind",
    ];
    assert_eq!(
        summary(&events[..6], &fields),
        [
            "create s 201 - -",
            "create a 201 1 ConfigMap",
            "patch a 200 2 -",
            "list - 200 - ConfigMapList",
            "delete a 200 - Status",
            "get a 404 - Status",
        ]
    );
    assert_eq!(events[3]["responseObject"]["items"][0]["data"]["a"], "2");
    assert_eq!(
        events[4]["requestObject"]["propagationPolicy"],
        "Background"
    );
    assert_eq!(events[5]["responseStatus"]["reason"], "NotFound");
    assert_eq!(
        events[6]["objectRef"]["name"],
        generated["metadata"]["name"]
    );
    let text = Value::from(events).to_string();
    assert!(!text.contains("managedFields") && !text.contains("hidden"));
}

#[tokio::test]
async fn refusals_are_logged_with_their_reasons() {
    if !pintle_needs::own_process() {
        return;
    }
    let audited = Audited::start("omitStages: [RequestReceived], rules: [{level: Metadata}]").await;
    let (nobody, jane) = (audited.api.as_user(""), audited.api.as_user("jane"));
    nobody.get(PODS).await;
    nobody.get("/readyz").await;
    jane.get(PODS).await;
    let headers = [("impersonate-user", "admin"), ("audit-id", "mine")];
    let answer = jane.call(Method::GET, PODS, &headers, "").await;
    assert_eq!(answer.headers["audit-id"], "mine");
    jane.get("/api").await;

    let events = audited.events().await;
    let fields = [
        "/stage",
        "/user/username",
        "/impersonatedUser",
        "/responseStatus/code",
        "/annotations/authorization.k8s.io~1decision",
    ];
    assert_eq!(
        summary(&events, &fields),
        [
            "ResponseStarted - - 401 -",
            "ResponseComplete system:anonymous - 200 -",
            "ResponseComplete jane - 403 forbid",
            "ResponseComplete jane - 403 forbid",
            "ResponseComplete jane - 200 allow",
        ]
    );
    assert_eq!(events[3]["auditID"], "mine");
    let reason = events[4]["annotations"]["authorization.k8s.io/reason"].to_string();
    assert!(reason.contains("system:discovery"), "{reason}");
    let metrics = audited.api.get("/metrics").await.body.to_string();
    assert!(
        metrics.contains("apiserver_audit_event_total 5"),
        "{metrics}"
    );
    assert!(metrics.contains(r#"apiserver_audit_error_total{plugin=\"log\"} 0"#));
}

#[tokio::test]
async fn the_metadata_level_has_no_data_of_a_refused_secret() {
    let audited = Audited::start("omitStages: [RequestReceived], rules: [{level: Metadata}]").await;
    let (api, secrets) = (&audited.api, "/api/v1/namespaces/default/secrets");
    let secret = json!({"metadata": {"name": "s"}, "data": {"password": "aHVudGVyMg=="}});
    api.create(secrets, secret).await;
    let patch = json!({"data": {"other": "not base64"}});
    api.patch(&format!("{secrets}/s"), "merge-patch+json", patch)
        .await;

    let events = audited.events().await;
    let expected = json!({"metadata": {}, "status": "Failure", "reason": "Invalid", "code": 422});
    assert_eq!(events[1]["responseStatus"], expected);
}

#[tokio::test]
async fn a_request_completes_when_its_client_leaves_or_the_server_stops() {
    let audited = Audited::start("rules: [{level: Metadata}]").await;
    let api = &audited.api;
    let closed = api.watch(&format!("{PODS}?watch=1")).await;
    let open = api.watch(&format!("{SERVICES}?watch=1")).await;
    drop(closed);
    let endless = futures_util::stream::pending::<Result<Vec<u8>, Status>>();
    let upload = api.send(Method::POST, CONFIG_MAPS, &[], Body::from_stream(endless));
    assert!(futures_util::FutureExt::now_or_never(upload).is_none());

    let fields = ["/objectRef/resource", "/stage", "/responseStatus/message"];
    assert_eq!(
        summary(&audited.events().await, &fields),
        [
            "pods RequestReceived -",
            "pods ResponseStarted -",
            "services RequestReceived -",
            "services ResponseStarted -",
            "pods ResponseComplete -",
            "configmaps RequestReceived -",
            "configmaps ResponseComplete Connection closed early",
            "services ResponseComplete -",
        ]
    );
    drop(open);
    assert_eq!(audited.events().await.len(), 8);
}

#[tokio::test]
async fn writes_of_in_process_clients_are_logged() {
    let policy = "omitStages: [RequestReceived], rules: [{level: RequestResponse}]";
    let audited = Audited::start(policy).await;
    let client = audited.api.server.client(UserInfo::apiserver());
    let mut object = config_map("a");
    object["metadata"]["namespace"] = "default".into();
    let object: ConfigMap = serde_json::from_value(object).unwrap();
    client.create(&object).await.unwrap();
    let (namespace, patch) = (Some("default"), Patch::Merge(json!({"data": {"a": "2"}})));
    client.get::<ConfigMap>(namespace, "a").await.unwrap();
    client
        .patch::<ConfigMap>(namespace, "a", &patch, None)
        .await
        .unwrap();
    let node = client.impersonate(UserInfo::node("n"));
    let params = DeleteParams::default();
    node.delete::<ConfigMap>(namespace, "a", &params)
        .await
        .unwrap_err();

    let events = audited.events().await;
    let fields = [
        "/user/username",
        "/verb",
        "/responseStatus/code",
        "/requestObject/data/a",
        "/responseObject/data/a",
    ];
    assert_eq!(
        summary(&events, &fields),
        [
            "system:apiserver create 201 1 1",
            "system:apiserver patch 200 2 2",
            "system:node:n delete 403 - -",
        ]
    );
    assert_eq!(events[1]["requestURI"], format!("{CONFIG_MAPS}/a"));
    assert_eq!(events[1]["userAgent"], "pintle/in-process");
}

#[tokio::test]
async fn pod_security_annotates_the_event() {
    let audited = Audited::start("rules: [{level: Metadata, verbs: [create]}]").await;
    let labels =
        json!({"metadata": {"labels": {"pod-security.kubernetes.io/audit": "restricted"}}});
    let namespace = "/api/v1/namespaces/default";
    audited
        .api
        .patch(namespace, "merge-patch+json", labels)
        .await;
    audited.api.create(PODS, pod("p")).await;
    let events = audited.events().await;
    let annotations = &events[1]["annotations"];
    let of = |key: &str| annotations[format!("pod-security.kubernetes.io/{key}")].as_str();
    assert_eq!(of("enforce-policy"), Some("privileged:latest"));
    let violations = of("audit-violations").unwrap();
    assert!(violations.starts_with(r#"would violate PodSecurity "restricted:latest": "#));
}

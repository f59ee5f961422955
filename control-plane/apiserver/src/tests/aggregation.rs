//! APIServices, the proxy and the merged documents, against a mock extension server.

use ::http::{Response, StatusCode};
use axum::response::IntoResponse as _;
use futures_util::{StreamExt as _, stream};
use hyper_util::rt::TokioIo;
use pintle_api::outbound::{Client, Tls};
use pintle_client::{DeleteParams, ListParams, ObjectEventKind};
use pintle_kube_types::GroupVersionResource;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::https::{Mock, SLICES};
use super::*;

const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const WARDLE: &str = "/apis/apiregistration.k8s.io/v1/apiservices/v1.wardle.example";
const FLUNDERS: &str = "/apis/wardle.example/v1/namespaces/default/flunders";
const TRUST: &str = "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";
const AGGREGATED: (&str, &str) = (
    "accept",
    "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList",
);

fn flunder(name: &str) -> Value {
    json!({"metadata": {"name": name, "namespace": "default", "resourceVersion": "7"}})
}

/// Serves discovery, OpenAPI and a list; echoes other requests.
async fn extension(mut request: Request<Body>) -> Response<Body> {
    let query = request.uri().query().unwrap_or_default().to_owned();
    let document = match request.uri().path() {
        "/apis/wardle.example/v1" => json!({"resources": [
            {"name": "flunders/status", "kind": "Flunder", "namespaced": true, "verbs": ["get"]},
            {
                "name": "flunders", "kind": "Flunder", "namespaced": true, "shortNames": ["fl"],
                "verbs": ["delete", "get", "list", "watch"],
            },
        ]}),
        "/openapi/v3" => json!({"paths": {"apis/wardle.example/v1": {
            "serverRelativeURL": "/openapi/v3/apis/wardle.example/v1?hash=AB12",
        }}}),
        "/openapi/v2" => json!({
            "paths": {"/apis/wardle.example/v1/flunders": {"get": {
                "responses": {"200": {"schema": {"$ref": "#/definitions/Flunder"}}},
            }}},
            "definitions": {
                "Flunder": {"properties": {"pod": {"$ref": "#/definitions/io.k8s.api.core.v1.Pod"}}},
                "io.k8s.api.core.v1.Pod": {"type": "string"},
            },
        }),
        _ if query.starts_with("watch=true") => {
            let event = format!("{}\n", json!({"type": "DELETED", "object": flunder("a")}));
            let (one, two) = event.split_at(9);
            let chunks = [one, two].map(|it| Ok::<_, std::io::Error>(it.to_owned()));
            return Body::from_stream(stream::iter(chunks).chain(stream::pending()))
                .into_response();
        }
        FLUNDERS if request.method() == Method::GET => {
            json!({"kind": "FlunderList", "metadata": {"resourceVersion": "9"}, "items": [flunder("a")]})
        }
        path if path.ends_with("/moved") => {
            return axum::response::Redirect::to("/").into_response();
        }
        path if path.ends_with("/bare") => return StatusCode::NOT_FOUND.into_response(),
        path if path.ends_with("/hang") => std::future::pending().await,
        path if path.ends_with("/exec") => {
            let upgrade = hyper::upgrade::on(&mut request);
            tokio::spawn(async move {
                let mut stream = TokioIo::new(upgrade.await.unwrap());
                stream.write_all(b"upgraded").await.unwrap();
                stream.shutdown().await.unwrap();
            });
            let headers = [("connection", "upgrade"), ("upgrade", "raw")];
            return (StatusCode::SWITCHING_PROTOCOLS, headers).into_response();
        }
        _ => {
            let (head, body) = request.into_parts();
            let headers = head.headers.iter();
            let mut headers: Vec<String> = headers
                .map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()))
                .filter(|line| {
                    ["x-remote", "auth", "imper"]
                        .iter()
                        .any(|it| line.starts_with(it))
                })
                .collect();
            headers.sort();
            let body = String::from_utf8(body.collect().await.unwrap().to_bytes().into()).unwrap();
            json!({"request": format!("{} {}", head.method, head.uri), "headers": headers, "body": body})
        }
    };
    document.to_string().into_response()
}

fn api_service(ca_bundle: &str) -> Value {
    json!({
        "metadata": {"name": "v1.wardle.example"},
        "spec": {
            "group": "wardle.example", "version": "v1", "groupPriorityMinimum": 17_900, "versionPriority": 10,
            "service": {"namespace": "default", "name": "wardle"}, "caBundle": ca_bundle,
        },
    })
}

impl Api {
    /// Runs the leader's part of the aggregator until the handle is dropped.
    pub(super) fn lead_aggregation(&self) -> AbortOnDropHandle<()> {
        let server = self.server.clone();
        AbortOnDropHandle::new(tokio::spawn(async move {
            let client = server.client(UserInfo::apiserver());
            let stop = CancellationToken::new();
            server.register_api_services(&client, stop).await;
        }))
    }

    /// Repeats a GET until the value at `pointer` is `expected`, and returns the body.
    pub(super) async fn until_at(&self, path: &str, pointer: &str, expected: Value) -> Value {
        self.poll_until(path, |body| body.pointer(pointer) == Some(&expected))
            .await
    }

    async fn until_reason(&self, reason: &str) -> Value {
        let found = self.until_at(WARDLE, "/status/conditions/0/reason", reason.into());
        found.await["status"]["conditions"][0].take()
    }

    /// The first version of a group in aggregated discovery.
    async fn discovered(&self, group: &str) -> Option<Value> {
        let list = self
            .call(Method::GET, "/apis", &[AGGREGATED], "")
            .await
            .body;
        let mut groups = list["items"].as_array().unwrap().iter();
        let group = groups.find(|it| it["metadata"]["name"] == group)?;
        Some(group["versions"][0].clone())
    }
}

/// An available extension server, which trusts the CA that the ConfigMap names.
async fn wardle() -> (Api, Mock, AbortOnDropHandle<()>) {
    let api = Api::start().await;
    let leader = api.lead_aggregation();
    let trust = api.until_at(TRUST, "/kind", "ConfigMap".into()).await;
    let ca = trust["data"]["requestheader-client-ca-file"].as_str();
    let ca = CertificateDer::from_pem_slice(ca.unwrap().as_bytes()).unwrap();
    let mock = Mock::with_client_ca(axum::Router::new().fallback(extension), Some(ca)).await;
    mock.expose(&api, "wardle").await;
    api.create(API_SERVICES, api_service(&mock.ca_bundle()))
        .await;
    api.until_reason("Passed").await;
    (api, mock, leader)
}

#[tokio::test]
async fn the_leader_keeps_the_local_services_and_the_config_map() {
    let api = Api::start().await;
    let _leader = api.lead_aggregation();
    let apps = format!("{API_SERVICES}/v1.apps");
    let priority = "/spec/groupPriorityMinimum";
    let found = api.until_at(&apps, priority, 17_800.into()).await;
    assert_eq!(found["status"]["conditions"][0]["reason"], "Local");
    let core = format!("{API_SERVICES}/v1.");
    api.until_at(&core, priority, 18_000.into()).await;
    let lower = json!({"spec": {"groupPriorityMinimum": 1}});
    assert_eq!(api.patch(&apps, "merge-patch+json", lower).await.code, 200);
    api.until_at(&apps, priority, 17_800.into()).await;
    assert_eq!(api.delete(&apps).await.code, 200);
    api.until_at(&apps, priority, 17_800.into()).await;

    let mut custom = crate::kinds::core::config_map::resource();
    custom.group = "custom.example".into();
    let gvr = custom.gvr();
    api.server.registry().register(custom);
    let path = format!("{API_SERVICES}/v1.custom.example");
    api.until_at(&path, priority, 1000.into()).await;
    api.server.registry().unregister(&gvr);
    api.until_at(&path, "/code", 404.into()).await;

    let (ca, expected) = ("/data/client-ca-file", json!("the cluster CA"));
    api.until_at(TRUST, ca, expected.clone()).await;
    let other = json!({"data": {"client-ca-file": "another"}});
    assert_eq!(api.patch(TRUST, "merge-patch+json", other).await.code, 200);
    api.until_at(TRUST, ca, expected.clone()).await;
    assert_eq!(api.delete(TRUST).await.code, 200);
    api.until_at(TRUST, ca, expected).await;
}

#[tokio::test]
async fn a_built_in_group_cannot_be_taken_over() {
    let api = Api::start().await;
    for (version, group) in [("v1", ""), ("v2", "apps"), ("v1", "apiregistration.k8s.io")] {
        let mut service = api_service("");
        service["metadata"]["name"] = format!("{version}.{group}").into();
        service["spec"]["group"] = group.into();
        service["spec"]["version"] = version.into();
        let refused = api.post(API_SERVICES, service).await;
        let cause = &refused.body["details"]["causes"][0];
        assert_eq!(cause["field"], "spec.service", "{}", refused.body);
    }
}

#[tokio::test]
async fn the_proxy_authorizes_and_passes_only_the_real_identity() {
    let (api, _mock, _leader) = wardle().await;
    let path = format!("{FLUNDERS}/a/status/more?dryRun=All");
    let headers = [
        ("authorization", "Bearer secret"),
        ("x-remote-user", "forged"),
        ("x-remote-extra-scopes", "forged"),
        ("connection", "x-remote-group"),
        ("impersonate-user", "jane"),
        ("impersonate-uid", "42"),
        ("impersonate-group", "system:masters"),
        ("impersonate-extra-acme.io%2fscopes", "x"),
    ];
    let seen = api.call(Method::PUT, &path, &headers, "text").await.body;
    let expected = [
        "x-remote-extra-acme.io%2fscopes: x",
        "x-remote-group: system:authenticated",
        "x-remote-group: system:masters",
        "x-remote-uid: 42",
        "x-remote-user: jane",
    ];
    assert_eq!(
        seen,
        json!({"request": format!("PUT {path}"), "headers": expected, "body": "text"})
    );

    assert_eq!(api.as_user("").get(FLUNDERS).await.code, 401);
    let jane = api.as_user("jane");
    assert_eq!(jane.get("/apis/wardle.example/v1").await.code, 200);
    assert_eq!(
        jane.get(&path).await.body["message"],
        "flunders.wardle.example \"a\" is forbidden: User \"jane\" cannot get resource \"flunders/status\" in API \
         group \"wardle.example\" in the namespace \"default\""
    );
    let moved = api.get(&format!("{FLUNDERS}/moved")).await;
    assert_eq!((moved.code, moved.headers.get("location")), (502, None));
}

#[tokio::test]
async fn watches_and_upgrades_stream_and_a_hanging_request_blocks_nothing() {
    let (api, _mock, _leader) = wardle().await;
    let mut watch = api.watch(&format!("{FLUNDERS}?watch=true")).await;
    assert_eq!(watch.summary().await, "DELETED a");

    let front = Mock::start(api.server.router()).await;
    let tls = Tls {
        ca_bundle: front.ca.clone().into(),
        ..Tls::default()
    };
    let request = Request::post(format!("{FLUNDERS}/a/exec")).header("x-user", "admin");
    let request = request
        .header("connection", "upgrade")
        .header("upgrade", "raw");
    let client = Client::for_url(&front.url("/"), tls);
    let response = client.send(request.body(Body::empty()).unwrap()).await;
    let mut stream = TokioIo::new(hyper::upgrade::on(response.unwrap()).await.unwrap());
    let mut text = [0; 8];
    stream.read_exact(&mut text).await.unwrap();
    assert_eq!(&text, b"upgraded");

    let hanging = format!("{FLUNDERS}/hang");
    tokio::select! {
        biased;
        answer = api.get(&hanging) => panic!("{answer:?}"),
        () = async {
            assert_eq!(api.get(FLUNDERS).await.code, 200);
            assert_eq!(api.delete(WARDLE).await.code, 200);
        } => {}
    }
    assert_eq!(watch.next().await, None);
    assert_eq!(api.get(FLUNDERS).await.code, 404);
    assert_eq!(api.discovered("wardle.example").await, None);
}

#[tokio::test]
async fn discovery_and_openapi_are_merged() {
    let (api, _mock, _leader) = wardle().await;
    let groups = api.get("/apis").await.body;
    let names = [0, 1, 2].map(|index| groups["groups"][index]["name"].as_str().unwrap());
    assert_eq!(names, ["apiregistration.k8s.io", "wardle.example", "apps"]);
    let group = api.get("/apis/wardle.example").await.body;
    assert_eq!(
        group["preferredVersion"]["groupVersion"],
        "wardle.example/v1"
    );
    assert_eq!(api.get("/apis/apps").await.body["kind"], "APIGroup");
    assert_eq!(api.get("/apis/none.example").await.code, 404);
    let kind = json!({"group": "wardle.example", "version": "v1", "kind": "Flunder"});
    assert_eq!(
        api.discovered("wardle.example").await.unwrap(),
        json!({"version": "v1", "freshness": "Current", "resources": [{
            "resource": "flunders", "responseKind": kind, "scope": "Namespaced", "singularResource": "",
            "verbs": ["delete", "get", "list", "watch"], "shortNames": ["fl"],
            "subresources": [{"subresource": "status", "responseKind": kind, "verbs": ["get"]}],
        }]})
    );
    let first = api.call(Method::GET, "/apis", &[AGGREGATED], "").await;
    let cached = [
        AGGREGATED,
        ("if-none-match", first.headers["etag"].to_str().unwrap()),
    ];
    assert_eq!(api.call(Method::GET, "/apis", &cached, "").await.code, 304);

    let url = "/openapi/v3/apis/wardle.example/v1?hash=AB12";
    let pointer = "/paths/apis~1wardle.example~1v1/serverRelativeURL";
    api.until_at("/openapi/v3", pointer, url.into()).await;
    let seen = api.get(url).await.body;
    assert_eq!(seen["request"], "GET /openapi/v3/apis/wardle.example/v1");
    let v2 = api.get("/openapi/v2").await.body;
    assert!(v2["paths"]["/apis/wardle.example/v1/flunders"].is_object());
    assert!(v2["definitions"]["Flunder"].is_object());
    assert_eq!(
        v2["definitions"]["io.k8s.api.core.v1.Pod"]["type"],
        "object"
    );
}

#[tokio::test]
async fn flow_schemas_match_a_request_as_its_backend_reads_it() {
    let (api, _mock, _leader) = wardle().await;
    let schemas = "/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas";
    let rule = json!({"verbs": ["get"], "apiGroups": ["*"], "resources": ["flunders/x"], "namespaces": ["*"]});
    let rule =
        json!({"subjects": [{"kind": "User", "user": {"name": "jane"}}], "resourceRules": [rule]});
    let spec = json!({"priorityLevelConfiguration": {"name": "system"}, "rules": [rule]});
    let schema = json!({"metadata": {"name": "s"}, "spec": spec});
    let uid = api.create(schemas, schema).await["metadata"]["uid"].take();
    let (schema, reason) = (format!("{schemas}/s"), "/status/conditions/0/reason");
    api.until_at(&schema, reason, "Found".into()).await;
    let path = format!("{FLUNDERS}/a/x/more");
    let headers = api.as_user("jane").get(&path).await.headers;
    assert_eq!(
        uid,
        headers["x-kubernetes-pf-flowschema-uid"].to_str().unwrap()
    );
}

#[tokio::test]
async fn the_condition_names_what_is_missing() {
    if !pintle_needs::own_process() {
        return;
    }
    let (api, mock, _leader) = wardle().await;
    let client = api.server.client(UserInfo::apiserver());
    drop(mock);
    let failed = api.get(FLUNDERS).await;
    let message = failed.body["message"].as_str().unwrap();
    assert_eq!(failed.code, 503);
    assert!(message.starts_with("APIService v1.wardle.example is unavailable: "));
    assert_eq!(
        api.until_reason("FailedDiscoveryCheck").await["status"],
        "False"
    );
    let stale = json!({"version": "v1", "freshness": "Stale"});
    assert_eq!(api.discovered("wardle.example").await, Some(stale));
    assert!(client.resources().iter().any(|it| it.kind == "Flunder"));
    assert!(client.discovery_failures().is_empty());

    let (slice, service) = (format!("{SLICES}/wardle"), format!("{SERVICES}/wardle"));
    api.patch(&slice, "merge-patch+json", json!({"endpoints": []}))
        .await;
    api.until_reason("MissingEndpoints").await;
    api.delete(&slice).await;
    api.until_reason("EndpointsNotFound").await;
    let port = json!({"spec": {"service": {"port": 8443}}});
    api.patch(WARDLE, "merge-patch+json", port).await;
    api.until_reason("ServicePortError").await;
    api.delete(&service).await;
    let condition = api.until_reason("ServiceNotFound").await;
    assert_eq!(
        condition["message"],
        "service/wardle in \"default\" is not present"
    );
    let table = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    let row = &api.call(Method::GET, WARDLE, &table, "").await.body["rows"][0];
    assert_eq!(row["cells"][1], "default/wardle");
    assert_eq!(row["cells"][2], "False (ServiceNotFound)");
    let name = "aggregator_unavailable_apiservice";
    assert_eq!(api.metric(name, "wardle").await, Some(1.0));
    assert!(api.metric(&format!("{name}_total"), "wardle").await >= Some(1.0));

    // A server that starts now has never seen the resources.
    let restarted = Api::serve(&api.store).await.client(UserInfo::apiserver());
    assert!(restarted.discovery_failures()[0].starts_with("wardle.example/v1: "));
}

#[tokio::test]
async fn a_backend_hides_a_custom_resource_from_controllers_too() {
    let (api, _mock, _leader) = wardle().await;
    let definition = super::definitions::definition("flunders", "wardle.example", "Flunder");
    api.create(
        "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
        definition,
    )
    .await;
    // Discovery waits until the definition is served.
    api.get("/apis").await;
    let client = api
        .server
        .client(UserInfo::controller("generic-garbage-collector"));
    let gvr = GroupVersionResource::of("wardle.example", "v1", "flunders");
    let listed = client.resources().into_iter().map(|it| it.gvr);
    let listed: Vec<_> = listed.filter(|it| it.group == gvr.group).collect();
    assert_eq!(listed, std::slice::from_ref(&gvr));
    let seen = client.dyn_get(&gvr, Some("default"), "a").await.unwrap();
    assert_eq!(seen.0["request"], format!("GET {FLUNDERS}/a?"));
}

#[tokio::test]
async fn controllers_reach_aggregated_resources() {
    let (api, _mock, _leader) = wardle().await;
    let collector = UserInfo::controller("generic-garbage-collector");
    let client = api.server.client(collector);
    let gvr = GroupVersionResource::of("wardle.example", "v1", "flunders");
    let listed = client.resources().into_iter().find(|it| it.gvr == gvr);
    assert_eq!(listed.unwrap().verbs, ["delete", "get", "list", "watch"]);

    let (namespace, all) = (Some("default"), ListParams::default());
    let mut watch = client.watch_raw(&gvr, namespace, &all).await.unwrap();
    for expected in [
        (ObjectEventKind::Added, "default/a", 7),
        (ObjectEventKind::InitialEventsEnd, "", 9),
        (ObjectEventKind::Deleted, "default/a", 7),
    ] {
        let event = watch.next().await.unwrap().unwrap();
        assert_eq!((event.kind, event.key.as_str(), event.revision), expected);
    }
    let seen = client.dyn_get(&gvr, namespace, "a").await.unwrap();
    let user = "x-remote-user: system:serviceaccount:kube-system:generic-garbage-collector";
    assert_eq!(seen.0["headers"][3], user);
    let params = DeleteParams::default();
    client
        .dyn_delete(&gvr, namespace, "a", &params)
        .await
        .unwrap();
    let bare = client.dyn_get(&gvr, namespace, "bare").await;
    assert_eq!(bare.unwrap_err().code, 503);
    let jane = client.impersonate(UserInfo::new("jane", &[]));
    assert_eq!(
        jane.dyn_get(&gvr, namespace, "a").await.unwrap_err().code,
        403
    );

    api.delete(WARDLE).await;
    assert!(watch.next().await.is_none());
    assert!(client.resources().iter().all(|it| it.gvr != gvr));
}

#[tokio::test]
async fn a_failed_upgrade_leaves_no_tunnel_to_the_backend() {
    if !pintle_needs::own_process() {
        return;
    }
    let (api, _mock, _leader) = wardle().await;
    for (name, code) in [("bare", 404), ("moved", 502), ("a/marker", 200)] {
        let codes = streams::upgrade_then_anonymous(&api, &format!("{FLUNDERS}/{name}")).await;
        assert_eq!(codes, [code, 401]);
    }
    let metrics = api.get("/metrics").await.body.to_string();
    assert!(metrics.contains("wardle.example") && !metrics.contains("marker"));
}

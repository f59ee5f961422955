//! The HTTP protocol: routes, deadlines, media types, WebSocket watches, unread bodies and anonymous requests.

use futures_util::{SinkExt as _, StreamExt as _};
use pintle_api::auth::authenticate::{RequestAuthenticator, VerifyToken};
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tokio_tungstenite::tungstenite::{Error, Message};

use super::*;

const ADMIN: (&str, &str) = ("x-user", "admin");
const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";

struct AdminToken(String);

impl VerifyToken for AdminToken {
    fn verify(&self, token: &str) -> Option<UserInfo> {
        (token == self.0).then(|| UserInfo::new("admin", &[GROUP_MASTERS, GROUP_AUTHENTICATED]))
    }
}

/// The real authenticator behind the tests' header.
struct HeaderOr(RequestAuthenticator);

impl Authenticate for HeaderOr {
    fn authenticate(
        &self,
        parts: &Parts,
        peer: Option<&PeerCertificate>,
    ) -> Result<UserInfo, Status> {
        HeaderUser
            .authenticate(parts, peer)
            .or_else(|_| self.0.authenticate(parts, peer))
    }
}

/// An API at which a bearer token is the administrator's.
pub(super) async fn with_token(token: &str) -> Api {
    let mut api = Api::start().await;
    let mut config = api.server.config().clone();
    let tokens = Arc::new(AdminToken(token.to_owned()));
    config.authenticator = Arc::new(HeaderOr(RequestAuthenticator::new(tokens)));
    api.server = ApiServer::build(config).await.unwrap();
    api
}

pub(super) async fn set_anonymous_auth(api: &Api, is_on: bool) {
    let path = "/apis/config.pintle.io/v1alpha1/clusterconfigs/cluster?fieldManager=test";
    let config = json!({
        "apiVersion": "config.pintle.io/v1alpha1", "kind": "ClusterConfig",
        "metadata": {"name": "cluster"}, "spec": {"anonymousAuth": is_on},
    });
    let applied = api.patch(path, "apply-patch+yaml", config).await;
    assert!(applied.code < 300, "{}", applied.body);
}

/// An HTTP/1.1 connection.
pub(super) fn connect(api: &Api) -> DuplexStream {
    let (client, server) = tokio::io::duplex(1 << 16);
    tokio::spawn(streams::serve_http(server, api.server.router()));
    client
}

async fn with_config_maps() -> Api {
    let api = with_token("secret").await;
    for name in ["a", "b"] {
        api.create(CONFIG_MAPS, config_map(name)).await;
    }
    api
}

async fn raw(api: &Api, path: &str, accept: &str) -> bytes::Bytes {
    let response = api.send(Method::GET, path, &[("accept", accept)], "").await;
    response.collect().await.unwrap().to_bytes()
}

#[tokio::test]
async fn a_write_reaches_no_further_than_its_route_and_options() {
    let api = with_config_maps().await;
    for (path, code) in [
        ("/api/v1/configmaps", 405),
        ("/api/v1/configmaps/a", 404),
        ("/api/v1/namespaces//configmaps", 405),
        ("/api/v1/namespaces//nodes", 404),
        ("/api/v1/watch/configmaps", 405),
        ("/api/v1/watch/namespaces/default/configmaps", 405),
        ("/api/v1/watch/namespaces/default/configmaps/a", 405),
        ("/apis//v1/namespaces/default/configmaps/a", 404),
        ("//api/v1/namespaces/default/configmaps/a", 404),
    ] {
        for method in [Method::DELETE, Method::POST, Method::PUT, Method::PATCH] {
            let answer = api.call(method.clone(), path, &[], "").await;
            assert_eq!(answer.code, code, "{method} {path}");
        }
    }
    for (tail, code) in [
        ("/a?uid=x", 409),
        ("/a?resourceVersion=1", 409),
        ("?continue=x", 400),
    ] {
        let answer = api.delete(&format!("{CONFIG_MAPS}{tail}")).await;
        assert_eq!(answer.code, code, "{tail}");
    }
    let page = api.delete(&format!("{CONFIG_MAPS}?limit=1")).await.body;
    assert_eq!(page["items"][0]["metadata"]["name"], "a");
    assert!(page["metadata"]["continue"].is_string());
    assert_eq!(api.get(&format!("{CONFIG_MAPS}/b")).await.code, 200);
}

#[tokio::test]
async fn paths_and_parameters_of_kube_apiserver() {
    let api = with_config_maps().await;
    for (path, code) in [
        ("/", 200),
        ("/readyz/etcd", 200),
        ("/api/v1/pods?fieldSelector=spec.host=n", 200),
        ("/api/v1/namespaces//configmaps", 200),
        ("/api/v1/namespaces/default?watch=1", 200),
        ("/api/v1/namespaces/default?resourceVersion=x", 400),
        ("/api/v1/namespaces/default?timeout=soon", 400),
        ("/api/v1/namespaces/default?timeout=-1.5s", 200),
        ("/api/v1/pods?sendInitialEvents=true", 422),
        ("/version?timeout=5", 400),
    ] {
        assert_eq!(api.get(path).await.code, code, "{path}");
    }
    for path in [
        "/api",
        CONFIG_MAPS,
        "/api/v1/namespaces/default",
        "/api/v1/nodes/absent",
    ] {
        assert!(raw(&api, path, "*/*").await.ends_with(b"}\n"), "{path}");
        assert!(
            !raw(&api, path, "application/yaml").await.starts_with(b"{"),
            "{path}"
        );
    }
}

#[tokio::test]
async fn a_timeout_ends_a_request_but_not_a_watch() {
    let api = Api::start().await;
    let watch = format!(
        "{CONFIG_MAPS}?watch=1&timeout=1ms&timeoutSeconds={}",
        i64::MAX
    );
    let mut watch = api.watch(&watch).await;
    let stalled = Body::from_stream(futures_util::stream::pending::<Result<String, Status>>());
    let path = format!("{CONFIG_MAPS}?timeout=50ms");
    let answer = tokio::time::timeout(
        Duration::from_secs(30),
        api.call(Method::POST, &path, &[], stalled),
    );
    let answer = answer.await.unwrap();
    assert_eq!(
        (answer.code, &answer.body["reason"]),
        (504, &json!("Timeout"))
    );
    assert_eq!(answer.headers["connection"], "close");
    api.create(CONFIG_MAPS, config_map("a")).await;
    assert_eq!(watch.summary().await, "ADDED a");
}

#[tokio::test]
async fn tables_and_metadata_of_v1beta1() {
    use k8s_pb::apimachinery::pkg::apis::meta::v1beta1::PartialObjectMetadataList;
    use k8s_pb::apimachinery::pkg::runtime::Unknown;

    let api = with_config_maps().await;
    for (kind, inner) in [
        ("Table", "/rows/0/object"),
        ("PartialObjectMetadataList", "/items/0"),
    ] {
        let accept = format!("application/json;as={kind};g=meta.k8s.io;v=v1beta1");
        let list: Value = serde_json::from_slice(&raw(&api, CONFIG_MAPS, &accept).await).unwrap();
        assert_eq!(list["apiVersion"], "meta.k8s.io/v1beta1");
        assert_eq!(
            list.pointer(inner).unwrap()["apiVersion"],
            list["apiVersion"]
        );
    }
    let accept = format!("{PROTOBUF};as=PartialObjectMetadataList;g=meta.k8s.io;v=v1beta1");
    let envelope = Unknown::decode(raw(&api, CONFIG_MAPS, &accept).await.slice(4..)).unwrap();
    let list = PartialObjectMetadataList::decode(envelope.raw()).unwrap();
    assert_eq!(list.items.len(), 2);
}

#[tokio::test]
async fn openapi_omits_empty_lists() {
    let api = Api::start().await;
    for path in ["/openapi/v3/apis/apps/v1", "/openapi/v2"] {
        let document = raw(&api, path, "*/*").await;
        assert!(
            !String::from_utf8_lossy(&document)
                .replace("BearerToken\":[]", "")
                .contains("\":[]"),
            "{path}"
        );
    }
}

/// Opens a watch of the ConfigMaps, or returns the status code of the refusal.
async fn dial(
    api: &Api,
    query: &str,
    headers: &[(&'static str, &str)],
) -> Result<WebSocketStream<DuplexStream>, u16> {
    let mut request = format!("ws://api{CONFIG_MAPS}?watch=true&{query}")
        .into_client_request()
        .unwrap();
    for (name, value) in headers {
        request.headers_mut().insert(*name, value.parse().unwrap());
    }
    match Box::pin(tokio_tungstenite::client_async(request, connect(api))).await {
        Ok((socket, response)) => {
            assert!(!format!("{:?}", response.headers()).contains("bearer"));
            Ok(socket)
        }
        Err(Error::Http(response)) => Err(response.status().as_u16()),
        Err(error) => panic!("{error}"),
    }
}

#[tokio::test]
async fn a_websocket_watch_has_one_message_per_event_and_closes() {
    if !pintle_needs::own_process() {
        return;
    }
    pintle_wait::count_only_idle_time(&[]);
    let api = with_config_maps().await;
    let mut socket = dial(&api, "", &[ADMIN]).await.unwrap();
    api.create(CONFIG_MAPS, config_map("c")).await;
    for name in ["a", "b", "c"] {
        let message = socket.next().await.unwrap().unwrap();
        assert!(message.is_text());
        let event: Value = serde_json::from_slice(&message.into_data()).unwrap();
        assert_eq!(event["object"]["metadata"]["name"], name);
    }
    socket.send(Message::Ping("x".into())).await.unwrap();
    assert!(socket.next().await.unwrap().unwrap().is_pong());
    socket.send(Message::Close(None)).await.unwrap();
    assert!(socket.next().await.unwrap().unwrap().is_close());
    assert!(socket.next().await.is_none());
    let metrics = api.get("/metrics").await.body;
    assert!(
        metrics
            .as_str()
            .unwrap()
            .contains("apiserver_open_watches 0")
    );

    // kubernetes/kubernetes#102464: the socket stayed open after the timeout, without events.
    let socket = dial(&api, "timeoutSeconds=2", &[ADMIN, ("accept", PROTOBUF)]).await;
    let messages: Vec<Message> = socket.unwrap().map(Result::unwrap).collect().await;
    let [Message::Binary(first), _, _, Message::Close(_)] = &messages[..] else {
        panic!("{messages:?}");
    };
    assert!(first.starts_with(b"\n\x05ADDED"));
}

#[tokio::test]
async fn a_websocket_watch_is_authorized_and_takes_a_token_as_a_subprotocol() {
    let api = with_config_maps().await;
    assert_eq!(dial(&api, "", &[("x-user", "jane")]).await.err(), Some(403));
    for (offer, refusal) in [
        ("c2VjcmV0,x", None),
        ("c2VjcmV0", Some(401)),
        ("eA,x", Some(401)),
        ("!,x", Some(401)),
    ] {
        let offer = format!("base64url.bearer.authorization.k8s.io.{offer}");
        let socket = dial(&api, "", &[("sec-websocket-protocol", &offer)]).await;
        assert_eq!(socket.err(), refusal, "{offer}");
    }
}

#[tokio::test]
async fn a_refusal_keeps_the_connection_or_announces_its_close() {
    let api = Api::start().await;
    let body = "x".repeat(1 << 20);
    let sized = format!("content-length: {}\r\n\r\n", body.len());
    let whole = format!("{sized}{body}");
    for last in [
        format!("connection: close\r\n{whole}"),
        format!("expect: 100-continue\r\n{sized}"),
        format!("transfer-encoding: chunked\r\n\r\n100000\r\n{body}\r\n0\r\n\r\n"),
    ] {
        let mut connection = connect(&api);
        for rest in [&whole, &whole, &last] {
            let request = format!("POST {CONFIG_MAPS} HTTP/1.1\r\nx-user: jane\r\n{rest}");
            connection.write_all(request.as_bytes()).await.unwrap();
        }
        let mut responses = String::new();
        connection.read_to_string(&mut responses).await.unwrap();
        let counts = ["HTTP/1.1 ", "403 Forbidden", "connection: close"]
            .map(|it| responses.matches(it).count());
        assert_eq!(counts, [3, 3, 1], "{responses}");
    }
}

#[tokio::test]
async fn anonymous_requests_need_the_setting_and_a_binding() {
    let api = with_config_maps().await;
    let anonymous = api.as_user("");
    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
    let rule = json!({"apiGroups": [""], "resources": ["configmaps"], "verbs": ["list", "watch"]});
    let role = json!({"metadata": {"name": "r"}, "rules": [rule]});
    api.create(&format!("{rbac}/roles"), role).await;
    let binding = json!({
        "metadata": {"generateName": "b"}, "roleRef": {"kind": "Role", "name": "r"},
        "subjects": [{"kind": "Group", "name": "system:unauthenticated"}],
    });
    let bindings = format!("{rbac}/rolebindings");
    let bound = api.post(&bindings, binding.clone()).await;
    assert!(
        bound.headers["warning"]
            .to_str()
            .unwrap()
            .contains("anonymousAuth")
    );
    assert_eq!(anonymous.get(CONFIG_MAPS).await.code, 401);

    set_anonymous_auth(&api, true).await;
    assert!(
        !api.post(&bindings, binding)
            .await
            .headers
            .contains_key("warning")
    );
    assert_eq!(anonymous.get(CONFIG_MAPS).await.code, 200);
    for path in [
        PODS,
        "/api",
        "/metrics",
        "/apis/absent.example/v1/things",
        "/api/v1/pods?limit=x",
    ] {
        assert_eq!(anonymous.get(path).await.code, 403, "{path}");
    }
    for (header, code) in [
        (("authorization", "Bearer wrong"), 401),
        (("impersonate-user", "admin"), 403),
    ] {
        let answer = anonymous
            .call(Method::GET, CONFIG_MAPS, &[header], "")
            .await;
        assert_eq!(answer.code, code, "{header:?}");
    }
    assert_eq!(dial(&api, "", &[]).await.err(), Some(401));

    set_anonymous_auth(&api, false).await;
    assert_eq!(anonymous.get(CONFIG_MAPS).await.code, 401);
}

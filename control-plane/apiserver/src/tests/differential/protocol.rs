//! Compares the protocol over HTTP/1.1: routes, status codes, headers, framing, discovery and OpenAPI operations.
//!
//! The requests and the accepted differences are in `testdata/differential/protocol.yaml`.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use ::http::{HeaderName, Request, Response};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use futures_util::StreamExt as _;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use pintle_kube_types::lookup::items;
use serde::Deserialize;
use serde_json::Value;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::Role;

use super::{Api, KubeApiserver, Reasoned, load, text, unexplained, verdict};
use crate::tests::protocol::{connect, set_anonymous_auth, with_token};

const METHODS: [&str; 6] = ["GET", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];
const HANDSHAKE: &str = "Connection: Upgrade + Origin: http://localhost + Sec-WebSocket-Version: 13 + \
                         Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==";
const EQUAL_HEADERS: [&str; 9] = [
    "cache-control",
    "connection",
    "content-encoding",
    "content-type",
    "retry-after",
    "sec-websocket-accept",
    "sec-websocket-protocol",
    "upgrade",
    "warning",
];
const PRESENT_HEADERS: [&str; 2] = ["audit-id", "etag"];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Plan {
    fixtures: Vec<(String, Value)>,
    requests: Vec<Requests>,
    differences: Vec<Reasoned>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Requests {
    methods: Vec<String>,
    paths: Vec<String>,
    queries: Vec<String>,
    headers: Vec<String>,
    body: String,
}

impl Default for Requests {
    fn default() -> Self {
        Self {
            methods: vec!["GET".to_owned()],
            paths: Vec::new(),
            queries: vec![String::new()],
            headers: vec![String::new()],
            body: String::new(),
        }
    }
}

/// What is compared of a response, by name.
type Facets = BTreeMap<String, String>;

struct Servers {
    pintle: Api,
    reference: KubeApiserver,
    idle: [Option<SendRequest<Full<Bytes>>>; 2],
    requests: usize,
    report: Vec<String>,
}

fn with_query(path: &str, query: &str) -> String {
    match query {
        "" => path.to_owned(),
        _ if path.contains('?') => format!("{path}&{query}"),
        _ => format!("{path}?{query}"),
    }
}

impl Servers {
    fn request(&self, method: &str, path: &str, headers: &str, body: &str) -> Request<Full<Bytes>> {
        let token = &self.reference.token;
        let media_type = if method == "PATCH" {
            "merge-patch+json"
        } else {
            "json"
        };
        let upgrade = if headers.contains("Upgrade: ") {
            HANDSHAKE
        } else {
            ""
        };
        let headers = headers.replace("TOKEN", &URL_SAFE_NO_PAD.encode(token));
        let all = format!(
            "Host: localhost + Authorization: Bearer {token} + Content-Type: application/{media_type} + {upgrade} + {headers}"
        );
        let request = Request::builder()
            .method(method)
            .uri(path.replace('~', "/api/v1/namespaces/p"));
        let mut request = request.body(Full::from(body.to_owned())).unwrap();
        for (name, value) in all.split(" + ").filter_map(|it| it.split_once(": ")) {
            let name: HeaderName = name.parse().unwrap();
            if value.is_empty() {
                request.headers_mut().remove(name);
            } else {
                request.headers_mut().insert(name, value.parse().unwrap());
            }
        }
        request
    }

    /// Sends a request to Pintle (0) or kube-apiserver (1).
    async fn send(&mut self, server: usize, request: Request<Full<Bytes>>) -> Response<Incoming> {
        let idle = self.idle[server].take().filter(SendRequest::is_ready);
        let mut sender = match idle {
            Some(sender) => sender,
            None if server == 1 => self.reference.connect().await.unwrap(),
            None => {
                let (sender, driver) = handshake(TokioIo::new(connect(&self.pintle)))
                    .await
                    .unwrap();
                tokio::spawn(driver.with_upgrades());
                sender
            }
        };
        let (uri, upgrades) = (
            request.uri().clone(),
            request.headers().contains_key("upgrade"),
        );
        let response = sender.send_request(request).await;
        self.idle[server] = (!upgrades).then_some(sender);
        self.requests += server;
        response.unwrap_or_else(|error| panic!("server {server} failed {uri}: {error}"))
    }

    async fn documents(&mut self, path: &str) -> [Value; 2] {
        let mut documents = [Value::Null, Value::Null];
        for (server, document) in documents.iter_mut().enumerate() {
            let response = self.send(server, self.request("GET", path, "", "")).await;
            let body = response.collect().await.unwrap().to_bytes();
            *document = serde_json::from_slice(&body).unwrap_or_default();
        }
        documents
    }

    fn note(&mut self, case: &str, [ours, theirs]: &[Facets; 2]) {
        let only_theirs = theirs.keys().filter(|name| !ours.contains_key(*name));
        let has_same_status = ours.get("status") == theirs.get("status");
        for name in ours.keys().chain(only_theirs) {
            let [ours, theirs] =
                [ours, theirs].map(|it| it.get(name).map_or("none", String::as_str));
            if ours != theirs && (has_same_status || name == "status") {
                self.report
                    .push(format!("{case} => {name}: {ours} | {theirs}"));
            }
        }
    }

    async fn compare(&mut self, method: &str, path: &str, headers: &str, body: &str) {
        let may_stream = method == "GET" && path.contains("watch");
        let extra = match method {
            // With an etcd before 3.5.13, the watch cache cannot confirm that it is current.
            _ if may_stream && !path.contains("resourceVersion=") => "resourceVersion=0",
            "GET" | "HEAD" => "",
            _ => "dryRun=All",
        };
        let mut both = [Facets::new(), Facets::new()];
        for (server, found) in both.iter_mut().enumerate() {
            let request = self.request(method, &with_query(path, extra), headers, body);
            let reading = facets(self.send(server, request).await, may_stream);
            let read = tokio::time::timeout(Duration::from_mins(1), Box::pin(reading)).await;
            *found = read.unwrap_or_default();
        }
        self.note(format!("{method} {path} {headers}").trim_end(), &both);
    }

    /// Compares which methods reach a handler at a path.
    async fn compare_route(&mut self, path: &str) {
        let target = format!("{path}?dryRun=All&labelSelector=absent&resourceVersion=0");
        let mut both = [Facets::new(), Facets::new()];
        for (server, found) in both.iter_mut().enumerate() {
            for method in METHODS {
                let response = self
                    .send(server, self.request(method, &target, "", ""))
                    .await;
                let code = response.status().as_u16();
                let mut body = Bytes::new();
                if code != 200 {
                    body = response.collect().await.unwrap().to_bytes();
                }
                let outcome = match code {
                    404 if !String::from_utf8_lossy(&body).contains("absent") => "404",
                    405 => "405",
                    _ => "served",
                };
                found.insert(method.to_owned(), outcome.to_owned());
            }
        }
        self.note(&format!("route {path}"), &both);
    }

    /// Compares the discovery, OpenAPI operations and routes of the resources that kube-apiserver has in a version.
    async fn walk(&mut self, root: &str) {
        let [ours, theirs] = self.documents(root).await;
        for resource in items(&theirs["resources"]) {
            let name = text(&resource["name"]);
            let Some(own) = items(&ours["resources"])
                .iter()
                .find(|it| it["name"] == name)
            else {
                self.report
                    .push(format!("discovery {root}/{name} => missing"));
                continue;
            };
            self.note(
                &format!("discovery {root}/{name}"),
                &[own, resource].map(fields),
            );
            let tails = match name.split_once('/') {
                Some((plural, subresource)) => vec![format!("{plural}/absent/{subresource}")],
                None => vec![name.to_owned(), format!("{name}/absent")],
            };
            for scope in ["", "/namespaces/p", "/watch", "/watch/namespaces/p"] {
                for tail in &tails {
                    self.compare_route(&format!("{root}{scope}/{tail}")).await;
                }
            }
        }
        let documents = self.documents(&format!("/openapi/v3{root}")).await;
        let [mut ours, theirs] = documents.each_ref().map(operations);
        ours.retain(|name, _| theirs.contains_key(name));
        self.note("openapi", &[ours, theirs]);
    }
}

/// The fields of an object, with lists sorted.
fn fields(object: &Value) -> Facets {
    let mut found = Facets::new();
    for (name, mut value) in object.as_object().cloned().unwrap_or_default() {
        if let Some(list) = value.as_array_mut() {
            list.sort_by_key(Value::to_string);
        }
        found.insert(name, value.to_string());
    }
    found
}

/// What generated clients and kubectl read of each operation.
fn operations(document: &Value) -> Facets {
    let mut found = Facets::new();
    for (path, item) in document["paths"].as_object().into_iter().flatten() {
        for method in METHODS {
            if let Some(it) = item.get(method.to_lowercase()) {
                let kind = &it["x-kubernetes-group-version-kind"]["kind"];
                let names = [&it["operationId"], &it["x-kubernetes-action"], kind].map(text);
                found.insert(format!("{method} {path}"), names.join(" "));
            }
        }
    }
    found
}

/// Reads a response, or the first event of a watch.
async fn facets(mut response: Response<Incoming>, may_stream: bool) -> Facets {
    let mut found = Facets::new();
    let mut add = |name: &str, value: &str| drop(found.insert(name.to_owned(), value.to_owned()));
    add("status", response.status().as_str());
    for (name, value) in response.headers() {
        if EQUAL_HEADERS.contains(&name.as_str()) {
            add(name.as_str(), value.to_str().unwrap());
        } else if PRESENT_HEADERS.contains(&name.as_str()) {
            add(name.as_str(), "present");
        }
    }
    let mut body = Vec::new();
    if response.status() == 101 {
        let upgraded = TokioIo::new(hyper::upgrade::on(response).await.unwrap());
        let mut socket = WebSocketStream::from_raw_socket(upgraded, Role::Client, None).await;
        let message = socket.next().await.unwrap().unwrap();
        add("message", if message.is_text() { "text" } else { "binary" });
        body = message.into_data().into();
    } else {
        while let Some(Ok(frame)) = response.frame().await {
            body.extend_from_slice(frame.data_ref().unwrap());
            if let Some(length) = first_event(&body).filter(|_| may_stream) {
                body.truncate(length);
                break;
            }
        }
    }
    if let Ok(json) = serde_json::from_slice::<Value>(&body) {
        let layout = match body[..] {
            [_, b'\n', ..] => "indented",
            [.., b'\n'] => "line",
            _ => "unterminated",
        };
        add("layout", layout);
        let object = json.get("object").unwrap_or(&json);
        let row = &object["rows"][0]["object"];
        let names = [
            &json["type"],
            &object["apiVersion"],
            &object["kind"],
            &object["reason"],
            &row["apiVersion"],
        ];
        add("body", names.map(text).join(" ").trim());
        add("items", &items(&object["items"]).len().to_string());
    } else if let Some(at) = body.windows(5).take(32).position(|it| it == b"k8s\0\n") {
        let type_meta = &body[at + 6..][..usize::from(body[at + 5])];
        add("body", &type_meta.escape_ascii().to_string());
        add(
            "layout",
            if body[0] == 0 {
                "length-prefixed"
            } else {
                "bare"
            },
        );
    }
    found
}

/// The length of the first event of a watch, once it is complete.
fn first_event(body: &[u8]) -> Option<usize> {
    if body.starts_with(br#"{"type""#) {
        return Some(body.iter().position(|byte| *byte == b'\n')? + 1);
    }
    let length = 4 + u32::from_be_bytes(*body.first_chunk()?) as usize;
    (length <= body.len()).then_some(length)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full: sends thousands of requests to a real kube-apiserver"]
async fn the_protocol_matches_kube_apiserver() {
    let plan: Plan =
        load(&Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/differential/protocol.yaml"));
    let Some(reference) = KubeApiserver::start(&[]).await else {
        pintle_needs::skip("no kube-apiserver");
        return;
    };
    let pintle = with_token(&reference.token).await;
    set_anonymous_auth(&pintle, true).await;
    let mut servers = Servers {
        pintle,
        reference,
        idle: [None, None],
        requests: 0,
        report: Vec::new(),
    };
    for (path, object) in &plan.fixtures {
        for server in 0..2 {
            // kube-apiserver takes a moment to serve a new CRD.
            for attempts_left in (0..300).rev() {
                let request = servers.request("POST", path, "", &object.to_string());
                let status = servers.send(server, request).await.status();
                if status == 201 {
                    break;
                }
                assert!(attempts_left > 0, "failed to create {object}: {status}");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
    servers.walk("/api/v1").await;
    let [_, groups] = servers.documents("/apis").await;
    for version in items(&groups["groups"])
        .iter()
        .flat_map(|it| items(&it["versions"]))
    {
        servers
            .walk(&format!("/apis/{}", text(&version["groupVersion"])))
            .await;
    }
    for entry in &plan.requests {
        for path in &entry.paths {
            for path in entry.queries.iter().map(|query| with_query(path, query)) {
                for method in &entry.methods {
                    for headers in &entry.headers {
                        servers.compare(method, &path, headers, &entry.body).await;
                    }
                }
            }
        }
    }
    let failures = unexplained(&servers.report, &plan.differences, true);
    verdict(servers.requests, servers.report.len(), &failures);
}

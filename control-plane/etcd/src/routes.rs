//! Routes requests to the gRPC services, and answers HTTP probes.

use std::convert::Infallible;
use std::time::Duration;

use axum::Router;
use axum::routing::get;
use futures_util::future::BoxFuture;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Request, Response};
use pintle_proto::etcd::etcdserverpb as pb;
use tonic::body::Body;
use tonic::codec::Codec as _;
use tonic::{Status, Streaming};
use tonic_prost::ProstCodec;
use tower::Service as _;

use super::answers::Answers;
use super::{Etcd, VERSION};

/// Largest request: the store's largest transaction, and what protobuf adds.
const MAX_REQUEST_BYTES: usize = 17 << 20;

impl Etcd {
    /// Calls the service a request is for.
    pub fn grpc(
        &self,
        request: Request<Body>,
    ) -> BoxFuture<'static, Result<Response<Body>, Infallible>> {
        // No router: each of the services looks at the whole path itself.
        let service = request.uri().path().split('/').nth(1).unwrap_or_default();
        match service {
            "etcdserverpb.KV" => pb::kv_server::KvServer::new(self.clone())
                .max_decoding_message_size(MAX_REQUEST_BYTES)
                .call(request),
            "etcdserverpb.Watch" if request.uri().path() == "/etcdserverpb.Watch/Watch" => {
                Box::pin(std::future::ready(Ok(serve_watch(self, request))))
            }
            "etcdserverpb.Lease" => pb::lease_server::LeaseServer::new(self.clone()).call(request),
            "etcdserverpb.Cluster" => {
                pb::cluster_server::ClusterServer::new(self.clone()).call(request)
            }
            "etcdserverpb.Maintenance" => {
                pb::maintenance_server::MaintenanceServer::new(self.clone()).call(request)
            }
            unknown => {
                let reason = if unknown == "etcdserverpb.Auth" {
                    "users, roles and passwords are not supported: a client certificate in the \
                     group system:masters has full access, and all others are denied"
                } else {
                    "etcdserver: no such service"
                };
                let answer = Status::unimplemented(reason).into_http();
                Box::pin(std::future::ready(Ok(answer)))
            }
        }
    }

    /// What etcd answers over plain HTTP to those who probe it.
    pub fn http(&self) -> Router {
        let etcd = self.clone();
        Router::new()
            .route("/health", get(async move || etcd.health().await))
            .route(
                "/version",
                get(async || {
                    axum::Json(serde_json::json!({
                        "etcdserver": VERSION,
                        "etcdcluster": "3.5.0",
                    }))
                }),
            )
    }

    pub(super) async fn health(&self) -> (http::StatusCode, axum::Json<serde_json::Value>) {
        let limit = Duration::from_secs(2) + self.store().write_latency() * 2;
        let read = tokio::time::timeout(limit, self.store().linearizable());
        let is_current = matches!(read.await, Ok(Ok(_)));
        let health = self.store().condition();
        let reason = match (&health.failure, health.leader) {
            (Some(failure), _) => failure.clone(),
            (None, None) => "no leader".to_owned(),
            (None, Some(_)) if health.full.is_some() || self.is_over_quota() => {
                "ALARM NOSPACE".to_owned()
            }
            (None, Some(_)) if !is_current => "a linearizable read failed".to_owned(),
            (None, Some(_)) => String::new(),
        };
        let code = if reason.is_empty() {
            http::StatusCode::OK
        } else {
            http::StatusCode::SERVICE_UNAVAILABLE
        };
        let body = serde_json::json!({
            "health": reason.is_empty().to_string(),
            "reason": reason,
        });
        (code, axum::Json(body))
    }
}

/// Serves a call of `Watch/Watch`.
fn serve_watch(etcd: &Etcd, request: Request<Body>) -> Response<Body> {
    let (head, body) = request.into_parts();
    let decoder = ProstCodec::<(), pb::WatchRequest>::default().decoder();
    let requests = Streaming::new_request(decoder, body, None, None);
    let (answers, sent) = Answers::new();
    if let Err(refusal) = etcd.watch(&head.headers, requests, answers) {
        return refusal.into_http();
    }
    let mut response = Response::new(Body::new(sent));
    let grpc = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(CONTENT_TYPE, grpc);
    response
}

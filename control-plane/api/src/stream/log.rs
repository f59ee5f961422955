//! `GET pods/NAME/log`: a container's log as plain text, or in WebSocket messages.
//!
//! Watches and changes no state; the agent reads the log files, this passes the bytes on.

use std::time::Duration;

use ::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use ::http::{HeaderValue, Request, Response};
use axum::body::{Body, Bytes};
use hyper::rt::Executor as _;
use hyper_util::rt::{TokioExecutor, TokioIo};
use pintle_kube_types::object::Object;
use pintle_kube_types::status::Status;
use pintle_proto::node::open_stream::Target;
use pintle_proto::node::stream_frame::Frame;
use tokio_stream::{Stream, StreamExt as _};

use super::websocket::{self, Encoding};
use super::{NodeProxy, NodeStream, failure_of, node_of, options, truncated, upgrade};

/// A refusal by the agent that comes this soon becomes the response's status; after it, the
/// response has begun.
const REFUSAL_WINDOW: Duration = Duration::from_millis(500);

pub(super) async fn serve(
    proxy: &dyn NodeProxy,
    pod: &Object,
    query: &str,
) -> Result<Response<Body>, Status> {
    let target = options::logs(pod, query)?;
    let Some(node) = node_of(pod) else {
        // Not bound yet: there is no log, which is no error.
        let mut response = text(Body::empty());
        response.headers_mut().remove(CONTENT_TYPE);
        *response.status_mut() = ::http::StatusCode::NO_CONTENT;
        return Ok(response);
    };
    options::check_log_exists(pod, &target.container, target.previous)?;
    let mut stream = proxy.open(node, Target::Logs(target)).await?;
    let first = match tokio::time::timeout(REFUSAL_WINDOW, stream.frames_in.recv()).await {
        Ok(frame) => frame.and_then(|frame| frame.frame),
        Err(_elapsed) => return Ok(text(Body::from_stream(bytes(None, stream)))),
    };
    match first {
        Some(Frame::Status(status)) => match failure_of(&status) {
            Some(failure) => Err(failure),
            None => Ok(text(Body::empty())),
        },
        Some(Frame::Data(data)) => Ok(text(Body::from_stream(bytes(Some(data.data), stream)))),
        Some(_) => Ok(text(Body::from_stream(bytes(None, stream)))),
        None => Err(truncated()),
    }
}

pub(super) async fn serve_websocket(
    proxy: &dyn NodeProxy,
    pod: &Object,
    mut request: Request<Body>,
) -> Result<Response<Body>, Status> {
    let agreement = upgrade::agree(
        request.headers(),
        &["binary.k8s.io", "base64.binary.k8s.io", ""],
        &[],
    )?;
    let encoding = Encoding::of(agreement.protocol);
    let query = request.uri().query().unwrap_or_default().to_owned();
    let log = serve(proxy, pod, &query).await?.into_body();
    // An empty message tells the client that the stream is up.
    let output: websocket::Output = Box::pin(
        tokio_stream::once(Ok(Bytes::new()))
            .chain(log.into_data_stream())
            .map(move |chunk| match chunk {
                Ok(bytes) => Ok(encoding.plain(bytes)),
                Err(error) => Err(Status::service_unavailable(error.to_string())),
            }),
    );
    let upgrade = hyper::upgrade::on(&mut request);
    TokioExecutor::new().execute(crate::audit::inherit(async move {
        if let Some(upgraded) = upgrade::upgraded(upgrade).await {
            websocket::serve(TokioIo::new(upgraded), output, None).await;
        }
    }));
    Ok(agreement.response.map(|()| Body::empty()))
}

fn text(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
    response
}

/// The log's bytes; dropping the stream ends the agent's side.
fn bytes(
    first: Option<Bytes>,
    stream: NodeStream,
) -> impl Stream<Item = Result<Bytes, Status>> + Send {
    // An error aborts the response, so the client cannot mistake part of a log for all of it.
    let rest = futures_util::stream::try_unfold(stream, |mut stream| async move {
        loop {
            match stream.frames_in.recv().await.ok_or_else(truncated)?.frame {
                Some(Frame::Data(data)) => return Ok(Some((data.data, stream))),
                Some(Frame::Status(status)) => return failure_of(&status).map_or(Ok(None), Err),
                _ => {}
            }
        }
    });
    tokio_stream::iter(first.map(Ok)).chain(rest)
}

#[cfg(test)]
mod tests {
    use pintle_macros::async_trait;
    use pintle_proto::node::{StreamData, StreamFrame};
    use serde_json::json;
    use tokio::sync::mpsc;

    use super::*;

    /// A node that answers with these frames.
    struct Node(Vec<Frame>);

    #[async_trait]
    impl NodeProxy for Node {
        async fn open(&self, node: &str, target: Target) -> Result<NodeStream, Status> {
            assert_eq!(node, "n1");
            assert!(matches!(target, Target::Logs(t) if t.container == "a"));
            let (to_api, frames_in) = mpsc::channel(16);
            for frame in &self.0 {
                let frame = Some(frame.clone());
                to_api.send(StreamFrame { frame }).await.unwrap();
            }
            Ok(NodeStream {
                frames_in,
                frames_out: mpsc::channel(1).0,
            })
        }
    }

    fn data(text: &'static str) -> Frame {
        Frame::Data(StreamData {
            channel: 2,
            data: Bytes::from_static(text.as_bytes()),
        })
    }

    async fn log_of(pod: serde_json::Value, frames: Vec<Frame>) -> Result<String, Status> {
        let pod = Object::from_value(pod).unwrap();
        let response = serve(&Node(frames), &pod, "container=a").await?;
        let body = axum::body::to_bytes(response.into_body(), usize::MAX).await;
        Ok(String::from_utf8(body.map_err(Status::internal_error)?.to_vec()).unwrap())
    }

    fn running() -> serde_json::Value {
        json!({
            "metadata": {"name": "web", "namespace": "default"},
            "spec": {"nodeName": "n1", "containers": [{"name": "a"}]},
            "status": {"containerStatuses": [{"name": "a", "state": {"running": {}}}]},
        })
    }

    #[tokio::test]
    async fn bytes_pass_through_until_the_final_status() {
        let success = Frame::Status(Bytes::from_static(br#"{"status":"Success"}"#));
        let frames = vec![data("one\n"), data("two\n"), success];
        assert_eq!(log_of(running(), frames).await.unwrap(), "one\ntwo\n");
    }

    #[tokio::test]
    async fn a_log_without_a_final_status_is_an_error() {
        for frames in [vec![], vec![data("one\n")]] {
            let status = log_of(running(), frames).await.unwrap_err();
            assert!(status.message.contains("ended without a result"));
        }
    }

    #[tokio::test]
    async fn an_agents_refusal_is_the_answer() {
        let refusal = json!({"status": "Failure", "reason": "NotFound", "code": 404,
            "message": "no such container"});
        let frames = vec![Frame::Status(Bytes::from(refusal.to_string()))];
        let status = log_of(running(), frames).await.unwrap_err();
        assert_eq!(
            (status.code, status.message.as_str()),
            (404, "no such container")
        );
    }

    #[tokio::test]
    async fn a_pod_without_a_node_has_an_empty_log() {
        let mut pod = running();
        pod["spec"].as_object_mut().unwrap().remove("nodeName");
        assert_eq!(log_of(pod, vec![]).await.unwrap(), "");
    }
}

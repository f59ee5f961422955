//! `GET nodes/NAME/proxy/metrics`: a node's metrics, where Prometheus looks for a kubelet's.
//!
//! Watches and changes no state; the agent writes the page.

use ::http::header::CONTENT_TYPE;
use ::http::{HeaderValue, Response};
use axum::body::Body;
use pintle_kube_types::status::Status;
use pintle_proto::node::MetricsTarget;
use pintle_proto::node::open_stream::Target;
use pintle_proto::node::stream_frame::Frame;

use super::{NodeProxy, failure_of};

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
/// Longest page that is passed on.
const MAX_BYTES: usize = 64 << 20;

/// Gathers the page, so that half of one is an error and not an answer.
pub(crate) async fn metrics(proxy: &dyn NodeProxy, node: &str) -> Result<Response<Body>, Status> {
    let mut stream = proxy
        .open(node, Target::Metrics(MetricsTarget::default()))
        .await?;
    let mut page = Vec::new();
    while let Some(frame) = stream.frames_in.recv().await {
        match frame.frame {
            Some(Frame::Data(data)) if page.len() + data.data.len() <= MAX_BYTES => {
                page.extend_from_slice(&data.data);
            }
            Some(Frame::Data(_)) => {
                return Err(Status::internal_error("the node's metrics are too long"));
            }
            Some(Frame::Status(status)) => {
                if let Some(failure) = failure_of(&status) {
                    return Err(failure);
                }
                let mut response = Response::new(Body::from(page));
                let content_type = HeaderValue::from_static(OPEN_METRICS);
                response.headers_mut().insert(CONTENT_TYPE, content_type);
                return Ok(response);
            }
            _ => {}
        }
    }
    Err(Status::service_unavailable(format!(
        "node {node:?} went away while it was asked for its metrics"
    )))
}

#[cfg(test)]
mod tests {
    use async_trait::async_trait;
    use bytes::Bytes;
    use pintle_proto::node::{StreamData, StreamFrame};
    use tokio::sync::mpsc;

    use super::super::NodeStream;
    use super::*;

    /// A node that answers with these frames.
    struct Node(Vec<Frame>);

    #[async_trait]
    impl NodeProxy for Node {
        async fn open(&self, _node: &str, target: Target) -> Result<NodeStream, Status> {
            assert!(matches!(target, Target::Metrics(_)));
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

    #[tokio::test]
    async fn a_page_is_whole_or_an_error() {
        let success = Frame::Status(Bytes::from_static(br#"{"status":"Success"}"#));
        let whole = Node(vec![data("a 1\n"), data("# EOF\n"), success]);
        let response = metrics(&whole, "n1").await.unwrap();
        let body = axum::body::to_bytes(response.into_body(), usize::MAX).await;
        assert_eq!(&body.unwrap()[..], b"a 1\n# EOF\n");
        let half = Node(vec![data("a 1\n")]);
        assert_eq!(metrics(&half, "n1").await.unwrap_err().code, 503);
    }
}

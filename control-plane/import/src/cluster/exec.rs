//! Runs a command in a copy pod, over the WebSocket protocol of `kubectl exec`.

use std::time::Duration;

use futures_util::{SinkExt, StreamExt};
use hyper_util::rt::TokioIo;
use pintle_kube_types::Object;
use pintle_kube_types::lookup::text;
use pintle_rest::ApiError;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::client::generate_key;
use tokio_tungstenite::tungstenite::protocol::{Message, Role};

use super::{Cluster, REQUEST_TIMEOUT};
use crate::error::{ImportError, Result};
use crate::object::subject;

/// Keeps proxies from closing the connection while a side reads its disk.
const PING_INTERVAL: Duration = Duration::from_secs(15);
/// How long a command may outlast its input.
const EXIT_TIMEOUT: Duration = Duration::from_mins(3);
const CHUNK: usize = 32 << 10;
const MAX_ERRORS: usize = 4096;

impl Cluster {
    async fn upgrade(&self, pod: &Object, command: &[String]) -> Result<hyper::upgrade::Upgraded> {
        let mut path = self
            .path(pod)
            .await?
            .join("exec")
            .query("container", "copy");
        path = ["stdin", "stdout", "stderr"]
            .iter()
            .fold(path, |path, it| path.query(it, "true"));
        path = command
            .iter()
            .fold(path, |path, it| path.query("command", it));
        let upgrade = async {
            let request = http::Request::get(path.to_uri()?)
                .header("connection", "Upgrade")
                .header("upgrade", "websocket")
                .header("sec-websocket-version", "13")
                .header("sec-websocket-key", generate_key())
                .header("sec-websocket-protocol", "v4.channel.k8s.io");
            let request = request
                .body(kube_client::client::Body::empty())
                .map_err(|it| self.unreachable(&it))?;
            let response = self
                .client
                .transport()
                .send(request)
                .await
                .map_err(|it| self.unreachable(&it))?;
            let status = response.status().as_u16();
            if status != 101 {
                let body = response
                    .into_body()
                    .collect_bytes()
                    .await
                    .unwrap_or_default();
                return Err(ApiError::from_response(status, &body));
            }
            hyper::upgrade::on(response)
                .await
                .map_err(|it| self.unreachable(&it))
        };
        let upgraded = timeout(REQUEST_TIMEOUT, Box::pin(upgrade))
            .await
            .unwrap_or_else(|it| Err(self.unreachable(&it)));
        upgraded.map_err(|it| self.failed(&format!("exec in {}", subject(pod)), it))
    }

    /// Succeeds only if the command is seen to exit with 0. This protocol cannot close the command's input.
    pub(crate) async fn exec(
        &self,
        pod: &Object,
        command: &[String],
        input: &mut (dyn AsyncRead + Unpin),
        output: &mut (dyn AsyncWrite + Unpin),
    ) -> Result<()> {
        let connection = TokioIo::new(self.upgrade(pod, command).await?);
        let (mut sink, mut stream) =
            WebSocketStream::from_raw_socket(connection, Role::Client, None)
                .await
                .split();
        let feed = async {
            // The first byte is the channel, and that of the input is 0.
            let mut buffer = vec![0; CHUNK];
            loop {
                let message = match timeout(PING_INTERVAL, input.read(&mut buffer[1..])).await {
                    Ok(Ok(0) | Err(_)) => break,
                    Ok(Ok(length)) => Message::binary(buffer[..=length].to_vec()),
                    Err(_) => Message::Ping(Vec::<u8>::new().into()),
                };
                if sink.send(message).await.is_err() {
                    break;
                }
            }
            tokio::time::sleep(EXIT_TIMEOUT).await;
        };
        let mut errors = Vec::<u8>::new();
        let drain = async {
            let mut limit = Duration::MAX;
            while let Ok(Some(Ok(message))) = timeout(limit, stream.next()).await {
                let Message::Binary(frame) = message else {
                    continue;
                };
                match frame.split_first() {
                    // A reader that has gone reports its own failure.
                    Some((1, data)) => drop(output.write_all(data).await),
                    Some((2, data)) if !data.is_empty() && errors.len() < MAX_ERRORS => {
                        errors.extend_from_slice(data);
                        // Input that a failed command has left unread can hold up its status.
                        limit = REQUEST_TIMEOUT;
                    }
                    Some((3, data)) if !data.is_empty() => {
                        return serde_json::from_slice::<Value>(data).ok();
                    }
                    _ => {}
                }
            }
            None
        };
        let status = tokio::select! {
            status = drain => status,
            () = feed => None,
        };
        let reason = match status {
            Some(status) if status["status"] == "Success" => return Ok(()),
            _ if !errors.is_empty() => String::from_utf8_lossy(&errors).trim().to_owned(),
            Some(status) => text(&status["message"]).to_owned(),
            None => "the connection ended before the command".to_owned(),
        };
        Err(ImportError::Exec {
            place: format!("{} of {}", subject(pod), self.role),
            reason,
        })
    }
}

//! Keeps kubectl from hiding a broken attach.
//!
//! When the attach of `kubectl run` or `kubectl debug` fails, kubectl prints the container's log instead and exits with
//! the container's code. That is right if the container had ended before the attach. Otherwise the output has repeats and
//! gaps, and the input may be incomplete, so the log is refused. Each run of kubectl names itself in its requests (KEP-859).

use std::collections::VecDeque;

use ::http::HeaderMap;
use parking_lot::Mutex;
use pintle_kube_types::object::Object;
use pintle_kube_types::status::Status;
use pintle_proto::node::stream_frame::Frame;
use tokio::sync::mpsc;

use super::NodeStream;

/// Invocations that are tracked. The oldest is evicted.
const CAPACITY: usize = 4096;
/// The length of a UUID, which kubectl sends.
const MAX_SESSION: usize = 36;

/// The invocations that have been attached, the newest last.
static ATTACHED: Mutex<VecDeque<Invocation>> = Mutex::new(VecDeque::new());

/// One run of a kubectl command that falls back to the log, and its pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Invocation {
    session: String,
    pod_uid: String,
}

impl Invocation {
    /// `None` for any other client.
    pub(super) fn of(headers: &HeaderMap, pod: &Object) -> Option<Self> {
        let header = |name: &str| headers.get(name)?.to_str().ok();
        let verb = header("kubectl-command")?.rsplit(' ').next()?;
        let session = header("kubectl-session").filter(|it| it.len() <= MAX_SESSION)?;
        matches!(verb, "run" | "debug").then(|| Self {
            session: session.to_owned(),
            pod_uid: pod.uid().unwrap_or_default().to_owned(),
        })
    }

    /// Fails after an attach. kubectl asks for the log then only if it has seen an error, which the server may not have.
    pub(super) fn admit_log(&self) -> Result<(), Status> {
        if ATTACHED.lock().contains(self) {
            return Err(Status::bad_request(
                "the attach was interrupted, so this command's input and output are incomplete; the log cannot replace them",
            ));
        }
        Ok(())
    }

    /// Records an attach, unless the node refuses it. The future carries the frames of `stream`.
    pub(super) fn attach(self, stream: &mut NodeStream) -> impl Future<Output = ()> + use<> {
        self.record(true);
        let (client, frames_in) = mpsc::channel(1);
        let mut node = std::mem::replace(&mut stream.frames_in, frames_in);
        async move {
            let carry = async {
                let mut is_first = true;
                while let Some(frame) = node.recv().await {
                    if std::mem::take(&mut is_first)
                        && matches!(frame.frame, Some(Frame::Status(_)))
                    {
                        self.record(false);
                    }
                    if client.send(frame).await.is_err() {
                        break;
                    }
                }
            };
            tokio::select! {
                () = carry => {}
                () = client.closed() => {}
            }
        }
    }

    fn record(&self, is_attached: bool) {
        let mut attached = ATTACHED.lock();
        attached.retain(|it| it != self);
        if is_attached {
            if attached.len() == CAPACITY {
                attached.pop_front();
            }
            attached.push_back(self.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use pintle_proto::node::StreamData;
    use pintle_streaming::Outcome;
    use serde_json::json;

    use super::*;

    fn invocation(command: &str, session: &str) -> Option<Invocation> {
        let mut headers = HeaderMap::new();
        headers.insert("kubectl-command", command.parse().unwrap());
        headers.insert("kubectl-session", session.parse().unwrap());
        let pod = Object::from_value(json!({"metadata": {"name": "dump", "uid": "u"}})).unwrap();
        Invocation::of(&headers, &pod)
    }

    #[tokio::test]
    async fn the_log_replaces_only_an_attach_that_the_node_refused() {
        let data = Frame::Data(StreamData::default());
        let failure = Frame::Status(Outcome::Internal(String::new()).to_json());
        for (session, frames, is_admitted) in [
            ("refused", vec![failure.clone()], true),
            ("detached", vec![data.clone(), failure], false),
            ("lost", vec![data], false),
            ("lost-before-output", vec![], false),
        ] {
            let run = invocation("kubectl run", session).unwrap();
            assert!(run.admit_log().is_ok(), "{session}");
            let (mut stream, _input, node) = NodeStream::local();
            for frame in &frames {
                node.frame(frame.clone()).await.unwrap();
            }
            drop(node);
            tokio::spawn(run.clone().attach(&mut stream));
            let mut received = Vec::new();
            while let Some(frame) = stream.frames_in.recv().await {
                received.extend(frame.frame);
            }
            assert_eq!(received, frames);
            assert_eq!(run.admit_log().is_ok(), is_admitted, "{session}");
        }
        assert!(invocation("kubectl debug", "s").is_some());
        assert!(invocation("kubectl logs", "lost").is_none());
    }
}

//! A connection into a pod's network namespace.
//!
//! The socket is made by a short thread inside the namespace, so that servers on the pod's
//! loopback are reached as well; it stays there, wherever it is used from.

use std::fs::File;
use std::io;
use std::net::{SocketAddr, TcpStream as StdStream};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::StreamExt as _;
use nix::sched::{CloneFlags, setns};
use pintle_proto::node::{Channel, PortForwardTarget, stream_frame::Frame};
use pintle_runtime::Runtime;
use pintle_streaming::{FRAME_BYTES, Hangup, Outcome, Sender};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::oneshot;

use super::Incoming;

/// Serves one connection.
pub async fn serve(
    runtime: &Runtime,
    target: &PortForwardTarget,
    uid: &str,
    incoming: &mut Incoming,
    sender: &Sender,
) -> Outcome {
    let netns = runtime
        .sandbox(uid)
        .and_then(|state| state.sandbox)
        .map(|sandbox| sandbox.netns);
    let (Some(netns), Ok(port)) = (netns, u16::try_from(target.port)) else {
        return Outcome::Internal(format!("pod \"{}\" has no sandbox", target.pod));
    };
    let address = target.address.parse::<SocketAddr>().ok();
    if address.is_none() && !target.address.is_empty() {
        return Outcome::BadRequest("invalid address: expected IP:PORT".to_owned());
    }
    let connected = match connect(netns, address, port).await {
        Ok(stream) => stream,
        Err(error) => {
            let peer = address.map_or_else(|| format!("localhost:{port}"), |to| to.to_string());
            return Outcome::Internal(format!(
                "failed to connect to {peer} inside namespace of pod \"{}\": {error}",
                target.pod
            ));
        }
    };
    // The proxy must not take a cut response for a whole one. kubectl would close its client's connection normally all the
    // same, and then end every other.
    let reports_reset = address.is_some();
    carry(connected, reports_reset, incoming, sender).await
}

async fn carry(
    connected: TcpStream,
    reports_reset: bool,
    incoming: &mut Incoming,
    sender: &Sender,
) -> Outcome {
    let (mut reader, mut writer) = connected.into_split();
    // The kernel reports a reset once, to the reader or to the writer.
    let is_reset = AtomicBool::new(false);
    let up = async {
        let written = async {
            while let Some(Ok(frame)) = incoming.next().await {
                match frame.frame {
                    Some(Frame::Data(data)) => writer.write_all(&data.data).await?,
                    Some(Frame::Close(_)) => break,
                    _ => {}
                }
            }
            writer.shutdown().await
        };
        let reset = (written.await).is_err_and(|it| it.kind() == io::ErrorKind::ConnectionReset);
        is_reset.store(reset, Ordering::Relaxed);
        Ok(())
    };
    let down = async {
        let mut buffer = vec![0; FRAME_BYTES];
        let is_complete = loop {
            match reader.read(&mut buffer).await {
                Ok(0) => break !is_reset.load(Ordering::Relaxed),
                Ok(read) => {
                    let bytes = buffer[..read].to_vec();
                    sender.data(Channel::Stdout, bytes).await?;
                }
                Err(_) => break false,
            }
        };
        if reports_reset && !is_complete {
            return Err(Hangup);
        }
        sender.close(Channel::Stdout).await
    };
    let both = async { tokio::try_join!(Box::pin(up), Box::pin(down)) };
    tokio::select! {
        ended = both => match ended {
            Ok(_) => Outcome::Success,
            Err(Hangup) => Outcome::Internal("the connection to the pod was reset".to_owned()),
        },
        () = sender.hung_up() => Outcome::Success,
    }
}

/// Connects to `address`, or else to a port of the pod's loopback.
async fn connect(netns: PathBuf, address: Option<SocketAddr>, port: u16) -> io::Result<TcpStream> {
    let (answer, answered) = oneshot::channel();
    std::thread::Builder::new()
        .name("port-forward".to_owned())
        .spawn(move || {
            let result = File::open(netns).and_then(|namespace| {
                // This thread alone moves, and ends with the connection made.
                setns(&namespace, CloneFlags::CLONE_NEWNET)?;
                if let Some(address) = address {
                    return StdStream::connect(address);
                }
                StdStream::connect(("127.0.0.1", port))
                    .or_else(|_: io::Error| StdStream::connect(("::1", port)))
            });
            if answer.send(result).is_err() {
                tracing::trace!("port-forward request was cancelled");
            }
        })?;
    let stream = answered
        .await
        .map_err(|_error: oneshot::error::RecvError| {
            io::Error::from(io::ErrorKind::Interrupted)
        })??;
    stream.set_nonblocking(true)?;
    // A request that arrives in several frames must not wait for a delayed ACK.
    stream.set_nodelay(true)?;
    TcpStream::from_std(stream)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_reset_is_not_the_end_of_a_proxied_response() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        for resets in [false, true] {
            let connected = TcpStream::connect(listener.local_addr().unwrap()).await;
            let (mut pod, _) = listener.accept().await.unwrap();
            pod.write_all(b"half").await.unwrap();
            if resets {
                rustix::net::sockopt::set_socket_linger(&pod, Some(std::time::Duration::ZERO))
                    .unwrap();
            }
            drop(pod);
            let (sender, mut frames) = Sender::channel();
            let mut incoming = futures_util::stream::pending();
            let carried = carry(connected.unwrap(), true, &mut incoming, &sender);
            let closed = async {
                while !matches!(frames.recv().await.unwrap().frame, Some(Frame::Close(_))) {}
            };
            tokio::select! {
                outcome = carried => assert!(resets && outcome != Outcome::Success),
                () = closed => assert!(!resets),
            }
        }
    }
}

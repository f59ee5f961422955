//! A connection into a pod's network namespace.
//!
//! The socket is made by a short thread inside the namespace, so that servers on the pod's
//! loopback are reached as well; it stays there, wherever it is used from.

use std::fs::File;
use std::io;
use std::net::{SocketAddr, TcpStream as StdStream};
use std::path::PathBuf;

use futures_util::StreamExt as _;
use nix::sched::{CloneFlags, setns};
use pintle_proto::node::{Channel, PortForwardTarget, stream_frame::Frame};
use pintle_runtime::Runtime;
use pintle_streaming::{Hangup, Outcome, Sender};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::oneshot;

use super::Incoming;

/// Bytes read at once.
const CHUNK: usize = 32 * 1024;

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
    let (mut reader, mut writer) = connected.into_split();
    let up = async {
        while let Some(Ok(frame)) = incoming.next().await {
            match frame.frame {
                Some(Frame::Data(data)) => writer.write_all(&data.data).await?,
                Some(Frame::Close(_)) => break,
                _ => {}
            }
        }
        writer.shutdown().await
    };
    let down = async {
        let mut buffer = vec![0; CHUNK];
        while let Ok(read @ 1..) = reader.read(&mut buffer).await {
            sender
                .data(Channel::Stdout, buffer[..read].to_vec())
                .await?;
        }
        sender.close(Channel::Stdout).await
    };
    let both = async {
        let (up, down): (io::Result<()>, Result<(), Hangup>) =
            tokio::join!(Box::pin(up), Box::pin(down));
        if up.is_err() || down.is_err() {
            tracing::trace!("forwarded connection closed");
        }
    };
    tokio::select! {
        () = both => {}
        () = sender.hung_up() => {}
    }
    Outcome::Success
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

//! One query to one upstream nameserver: over UDP, and over TCP if the response is truncated.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;

use hickory_proto::op::{Edns, Message, OpCode, Query, ResponseCode};
use pintle_progress::timeout;
use rustix::buffer::spare_capacity;
use rustix::net::RecvFlags;
use socket2::{Domain, Socket, Type};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::TcpStream;

/// How long a response is waited for: the default of resolv.conf.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Largest response requested over UDP; passes every path without fragments.
const PAYLOAD: u16 = 1_232;

/// Whether another server need not be asked.
pub(super) fn is_final(code: ResponseCode) -> bool {
    matches!(code, ResponseCode::NoError | ResponseCode::NXDomain)
}

pub(super) async fn ask_server(
    server: SocketAddr,
    query: &Query,
    dnssec: bool,
) -> io::Result<Message> {
    let mut request = Message::query();
    request.metadata.op_code = OpCode::Query;
    request.metadata.recursion_desired = true;
    request.add_query(query.clone());
    let mut edns = Edns::new();
    edns.set_max_payload(PAYLOAD).set_version(0);
    edns.set_dnssec_ok(dnssec);
    request.set_edns(edns);
    let bytes = request.to_vec().map_err(io::Error::other)?;
    let timed_out = |_stalled| io::ErrorKind::TimedOut;
    let answer = timeout(TIMEOUT, ask_udp(server, &request, &bytes)).await;
    let answer = answer.map_err(timed_out)??;
    if !answer.metadata.truncation {
        return Ok(answer);
    }
    let answer = timeout(TIMEOUT, ask_tcp(server, &request, &bytes)).await;
    answer.map_err(timed_out)?
}

async fn ask_udp(server: SocketAddr, request: &Message, bytes: &[u8]) -> io::Result<Message> {
    // Connecting binds a random port for each query, which makes responses hard to forge.
    let socket = Socket::new(Domain::for_address(server), Type::DGRAM.nonblocking(), None)?;
    socket.connect(&server.into())?;
    // A new socket has room. tokio would first wait for epoll to say so.
    socket.send(bytes)?;
    let readable = Interest::READABLE | Interest::ERROR;
    let socket = pintle_host::sys::watch(socket.into(), readable)?;
    loop {
        match Message::from_vec(&socket.async_io(readable, receive).await?) {
            Ok(answer) if is_answer(request, &answer) => return Ok(answer),
            Ok(_) => tracing::debug!(%server, "DNS response does not match the query"),
            Err(error) => tracing::debug!(%server, %error, "failed to decode DNS response"),
        }
    }
}

/// A datagram of any size. Clearing its buffer would cost more than the query.
fn receive(socket: &OwnedFd) -> io::Result<Vec<u8>> {
    let mut datagram = Vec::with_capacity(u16::MAX.into());
    rustix::net::recv(socket, spare_capacity(&mut datagram), RecvFlags::empty())?;
    Ok(datagram)
}

async fn ask_tcp(server: SocketAddr, request: &Message, bytes: &[u8]) -> io::Result<Message> {
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(bytes.len()).map_err(io::Error::other)?;
    let mut framed = length.to_be_bytes().to_vec();
    framed.extend(bytes);
    stream.write_all(&framed).await?;
    let length = stream.read_u16().await?;
    let mut answer = vec![0; length.into()];
    stream.read_exact(&mut answer).await?;
    let answer = Message::from_vec(&answer).map_err(io::Error::other)?;
    if is_answer(request, &answer) {
        Ok(answer)
    } else {
        Err(io::ErrorKind::InvalidData.into())
    }
}

fn is_answer(request: &Message, answer: &Message) -> bool {
    let same_question = match (&request.queries[..], &answer.queries[..]) {
        ([asked], [answered]) => {
            asked.name().eq_ignore_root(answered.name())
                && asked.query_type() == answered.query_type()
        }
        // Some servers leave the question out of a refusal.
        (_, []) => !is_final(answer.metadata.response_code),
        _ => false,
    };
    request.metadata.id == answer.metadata.id && same_question
}

//! Runs tests in the network namespace of the polling thread. Connections to Services are closed without data.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use pintle_util::sort::Order as _;
use rustix::net::sockopt::{ip_mtu, ipv6_mtu};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, timeout};

use super::plan::{Action, Test};
use super::{Finding, Verdict};
use crate::network::paths::echo::{LATE, Probe, Response, late_after};

const IN_FLIGHT: usize = 64;
/// Covers two retransmissions of a SYN.
const TIMEOUT: Duration = Duration::from_secs(4);
const DNS_RETRY: Duration = Duration::from_secs(1);

pub(super) async fn all(tests: Vec<Test>, deadline: Option<Instant>) -> Vec<Finding> {
    let findings = stream::iter(tests).map(
        |Test {
             check,
             to,
             mut action,
         }| async move {
            if deadline.is_some_and(|deadline| Instant::now() > deadline) {
                action = Action::Skip("out of time; test one namespace with --namespace");
            }
            let (result, detail) = match attempt(action).await {
                Ok(outcome) => outcome,
                Err(error) if error.kind() == ErrorKind::TimedOut => {
                    (Verdict::Failed, "no response".to_owned())
                }
                Err(error) => (Verdict::Failed, error.to_string()),
            };
            Finding {
                result,
                check,
                to,
                detail,
            }
        },
    );
    let mut findings: Vec<_> = findings.buffer_unordered(IN_FLIGHT).collect().await;
    findings.order();
    findings
}

async fn attempt(action: Action) -> io::Result<(Verdict, String)> {
    let probe = |destination| Probe {
        source: None,
        destination,
    };
    match action {
        Action::Skip(reason) => return Ok((Verdict::Skipped, reason.to_owned())),
        Action::Fail(problem) => return Ok((Verdict::Failed, problem)),
        Action::FullSize(address) => return full_size(probe(address)).await,
        Action::Ping(address) => _ = probe(address).reach(LATE).await?,
        Action::Connect(address) => _ = timeout(TIMEOUT, TcpStream::connect(address)).await??,
        Action::Resolve {
            server,
            name,
            is_tcp,
        } => timeout(TIMEOUT, resolve(server, &name, is_tcp)).await??,
    }
    Ok((Verdict::Ok, String::new()))
}

/// Path MTU discovery as a pod does it: a packet must get a reply, or an ICMP error with a smaller MTU.
async fn full_size(probe: Probe) -> io::Result<(Verdict, String)> {
    let began = Instant::now();
    if probe.reach(LATE).await? == Response::Tcp {
        return Ok((Verdict::Skipped, "the node ignores ICMP echo".to_owned()));
    }
    let late = late_after(began.elapsed());
    let mut size = known_mtu(probe.destination).await?;
    while !probe.carries(size, late).await {
        let learned = known_mtu(probe.destination).await?;
        if learned >= size {
            return Ok((
                Verdict::Failed,
                format!("packets of {size} bytes are lost without an ICMP error"),
            ));
        }
        size = learned;
    }
    Ok((Verdict::Ok, format!("{size} bytes")))
}

/// The kernel's current path MTU. Sends nothing.
async fn known_mtu(address: IpAddr) -> io::Result<u32> {
    let socket = udp(SocketAddr::new(address, 9)).await?;
    Ok(if address.is_ipv4() {
        ip_mtu(&socket)?
    } else {
        ipv6_mtu(&socket)?
    })
}

async fn udp(peer: SocketAddr) -> io::Result<UdpSocket> {
    let any = if peer.is_ipv4() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED)
    } else {
        IpAddr::V6(Ipv6Addr::UNSPECIFIED)
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(peer).await?;
    Ok(socket)
}

async fn resolve(server: SocketAddr, name: &str, is_tcp: bool) -> io::Result<()> {
    let mut query = Message::query();
    query.add_query(Query::query(
        Name::from_ascii(name).map_err(io::Error::other)?,
        RecordType::A,
    ));
    let query = query.to_vec().map_err(io::Error::other)?;
    let mut response = vec![0; 512];
    let length = if is_tcp {
        let mut stream = TcpStream::connect(server).await?;
        let length = u16::try_from(query.len()).map_err(io::Error::other)?;
        stream
            .write_all(&[&length.to_be_bytes()[..], &query].concat())
            .await?;
        response.resize(stream.read_u16().await?.into(), 0);
        stream.read_exact(&mut response).await?
    } else {
        let socket = udp(server).await?;
        loop {
            socket.send(&query).await?;
            if let Ok(length) = timeout(DNS_RETRY, socket.recv(&mut response)).await {
                break length?;
            }
        }
    };
    let response = Message::from_vec(&response[..length]).map_err(io::Error::other)?;
    if response.answers.is_empty() {
        let code = response.metadata.response_code;
        return Err(io::Error::other(format!("no address for {name}: {code}")));
    }
    Ok(())
}

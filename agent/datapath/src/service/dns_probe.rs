//! Finds the endpoints of the `kube-dns` Service at whose port nothing listens, as after a wrong selector or `targetPort`.
//!
//! Only a refusal counts: a NetworkPolicy may drop the node's probes and admit the pods' queries. An endpoint that has
//! not refused is never probed again. The synchroniser reacts next, and gives a closed endpoint no queries.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use pintle_kube_types::external::TCP;
use pintle_util::backoff::Backoff;
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// An endpoint's protocol number and IPv4 address.
pub(super) type Target = (u8, SocketAddr);
pub(super) type Targets = BTreeSet<Target>;

/// For the address of `localhost`, without recursion.
const QUERY: &[u8] = b"\0\x01\0\0\0\x01\0\0\0\0\0\0\x09localhost\0\0\x01\0\x01";
/// Linux sends a peer one ICMP error a second.
const TIMEOUT: Duration = Duration::from_secs(1);
const ATTEMPTS: usize = 3;
/// A server without a readiness probe is ready before it listens.
const RETRY: Backoff = Backoff::from_millis(250, 5_000);

async fn reach((protocol, address): Target) -> io::Result<()> {
    if protocol == TCP {
        return TcpStream::connect(address).await.map(drop);
    }
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
    socket.connect(address).await?;
    socket.send(QUERY).await?;
    socket.recv(&mut [0; 1]).await.map(drop)
}

async fn is_closed(target: Target) -> bool {
    for _ in 0..ATTEMPTS {
        if let Ok(result) = timeout(TIMEOUT, reach(target)).await {
            return result.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused);
        }
    }
    false
}

/// Publishes those of `targets` that are `closed`, until their sender is gone.
pub(super) async fn run(mut targets: watch::Receiver<Targets>, closed: watch::Sender<Targets>) {
    let (mut open, mut delay) = (Targets::new(), Duration::ZERO);
    loop {
        let (all, mut probes) = (targets.borrow_and_update().clone(), JoinSet::new());
        open.retain(|target| all.contains(target));
        for &target in all.difference(&open) {
            probes.spawn(async move { (target, is_closed(target).await) });
        }
        while let Some(probe) = probes.join_next().await {
            open.extend(probe.ok().filter(|it| !it.1).map(|it| it.0));
        }
        let now = &all - &open;
        delay = RETRY.after(delay);
        let retry = if now.is_empty() { Duration::MAX } else { delay };
        closed.send_if_modified(|known| {
            for (_, endpoint) in now.difference(known) {
                tracing::warn!(%endpoint, "an endpoint of kube-dns refuses queries, and gets none until it listens");
            }
            std::mem::replace(known, now) != *known
        });
        match timeout(retry, targets.changed()).await {
            Ok(Ok(())) => delay = Duration::ZERO,
            Ok(Err(_gone)) => return,
            Err(_elapsed) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpSocket;

    use super::*;
    use crate::service::desired::UDP;

    #[tokio::test]
    async fn an_endpoint_is_closed_until_it_listens() {
        let any: SocketAddr = "127.0.0.1:0".parse().unwrap();
        let (tcp, udp) = (
            TcpSocket::new_v4().unwrap(),
            UdpSocket::bind(any).await.unwrap(),
        );
        tcp.bind(any).unwrap();
        // It keeps its port, and the kernel refuses every other sender.
        udp.connect("127.0.0.1:9").await.unwrap();
        let (tcp_target, udp_target) = (
            (TCP, tcp.local_addr().unwrap()),
            (UDP, udp.local_addr().unwrap()),
        );
        let (_targets, receiver) = watch::channel(Targets::from([tcp_target, udp_target]));
        let (sender, mut closed) = watch::channel(Targets::new());
        tokio::spawn(run(receiver, sender));
        drop(closed.wait_for(|it| it.len() == 2).await.unwrap());
        let _listener = tcp.listen(1).unwrap();
        drop(
            closed
                .wait_for(|it| it.iter().eq([&udp_target]))
                .await
                .unwrap(),
        );
    }
}

//! Tests whether Raft members accept a new connection from this one. Needs no quorum and changes nothing.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use pintle_pki::MemberTls;
use pintle_proto::raft::{RaftRequest, Reason};
use pintle_store::{GrpcTransport, Peer, Store, Transport as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// A new connection takes three round trips. The transport fails sooner if the member is silent.
const TIMEOUT: Duration = Duration::from_secs(10);
/// After a real move, nothing responds at the old address, and the start waits this long.
const API_TIMEOUT: Duration = Duration::from_secs(3);

/// `None` if the member `id` responds at `address`, else the cause.
pub(crate) async fn member(
    store: &Store,
    tls: &MemberTls,
    id: u64,
    address: &str,
) -> Option<String> {
    let mut tls = tls.client.clone();
    // A resumed session skips the verification of certificates.
    tls.resumption = rustls::client::Resumption::disabled();
    // A request without a kind is refused once its sender and target are checked.
    let request = RaftRequest {
        cluster_id: store.cluster_id().to_owned(),
        target: id,
        sender: store.member_id(),
        ..RaftRequest::default()
    };
    let peer = Peer {
        id,
        address: address.to_owned(),
    };
    let transport = GrpcTransport::new(tls);
    match tokio::time::timeout(TIMEOUT, transport.call(peer, request)).await {
        Ok(Ok(response)) => {
            let refusal = response.refusal?;
            (refusal.reason() != Reason::Invalid).then_some(refusal.text)
        }
        Ok(Err(error)) => Some(error.to_string()),
        Err(_elapsed) => Some(format!("member {id} at {address} did not respond")),
    }
}

/// Whether a server with this cluster's CA serves the API at `address`.
pub(crate) async fn serves_api(tls: &MemberTls, address: SocketAddr) -> bool {
    let handshake = async {
        let stream = TcpStream::connect(address).await.ok()?;
        let connector = TlsConnector::from(Arc::new(tls.client.clone()));
        let name = "kubernetes".try_into().ok()?;
        connector.connect(name, stream).await.ok()
    };
    let connected = pintle_progress::timeout(API_TIMEOUT, Box::pin(handshake)).await;
    matches!(connected, Ok(Some(_)))
}

/// The result of [`member`] for every other member.
pub(crate) async fn others(store: &Store, tls: &MemberTls) -> Vec<Option<String>> {
    let mut members = store.members();
    members.retain(|it| it.id != store.member_id());
    let probes: Vec<_> = members
        .iter()
        .map(|it| member(store, tls, it.id, &it.address))
        .collect();
    join_all(probes).await
}

/// Whether the cause is a certificate's dates. The transport reports TLS errors only as text.
pub(crate) fn is_clock_skew(cause: &str) -> bool {
    let signs = [
        "certificate expired",
        "certificate not valid yet",
        "CertificateExpired",
    ];
    signs.iter().any(|sign| cause.contains(sign))
}

//! Tests whether Raft members accept a new connection from this one. Needs no quorum and changes nothing.

use std::time::Duration;

use futures_util::future::join_all;
use pintle_pki::MemberTls;
use pintle_proto::raft::{RaftRequest, Reason};
use pintle_store::{GrpcTransport, Peer, Store, Transport as _};

/// A new connection takes three round trips. The transport fails sooner if the member is silent.
const TIMEOUT: Duration = Duration::from_secs(10);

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

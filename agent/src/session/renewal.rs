//! A new certificate before the present one ends.
//!
//! Watches the certificate's age; changes the identity on disk, which the next connection
//! uses. Each certificate has a key of its own. The session that is open goes on with the old
//! one, which the control plane accepts until it has seen the new one.

use std::time::Duration;

use pintle_metrics::node::CLIENT_RENEWAL_ERRORS;
use pintle_proto::node::RenewRequest;
use pintle_proto::node::join_client::JoinClient;
use pintle_util::error::chain;
use pintle_view::Clock;
use tonic::transport::Channel;

use super::identity::{self, Identity, IdentityError, IdentityStore, Validity};

/// Between these parts of its life a certificate is renewed; where, is left to chance, so that
/// nodes that joined together do not all ask at once.
const DUE: std::ops::Range<f64> = 0.70..0.80;
/// Longest sleep, so that a suspend or a step of the clock is noticed.
const LOOK: Duration = Duration::from_secs(5);
/// Pause after a failure: a hundredth of the life, within these bounds.
const RETRY_LEAST: Duration = Duration::from_secs(1);
const RETRY_MOST: Duration = Duration::from_mins(10);

/// Why there is no new certificate.
#[derive(Debug, thiserror::Error)]
pub(super) enum RenewalError {
    /// The key cannot be made or the identity not be kept.
    #[error("failed to create or save the new identity")]
    Identity(#[from] IdentityError),
    /// The control plane did not sign.
    #[error("the control plane did not renew the certificate: {}", .0.message())]
    Refused(#[source] Box<tonic::Status>),
    /// The answer is no certificate of this node.
    #[error("the control plane returned a certificate for another node")]
    Foreign,
    /// The server signs with another CA than it has announced.
    #[error("the control plane returned a certificate from an unexpected CA")]
    OtherCa,
    /// The new certificate is not yet valid, or already due.
    #[error("ignoring a new certificate that is valid from {}: this machine's clock or the server's is wrong", .0.from)]
    Skew(Validity),
}

/// Waits until the certificate is due and renews it over `channel`; gives the new one's
/// validity. A certificate that is invalid by this machine's clock is kept, since the clock may be
/// wrong; if the node `can_rejoin`, its validity is the error.
pub(super) async fn renew(
    store: IdentityStore,
    node_name: String,
    validity: Validity,
    channel: Channel,
    clock: Clock,
    can_rejoin: bool,
) -> Result<Validity, Validity> {
    const ACTION: &str = "renew the node's certificate";
    let due = validity.part(rand::random_range(DUE));
    loop {
        let now = clock.now();
        let left = match (validity.holds(now), can_rejoin) {
            (true, _) if now >= due => break,
            (true, _) => clock.until(due),
            (false, true) => return Err(validity),
            (false, false) => LOOK,
        };
        tokio::time::sleep(left.min(LOOK)).await;
    }
    let life = validity.until.duration_since(validity.from).unsigned_abs();
    let retry = (life / 100).clamp(RETRY_LEAST, RETRY_MOST);
    loop {
        match attempt(&store, &node_name, None, channel.clone(), &clock).await {
            Ok(validity) => {
                tracing::info!(node = node_name, until = %validity.until, "certificate renewed");
                pintle_supervisor::repaired(ACTION);
                return Ok(validity);
            }
            Err(error) => {
                tracing::warn!("{}", chain(&error));
                pintle_supervisor::retrying(ACTION, &chain(&error), retry);
            }
        }
        CLIENT_RENEWAL_ERRORS.with([]).inc();
        tokio::time::sleep(retry).await;
    }
}

/// Has `key_pem`, or else a new key, signed and stores the result.
pub(super) async fn attempt(
    store: &IdentityStore,
    node_name: &str,
    key_pem: Option<String>,
    channel: Channel,
    clock: &Clock,
) -> Result<Validity, RenewalError> {
    let key_pem = key_pem.map_or_else(identity::new_key, Ok)?;
    let csr_pem = identity::signing_request(&key_pem, node_name)?;
    let response = JoinClient::new(channel)
        .renew(RenewRequest { csr_pem })
        .await
        .map_err(|status| RenewalError::Refused(Box::new(status)))?;
    let certificate_pem = response.into_inner().certificate_pem;
    let validity = identity::validity(&certificate_pem, node_name).ok_or(RenewalError::Foreign)?;
    if !(validity.from..validity.part(DUE.start)).contains(&clock.now()) {
        return Err(RenewalError::Skew(validity));
    }
    store.save(&Identity {
        key_pem,
        certificate_pem,
    })?;
    Ok(validity)
}

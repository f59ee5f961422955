//! Keeps a node from publishing another node's WireGuard key, which would cut that node off.
//!
//! A key is unknown to others until it is stored, so concurrent writes need no lock.

use pintle_api::admission::{Plugin, Review};
use pintle_api::storage::lister::Lister;
use pintle_kube_types::wireguard::{KEY, PublicKey};
use pintle_kube_types::{Object, Status};
use pintle_macros::async_trait;

pub(crate) struct WireGuardKey(pub(crate) Lister);

#[async_trait]
impl Plugin for WireGuardKey {
    fn handles(&self, review: &Review<'_>) -> bool {
        matches!(
            review.attributes.target(),
            ("", "nodes", None | Some("status"))
        )
    }

    async fn validate(&self, review: &mut Review<'_>, new: Option<&Object>) -> Result<(), Status> {
        let Some((new, key)) = new.and_then(|it| Some((it, it.annotation(KEY)?))) else {
            return Ok(());
        };
        if review.old.and_then(|it| it.annotation(KEY)) == Some(key) {
            return Ok(());
        }
        if PublicKey::parse(key).is_none() {
            let why = format!("invalid annotation {KEY}: expected 32 bytes in base64");
            return Err(review.refuse(new, &why));
        }
        self.0.catch_up().await?;
        for entry in self.0.list("", "nodes", None) {
            // All nodes publish at once, so only a match is decoded.
            if !String::from_utf8_lossy(&entry.resident_json()).contains(key) {
                continue;
            }
            let other = entry.object_with_version()?;
            if other.annotation(KEY) == Some(key) && other.key() != new.key() {
                let why = format!("the WireGuard key belongs to node {}", other.key());
                return Err(review.refuse(new, &why));
            }
        }
        Ok(())
    }
}

//! The annotations by which nodes learn of the `wireGuard` setting and of each other's keys.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::core::v1::Node;

/// Of the Service `kubernetes`: `true` or `false`. Without it a node keeps its state, so that deleting the Service does
/// not turn encryption off.
pub const ENABLED: &str = "pintle.io/wireguard";
/// Of a Node: its [`PublicKey`].
pub const KEY: &str = "pintle.io/wireguard-key";
/// Of a Node, with any value: requests a new key. The node removes it when it publishes that key.
pub const ROTATE: &str = "pintle.io/wireguard-rotate";

/// A Curve25519 key. Its text is base64, as `wg` prints it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PublicKey(pub [u8; 32]);

impl PublicKey {
    /// Each key has only one valid text.
    pub fn parse(text: &str) -> Option<Self> {
        STANDARD.decode(text).ok()?.try_into().ok().map(Self)
    }

    /// The key that a node has published.
    pub fn of(node: &Node) -> Option<Self> {
        Self::parse(node.metadata.annotations.as_ref()?.get(KEY)?)
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&STANDARD.encode(self.0))
    }
}

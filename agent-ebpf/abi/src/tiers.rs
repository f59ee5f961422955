//! What ClusterNetworkPolicy adds to the rule sets of pods.
//!
//! An egress rule set can have *variants*: other rule sets that are tried for a flow that it denies. One is for the
//! addresses of the pod's own node. The others each belong to an entry of `domainNames`, and are for the addresses to
//! which cluster DNS has resolved a matching name for that pod.

use crate::{Address6, Entry};

/// `Range6` of an egress rule set and a selector → the variant's rule set. The selector is [`OWN_NODE`], or the digest
/// of an entry of `domainNames`.
pub const VARIANTS: &str = "VARIANTS";
/// `Range6` of a pod's interface index and an address, with IPv4 mapped to IPv6 → [`SLOTS`] times [`Resolved`].
pub const RESOLVED: &str = "RESOLVED";
/// A key of [`RESOLVED`] → [`NAMES_BYTES`] with the names behind its selectors. Only the agent reads it, after an edit.
pub const RESOLVED_NAMES: &str = "RESOLVED_NAMES";
/// Room for the longest name and its expiry.
pub const NAMES_BYTES: usize = 264;

/// Capacity of [`VARIANTS`].
pub const MAX_VARIANTS: u32 = 1 << 18;
/// Capacity of [`RESOLVED`].
pub const MAX_RESOLVED: u32 = 1 << 16;
/// Entries of `domainNames` that one address of a pod can be allowed for.
pub const SLOTS: usize = 4;

/// The selector of the variant for the pod's own node. That of an unused slot is all zeros.
pub const OWN_NODE: Address6 = Address6 {
    a: 0,
    b: 0,
    c: 0,
    d: 1,
};

/// In a set of ports: every protocol but TCP, UDP and SCTP.
pub const OTHER_PROTOCOLS: u8 = 0;

/// The protocol under which a set of ports lists this one.
#[inline]
pub const fn listed_protocol(protocol: u8) -> u8 {
    match protocol {
        6 | 17 | 132 => protocol,
        _ => OTHER_PROTOCOLS,
    }
}

entry! {
    /// A DNS response that gave a pod an address.
    Resolved, 20 {
        /// The first word of the selector.
        a: u32,
        /// The second.
        b: u32,
        /// The third.
        c: u32,
        /// The last.
        d: u32,
        /// After this second of the monotonic clock, it allows only established flows.
        expires: u32,
    }
}

impl Resolved {
    /// The digest of the entry of `domainNames` that matched the query.
    #[inline]
    pub const fn selector(&self) -> Address6 {
        let Self { a, b, c, d, .. } = *self;
        Address6 { a, b, c, d }
    }
}

impl Entry for [Resolved; SLOTS] {
    type Bytes = [u8; 20 * SLOTS];

    fn to_bytes(&self) -> Self::Bytes {
        let mut bytes = [0; 20 * SLOTS];
        for (chunk, slot) in bytes.as_chunks_mut().0.iter_mut().zip(self) {
            *chunk = slot.to_bytes();
        }
        bytes
    }

    fn from_bytes(bytes: Self::Bytes) -> Self {
        core::array::from_fn(|at| Resolved::from_bytes(bytes.as_chunks().0[at]))
    }
}

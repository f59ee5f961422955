//! The body of a checkpoint frame: a Delta whose Secrets are encrypted with a key of this boot.
//!
//! The key is stored on a tmpfs, so it survives a restart of the agent but not a reboot. A body is a
//! Delta without Secrets and at revision 0, followed by the fields of [`Sealed`]. Pintle 0.1.0 skips
//! those fields and so asks for a full snapshot, which lets an agent roll back.

use std::io;
use std::path::Path;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use pintle_proto::node::{Delta, Resource};
use pintle_util::atomic::{self, Durability};
use prost::Message;

#[derive(Message)]
struct Sealed {
    #[prost(uint64, tag = "1000")]
    revision: u64,
    /// The nonce, then a Delta of the Secrets under AES-256-GCM. Empty if there are none.
    #[prost(bytes = "vec", tag = "1001")]
    secrets: Vec<u8>,
}

/// The key of this boot.
#[derive(Debug)]
pub(super) struct Key(LessSafeKey);

impl Key {
    /// `None` after a reboot.
    pub(super) fn read(path: &Path) -> Option<Self> {
        Self::new(&std::fs::read(path).ok()?).ok()
    }

    pub(super) fn create(path: &Path) -> io::Result<Self> {
        let bytes: [u8; 32] = rand::random();
        atomic::write(path, &bytes, 0o600, Durability::Full)?;
        Self::new(&bytes)
    }

    fn new(bytes: &[u8]) -> io::Result<Self> {
        let key = UnboundKey::new(&AES_256_GCM, bytes).map_err(io::Error::other)?;
        Ok(Self(LessSafeKey::new(key)))
    }

    /// Encodes a Delta.
    pub(super) fn seal(&self, delta: &Delta) -> io::Result<Vec<u8>> {
        let (mut public, mut secrets) = (Delta::default(), Delta::default());
        public.snapshot = delta.snapshot;
        (secrets.changes, public.changes) = (delta.changes.iter().cloned())
            .partition(|change| change.resource() == Resource::Secret);
        let mut sealed = Sealed {
            revision: delta.revision,
            secrets: secrets.encode_to_vec(),
        };
        if !sealed.secrets.is_empty() {
            let bytes: [u8; NONCE_LEN] = rand::random();
            let nonce = Nonce::assume_unique_for_key(bytes);
            self.0
                .seal_in_place_append_tag(nonce, Aad::empty(), &mut sealed.secrets)
                .map_err(io::Error::other)?;
            sealed.secrets.splice(..0, bytes);
        }
        let mut body = public.encode_to_vec();
        body.append(&mut sealed.encode_to_vec());
        Ok(body)
    }

    fn decrypt(&self, sealed: &mut [u8]) -> Option<Delta> {
        let (nonce, secrets) = sealed.split_first_chunk_mut()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let plain = self.0.open_in_place(nonce, Aad::empty(), secrets).ok()?;
        Delta::decode(&*plain).ok()
    }
}

/// Decodes a body, also a plain Delta of 0.1.0. The flag is false if `key` does not decrypt its
/// Secrets, which are then left out.
pub(super) fn open(body: &[u8], key: Option<&Key>) -> Option<(Delta, bool)> {
    let (mut delta, mut sealed) = (Delta::decode(body).ok()?, Sealed::decode(body).ok()?);
    delta.revision = delta.revision.max(sealed.revision);
    if sealed.secrets.is_empty() {
        return Some((delta, true));
    }
    let Some(mut secrets) = key.and_then(|key| key.decrypt(&mut sealed.secrets)) else {
        return Some((delta, false));
    };
    secrets.changes.append(&mut delta.changes);
    delta.changes = secrets.changes;
    Some((delta, true))
}

//! Leaves the objects that an agent already has out of its first delta. They are identified by content, so this works
//! with any server, and for the received part of an interrupted delta.

use std::collections::HashSet;

use bytes::Bytes;
use pintle_proto::node::Delta;
use pintle_proto::pieces::{DIGEST_BYTES, MAX_KNOWN_OBJECTS, MIN_KNOWN_BYTES};
use sha2::{Digest as _, Sha256};

/// Replaces each object that is among `Hello.known_objects` by its digest.
pub(super) fn abbreviate(delta: &mut Delta, known_objects: &[u8]) {
    if known_objects.is_empty() {
        return;
    }
    let known = known_objects.chunks(DIGEST_BYTES).take(MAX_KNOWN_OBJECTS);
    let known: HashSet<&[u8]> = known.collect();
    for (index, change) in (0..).zip(&mut delta.changes) {
        if change.object.len() >= MIN_KNOWN_BYTES
            && let Some(digest) = known.get(&Sha256::digest(&change.object)[..DIGEST_BYTES])
        {
            change.object = Bytes::copy_from_slice(digest);
            delta.known.push(index);
        }
    }
}

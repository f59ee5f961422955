//! Leaves the objects that an agent already has out of its first delta. They are identified by content, so this works
//! with any server, and for the received part of an interrupted delta.

use std::collections::HashSet;

use bytes::Bytes;
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};
use pintle_kube_codec::Codec;
use pintle_proto::node::{Change, Delta, Resource};
use pintle_proto::pieces::{DIGEST_BYTES, MAX_KNOWN_OBJECTS, MIN_KNOWN_BYTES};
use sha2::{Digest as _, Sha256};

/// Replaces each object that is among `Hello.known_objects` by its digest.
pub(super) fn abbreviate(delta: &mut Delta, known_objects: &[u8]) {
    if known_objects.is_empty() {
        return;
    }
    let known = known_objects.chunks(DIGEST_BYTES).take(MAX_KNOWN_OBJECTS);
    let known: HashSet<&[u8]> = known.collect();
    let find = |json: &[u8]| known.get(&Sha256::digest(json)[..DIGEST_BYTES]);
    for (index, change) in (0..).zip(&mut delta.changes) {
        if change.object.len() >= MIN_KNOWN_BYTES
            && let Some(digest) = find(&change.object).or_else(|| find(&as_held(change)?))
        {
            change.object = Bytes::copy_from_slice(digest);
            delta.known.push(index);
        }
    }
}

/// An agent hashes its own encoding of an object that it has applied. That differs for the kinds that are sent as stored.
fn as_held(change: &Change) -> Option<Vec<u8>> {
    fn again<K: Codec>(json: &[u8]) -> Option<Vec<u8>> {
        K::from_json(json).ok()?.to_json().ok()
    }
    match change.resource() {
        Resource::Pod => again::<Pod>(&change.object),
        Resource::ConfigMap => again::<ConfigMap>(&change.object),
        Resource::Secret => again::<Secret>(&change.object),
        _ => None,
    }
}

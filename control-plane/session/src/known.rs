//! Leaves the objects that an agent already has out of its first delta. They are identified by content, so this works
//! with any server, and for the received part of an interrupted delta.

use std::collections::HashSet;

use bytes::Bytes;
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};
use pintle_kube_codec::Codec;
use pintle_proto::pieces::{DIGEST_BYTES, MAX_KNOWN_OBJECTS, MIN_KNOWN_BYTES};

use super::batch::{Batch, Item, digest};
use super::watched::Watched;

/// Replaces each object that is among `Hello.known_objects` by its digest.
pub(super) fn abbreviate(batch: &mut Batch, known_objects: &[u8]) {
    if known_objects.is_empty() {
        return;
    }
    let known = known_objects.chunks(DIGEST_BYTES).take(MAX_KNOWN_OBJECTS);
    let known: HashSet<&[u8]> = known.collect();
    let find = |digest: [u8; DIGEST_BYTES]| known.get(&digest[..]);
    for (index, item) in (0..).zip(&mut batch.items) {
        if item.object.len() >= MIN_KNOWN_BYTES
            && let Some(digest) = find(item.digest()).or_else(|| find(digest(&as_held(item)?)))
        {
            *item = Item::new(item.entry.clone(), Bytes::copy_from_slice(digest));
            batch.head.known.push(index);
        }
    }
}

/// An agent hashes its own encoding of an object that it has applied. That differs for the kinds that are sent as stored.
fn as_held(item: &Item) -> Option<Vec<u8>> {
    fn again<K: Codec>(json: &[u8]) -> Option<Vec<u8>> {
        K::from_json(json).ok()?.to_json().ok()
    }
    match item.kind() {
        Watched::Pod => again::<Pod>(&item.object),
        Watched::ConfigMap => again::<ConfigMap>(&item.object),
        Watched::Secret => again::<Secret>(&item.object),
        _ => None,
    }
}

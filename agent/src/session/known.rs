//! Offers a server the digests of the objects that the node has, so that a new session does not download them again.

use std::cmp::Reverse;
use std::collections::HashMap;

use bytes::Bytes;
use pintle_proto::node::{Change, Delta, Resource};
use pintle_proto::pieces::{DIGEST_BYTES, MAX_KNOWN_OBJECTS, MIN_KNOWN_BYTES};
use pintle_util::sort::Order as _;
use sha2::{Digest as _, Sha256};

/// Holds the objects from the first attempt to connect until the next delta.
#[derive(Default)]
pub(super) struct Known {
    /// By resource, group and key, so that a newer version replaces an older one.
    objects: HashMap<(i32, String, String), ([u8; DIGEST_BYTES], Bytes)>,
    has_state: bool,
}

/// Some of the objects are Secrets.
impl std::fmt::Debug for Known {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Known").finish_non_exhaustive()
    }
}

impl Known {
    /// Keeps objects, such as those of an interrupted delta. They replace those that were loaded.
    pub(super) fn add(&mut self, changes: Vec<Change>) {
        for change in changes {
            // The peers have a digest of their own.
            if change.object.len() >= MIN_KNOWN_BYTES && change.resource() != Resource::PeerNode {
                let mut digest = [0; DIGEST_BYTES];
                digest.copy_from_slice(&Sha256::digest(&change.object)[..DIGEST_BYTES]);
                let name = (change.resource, change.group_resource, change.key);
                self.objects.insert(name, (digest, change.object));
            }
        }
    }

    /// Keeps the objects that the node has applied, unless that was done since the last delta.
    pub(super) fn load(&mut self, applied: impl FnOnce() -> Vec<Change>) {
        if !std::mem::replace(&mut self.has_state, true) {
            self.add(applied());
        }
    }

    /// `Hello.known_objects`, for the largest objects.
    pub(super) fn offer(&self) -> Bytes {
        let mut objects: Vec<_> = self.objects.values().collect();
        objects.order_by_key(|(_, object)| Reverse(object.len()));
        objects.truncate(MAX_KNOWN_OBJECTS);
        objects.iter().flat_map(|(digest, _)| *digest).collect()
    }

    /// Replaces the digests in `delta` by their objects, and drops all objects. `None` if one was not offered.
    pub(super) fn expand(&mut self, mut delta: Delta) -> Option<Delta> {
        let objects: HashMap<_, _> = std::mem::take(self).objects.into_values().collect();
        for index in std::mem::take(&mut delta.known) {
            let change = delta.changes.get_mut(index as usize)?;
            change.object = objects.get(&change.object[..])?.clone();
        }
        Some(delta)
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ConfigMap;
    use pintle_kube_codec::Codec as _;
    use pintle_view::ClusterState;

    use super::*;

    fn config_map(name: &str, value: &str) -> Change {
        let object = ConfigMap {
            data: Some([(name.to_owned(), value.repeat(1000))].into()),
            ..ConfigMap::default()
        };
        Change {
            resource: Resource::ConfigMap.into(),
            key: format!("default/{name}"),
            object: object.to_json().unwrap().into(),
            ..Change::default()
        }
    }

    fn delta(changes: Vec<Change>) -> Delta {
        Delta {
            changes,
            ..Delta::default()
        }
    }

    #[test]
    fn applied_and_salvaged_objects_are_offered_and_filled_in() {
        let (state, mut known) = (ClusterState::new(), Known::default());
        state.apply(&delta(vec![config_map("a", "1"), config_map("b", "1")]));
        known.load(|| state.snapshot().changes);
        known.add(vec![config_map("b", "2")]);
        known.load(|| state.snapshot().changes);
        let whole = delta(
            [("a", "1"), ("b", "2"), ("c", "1")]
                .map(|it| config_map(it.0, it.1))
                .into(),
        );
        let (offer, mut short) = (known.offer(), whole.clone());
        assert_eq!(offer.len(), 2 * DIGEST_BYTES);
        for (index, change) in (0..2).zip(&mut short.changes) {
            let digest = Sha256::digest(&change.object)[..DIGEST_BYTES].to_vec();
            assert!(offer.chunks(DIGEST_BYTES).any(|it| it == digest));
            change.object = digest.into();
            short.known.push(index);
        }
        assert_eq!(known.expand(short.clone()), Some(whole));
        assert_eq!(known.expand(short), None);
    }
}

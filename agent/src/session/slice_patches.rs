//! Turns the patches of a delta into whole EndpointSlices, which is how the view and its checkpoint take them.

use bytes::Bytes;
use pintle_proto::node::{Change, Delta, Resource, SlicePatch};
use pintle_proto::patch::{self, PatchError};

/// Why a patch gives no EndpointSlice.
#[derive(Debug, thiserror::Error)]
#[error("failed to patch the EndpointSlice {key}")]
pub struct SlicePatchError {
    key: String,
    source: PatchError,
}

/// Replaces the patches by changes. `held` gives the JSON of the node's version of a slice.
pub(super) fn expand(
    delta: &mut Delta,
    held: impl Fn(&str) -> Option<Bytes>,
) -> Result<(), SlicePatchError> {
    let mut slices = Vec::new();
    for SlicePatch { key, steps } in std::mem::take(&mut delta.slice_patches) {
        // Without the slice, the patch's checksum fails.
        let old = held(&key).unwrap_or_default();
        match steps
            .iter()
            .try_fold(old, |old, step| patch::apply(&old, step))
        {
            Ok(object) => slices.push(Change {
                resource: Resource::EndpointSlice.into(),
                key,
                object,
                ..Change::default()
            }),
            Err(source) => return Err(SlicePatchError { key, source }),
        }
    }
    // As in a delta without patches, slices come after their Services and before pods.
    let earlier = [Resource::Node, Resource::PeerNode, Resource::Service];
    let changes = delta.changes.iter();
    let position = changes
        .take_while(|change| earlier.contains(&change.resource()))
        .count();
    delta.changes.splice(position..position, slices);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_patch_applies_only_to_the_version_that_it_was_made_for() {
        let versions = ["1", "2", "3"].map(|end| Bytes::from("endpoints ".repeat(99) + end));
        let steps = versions.windows(2);
        let steps = steps.map(|pair| patch::between(&pair[0], &pair[1]).unwrap());
        let change = |resource: Resource| Change {
            resource: resource.into(),
            ..Change::default()
        };
        let delta = Delta {
            changes: vec![change(Resource::Service), change(Resource::Pod)],
            slice_patches: vec![SlicePatch {
                key: "a/s".to_owned(),
                steps: steps.collect(),
            }],
            ..Delta::default()
        };
        let mut expanded = delta.clone();
        expand(&mut expanded, |_| Some(versions[0].clone())).unwrap();
        let slice = Change {
            key: "a/s".to_owned(),
            object: versions[2].clone(),
            ..change(Resource::EndpointSlice)
        };
        let expected = [change(Resource::Service), slice, change(Resource::Pod)];
        assert_eq!(expanded.changes, expected);
        assert_eq!(expanded.slice_patches, []);

        for held in [None, Some(Bytes::from("ENDPOINTS ".repeat(99) + "1"))] {
            let error = expand(&mut delta.clone(), |_| held.clone()).unwrap_err();
            assert_eq!(error.to_string(), "failed to patch the EndpointSlice a/s");
        }
    }
}

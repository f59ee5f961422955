//! The difference between two versions of an encoded object, as in `SlicePatch`. Pure.
//!
//! A patch is the new version, compressed by zstd with the old version as its prefix. The frame's checksum covers the
//! result, so a patch for another version is detected.

use bytes::Bytes;
use zstd::zstd_safe::{self, CCtx, CParameter, DCtx};

use crate::MAX_MESSAGE_BYTES;

/// Why a patch does not apply.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatchError {
    /// The frame states no size, or one that no message can have.
    #[error("invalid patch: expected a result of at most {MAX_MESSAGE_BYTES} bytes")]
    Size,
    /// The patch is damaged, or is for another version.
    #[error("failed to apply a patch: {0}")]
    Apply(&'static str),
}

/// The patch from `old` to `new`. `None` if zstd fails.
pub fn between(old: &[u8], new: &[u8]) -> Option<Bytes> {
    let mut context = CCtx::try_create()?;
    context.set_parameter(CParameter::ChecksumFlag(true)).ok()?;
    context.ref_prefix(old).ok()?;
    let mut patch = Vec::with_capacity(zstd_safe::compress_bound(new.len()));
    context.compress2(&mut patch, new).ok()?;
    // The copy has no spare capacity.
    Some(Bytes::copy_from_slice(&patch))
}

/// The version that `patch` makes of `old`.
pub fn apply(old: &[u8], patch: &[u8]) -> Result<Bytes, PatchError> {
    let size = zstd_safe::get_frame_content_size(patch).ok().flatten();
    let size = size.and_then(|size| usize::try_from(size).ok());
    let size = size.filter(|size| *size <= MAX_MESSAGE_BYTES);
    let mut new = Vec::with_capacity(size.ok_or(PatchError::Size)?);
    let failed = |code| PatchError::Apply(zstd_safe::get_error_name(code));
    let mut context = DCtx::create();
    context.ref_prefix(old).map_err(failed)?;
    context.decompress(&mut new, patch).map_err(failed)?;
    Ok(new.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The JSON of so many endpoints, of which one is not ready.
    fn endpoints(count: u64, unready: u64) -> Vec<u8> {
        let endpoint = |number: u64| {
            let uid = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let is_ready = number != unready;
            format!(
                r#"{{"addresses":["10.1.{}.{}"],"conditions":{{"ready":{is_ready},"serving":{is_ready}}},"targetRef":{{"uid":"{uid:016x}"}}}},"#,
                number / 250,
                number % 250
            )
        };
        let endpoints: Vec<_> = (0..count).map(endpoint).collect();
        endpoints.concat().into_bytes()
    }

    #[test]
    fn a_patch_of_one_endpoint_is_as_small_in_a_slice_of_ten_times_the_size() {
        for count in [100, 1000] {
            let old = endpoints(count, 7);
            let new = endpoints(count, 70);
            let patch = between(&old, &new).unwrap();
            assert!(patch.len() < 200, "{count}: {} bytes", patch.len());
            assert_eq!(apply(&old, &patch).unwrap(), new);
        }
    }

    #[test]
    fn a_damaged_patch_or_another_version_never_gives_a_wrong_result() {
        let old = endpoints(100, 7);
        let new = endpoints(100, 70);
        let patch = between(&old, &new).unwrap();
        for other in [Vec::new(), endpoints(100, 8), endpoints(101, 7)] {
            assert!(matches!(apply(&other, &patch), Err(PatchError::Apply(_))));
        }
        for index in 0..patch.len() {
            assert!(apply(&old, &patch[..index]).is_err());
            for bit in 0..8 {
                let mut damaged = patch.to_vec();
                damaged[index] ^= 1 << bit;
                assert!(apply(&old, &damaged).ok().is_none_or(|got| got == new));
            }
        }
    }
}

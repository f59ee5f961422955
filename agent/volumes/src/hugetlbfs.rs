//! `emptyDir` volumes with the medium `HugePages` or `HugePages-SIZE`.

use std::ffi::CString;
use std::path::Path;

use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, Pod};
use pintle_view::resources::{self, HugePages};
use rustix::mount::MountFlags;

use crate::VolumeError;
use crate::directory::make_directory;
use crate::error::MediumError;

/// `f_type` of a hugetlbfs (linux/magic.h).
const HUGETLBFS_MAGIC: i64 = 0x9584_58f6;

fn page_size(medium: &str, requested: &HugePages) -> Result<u64, MediumError> {
    let size = match medium.strip_prefix("HugePages-") {
        Some(size) => resources::page_size(size).filter(|size| requested.contains_key(size)),
        None if medium != "HugePages" => return Err(MediumError::Unknown(medium.to_owned())),
        None if requested.len() > 1 => return Err(MediumError::Ambiguous(medium.to_owned())),
        None => requested.keys().next().copied(),
    };
    size.ok_or_else(|| MediumError::NotRequested(medium.to_owned()))
}

/// Mounts the volume on `directory` unless it is there.
pub(super) fn ensure(
    pod: &Pod,
    requested: &HugePages,
    source: &EmptyDirVolumeSource,
    directory: &Path,
) -> Result<(), VolumeError> {
    let medium = source.medium.as_deref().unwrap_or_default();
    let page_size = page_size(medium, requested)?;
    if rustix::fs::statfs(directory).is_ok_and(|info| info.f_type == HUGETLBFS_MAGIC) {
        return Ok(());
    }
    make_directory(directory, 0o777)?;
    let size = source.size_limit.as_ref().and_then(resources::whole);
    let options = [
        Some(format!("mode=777,pagesize={page_size}")),
        crate::ownership::fs_group(pod).map(|group| format!("gid={group}")),
        size.filter(|it| *it > 0).map(|it| format!("size={it}")),
    ];
    let options: Vec<String> = options.into_iter().flatten().collect();
    let options = CString::new(options.join(",")).unwrap_or_default();
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    rustix::mount::mount(
        "nodev",
        directory,
        "hugetlbfs",
        flags,
        Some(options.as_c_str()),
    )
    .map_err(|error| VolumeError::file("mount a hugetlbfs on", directory)(error.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_size_is_one_that_the_pod_requests() {
        let (small, large) = (2 << 20, 1 << 30);
        let one = HugePages::from([(small, 1)]);
        let two = HugePages::from([(small, 1), (large, 1)]);
        assert_eq!(page_size("HugePages", &one), Ok(small));
        assert_eq!(page_size("HugePages-1Gi", &two), Ok(large));
        let refusal = |medium: &str, sizes: &HugePages| page_size(medium, sizes).unwrap_err();
        let none = HugePages::new();
        assert!(matches!(
            refusal("HugePages", &two),
            MediumError::Ambiguous(_)
        ));
        assert!(matches!(
            refusal("HugePages", &none),
            MediumError::NotRequested(_)
        ));
        assert!(matches!(
            refusal("HugePages-1Gi", &one),
            MediumError::NotRequested(_)
        ));
        assert!(matches!(refusal("Tape", &one), MediumError::Unknown(_)));
    }
}

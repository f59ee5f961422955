//! Mount points inside ConfigMap, Secret, downward API and projected volumes.
//!
//! These volumes are mounted read-only, so the shim cannot create a mount point below them.

use std::path::PathBuf;

use pintle_image::process::clean;
use pintle_shim::spec::Mount;

use crate::{VolumeError, subpath};

/// Creates the mount points that lie in a directory of `payloads`.
pub(super) fn make_mount_points(mounts: &[Mount], payloads: &[PathBuf]) -> Result<(), VolumeError> {
    let targets: Vec<PathBuf> = mounts.iter().map(|mount| clean(&mount.target)).collect();
    for (mount, target) in mounts.iter().zip(&targets) {
        let parent = mounts
            .iter()
            .zip(&targets)
            .filter(|(_, above)| *above != target)
            .filter_map(|(parent, above)| Some((&parent.source, target.strip_prefix(above).ok()?)))
            .min_by_key(|(_, below)| below.components().count());
        if let Some((volume, below)) = parent.filter(|(source, _)| payloads.contains(source)) {
            subpath::make_mount_point(volume, below, mount.source.is_dir())
                .map_err(VolumeError::file("create a mount point for", &mount.target))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_are_made_in_the_nearest_payload_volume() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        for volume in ["config", "secret", "scratch"] {
            std::fs::create_dir(path(volume)).unwrap();
        }
        std::fs::write(path("file"), "").unwrap();
        let mounts = [
            ("config", "/etc/shop/"),
            ("secret", "/etc/shop/a/keys"),
            ("scratch", "/etc/shop/a/keys/./tmp"),
            ("file", "/etc/shop/b/extra.conf"),
            ("file", "/etc/shop/a/keys/tmp/not-ours"),
            ("file", "/etc/shop/../beside"),
        ]
        .map(|(source, target)| Mount {
            source: path(source),
            target: target.into(),
            ..Mount::default()
        });
        for _ in 0..2 {
            make_mount_points(&mounts, &[path("config"), path("secret")]).unwrap();
        }
        assert!(path("config/a/keys").is_dir() && path("secret/tmp").is_dir());
        assert!(path("config/b/extra.conf").is_file());
        for (directory, entries) in [("", 4), ("config", 2), ("config/a/keys", 0), ("scratch", 0)] {
            let found = std::fs::read_dir(path(directory)).unwrap().count();
            assert_eq!(found, entries, "{directory}");
        }
    }
}

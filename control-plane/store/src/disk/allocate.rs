//! Makes a file occupy disk space, also on a file system that cannot preallocate.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};

use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

/// Gives `file` at least `bytes` of blocks. Its contents are then arbitrary.
pub(super) fn hold(file: &File, bytes: u64) -> io::Result<()> {
    hold_with(file, bytes, || {
        fallocate(file, FallocateFlags::empty(), 0, bytes)
    })
}

fn hold_with(
    file: &File,
    bytes: u64,
    preallocate: impl FnOnce() -> Result<(), Errno>,
) -> io::Result<()> {
    let is_held = || file.metadata().map(|it| it.blocks() * 512 >= bytes);
    if is_held()? {
        return Ok(());
    }
    match preallocate() {
        // No sync is needed: a file that a power loss takes is allocated again.
        Ok(()) if is_held()? => return Ok(()),
        // ZFS reports success, but only sets the length.
        Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS) => {}
        Err(errno) => return Err(errno.into()),
    }
    // Compression and deduplication would store zeros or a pattern in no space.
    let mut noise = vec![0_u8; usize::try_from(bytes).map_err(io::Error::other)?];
    rand::fill(&mut noise[..]);
    file.write_all_at(&noise, 0)?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_reserve_is_incompressible_where_preallocation_holds_no_space() {
        for outcome in [Ok(()), Err(Errno::OPNOTSUPP)] {
            let file = tempfile::tempfile().unwrap();
            file.set_len(1 << 16).unwrap();
            hold_with(&file, 1 << 16, || outcome).unwrap();
            let mut contents = vec![0; 1 << 16];
            file.read_exact_at(&mut contents, 0).unwrap();
            assert_eq!(contents.chunks(16).collect::<BTreeSet<_>>().len(), 1 << 12);
        }
    }
}

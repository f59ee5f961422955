//! Files of a built-in volume that were deleted while a process has them open. No walk finds them.

use std::collections::HashSet;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use pintle_util::mountinfo;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

/// Their bytes and inodes, given the processes and the volume's name.
pub(super) fn usage(pids: impl IntoIterator<Item = u32>, volume: &str) -> [u64; 2] {
    let (mut seen, mut bytes) = (HashSet::new(), 0_u64);
    for pid in pids {
        let mut mounts = None;
        let descriptors = fs::read_dir(format!("/proc/{pid}/fd"));
        for link in descriptors
            .into_iter()
            .flatten()
            .flatten()
            .map(|it| it.path())
        {
            if !fs::read_link(&link)
                .is_ok_and(|it| it.as_os_str().as_bytes().ends_with(b" (deleted)"))
            {
                continue;
            }
            // The file may be on a network file system that hangs.
            let wanted = StatxFlags::BASIC_STATS | StatxFlags::MNT_ID;
            if let Ok(file) = statx(CWD, &link, AtFlags::STATX_DONT_SYNC, wanted)
                && file.stx_nlink == 0
                && (mounts.get_or_insert_with(|| mounts_of(pid, volume))).contains(&file.stx_mnt_id)
                && seen.insert(file.stx_ino)
            {
                bytes = bytes.saturating_add(file.stx_blocks.saturating_mul(512));
            }
        }
    }
    [bytes, seen.len() as u64]
}

/// The IDs of a process's mounts of the volume, or of a `subPath` in it.
fn mounts_of(pid: u32, volume: &str) -> Vec<u64> {
    let table = fs::read(format!("/proc/{pid}/mountinfo")).unwrap_or_default();
    let data = Path::new(volume).join("data");
    let mounts = mountinfo::parse(&table).into_iter();
    let own = mounts.filter(|it| it.root.ancestors().any(|path| path.ends_with(&data)));
    own.map(|it| it.id).collect()
}

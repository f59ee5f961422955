//! Restores on a host with SELinux.
//!
//! restic removes every extended attribute that the snapshot lacks, and SELinux never lets a label be removed. The
//! snapshot's labels are of no use either: the node labels a volume for the pod that mounts it.

use std::io;
use std::path::Path;
use std::process::Command;

use rustix::io::Errno;

use super::Restic;
use crate::sys::child;

const LABEL: &str = "security.selinux";
/// The first version with `--exclude-xattr`.
const EXCLUDING_VERSION: (u32, u32) = (0, 18);

impl Restic {
    /// Keeps `restore` from removing the labels of new files. Must precede the creation of any file in `target`.
    pub(super) fn keep_labels(&self, restore: &mut Command, target: &Path) -> io::Result<()> {
        if self.version >= EXCLUDING_VERSION {
            restore.args(["--exclude-xattr", LABEL]);
        } else if rustix::fs::getxattr(target, LABEL, &mut [0_u8; 4096][..]).is_ok() {
            // An inherited ACL is the only other attribute that restic would have to remove from a new file.
            match rustix::fs::removexattr(target, "system.posix_acl_default") {
                Ok(()) | Err(Errno::NODATA | Errno::NOTSUP) => child::skip_xattr_removal(restore),
                Err(errno) => return Err(errno.into()),
            }
        }
        Ok(())
    }
}

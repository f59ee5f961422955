//! Memory limits and OOM kills on a host without the memory controller, where the agent enforces the limits.
//!
//! Both are extended attributes of a cgroup, so they outlive the agent and go with the container.

use std::path::Path;

use rustix::fs::{XattrFlags, getxattr, setxattr};
use rustix::io::Errno;

use super::{CgroupError, CgroupTree, files};

/// As the content of `memory.max`. A cgroup that a release before 0.7.0 created has none.
const LIMIT: &str = "user.pintle.memory.max";
const OOM_KILL: &str = "user.pintle.oom_kill";

/// The memory limit that a cgroup would have with the controller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordedLimit {
    /// `None` is no limit.
    pub bytes: Option<u64>,
}

fn set(path: &Path, name: &str, value: &str, flags: XattrFlags) -> Result<(), CgroupError> {
    match setxattr(path, name, value.as_bytes(), flags) {
        Err(Errno::NODATA | Errno::NOTSUP) if flags == XattrFlags::REPLACE => Ok(()),
        other => other.map_err(|error| files::failed(format!("set {name} of"), path)(error.into())),
    }
}

impl CgroupTree {
    /// Marks a new cgroup as one whose limit is enforced.
    pub(super) fn begin_recording(&self, path: &Path) -> Result<(), CgroupError> {
        if self.has("memory") {
            return Ok(());
        }
        set(path, LIMIT, "max", XattrFlags::empty())
    }

    /// Replaces the limit of a marked cgroup.
    pub(super) fn record_limit(&self, path: &Path, limit: Option<u64>) -> Result<(), CgroupError> {
        if self.has("memory") {
            return Ok(());
        }
        let value = limit.map_or_else(|| "max".to_owned(), |it| it.to_string());
        set(path, LIMIT, &value, XattrFlags::REPLACE)
    }

    /// `None` if the kernel enforces the cgroup's limit, or if an earlier release created it.
    pub fn recorded_limit(path: &Path) -> Option<RecordedLimit> {
        let mut value = [0; 32];
        let length = getxattr(path, LIMIT, &mut value[..]).ok()?;
        let bytes = str::from_utf8(value.get(..length)?).ok()?.parse().ok();
        Some(RecordedLimit { bytes })
    }

    /// Kills a container, which then ends as `oom_killed`.
    pub fn oom_kill(path: &Path) -> Result<(), CgroupError> {
        let marked = set(path, OOM_KILL, "1", XattrFlags::empty());
        files::kill(path).and(marked)
    }

    /// Whether [`CgroupTree::oom_kill`] was begun for a container.
    pub fn is_oom_killed(path: &Path) -> bool {
        getxattr(path, OOM_KILL, &mut [0_u8; 1][..]).is_ok()
    }
}

//! Limits of the hugetlb controller.

use std::io;
use std::path::Path;

use super::{CgroupError, CgroupTree, files};
use crate::huge_pages::{self, HugePages};

pub(super) const CONTROLLER: &str = "hugetlb";

impl CgroupTree {
    /// Limits the huge pages of a pod or container; it gets none of a size without a limit.
    pub fn limit_huge_pages(&self, path: &Path, limits: &HugePages) -> Result<(), CgroupError> {
        if !self.has(CONTROLLER) {
            return Ok(());
        }
        for size in huge_pages::pools().into_keys() {
            let name = match size.trailing_zeros() {
                30.. => format!("{}GB", size >> 30),
                20.. => format!("{}MB", size >> 20),
                _ => format!("{}KB", size >> 10),
            };
            let limit = limits.get(&size).copied().unwrap_or(0).to_string();
            // With the limit on reservations, mmap fails instead of a later access with SIGBUS.
            for file in ["max", "rsvd.max"] {
                match files::write(path, &format!("hugetlb.{name}.{file}"), &limit) {
                    // Pods that 0.1.0 started do not delegate the controller.
                    Err(CgroupError::Io { source, .. })
                        if source.kind() == io::ErrorKind::NotFound => {}
                    other => other?,
                }
            }
        }
        Ok(())
    }
}

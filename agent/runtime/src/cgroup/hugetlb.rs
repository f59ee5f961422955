//! Limits of the hugetlb controller.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::OnceLock;
use std::{fs, io};

use pintle_util::sort::CollectTree as _;

use super::{CgroupError, CgroupTree, files};

pub(super) const CONTROLLER: &str = "hugetlb";

/// Bytes by page size in bytes.
pub type HugePages = BTreeMap<u64, u64>;

const POOLS: &str = "/sys/kernel/mm/hugepages";

/// The page sizes in bytes, which are fixed at boot.
fn page_sizes() -> Result<&'static [u64], CgroupError> {
    static SIZES: OnceLock<Vec<u64>> = OnceLock::new();
    if let Some(sizes) = SIZES.get() {
        return Ok(sizes);
    }
    let entries = match fs::read_dir(POOLS).and_then(Iterator::collect) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        other => other.map_err(files::failed("read", Path::new(POOLS)))?,
    };
    let size = |entry: fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        let kib = name.strip_prefix("hugepages-")?.strip_suffix("kB")?;
        Some(kib.parse::<u64>().ok()? * 1024)
    };
    Ok(SIZES.get_or_init(|| entries.into_iter().filter_map(size).collect()))
}

/// The host's preallocated pools, including the empty ones.
pub fn pools() -> HugePages {
    let pool = |&size: &u64| {
        let file = format!("{POOLS}/hugepages-{}kB/nr_hugepages", size / 1024);
        let pages = fs::read_to_string(file).ok()?;
        Some((size, pages.trim().parse::<u64>().ok()? * size))
    };
    let sizes = page_sizes().unwrap_or_default();
    sizes.iter().filter_map(pool).collect_tree()
}

impl CgroupTree {
    /// Limits the huge pages of a pod or container; it gets none of a size without a limit.
    pub fn limit_huge_pages(&self, path: &Path, limits: &HugePages) -> Result<(), CgroupError> {
        if !self.has(CONTROLLER) {
            return Ok(());
        }
        for &size in page_sizes()? {
            let name = match size.trailing_zeros() {
                30.. => format!("{}GB", size >> 30),
                20.. => format!("{}MB", size >> 20),
                _ => format!("{}KB", size >> 10),
            };
            let limit = limits.get(&size).copied().unwrap_or(0).to_string();
            // With the limit on reservations, mmap fails instead of a later access with SIGBUS.
            for file in ["max", "rsvd.max"] {
                files::write(path, &format!("hugetlb.{name}.{file}"), &limit)?;
            }
        }
        Ok(())
    }
}

//! Resource limits, in both directions. In a request, zero leaves a limit as it is and -1 lifts it.

use std::collections::BTreeMap;

use pintle_runtime::Resources;
use pintle_util::sort::CollectTree as _;

use super::{ensure, given};
use crate::error::{Result, invalid};
use crate::v1::LinuxContainerResources as Request;

/// The limits of one cgroup.
#[derive(Debug, Default)]
pub(crate) struct Limits {
    pub(crate) resources: Resources,
    pub(crate) huge_pages: BTreeMap<u64, u64>,
}

pub(super) fn limits(request: &Request) -> Result<Limits> {
    Ok(Limits {
        resources: overlay(Resources::default(), request)?,
        huge_pages: huge_pages(request)?,
    })
}

fn limit(field: &'static str, current: Option<u64>, value: i64) -> Result<Option<u64>> {
    match (value, u64::try_from(value)) {
        (0, _) => Ok(current),
        (-1, _) => Ok(None),
        (_, Ok(value)) => Ok(Some(value)),
        (_, Err(_)) => Err(invalid(field, "expected a positive number, 0 or -1")),
    }
}

fn overlay(mut to: Resources, request: &Request) -> Result<Resources> {
    const SWAP: &str = "memory_swap_limit_in_bytes";
    let quota = to.cpu_quota.map(i64::cast_unsigned);
    to.cpu_quota = limit("cpu_quota", quota, request.cpu_quota)?.map(u64::cast_signed);
    to.cpu_period = limit("cpu_period", to.cpu_period, request.cpu_period)?;
    to.cpu_shares = limit("cpu_shares", to.cpu_shares, request.cpu_shares)?;
    let memory = request.memory_limit_in_bytes;
    to.memory_max = limit("memory_limit_in_bytes", to.memory_max, memory)?;
    // The request counts memory and swap together.
    if request.memory_swap_limit_in_bytes != 0 {
        to.swap_max =
            match limit(SWAP, None, request.memory_swap_limit_in_bytes)? {
                None => Some(u64::MAX),
                Some(both) => {
                    let swap = to.memory_max.and_then(|memory| both.checked_sub(memory));
                    Some(swap.ok_or_else(|| {
                        invalid(SWAP, "requires a memory limit that is not larger")
                    })?)
                }
            };
    }
    to.cpuset_cpus = (given(&request.cpuset_cpus).map(str::to_owned)).or(to.cpuset_cpus);
    to.cpuset_mems = (given(&request.cpuset_mems).map(str::to_owned)).or(to.cpuset_mems);
    to.unified.extend(request.unified.clone());
    Ok(to)
}

/// Page sizes are written as the kernel names them: `2MB`.
fn huge_pages(request: &Request) -> Result<BTreeMap<u64, u64>> {
    let bytes = |size: &str| {
        let mut units = [("KB", 10), ("MB", 20), ("GB", 30)].into_iter();
        let (count, shift) =
            units.find_map(|(unit, shift)| Some((size.strip_suffix(unit)?, shift)))?;
        count.parse::<u64>().ok()?.checked_mul(1 << shift)
    };
    let limits = request.hugepage_limits.iter().map(|limit| {
        let reason = || {
            format!(
                "expected a page size such as 2MB, got {:?}",
                limit.page_size
            )
        };
        let size = bytes(&limit.page_size).ok_or_else(|| invalid("hugepage_limits", reason()))?;
        Ok((size, limit.limit))
    });
    limits.collect_tree()
}

/// The sum of a sandbox's containers, plus the overhead where they have a limit.
pub(crate) fn sandbox_limits(sum: Option<&Request>, overhead: Option<&Request>) -> Result<Limits> {
    let mut total = sum.map(limits).transpose()?.unwrap_or_default();
    let overhead = overhead.map(limits).transpose()?.unwrap_or_default();
    let (own, more) = (&mut total.resources, overhead.resources);
    let add = |own: Option<u64>, more: Option<u64>| Some(own?.saturating_add(more.unwrap_or(0)));
    own.cpu_shares = add(own.cpu_shares, more.cpu_shares);
    own.memory_max = add(own.memory_max, more.memory_max);
    own.cpu_quota = (own.cpu_quota).map(|own| own.saturating_add(more.cpu_quota.unwrap_or(0)));
    for (size, limit) in &mut total.huge_pages {
        *limit = limit.saturating_add(overhead.huge_pages.get(size).copied().unwrap_or(0));
    }
    Ok(total)
}

/// A container's limits after an update. `created` is what it was created with.
pub(crate) fn updated(
    current: Resources,
    created: &Request,
    update: &Request,
) -> Result<Resources> {
    let keeps_score = [0, created.oom_score_adj].contains(&update.oom_score_adj);
    ensure(keeps_score, "oom_score_adj", "cannot be changed")?;
    let pages = huge_pages(update)?;
    let keeps_pages = pages.is_empty() || pages == huge_pages(created)?;
    ensure(keeps_pages, "hugepage_limits", "cannot be changed")?;
    overlay(current, update)
}

/// The limits in a container's status.
pub(crate) fn reported(current: &Resources, created: Request) -> Request {
    let number = |value: Option<u64>| value.unwrap_or(0).cast_signed();
    let both = match current.swap_max {
        Some(u64::MAX) => -1,
        swap => number(
            current
                .memory_max
                .map(|memory| memory.saturating_add(swap.unwrap_or(0))),
        ),
    };
    Request {
        cpu_period: number(current.cpu_period),
        cpu_quota: current.cpu_quota.unwrap_or(0),
        cpu_shares: number(current.cpu_shares),
        memory_limit_in_bytes: number(current.memory_max),
        memory_swap_limit_in_bytes: both,
        cpuset_cpus: current.cpuset_cpus.clone().unwrap_or_default(),
        cpuset_mems: current.cpuset_mems.clone().unwrap_or_default(),
        unified: current.unified.clone(),
        ..created
    }
}

//! The cgroup controllers that a host lacks, and how to get them.

use std::path::Path;
use std::sync::LazyLock;

use pintle_proto::admin::{Check, Health};
use pintle_runtime::cgroup::WANTED_CONTROLLERS;
use pintle_util::sort::Order as _;

/// The line of `pintle status` and `pintle check`.
pub(crate) fn check(missing: &[&str]) -> Check {
    let (health, detail) = if missing.is_empty() {
        (Health::Ok, "enforced".to_owned())
    } else {
        let names = missing.join(", ");
        (
            Health::Degraded,
            format!("{names} not on cgroup v2: the kernel does not enforce their limits"),
        )
    };
    pintle_view::health::check("node", "resource limits", health, detail, &remedy(missing))
}

/// The controllers that a start could not enable below `parent`. Of the cgroups with processes, only the root can enable more.
pub(crate) fn missing_below(parent: &Path) -> Vec<&'static str> {
    let read = |dir: &Path, file: &str| std::fs::read_to_string(dir.join(file)).unwrap_or_default();
    let lineage = parent
        .ancestors()
        .take_while(|it| it.join("cgroup.controllers").exists());
    let lineage: Vec<_> = lineage.collect();
    let is_occupied =
        |dir: &Path| dir.join("cgroup.type").exists() && !read(dir, "cgroup.procs").is_empty();
    let occupied = lineage.iter().filter(|it| is_occupied(it));
    let mut lists: Vec<_> = occupied
        .map(|it| read(it, "cgroup.subtree_control"))
        .collect();
    lists.push(read(
        lineage.last().unwrap_or(&parent),
        "cgroup.controllers",
    ));
    let is_missing = |name: &&str| {
        lists
            .iter()
            .any(|list| list.split_whitespace().all(|it| it != *name))
    };
    WANTED_CONTROLLERS.into_iter().filter(is_missing).collect()
}

/// What the operator should do about these missing controllers.
pub(crate) fn remedy(missing: &[&str]) -> String {
    static BOOT: LazyLock<[String; 2]> = LazyLock::new(|| {
        ["/proc/cmdline", "/proc/cgroups"].map(|it| std::fs::read_to_string(it).unwrap_or_default())
    });
    remedy_for(missing, &BOOT[0], &BOOT[1])
}

/// Raspberry Pi OS disables the memory controller: at first in its kernel, which /proc/cgroups shows, and later on the
/// command line. Since Linux 6.12, that file omits a controller that is built without cgroup v1.
fn remedy_for(missing: &[&str], command_line: &str, table: &str) -> String {
    let words = || command_line.split_whitespace();
    let lists = |parameter: &str, name: &str| {
        let mut values = words().filter_map(|it| it.strip_prefix(parameter));
        values.any(|list| list.split(',').any(|it| it == name))
    };
    let step = |&name: &&str| {
        let row = table.lines().find(|it| it.split('\t').next() == Some(name));
        let is_disabled = lists("cgroup_disable=", name) && !lists("cgroup_enable=", name);
        let option = match name {
            "cpu" => "CONFIG_CGROUP_SCHED",
            "memory" => "CONFIG_MEMCG",
            _ => "CONFIG_CGROUP_PIDS",
        };
        if row.map_or(is_disabled, |it| it.ends_with("\t0")) {
            format!(
                "boot without cgroup_disable={name} (on a Raspberry Pi, append cgroup_enable={name} to the line in \
                 /boot/firmware/cmdline.txt)"
            )
        } else if row.is_none() {
            format!("use a kernel with {option}, and delegate {name} to cgroupParent")
        } else {
            "boot with systemd.unified_cgroup_hierarchy=1 (or cgroup_no_v1=all)".to_owned()
        }
    };
    let mut steps: Vec<_> = missing.iter().map(step).collect();
    steps.order();
    steps.dedup();
    steps.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nested_parent_gets_the_controllers_of_the_root_unless_it_has_processes() {
        let root = tempfile::tempdir().unwrap();
        let parent = root.path().join("a");
        let write = |file, text| std::fs::write(root.path().join(file), text).unwrap();
        std::fs::create_dir(&parent).unwrap();
        write("cgroup.controllers", "cpuset memory pids\n");
        write("cgroup.procs", "1\n");
        write("a/cgroup.controllers", "");
        write("a/cgroup.type", "domain\n");
        assert_eq!(missing_below(&parent), ["cpu"]);
        write("a/cgroup.procs", "2\n");
        assert_eq!(missing_below(&parent), WANTED_CONTROLLERS);
    }

    #[test]
    fn each_cause_has_its_remedy() {
        for (command_line, table, expected) in [
            ("quiet\n", "memory\t0\t39\t0\n", "cgroup_enable=memory"),
            ("cgroup_disable=io,memory\n", "", "cgroup_enable=memory"),
            ("cgroup_disable=memory cgroup_enable=memory", "", "delegate"),
            ("", "cpu\t0\t39\t1\n", "CONFIG_MEMCG"),
        ] {
            let remedy = remedy_for(&["memory"], command_line, table);
            assert!(remedy.contains(expected), "{remedy}");
        }
        assert_eq!(
            remedy_for(
                &["cpu", "pids"],
                "",
                "cpuset\t0\t1\t0\ncpu\t2\t9\t1\npids\t3\t9\t1\n"
            ),
            "boot with systemd.unified_cgroup_hierarchy=1 (or cgroup_no_v1=all)"
        );
    }
}

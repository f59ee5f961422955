//! Whether the kernel can run a node, as far as its version and configuration tell before `pintle check` is built.

use std::fs;
use std::io::Read;

use anyhow::{Context, Result, ensure};
use pintle_util::mountinfo;

type Version = (u32, u32);

const ALWAYS: Version = (u32::MAX, 0);

/// The required options of docs/install.md, each with its alternatives, and the version from which it is not needed.
const REQUIRED: [(&[&str], Version); 12] = [
    (&["BPF_SYSCALL"], ALWAYS),
    (&["CGROUP_BPF"], ALWAYS),
    (&["DEBUG_INFO_BTF"], (6, 8)),
    (&["BRIDGE"], ALWAYS),
    (&["OVERLAY_FS"], ALWAYS),
    (&["NET_NS"], ALWAYS),
    (&["PID_NS"], ALWAYS),
    (&["IPC_NS"], ALWAYS),
    (&["UTS_NS"], ALWAYS),
    (&["VETH", "NETKIT"], ALWAYS),
    (&["NET_SCH_INGRESS"], (6, 6)),
    (&["NET_CLS_BPF"], (6, 6)),
];

pub(super) fn check() -> Result<()> {
    let uname = nix::sys::utsname::uname()?;
    let release = uname.release().to_string_lossy();
    let version = version(&release).with_context(|| format!("invalid kernel release {release}"))?;
    ensure!(
        version >= (6, 1) || may_have_backports(),
        "Linux {release} is too old for a node; hint: use Linux 6.1 or newer"
    );
    let mounts = mountinfo::read().context("failed to read the mount table")?;
    ensure!(
        mounts.iter().any(|mount| mount.fs_type == "cgroup2"),
        "no cgroup v2 is mounted; hint: boot with systemd.unified_cgroup_hierarchy=1"
    );
    let Some(config) = config(&release) else {
        println!(
            "preflight: Linux {release} shows no configuration, so its options are not checked before the build"
        );
        return Ok(());
    };
    let missing = missing(&config, version).join(", ");
    ensure!(
        missing.is_empty(),
        "Linux {release} lacks {missing}; see the kernel features in docs/install.md"
    );
    Ok(())
}

fn version(release: &str) -> Option<Version> {
    let mut numbers = release.split(|character: char| !character.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

/// Whether the kernel has the newest BPF helper that the data path uses.
fn may_have_backports() -> bool {
    fs::read_to_string("/proc/kallsyms").is_ok_and(|symbols| symbols.contains(" bpf_set_retval\n"))
}

fn config(release: &str) -> Option<String> {
    let built_in = || {
        let mut text = String::new();
        let mut file = flate2::read::GzDecoder::new(fs::File::open("/proc/config.gz")?);
        file.read_to_string(&mut text).map(|_| text)
    };
    built_in()
        .or_else(|_| fs::read_to_string(format!("/boot/config-{release}")))
        .or_else(|_| fs::read_to_string(format!("/lib/modules/{release}/config")))
        .ok()
}

fn missing(config: &str, version: Version) -> Vec<String> {
    let is_set = |option: &&str| {
        let prefix = format!("CONFIG_{option}=");
        let mut values = config.lines().filter_map(|line| line.strip_prefix(&prefix));
        values.any(|value| value != "n")
    };
    REQUIRED
        .iter()
        .filter(|(options, until)| version < *until && !options.iter().any(is_set))
        .map(|(options, _)| format!("CONFIG_{}", options.join(" or CONFIG_")))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_the_options_that_this_version_needs_and_lacks() {
        let config = "CONFIG_BPF_SYSCALL=y\nCONFIG_CGROUP_BPF=y\nCONFIG_BRIDGE=m\nCONFIG_NET_NS=y\n\
            CONFIG_PID_NS=y\nCONFIG_IPC_NS=y\nCONFIG_UTS_NS=y\nCONFIG_NETKIT=y\n\
            # CONFIG_OVERLAY_FS is not set\nCONFIG_OVERLAY_FS_INDEX=y\n";
        let lacks = |release| missing(config, version(release).unwrap());
        assert_eq!(lacks("6.12.47+rpt-rpi-2712"), ["CONFIG_OVERLAY_FS"]);
        assert_eq!(
            lacks("6.6.87.2-microsoft-standard-WSL2"),
            ["CONFIG_DEBUG_INFO_BTF", "CONFIG_OVERLAY_FS"]
        );
    }

    #[test]
    fn the_manual_names_each_required_option() {
        let manual = fs::read_to_string(crate::workspace().join("docs/install.md")).unwrap();
        for option in REQUIRED.iter().flat_map(|(options, _)| *options) {
            assert!(manual.contains(&format!("`{option}`")), "{option}");
        }
    }
}

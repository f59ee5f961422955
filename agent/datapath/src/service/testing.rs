//! A place for tests of the data path in the real kernel: own cgroup, own pins.
use std::path::{Path, PathBuf};

use parking_lot::{Mutex, MutexGuard};
use pintle_needs::skip;

use super::ServiceConfig;
use super::datapath::{self, DataPath};
pub(crate) use super::sync::Synchroniser;

/// What a test node is called.
pub(crate) const NODE: &str = "node1";

/// Whether the test runs as root, with the programs that build its networks. If not, reports that it is skipped.
pub(crate) fn is_root() -> bool {
    pintle_needs::root() && pintle_needs::programs(&["ip", "tc", "nft", "ethtool"])
}

/// This process in a cgroup of its own, and a directory for pins.
pub(crate) struct TestNode {
    pub(super) cgroup: PathBuf,
    pub(super) home: PathBuf,
    pub(super) bpffs_dir: PathBuf,
    _alone: MutexGuard<'static, ()>,
}

/// One test at a time: they move the whole process.
static ALONE: Mutex<()> = Mutex::new(());

impl TestNode {
    /// `None`, with the reason printed, where the kernel lacks something.
    pub(crate) fn new(name: &str) -> Option<Self> {
        if !is_root() {
            return None;
        }
        let Some(root) = cgroup_root() else {
            skip("no cgroup v2");
            return None;
        };
        let alone = ALONE.lock();
        let own = std::fs::read_to_string("/proc/self/cgroup").unwrap();
        let own = own.lines().find_map(|line| line.strip_prefix("0::/"));
        let name = format!("pintle-test-{}-{name}", std::process::id());
        let cgroup = root.join(&name);
        std::fs::create_dir_all(&cgroup).unwrap();
        let node = Self {
            home: root.join(own.unwrap_or_default()),
            bpffs_dir: Path::new("/sys/fs/bpf").join(name),
            cgroup,
            _alone: alone,
        };
        move_to(&node.cgroup);
        Some(node)
    }

    pub(crate) fn config(&self) -> ServiceConfig {
        ServiceConfig {
            attach_cgroup: self.cgroup.clone(),
            bpffs_dir: self.bpffs_dir.clone(),
            node_name: NODE.to_owned(),
            map_memory: 128 << 20,
            rollback: pintle_view::Rollback::default(),
            dual_stack: true,
            instance_id: "7e571a9e".to_owned(),
            host_firewall: crate::links::HostFirewall::Bypass,
            masquerade: crate::links::Masquerade::Netfilter,
            xdp: crate::links::XdpMode::Auto,
            cluster_ips: "10.96.0.0/16,fd00:96::/108".parse().unwrap(),
            pod_ips: "10.244.0.0/16,fd00:244::/48".parse().unwrap(),
        }
    }

    pub(super) fn open(&self) -> Synchroniser {
        self.synchroniser(DataPath::open(&self.config()).unwrap())
    }

    /// The synchroniser of a data path opened with [`config`](Self::config).
    #[expect(clippy::unused_self, reason = "only a test node may write to its maps")]
    pub(crate) fn synchroniser(&self, data_path: DataPath) -> Synchroniser {
        Synchroniser::new(data_path, NODE.to_owned())
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        move_to(&self.home);
        datapath::remove_pins(&self.bpffs_dir).unwrap();
        // Children that other tests started meanwhile are in here too.
        while std::fs::remove_dir(&self.cgroup)
            .is_err_and(|error: std::io::Error| error.raw_os_error() == Some(libc::EBUSY))
        {
            let here = std::fs::read_to_string(self.cgroup.join("cgroup.procs")).unwrap();
            for process in here.lines() {
                // One that has ended since needs no move.
                drop(std::fs::write(self.home.join("cgroup.procs"), process));
            }
        }
    }
}

pub(super) fn move_to(cgroup: &Path) {
    std::fs::write(cgroup.join("cgroup.procs"), std::process::id().to_string()).unwrap();
}

fn cgroup_root() -> Option<PathBuf> {
    let mut mounts = pintle_util::mountinfo::read().unwrap().into_iter();
    Some(mounts.find(|mount| mount.fs_type == "cgroup2")?.point)
}

//! A real etcd for a test; there is none to test with where neither the PATH has one nor
//! `cargo xtask setup` unpacked Debian's. Tests of the control plane start one with this file too.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use super::EtcdAddress;
use port::free_port;

#[path = "port.rs"]
pub(crate) mod port;

/// One member; ends with this.
pub(crate) struct Etcd {
    binary: PathBuf,
    dir: tempfile::TempDir,
    /// For clients, and for other members.
    pub(crate) ports: [u16; 2],
    /// More flags.
    pub(crate) more: Vec<String>,
    child: Option<Child>,
}

fn binary() -> Option<PathBuf> {
    let unpacked = pintle_needs::target_dir().join("tools/etcd-server/usr/bin/etcd");
    let found = [unpacked, PathBuf::from("etcd")].into_iter().find(|path| {
        let version = Command::new(path).arg("--version").output();
        version.is_ok_and(|version| version.status.success())
    });
    if found.is_none() {
        pintle_needs::skip("needs etcd (Debian: etcd-server)");
    }
    found
}

impl Etcd {
    pub(crate) fn start() -> Option<Self> {
        let mut etcd = Self::prepare(Vec::new())?;
        etcd.up();
        Some(etcd)
    }

    /// With more flags; not started yet.
    pub(crate) fn prepare(more: Vec<String>) -> Option<Self> {
        Some(Self {
            binary: binary()?,
            dir: tempfile::tempdir().unwrap(),
            ports: [free_port(), free_port()],
            more,
            child: None,
        })
    }

    pub(crate) fn up(&mut self) {
        self.up_in("data");
    }

    /// With another data directory.
    pub(crate) fn up_in(&mut self, data: &str) {
        let has_certificate = |flag: &String| flag.starts_with("--cert-file");
        let is_encrypted = self.more.iter().any(has_certificate);
        let scheme = if is_encrypted { "https" } else { "http" };
        let [clients, peers] = self.ports;
        let clients = format!("{scheme}://127.0.0.1:{clients}");
        let peers = format!("http://127.0.0.1:{peers}");
        let log = std::fs::File::create(self.dir.path().join("log")).unwrap();
        let child = Command::new(&self.binary)
            .arg("--data-dir")
            .arg(self.dir.path().join(data))
            .args(["--listen-client-urls", &clients])
            .args(["--advertise-client-urls", &clients])
            .args(["--listen-peer-urls", &peers])
            .args(["--initial-advertise-peer-urls", &peers])
            .args(["--initial-cluster", &format!("default={peers}")])
            .args(["--heartbeat-interval", "20", "--election-timeout", "200"])
            .args(&self.more)
            .stdout(Stdio::null())
            .stderr(log)
            .spawn();
        self.child = Some(child.unwrap());
    }

    /// Copies the data directory of a member that is down. To its clients, a start in the copy is a restore.
    #[allow(dead_code, reason = "other crates include this file")]
    pub(crate) fn copy_data(&self, to: &str) {
        let mut copy = Command::new("cp");
        let copied = copy.args(["-a", "data", to]).current_dir(&self.dir);
        assert!(copied.status().unwrap().success());
    }

    #[allow(dead_code, reason = "other crates include this file")]
    pub(crate) fn pid(&self) -> u32 {
        self.child.as_ref().expect("etcd runs").id()
    }

    /// As `kill -9`.
    pub(crate) fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    pub(crate) fn address(&self, scheme: &str) -> EtcdAddress {
        format!("{scheme}://127.0.0.1:{}", self.ports[0])
            .parse()
            .unwrap()
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        self.kill();
    }
}

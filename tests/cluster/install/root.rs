//! A machine with a root file system of its own, which starts empty, and without a default route.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use pintle_lab::{Lan, Machine, Nic, SHARED_DISK, command};

use crate::harness::node::{run, workspace};

pub struct Root {
    mount_namespace: File,
    pub machine: Machine,
}

impl Root {
    /// At 198.18.0.`number`.
    pub fn new(lan: &Lan, number: u8) -> Self {
        let name = format!("node{number}");
        let mut machine = Machine::on(lan, &name, [Nic::new(0, number)]).unwrap();
        machine.set_hostname(&name);
        machine.netns().ip("route delete default").unwrap();
        let (dir, cgroup) = (machine.dir().join("root"), machine.cgroup());
        let root = Self {
            mount_namespace: machine.netns().run(|| pivot(&dir, cgroup)),
            machine,
        };
        root.write("etc/pintle/config.yaml", SHARED_DISK);
        root
    }

    /// The same with BusyBox and /install.sh.
    pub fn with_shell(lan: &Lan, number: u8) -> Self {
        let root = Self::new(lan, number);
        root.copy(&command::find("busybox").unwrap(), "bin/busybox");
        let applets = run(Command::new("busybox").arg("--list"));
        for applet in applets.lines().filter(|it| *it != "busybox") {
            symlink("busybox", root.path("bin").join(applet)).unwrap();
        }
        root.copy(
            &workspace().join("agent/packaging/install.sh"),
            "install.sh",
        );
        root
    }

    /// Adds a program of the host with its libraries.
    pub fn add_program(&self, name: &str) {
        let program = command::find(name).unwrap();
        self.add_linked(&program, name);
    }

    /// The same for the program at a path.
    pub fn add_linked(&self, program: &Path, name: &str) {
        let path = self.path(&format!("bin/{name}"));
        fs::create_dir_all(self.path("bin")).unwrap();
        fs::copy(program, path).unwrap();
        let libraries = run(Command::new("ldd").arg(program));
        for library in libraries
            .split_whitespace()
            .filter(|it| it.starts_with('/'))
        {
            self.copy(Path::new(library), &library[1..]);
        }
    }

    /// Where the test sees one of its files.
    pub fn path(&self, name: &str) -> PathBuf {
        self.machine.dir().join("root").join(name)
    }

    pub fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, content).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o700)).unwrap();
    }

    pub fn copy(&self, file: &Path, name: &str) {
        self.write(name, fs::read(file).unwrap());
    }

    /// A command, split at spaces, with no environment but PATH.
    pub fn command(&self, line: &str) -> Command {
        let (pid, fd) = (std::process::id(), self.mount_namespace.as_raw_fd());
        let mut command = self.machine.command("nsenter");
        command.arg(format!("--mount=/proc/{pid}/fd/{fd}"));
        command.args(line.split(' ')).env_clear();
        command.env("PATH", "/usr/local/bin:/usr/bin:/bin");
        command
    }

    pub fn sh(&self, script: &str) -> String {
        run(self.command("sh -ec").arg(script))
    }
}

/// Moves the calling thread into a new mount namespace whose root is `dir`. It sees only the machine's cgroups.
fn pivot(dir: &Path, cgroup: &Path) -> File {
    const NONE: Option<&str> = None;
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE).unwrap();
    let bind = MsFlags::MS_BIND | MsFlags::MS_REC;
    for (source, target, flags) in [
        (dir, "", bind),
        (Path::new("/dev"), "dev", bind),
        (Path::new("proc"), "proc", MsFlags::empty()),
        (Path::new("sysfs"), "sys", MsFlags::empty()),
        (cgroup, "sys/fs/cgroup", bind),
    ] {
        let target = dir.join(target);
        fs::create_dir_all(&target).unwrap();
        mount(Some(source), &target, Some(source), flags, NONE).unwrap();
    }
    nix::unistd::chdir(dir).unwrap();
    nix::unistd::pivot_root(".", ".").unwrap();
    umount2(".", MntFlags::MNT_DETACH).unwrap();
    File::open("/proc/thread-self/ns/mnt").unwrap()
}

//! Where the measured server runs: a network namespace, a cgroup and folders of its own.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, bail};

use crate::cluster::{cgroup_root, need_root, remove_cgroup};
use crate::command::{output, quiet};

/// The server, for those in the namespace. The nodes' addresses are on the same link.
pub(super) const API: &str = "198.18.0.1:6443";
const CONFIG: &str = "bind: 198.18.0.1\nnodeName: server\nnodeIp: 198.18.0.1\npodCidr: 10.128.0.0/9\nserviceCidr: 10.96.0.0/16\n";

pub(super) struct Place {
    /// Network namespace and cgroup.
    name: String,
    /// Everything on the disk, that of the workspace.
    pub(super) dir: PathBuf,
    cgroup: PathBuf,
    pintle: PathBuf,
    kubectl: PathBuf,
}

impl Place {
    pub(super) fn make(
        workspace: &Path,
        bench: &str,
        pintle: &Path,
        kubectl: &Path,
    ) -> Result<Self> {
        need_root()?;
        let name = format!("pintle-{bench}");
        let place = Self {
            name: name.clone(),
            dir: crate::target_dir(workspace).join("bench").join(bench),
            cgroup: cgroup_root()?.join(&name),
            pintle: pintle.to_owned(),
            kubectl: kubectl.to_owned(),
        };
        // What a run that was killed left.
        if place.dir.exists() {
            place.down()?;
        }
        fs::create_dir_all(&place.dir).context("the bench's folder")?;
        fs::create_dir_all(place.cgroup.join("host")).context("the bench's cgroup")?;
        ip(&format!("netns add {name}"))?;
        for words in [
            "link set lo up",
            "link add up0 type bridge",
            "address add 198.18.0.1/15 dev up0",
            "link set up0 up",
            "route add default via 198.19.255.254 dev up0",
        ] {
            ip(&format!("-n {name} {words}"))?;
        }
        let config = format!("cgroupParent: {}\n{CONFIG}", place.cgroup.display());
        fs::write(place.dir.join("config.yaml"), config).context("the server's config")?;
        Ok(place)
    }

    /// A program in the namespace and the cgroup.
    pub(super) fn inside(&self, program: &Path) -> Command {
        self.inside_cgroup("host", program)
    }

    /// A cgroup beside the server's `host`, which is removed with it.
    pub(super) fn cgroup(&self, name: &str) -> PathBuf {
        self.cgroup.join(name)
    }

    /// A program in the namespace and in a [`cgroup`](Self::cgroup) that exists.
    pub(super) fn inside_cgroup(&self, cgroup: &str, program: &Path) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", "echo $$ >\"$0\" && exec \"$@\""]);
        command.arg(self.cgroup(cgroup).join("cgroup.procs"));
        command.arg("nsenter");
        command.arg(format!("--net=/run/netns/{}", self.name));
        command.arg("--").arg(program);
        command
    }

    fn instance(&self, args: &[&str]) -> Command {
        let mut command = self.inside(&self.pintle);
        command.args(args);
        command.arg("--data-dir").arg(self.dir.join("data"));
        command.arg("--run-dir").arg(self.dir.join("run"));
        command
    }

    /// Starts `pintle up` and waits until it is ready. The process is the server itself: the
    /// shell and nsenter have become it.
    pub(super) fn start_server(&self) -> Result<Child> {
        let path = self.dir.join("log");
        let mut command = self.instance(&["up"]);
        command.arg("--config").arg(self.dir.join("config.yaml"));
        command.arg("--kubeconfig").arg(self.dir.join("kubeconfig"));
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        command.stderr(fs::File::create(&path)?);
        let mut child = command.spawn().context("starting pintle")?;
        let out = BufReader::new(child.stdout.take().context("its output")?);
        for line in out.lines() {
            if line? == "ready" {
                return Ok(child);
            }
        }
        bail!("pintle up ended:\n{}", fs::read_to_string(&path)?)
    }

    /// A `pintle` command that ends.
    pub(super) fn pintle(&self, args: &[&str]) -> Result<String> {
        output(&mut self.instance(args))
    }

    fn kubectl_command(&self, words: &str) -> Command {
        let mut command = self.inside(&self.kubectl);
        command.arg("--kubeconfig").arg(self.dir.join("kubeconfig"));
        command.arg("--cache-dir").arg(self.dir.join("kube-cache"));
        command.args(words.split(' '));
        command
    }

    /// Runs kubectl with words split at spaces.
    pub(super) fn kubectl(&self, words: &str) -> Result<String> {
        output(&mut self.kubectl_command(words))
    }

    /// `kubectl apply` of a manifest.
    pub(super) fn apply(&self, manifest: &str) -> Result<()> {
        let mut command = self.kubectl_command("apply -f -");
        command.stdin(Stdio::piped()).stdout(Stdio::null());
        let mut child = command.spawn().context("starting kubectl")?;
        let mut stdin = child.stdin.take().context("its input")?;
        stdin.write_all(manifest.as_bytes())?;
        drop(stdin);
        let status = child.wait()?;
        if status.success() {
            return Ok(());
        }
        bail!("kubectl apply failed: {status}")
    }

    /// Ends the server and removes everything.
    pub(super) fn remove(&self, server: &mut Child) -> Result<()> {
        quiet(&mut self.instance(&["down"]))?;
        server.wait()?;
        self.clear()
    }

    /// Removes what is left of an instance whose process has ended, or runs yet.
    fn down(&self) -> Result<()> {
        let has_place = self.cgroup.join("host").exists() && self.has_namespace();
        if has_place {
            quiet(&mut self.instance(&["down"]))?;
        }
        self.clear()
    }

    /// Kills every process of the place and removes it.
    pub(super) fn clear(&self) -> Result<()> {
        remove_cgroup(&self.cgroup)?;
        if self.has_namespace() {
            ip(&format!("netns delete {}", self.name))?;
        }
        fs::remove_dir_all(&self.dir).context("removing the bench's folder")
    }

    fn has_namespace(&self) -> bool {
        Path::new("/run/netns").join(&self.name).exists()
    }
}

fn ip(words: &str) -> Result<()> {
    quiet(Command::new("ip").args(words.split(' ')))
}

//! `cargo xtask bench runtime`: pod start, image pull and memory of `pintle cri` and of containerd, through CRI.
//!
//! Each runtime gets the load of `tests/bench/runtime` in turn, in fresh network, mount, PID and cgroup namespaces
//! that show only cgroup v2. Ending the PID namespace removes all that it made.

mod images;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::json;

use super::place::Place;
use super::stats::{Average, turns};
use super::{Figure, report};
use crate::command::output;
use crate::{build, peers, setup, target_dir};

const MIRROR: &str = "http://127.0.0.1:5000";

/// PID 1. Arguments: the load, its socket, images and log directory, then the daemon's command line.
const INIT: &str = r#"set -e
load=$1 socket=$2 images=$3 logs=$4; shift 4
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /var/lib
umount -l /sys; mount -t sysfs sysfs /sys; mount -t cgroup2 none /sys/fs/cgroup
mkdir /sys/fs/cgroup/host; echo $$ >/sys/fs/cgroup/host/cgroup.procs
mount --make-rshared /
mount --bind /dev/null /etc/resolv.conf
"$@" >"$logs.daemon" 2>&1 &
"$load" "$socket" $! "$images" "$logs" || { tail "$logs.daemon" >&2; exit 1; }
"#;

/// A row of the report.
struct Row {
    /// Name of the load's samples.
    key: &'static str,
    name: &'static str,
    unit: &'static str,
    /// The target for Pintle, and for its ratio to containerd with runc.
    targets: [Option<f64>; 2],
}

const fn row(
    key: &'static str,
    name: &'static str,
    unit: &'static str,
    targets: [Option<f64>; 2],
) -> Row {
    Row {
        key,
        name,
        unit,
        targets,
    }
}

const ROWS: [Row; 11] = [
    row("start", "pod start", "ms", [Some(20.0), Some(0.2)]),
    row("sandbox", "RunPodSandbox", "ms", [None; 2]),
    row("create", "CreateContainer", "ms", [None; 2]),
    row("exec", "StartContainer", "ms", [None; 2]),
    row("remove", "stop and remove", "ms", [None; 2]),
    row("burst", "110 pods", "ms", [Some(1500.0), None]),
    row("burst cpu", "110 pods: CPU per pod", "ms", [None; 2]),
    row("memory", "memory per pod", "MiB", [Some(1.0), None]),
    row("pull", "pull of 500 MB", "ms", [None, Some(0.7)]),
    row("pull and sync", "pull, then sync", "ms", [None; 2]),
    row("pull peak", "peak RSS of the pull", "MiB", [None; 2]),
];

enum Runtime {
    Pintle,
    /// containerd with this OCI runtime.
    Containerd(PathBuf),
}

type Samples = BTreeMap<String, Vec<f64>>;

struct Bench {
    pintle: PathBuf,
    containerd: PathBuf,
    plugins: PathBuf,
    load: PathBuf,
    images: PathBuf,
}

impl Bench {
    fn measure(&self, place: &Place, runtime: &Runtime) -> Result<Samples> {
        let dir = &place.dir;
        let mut command = place.node().machine.command("unshare");
        command.args("--mount --pid --fork --kill-child --mount-proc --cgroup sh -c".split(' '));
        command
            .args([INIT, "init"])
            .arg(&self.load)
            .arg("/run/runtime/cri.sock");
        command.arg(&self.images).arg(dir.join("logs"));
        let config = dir.join("runtime-config");
        match runtime {
            Runtime::Pintle => {
                let settings = json!({
                    "cgroupParent": "/sys/fs/cgroup", "registries": {"docker.io": {"mirrors": [MIRROR]}},
                });
                fs::write(&config, settings.to_string())?;
                command.arg(&self.pintle);
                command
                    .args(["cri", "--run-dir", "/run/runtime", "--data-dir"])
                    .arg(dir.join("data"));
            }
            Runtime::Containerd(oci) => {
                fs::write(&config, self.containerd_config(dir, oci)?)?;
                // It looks for its shim on the PATH.
                let shims = self.containerd.parent().context("containerd's directory")?;
                let path = std::env::var("PATH").unwrap_or_default();
                command.env("PATH", format!("{}:{path}", shims.display()));
                command.arg(&self.containerd);
            }
        }
        Ok(serde_json::from_str(&output(
            command.arg("--config").arg(config),
        )?)?)
    }

    /// The defaults, with the bridge network that containerd's own set-up script installs. Limits are off, because
    /// the machine may lack cgroup v2 controllers; that only saves containerd time.
    fn containerd_config(&self, dir: &Path, oci: &Path) -> Result<String> {
        let network = json!({"cniVersion": "1.0.0", "name": "bench", "plugins": [
            {"type": "bridge", "bridge": "cni0", "isGateway": true, "ipMasq": true, "promiscMode": true, "ipam": {
                "type": "host-local", "ranges": [[{"subnet": "10.88.0.0/16"}]], "routes": [{"dst": "0.0.0.0/0"}],
            }},
            {"type": "portmap", "capabilities": {"portMappings": true}},
        ]});
        fs::create_dir_all(dir.join("net.d"))?;
        fs::write(dir.join("net.d/10-bench.conflist"), network.to_string())?;
        fs::create_dir_all(dir.join("hosts/docker.io"))?;
        fs::write(
            dir.join("hosts/docker.io/hosts.toml"),
            format!("server = '{MIRROR}'\n[host.'{MIRROR}']\n"),
        )?;
        let (dir, plugins, oci) = (dir.display(), self.plugins.display(), oci.display());
        Ok(format!(
            "version = 2
root = '{dir}/containerd'
disabled_plugins = ['io.containerd.internal.v1.opt']
grpc = {{ address = '/run/runtime/cri.sock' }}
[plugins.'io.containerd.grpc.v1.cri']
sandbox_image = 'docker.io/library/pause:1'
disable_cgroup = true
restrict_oom_score_adj = true
cni = {{ bin_dir = '{plugins}', conf_dir = '{dir}/net.d' }}
registry = {{ config_path = '{dir}/hosts' }}
[plugins.'io.containerd.grpc.v1.cri'.containerd.runtimes.runc]
runtime_type = 'io.containerd.runc.v2'
options = {{ BinaryName = '{oci}' }}
"
        ))
    }
}

/// Measures and reports. A missed target is not an error.
pub(crate) fn run(
    workspace: &Path,
    pintle: &Path,
    load: Option<PathBuf>,
    rounds: u8,
) -> Result<()> {
    setup::run_setup(workspace)?;
    let target = target_dir(workspace);
    fs::create_dir_all(target.join("bench"))?;
    let layouts = tempfile::tempdir_in(target.join("bench"))?;
    images::write(workspace, layouts.path())?;
    let bench = Bench {
        pintle: std::path::absolute(pintle)?,
        containerd: peers::containerd(workspace)?,
        plugins: target.join("tools/containernetworking-plugins/usr/lib/cni"),
        load: match load {
            Some(load) => std::path::absolute(load)?,
            None => build::example(workspace, "pintle-cri", "runtime")?,
        },
        images: layouts.path().to_owned(),
    };
    let runtimes = [
        ("Pintle", Runtime::Pintle),
        ("runc", Runtime::Containerd(peers::runc(workspace)?)),
    ];
    let mut results = [Samples::new(), Samples::new()];
    for round in 1..=usize::from(rounds) {
        for at in turns(round) {
            let ((name, runtime), all) = (&runtimes[at], &mut results[at]);
            println!("bench runtime: round {round} of {rounds}, {name}");
            let place = Place::make(workspace, "runtime", &bench.pintle)?;
            let samples = bench.measure(&place, runtime);
            for (key, values) in samples.with_context(|| format!("measuring {name}"))? {
                all.entry(key)
                    .or_default()
                    .extend(Average::Median.of(&values));
            }
        }
    }
    let mut figures = Vec::new();
    for row in ROWS {
        let [own, runc] = results
            .each_mut()
            .map(|all| all.remove(row.key).unwrap_or_default());
        let both = [("Pintle", own), ("containerd", runc)];
        let mut compared = Figure::compared(row.name, row.unit, both, [row.targets[1], None]);
        compared[0].aim = row.targets[0];
        figures.extend(compared);
    }
    figures.extend(super::api::pods::measure(workspace, &bench.pintle, rounds)?);
    report(workspace, "runtime", &figures)
}

//! `cargo xtask bench volume-move`: how long a pod is down while its volume moves between two workers.
//!
//! The pod rewrites 1 % of the files when it is told to stop, so the last pass has to copy all of those. The downtime
//! runs from that signal to the start of its successor. The three machines share this host's disk and CPUs.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Result, ensure};
use pintle_lab::{Cluster, Wait};

use super::{Figure, report};
use crate::{cluster, command, images};

const MANIFEST: &str = "
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  volumeClaimTemplates:
  - {metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: CAPACITY}}}}
  template:
    metadata: {labels: {app: db}}
    spec:
      containers:
      - name: main
        image: busybox:1.36
        volumeMounts: [{name: data, mountPath: /data}]
        workingDir: /data
        command:
        - sh
        - -c
        - |
          trap 'mv started before; touch stopped; for f in */0; do dd if=/dev/urandom of=$f bs=1k count=KIB; done; exit' TERM
          touch started; sleep 99999 & wait
";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The volume's size; the disk needs twice as much
    #[arg(long, value_name = "MIB", default_value_t = 5120)]
    mib: usize,
    /// The number of its files
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    files: usize,
    /// Moves to measure
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// A binary built before, instead of a fresh release build
    #[arg(long, value_name = "FILE")]
    pintle: Option<PathBuf>,
}

pub(crate) fn run(workspace: &Path, options: Options) -> Result<()> {
    ensure!(
        options.files >= 100,
        "invalid --files: expected at least 100"
    );
    cluster::need_root()?;
    crate::peers::kubectl(workspace)?;
    let builder = Cluster::builder(&crate::binary(workspace, options.pintle)?);
    let cluster = builder
        .servers(1)
        .workers(2)
        .images([images::busybox(workspace)?])
        .start()?;
    let [server, mut from, mut to] = [0, 1, 2].map(|at| &cluster.nodes[at]);
    let kib = (options.mib * 1024).div_ceil(options.files);
    server.kubectl("cordon server1 node3")?;
    let manifest = MANIFEST.replace("CAPACITY", &format!("{}Mi", options.mib * 2));
    server.apply(&manifest.replace("KIB", &kib.to_string()))?;
    server.kubectl("rollout status statefulset/db --timeout=3m")?;
    server.kubectl("uncordon node3")?;
    let volume = server.kubectl("get pvc/data-db-0 -o jsonpath={.spec.volumeName}")?;
    let path = |node: &pintle_lab::Node, name: &str| {
        node.machine
            .dir()
            .join(format!("data/volumes/{volume}/{name}"))
    };
    let mut contents = vec![0; kib << 10];
    fastrand::fill(&mut contents);
    for file in 0..options.files {
        let directory = path(from, &format!("data/{}", file / 100));
        fs::create_dir_all(&directory)?;
        fs::write(
            directory.join((file % 100).to_string()),
            [&file.to_be_bytes()[..], &contents].concat(),
        )?;
    }
    let (mut down, mut whole) = (Vec::new(), Vec::new());
    for _ in 0..options.rounds {
        let began = Instant::now();
        server.pintle(&["volume", "move", "data-db-0", "--to", to.name()])?;
        whole.push(began.elapsed().as_secs_f64());
        let time = |name| anyhow::Ok(path(to, name).metadata()?.modified()?);
        let started = Wait::default().retry("the new pod", || time("data/started"))?;
        down.push(started.duration_since(time("data/stopped")?)?.as_secs_f64());
        let old = path(from, "moved");
        command::quiet(
            Command::new("diff")
                .args(["-rq", "--exclude=started"])
                .arg(&old)
                .arg(path(to, "data")),
        )?;
        fs::remove_dir_all(old)?;
        (from, to) = (to, from);
    }
    let name = format!("downtime, {} MiB in {} files", options.mib, options.files);
    let downtime = Figure {
        aim: Some(10.0),
        must: Some(10.0),
        ..Figure::new(&name, "s", down)
    };
    report(
        workspace,
        "volume-move",
        &[downtime, Figure::new("whole move", "s", whole)],
    )
}

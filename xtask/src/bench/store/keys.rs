//! Many keys: what they cost in memory, how long a restart takes then, and a snapshot; and `pintle snapshot
//! save` beside all that the disk can do: a file of the same size that is written while the kernel has the
//! state in memory, and one that is copied while it has not, for then a snapshot is read from the disk too.
//!
//! One server after the other is filled, measured and stopped, so that neither's pages push out
//! the other's. The restart follows a `kill -9`; a server serves when a linearizable read answers.

use std::fs::File;
use std::io::Read as _;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;

use super::super::memory::{peak_rss_mib, reset_peak_rss, rss_mib};
use super::{Figure, Load, Server, beside_etcd, cpu, number};
use crate::bench::stats::turns;
use crate::command::quiet;

/// Longest restart.
const RESTART: f64 = 3.0;
/// Memory that a snapshot may take while it is sent, MiB.
const SNAPSHOT_MEMORY: f64 = 64.0;
/// The target for the time of `pintle snapshot save`, over that of a plain file.
const SNAPSHOT_TARGET: f64 = 1.1;
/// What a server still does behind its answers, such as a checkpoint, ends in this time.
pub(super) const SETTLE: Duration = Duration::from_secs(2);

/// What many keys cost one server.
struct Cost {
    fill: f64,
    fill_cpu: f64,
    memory: f64,
    snapshot: f64,
    snapshot_rate: f64,
    snapshot_memory: f64,
    restart: f64,
    restarted: f64,
}

/// Fills both with `keys` keys and measures.
pub(super) fn measure_keys(
    load: &Load,
    keys: u64,
    [ours, theirs]: [&mut Server; 2],
    saving: Saving,
    dir: &Path,
    figures: &mut Vec<Figure>,
) -> Result<()> {
    let cost_of_ours = cost(load, keys, ours, dir)?;
    let snapshots = saving.beside_files(ours, dir)?;
    // The other must not share the memory with its pages.
    ours.stop()?;
    let costs = [vec![cost_of_ours], vec![cost(load, keys, theirs, dir)?]];
    let times = beside_etcd(&costs, |cost| cost.snapshot);
    let name = format!("{keys} keys: snapshot save");
    figures.extend(Figure::compared(&name, "s", times, [Some(1.0), None]));
    let mut row = |what: &str, unit, of: fn(&Cost) -> f64, [own, ratio]: [Option<f64>; 2]| {
        let name = format!("{keys} keys: {what}");
        let mut compared = Figure::compared(&name, unit, beside_etcd(&costs, of), [ratio; 2]);
        (compared[0].aim, compared[0].must) = (own, own);
        figures.extend(compared);
    };
    row("puts", "1/s", |it| it.fill, [None, None]);
    row("CPU per put", "µs", |it| it.fill_cpu, [None, None]);
    row("memory (RSS)", "MiB", |it| it.memory, [None, Some(0.5)]);

    row(
        "snapshot rate",
        "MiB/s",
        |it| it.snapshot_rate,
        [None, None],
    );
    let must = [Some(SNAPSHOT_MEMORY), None];
    row(
        "memory more in a snapshot",
        "MiB",
        |it| it.snapshot_memory,
        must,
    );
    row("restart", "s", |it| it.restart, [Some(RESTART), None]);
    row(
        "memory then (RSS)",
        "MiB",
        |it| it.restarted,
        [None, Some(0.5)],
    );
    figures.extend(snapshots);
    Ok(())
}

/// A server whose snapshots are saved.
pub(super) struct Saving {
    /// `pintle snapshot save --plaintext`, without the file.
    pub(super) command: Command,
    /// What the snapshot is made of.
    pub(super) state: PathBuf,
    pub(super) rounds: usize,
}

impl Saving {
    /// Snapshots beside files of their size. Each goes first in turn, from the same state of cache and disk.
    fn beside_files(mut self, server: &Server, dir: &Path) -> Result<Vec<Figure>> {
        let (file, source) = (dir.join("saved"), dir.join("source"));
        // This one is not timed. It is the source of the copies.
        quiet(self.command.arg(&file))?;
        std::fs::rename(&file, &source)?;
        let bytes = source.metadata()?.len();
        let gib = bytes as f64 / f64::from(1 << 30);
        let used = || anyhow::Ok(cpu(&[server])? + own_cpu()?);
        let mut figures = Vec::new();
        for (case, baseline, is_cached) in [
            ("state in memory", "written file", true),
            ("state on disk", "copied file", false),
        ] {
            let mut times = [("snapshot", Vec::new()), (baseline, Vec::new())];
            let mut costs = times.clone();
            for at in (0..self.rounds).flat_map(turns) {
                let input = [&self.state, &source][at];
                if is_cached {
                    copy_file(input, &mut std::io::sink())?;
                } else {
                    forget(input)?;
                }
                settle()?;
                let (before, started) = (used()?, Instant::now());
                if at == 0 {
                    quiet(&mut self.command)?;
                } else if is_cached {
                    write_file(&file, bytes)?;
                } else {
                    let mut copy = File::create(&file)?;
                    copy_file(&source, &mut copy)?;
                    copy.sync_all()?;
                }
                times[at].1.push(started.elapsed().as_secs_f64() / gib);
                costs[at].1.push((used()? - before) / gib);
                std::fs::remove_file(&file)?;
            }
            figures.extend(Figure::compared(
                &format!("{case}: time"),
                "s/GiB",
                times,
                [Some(SNAPSHOT_TARGET), None],
            ));
            figures.extend(Figure::compared(
                &format!("{case}: CPU"),
                "s/GiB",
                costs,
                [None; 2],
            ));
        }
        std::fs::remove_file(&source)?;
        Ok(figures)
    }
}

/// The CPU seconds of this process and of its children that have exited.
fn own_cpu() -> Result<f64> {
    let mut micros = 0;
    for who in [UsageWho::RUSAGE_SELF, UsageWho::RUSAGE_CHILDREN] {
        let usage = getrusage(who)?;
        micros += (usage.user_time() + usage.system_time()).num_microseconds();
    }
    Ok(micros as f64 / 1e6)
}

fn write_file(path: &Path, bytes: u64) -> Result<()> {
    let mut file = File::create(path)?;
    let piece = vec![0xA5; 1 << 20];
    for _ in 0..bytes.div_ceil(piece.len() as u64) {
        file.write_all(&piece)?;
    }
    Ok(file.sync_all()?)
}

fn copy_file(path: &Path, to: &mut impl Write) -> Result<()> {
    let mut file = File::open(path).with_context(|| format!("opening {}", path.display()))?;
    let mut piece = vec![0; 1 << 20];
    loop {
        match file.read(&mut piece)? {
            0 => return Ok(()),
            length => to.write_all(&piece[..length])?,
        }
    }
}

/// Waits for what the disk still has to do, such as for files that were removed.
fn settle() -> Result<()> {
    quiet(&mut Command::new("sync"))
}

/// Takes a file out of the kernel's memory.
fn forget(path: &Path) -> Result<()> {
    let file = File::open(path).with_context(|| format!("opening {}", path.display()))?;
    file.sync_all()?;
    Ok(posix_fadvise(
        &file,
        0,
        0,
        PosixFadviseAdvice::POSIX_FADV_DONTNEED,
    )?)
}

fn cost(load: &Load, keys: u64, server: &mut Server, dir: &Path) -> Result<Cost> {
    let before = cpu(&[server])?;
    let filled = load.measure(&server.url, "fill", "256", "16", &format!("x{keys}"))?;
    std::thread::sleep(SETTLE);
    let fill_cpu = (cpu(&[server])? - before) * 1e6 / keys as f64;
    let pid = server.pid()?;
    let memory = rss_mib(pid)?;
    let file = dir.join("snapshot.db");
    reset_peak_rss(pid)?;
    let started = Instant::now();
    let mut etcdctl = load.space.command("etcdctl");
    etcdctl.env("ETCDCTL_API", "3");
    etcdctl.args(["--endpoints", &server.url, "snapshot", "save"]);
    quiet(etcdctl.arg(&file))?;
    let snapshot = started.elapsed().as_secs_f64();
    let snapshot_memory = (peak_rss_mib(pid)? - memory).max(0.0);
    let bytes = file.metadata().context("looking at the snapshot")?.len();
    std::fs::remove_file(&file)?;
    let restart = server.restart(load)?.as_secs_f64();
    let restarted = rss_mib(server.pid()?)?;
    Ok(Cost {
        fill: number(&filled, "per_second"),
        fill_cpu,
        memory,
        snapshot,
        snapshot_rate: bytes as f64 / 1_048_576.0 / snapshot,
        snapshot_memory,
        restart,
        restarted,
    })
}

//! The second part of a seed: one server backs up two volumes to a directory that fills, hangs and corrupts.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Seek as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use fastrand::Rng;
use pintle_lab::{Cluster, Instance, Lan, Machine, Nic, Node, Wait, load};
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use super::client::{items, text};
use super::cluster::Programs;
use super::invariants::backups::{self, Restored};
use super::timeline::Timeline;
use crate::command::output;

/// In the order of a ledger.
const CLAIMS: [&str; 2] = ["large", "small"];
const DISK_MIB: u32 = 64;
const TIMEOUT: Duration = Duration::from_mins(5);
/// Longer than a node waits for a restic that makes no progress.
const LONG_STALL: Duration = Duration::from_secs(100);
/// As in docs/volume-backups.md. The arguments are the repository, the snapshot and the target.
const RESTORE: &str = r#"
    export RESTIC_PASSWORD=$(printf %s "${1%.*}" | openssl sha256 -r -hmac "$(head -1 key)" | cut -c-64)
    restic --quiet --no-cache --no-lock -r "data/$1" restore "$2" --target "$3""#;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// Another user takes all space.
    Fill,
    /// A volume is larger than the destination.
    Outgrow,
    Stall,
    Corrupt,
}

struct Drill<'a> {
    programs: &'a Programs,
    server: &'a Node,
    /// Its disk is the destination, and its directory has the key.
    offsite: &'a Machine,
    timeline: Timeline,
    rng: Rng,
    /// The data directories of [`CLAIMS`].
    volumes: Vec<PathBuf>,
    /// The digests of the volumes, by the name of the backup that was taken of them.
    contents: BTreeMap<String, Vec<String>>,
    observed: Vec<Restored>,
}

/// Writes its timeline to `dir`, and after a failure also the server's log.
pub(super) fn run(seed: u64, programs: &Programs, dir: &Path) -> Result<()> {
    fs::create_dir_all(dir)?;
    let lan = Lan::new()?;
    let offsite = Machine::on(&lan, "offsite", [Nic::new(0, 100)])?;
    offsite.disk().use_ext4(DISK_MIB)?;
    let key = offsite.dir().join("key");
    fs::write(&key, "A".repeat(43) + "=")?;
    let settings = format!(
        "dataPathMemory: 8Mi\n\
         backup: {{destination: {}, keyFile: {}, interval: 0s, keep: 2, volumes: {{}}}}",
        offsite.dir().join("data").display(),
        key.display()
    );
    let builder = Cluster::builder(&programs.current)
        .lan(&lan)
        .server("server", 1);
    let cluster = builder
        .config(&settings)
        .images([&programs.image])
        .start()?;
    let mut drill = Drill {
        programs,
        server: &cluster.nodes[0],
        offsite: &offsite,
        timeline: Timeline::create(seed, &dir.join("backups.timeline"))?,
        rng: Rng::with_seed(seed),
        volumes: Vec::new(),
        contents: BTreeMap::new(),
        observed: Vec::new(),
    };
    let verdict = drill.judge();
    match &verdict {
        Ok(counts) => drill.timeline.note(format!("ok      backups: {counts}")),
        Err(error) => {
            drill.timeline.note(format!("FAILED  backups: {error:#}"));
            fs::write(dir.join("backups.log"), drill.server.instance().log())?;
        }
    }
    verdict.map(drop).context("backups")
}

impl Drill<'_> {
    fn judge(&mut self) -> Result<String> {
        self.create_volumes()?;
        let full = if self.rng.bool() {
            Fault::Fill
        } else {
            Fault::Outgrow
        };
        let mut faults = [full, Fault::Stall, Fault::Corrupt].map(Some);
        self.rng.shuffle(&mut faults);
        for fault in [None].into_iter().chain(faults).chain([None]) {
            self.round(fault)?;
        }
        backups::check(&self.observed)
    }

    fn create_volumes(&mut self) -> Result<()> {
        let server = self.server;
        Wait::default().retry("the pod with the volumes", || {
            server.apply(include_str!("destination.yaml"))?;
            server.kubectl("wait --for=condition=Ready pod/user --timeout=10s")
        })?;
        for claim in CLAIMS {
            let volume =
                server.kubectl(&format!("get pvc {claim} -o jsonpath={{.spec.volumeName}}"))?;
            let directory =
                (self.server.machine.dir()).join(format!("data/volumes/{}/data", volume.trim()));
            fs::write(directory.join("constant"), noise(&mut self.rng, 300 << 10))?;
            self.volumes.push(directory);
        }
        Ok(())
    }

    /// Changes the volumes, takes a backup under a fault, heals that, and restores what is reported as good.
    fn round(&mut self, fault: Option<Fault>) -> Result<()> {
        self.timeline
            .note(fault.map_or("backup".to_owned(), |it| format!("backup under {it:?}")));
        for volume in &self.volumes {
            fs::write(volume.join("changing"), noise(&mut self.rng, 100 << 10))?;
        }
        let (disk, film) = (self.offsite.disk(), self.volumes[0].join("film"));
        match fault {
            Some(Fault::Fill) => disk.fill()?,
            Some(Fault::Outgrow) => {
                fs::write(&film, noise(&mut self.rng, (DISK_MIB as usize) << 20))?;
            }
            Some(Fault::Corrupt) => self.corrupt()?,
            Some(Fault::Stall) | None => {}
        }
        let contents = self.volumes.iter().map(|it| digest(it));
        let contents = contents.collect::<Result<Vec<_>>>()?;
        let (delay, short) = (self.rng.u64(..4000), self.rng.u64(1000..8000));
        let stall = if self.rng.u8(..8) == 0 {
            LONG_STALL
        } else {
            Duration::from_millis(short)
        };
        let (is_good, report) = thread::scope(|scope| {
            let stalling = scope.spawn(|| {
                if fault != Some(Fault::Stall) {
                    return Ok(());
                }
                thread::sleep(Duration::from_millis(delay));
                disk.stall(true)?;
                thread::sleep(stall);
                disk.stall(false)
            });
            let result = self.pintle(&["backup", "now"]);
            stalling
                .join()
                .ok()
                .context("a thread panicked")?
                .and(result)
        })?;
        match fault {
            Some(Fault::Fill) => disk.free()?,
            Some(Fault::Outgrow) => {
                fs::remove_file(film)?;
                ensure!(
                    report["claims"][1]["state"] == "saved",
                    "a large volume failed another, or the state"
                );
            }
            Some(Fault::Corrupt) => ensure!(is_good, "the damage was not repaired"),
            Some(Fault::Stall) => {}
            None => ensure!(is_good, "a backup failed without a fault"),
        }

        for backup in items(&self.pintle(&["backup", "list"])?.1) {
            let name = text(&backup["name"]).to_owned();
            let is_new = !self.contents.contains_key(&name);
            let expected = self
                .contents
                .entry(name.clone())
                .or_insert_with(|| contents.clone())
                .clone();
            if (backup["status"] == "ok" && (is_new || fault.is_some()))
                || (is_good && report["name"] == name)
            {
                let found = self.restore(backup).map_err(|error| format!("{error:#}"));
                self.observed.push(Restored {
                    name,
                    expected,
                    found,
                });
            }
        }
        Ok(())
    }

    /// Damages one file. A backup reads small repositories whole, so the next one is a check; the state gets its own.
    fn corrupt(&mut self) -> Result<()> {
        let (_, list) = self.pintle(&["backup", "list"])?;
        let newest = items(&list).last().context("no backup")?;
        let kinds = ["data/*/*", "data/*/*", "index/*", "snapshots/*", ""];
        let kind = kinds[self.rng.usize(..kinds.len())];
        let file = if kind.is_empty() {
            text(&newest["location"]).to_owned()
        } else {
            let script = format!("ls $PWD/*/volumes/*/{kind}");
            let files = output(
                Command::new("sh")
                    .args(["-c", &script])
                    .current_dir(self.destination()),
            )?;
            let files: Vec<_> = files.lines().collect();
            self.rng.choice(files).context("no file")?.to_owned()
        };
        let (mut bytes, how) = (fs::read(&file)?, self.rng.u8(..3));
        let at = self.rng.usize(..bytes.len());
        if how == 0 {
            bytes[at] ^= 1;
        } else {
            bytes.truncate(at);
        }
        fs::write(&file, bytes)?;
        if how == 2 {
            fs::remove_file(&file)?;
        }
        let verb = ["flipped a bit of", "truncated", "deleted"][usize::from(how)];
        self.timeline.note(format!("  {verb} {file}"));
        if kind.is_empty() || self.rng.bool() {
            self.pintle(&["backup", "verify"])?;
        }
        Ok(())
    }

    /// Restores the state and the volumes into a temporary directory, and returns the volumes' digests.
    fn restore(&self, backup: &Value) -> Result<Vec<String>> {
        let target = tempfile::tempdir()?;
        let mut state = Command::new(&self.programs.current);
        state.args(["backup", "restore", text(&backup["name"]), "--config"]);
        state.arg(self.server.machine.dir().join("config.yaml"));
        state.arg("--data-dir").arg(target.path().join("data"));
        output(state.arg("--run-dir").arg(target.path().join("run")))?;
        let mut digests = Vec::new();
        for claim in items(&backup["claims"]) {
            let (saved, directory) = (&claim["saved"], target.path().join(text(&claim["volume"])));
            let repository = format!(
                "{}/volumes/{}",
                text(&backup["clusterId"]),
                text(&saved["repository"])
            );
            let mut restic = Command::new("sh");
            restic
                .args(["-ec", RESTORE, "sh", &repository, text(&saved["snapshot"])])
                .arg(&directory);
            output(
                restic
                    .env("PATH", Instance::search_path())
                    .current_dir(self.offsite.dir()),
            )?;
            digests.push(digest(&directory.join("capture"))?);
        }
        Ok(digests)
    }

    /// Whether a command succeeded, and its JSON, or null if it printed none. An error means that it hung.
    fn pintle(&self, args: &[&str]) -> Result<(bool, Value)> {
        let (mut json, mut messages) = (tempfile::tempfile()?, tempfile::tempfile()?);
        let mut command = self.server.instance().command(args);
        command.args(["-o", "json"]).stdin(Stdio::null());
        let mut child = command
            .stdout(json.try_clone()?)
            .stderr(messages.try_clone()?)
            .spawn()?;
        let what = format!("pintle {}", args.join(" "));
        let status = Wait::up_to(load::allow(TIMEOUT))
            .retry(&what, || child.try_wait()?.context("it hangs"));
        child.kill()?;
        let is_ok = status?.success();
        if !is_ok {
            messages.rewind()?;
            self.timeline.note(format!(
                "  {what}: {}",
                io::read_to_string(messages)?.trim()
            ));
        }
        json.rewind()?;
        Ok((
            is_ok,
            serde_json::from_str(&io::read_to_string(json)?).unwrap_or_default(),
        ))
    }

    fn destination(&self) -> PathBuf {
        self.offsite.dir().join("data")
    }
}

fn noise(rng: &mut Rng, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    rng.fill(&mut bytes);
    bytes
}

/// Of the names and contents of a directory's files.
fn digest(directory: &Path) -> Result<String> {
    let mut names = fs::read_dir(directory)?
        .map(|it| Ok(it?.file_name()))
        .collect::<Result<Vec<_>>>()?;
    names.sort();
    let mut hash = Sha256::new();
    for name in names {
        hash.update(name.as_encoded_bytes());
        hash.update(fs::read(directory.join(name))?);
    }
    Ok(hex::encode(hash.finalize()))
}

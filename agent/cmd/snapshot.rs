//! `pintle snapshot`: the cluster as a file, and back; and `pintle member recover`, a server that
//! goes on alone.
//!
//! `save` makes a file, has the running instance write into it, and verifies what it wrote; the others work
//! on files while no server runs on them.

use std::fs::{File, OpenOptions};
use std::io::{self, IsTerminal, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, SyncSender, TrySendError};
use std::thread::{self, JoinHandle};
use std::time::SystemTime;

use anyhow::{Context, Result, anyhow, bail};
use clap::Subcommand;
use pintle_agent::session::membership::Membership;
use pintle_control_plane::impact;
use pintle_control_plane::joined::Joined;
use pintle_control_plane::snapshot::{self, Recovered, SnapshotError, SnapshotInfo};
use pintle_proto::admin::SaveSnapshotRequest;
use tokio::signal::unix::{SignalKind, signal};

use crate::flags::{Instance, Output};
use crate::{admin, identity, table};

#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Save the running cluster to a file, consistent at one revision
    ///
    /// Runs online, on any server. The file is verified, synced and renamed into place atomically,
    /// replacing any existing file. Only its owner can read it.
    Save {
        /// The file to write
        file: PathBuf,
        /// Output format
        #[arg(long, short, value_enum, default_value_t = Output::Text)]
        output: Output,
    },
    /// Verify a snapshot's checksums and summarise its contents
    Status {
        /// Snapshot file
        file: PathBuf,
        /// Output format
        #[arg(long, short, value_enum, default_value_t = Output::Text)]
        output: Output,
    },
    /// Restore a snapshot, with this machine as the cluster's only server
    ///
    /// Stop all servers first. --data-dir must contain no cluster state; images and pods may
    /// remain. Then run `pintle up` with the previous settings, at an address that the agents know
    /// (or restart them with `--join` and the new address). Existing tokens, certificates and
    /// kubeconfigs stay valid. All changes since the snapshot are undone, including deletions and
    /// revocations. Run `pintle member rejoin` on the other servers before you start them.
    Restore {
        /// Snapshot file
        file: PathBuf,
    },
}

/// Runs a command.
pub(crate) async fn run(instance: &Instance, command: SnapshotCommand) -> Result<()> {
    match command {
        SnapshotCommand::Save { file, output } => save(&instance.run_dir, &file, output).await,
        SnapshotCommand::Status { file, output } => {
            refuse_backup(&file, "verify")?;
            show(&snapshot::verify(&file)?, output)
        }
        SnapshotCommand::Restore { file } => {
            refuse_backup(&file, "restore")?;
            restore(&file, &file.to_string_lossy(), instance, |_| Ok(Vec::new()))
        }
    }
}

/// Keeps a good backup from being reported as a corrupt snapshot.
fn refuse_backup(path: &Path, verb: &str) -> Result<()> {
    const AGE: [u8; 4] = *b"age-";
    const ZSTD: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
    let mut magic = [0; 4];
    // A pipe can be read only once.
    if path.is_file()
        && File::open(path).is_ok_and(|mut it| it.read_exact(&mut magic).is_ok())
        && matches!(magic, AGE | ZSTD)
    {
        bail!(
            "{} is encrypted or compressed; for a backup, use `pintle backup {verb}`",
            path.display()
        );
    }
    Ok(())
}

/// Bytes after which the disk is told to take what there is, so that it does so while more arrives.
const SYNC_BYTES: u64 = 16 << 20;

/// A snapshot that arrives. It is synced and verified while it is written.
struct Arriving {
    partial: Partial,
    file: File,
    /// What there was at the last word to the thread that syncs.
    synced: u64,
    syncs: Aside<io::Result<()>>,
    verifies: Aside<Result<SnapshotInfo, SnapshotError>>,
}

/// A file that becomes the snapshot at the end, or goes.
struct Partial {
    path: PathBuf,
    is_finished: bool,
}

/// A thread that goes on whenever it is told that there is more, and ends when there will be none.
struct Aside<T> {
    more: SyncSender<()>,
    ended: JoinHandle<T>,
}

impl<T: Send + 'static> Aside<T> {
    fn start(run: impl FnOnce(Receiver<()>) -> T + Send + 'static) -> Self {
        // One word is enough: it takes all that is there.
        let (more, told) = mpsc::sync_channel(1);
        let ended = thread::spawn(move || run(told));
        Self { more, ended }
    }

    /// Answers whether it still goes on: it ends early when it fails.
    fn tell(&self) -> bool {
        !matches!(self.more.try_send(()), Err(TrySendError::Disconnected(())))
    }

    fn finish(self) -> Result<T> {
        drop(self.more);
        let ended = self.ended.join();
        ended.map_err(|_panic| anyhow!("a worker thread panicked"))
    }
}

/// Reads a file that is being written to its end.
struct Growing {
    file: File,
    more: Receiver<()>,
}

impl Read for Growing {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.file.read(into)?;
            if read > 0 {
                return Ok(read);
            }
            if self.more.recv().is_err() {
                return self.file.read(into);
            }
        }
    }
}

impl Arriving {
    fn create(to: &Path) -> Result<Self> {
        let mut name = to
            .file_name()
            .context("invalid path: expected a file name")?
            .to_owned();
        name.push(format!(".{}.partial", std::process::id()));
        let path = to.with_file_name(name);
        let creating = || format!("failed to create {}", path.display());
        // In a container every process may have the same id, also the one before that was killed.
        if let Err(error) = std::fs::remove_file(&path)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(error).with_context(|| format!("failed to remove {}", path.display()));
        }
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)
            .with_context(creating)?;
        let partial = Partial {
            path: path.clone(),
            is_finished: false,
        };
        let synced = file.try_clone().with_context(creating)?;
        let verified = File::open(&path).with_context(creating)?;
        Ok(Self {
            partial,
            file,
            synced: 0,
            syncs: Aside::start(move |more| {
                for () in more {
                    synced.sync_data()?;
                }
                synced.sync_all()
            }),
            verifies: Aside::start(move |more| {
                let file = verified;
                snapshot::verify_from(&path, &mut Growing { file, more })
            }),
        })
    }

    /// Takes note of how much is in the file. Answers whether to go on; if not, [`Arriving::end`] says why.
    fn grows(&mut self, bytes: u64) -> bool {
        let mut goes_on = self.verifies.tell();
        if bytes >= self.synced + SYNC_BYTES {
            self.synced = bytes;
            goes_on &= self.syncs.tell();
        }
        goes_on
    }

    /// Waits until all of it is on disk and verified.
    fn end(self) -> Result<(Partial, SnapshotInfo)> {
        let synced = self.syncs.finish()?;
        synced.with_context(|| format!("failed to write {}", self.partial.path.display()))?;
        let info = self.verifies.finish()??;
        Ok((self.partial, info))
    }
}

impl Partial {
    /// Gives it its name.
    fn keep(mut self, to: &Path) -> Result<()> {
        let written = || format!("failed to write {}", to.display());
        std::fs::rename(&self.path, to).with_context(written)?;
        self.is_finished = true;
        let parent = to.parent().filter(|parent| !parent.as_os_str().is_empty());
        File::open(parent.unwrap_or(Path::new(".")))
            .and_then(|directory| directory.sync_all())
            .with_context(written)
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        if !self.is_finished
            && let Err(error) = std::fs::remove_file(&self.path)
        {
            eprintln!("pintle: failed to remove {}: {error}", self.path.display());
        }
    }
}

async fn save(run_dir: &Path, to: &Path, output: Output) -> Result<()> {
    if to.is_dir() {
        bail!("{}: is a directory; expected a file path", to.display());
    }
    let mut client = admin::connect_running(run_dir).await?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut arriving = Arriving::create(to)?;
    let request = SaveSnapshotRequest {
        file: u32::try_from(arriving.file.as_raw_fd()).ok(),
    };
    let steps = tokio::select! {
        steps = client.save_snapshot(request) => steps.map_err(admin::refused)?,
        _ = terminate.recv() => bail!("interrupted; no snapshot was saved"),
        _ = interrupt.recv() => bail!("interrupted; no snapshot was saved"),
    };
    let mut steps = steps.into_inner();
    let mut progress = Progress::default();
    let summary = loop {
        let step = tokio::select! {
            step = steps.message() => step.map_err(admin::refused)?,
            _ = terminate.recv() => bail!("interrupted; no snapshot was saved"),
            _ = interrupt.recv() => bail!("interrupted; no snapshot was saved"),
        };
        let Some(step) = step else {
            bail!("the instance exited during the snapshot; no snapshot was saved");
        };
        if step.summary.is_some() || !arriving.grows(step.bytes) {
            break step.summary.unwrap_or_default();
        }
        progress.show(step.bytes);
    };
    progress.end();
    let (partial, info) = arriving.end()?;
    if (info.bytes, info.revision) != (summary.bytes, summary.revision) {
        bail!("the written file does not match what the server sent; no snapshot was saved");
    }
    partial.keep(to)?;
    if !summary.behind.is_empty() {
        eprintln!(
            "pintle: this snapshot may be behind other servers: {}",
            summary.behind
        );
    }
    match output {
        Output::Json => show(&info, output),
        Output::Text => say(&format!(
            "saved {} keys at revision {} to {}, {}; it contains the cluster's private keys: store it as a secret",
            info.keys,
            info.revision,
            to.display(),
            pintle_util::text::bytes(info.bytes)
        )),
    }
}

/// How much was written, for people who watch.
#[derive(Default)]
struct Progress {
    bytes: u64,
    shown: u64,
}

impl Progress {
    fn show(&mut self, bytes: u64) {
        const STEP: u64 = 16 << 20;
        self.bytes = bytes;
        if self.bytes >= self.shown + STEP && std::io::stderr().is_terminal() {
            self.shown = self.bytes;
            eprint!("\r{} ", pintle_util::text::bytes(self.bytes));
        }
    }

    fn end(&self) {
        if self.shown > 0 {
            eprintln!("\r{} ", pintle_util::text::bytes(self.bytes));
        }
    }
}

fn created(info: &SnapshotInfo) -> String {
    let created = i64::try_from(info.created_unix).unwrap_or(i64::MAX);
    jiff::Timestamp::from_second(created)
        .map_or_else(|_too_far| created.to_string(), |time| time.to_string())
}

pub(crate) fn to_json(info: &SnapshotInfo) -> serde_json::Value {
    serde_json::json!({
        "format": info.format,
        "clusterId": info.cluster_id,
        "revision": info.revision,
        "keys": info.keys,
        "bytes": info.bytes,
        "created": created(info),
        "crc32c": format!("{:08x}", info.checksum),
        "files": info.files,
    })
}

pub(crate) fn show(info: &SnapshotInfo, output: Output) -> Result<()> {
    match output {
        Output::Json => say(&serde_json::to_string_pretty(&to_json(info))?),
        Output::Text => table::print(&[
            ["REVISION", "KEYS", "SIZE", "CREATED", "CLUSTER"].map(str::to_owned),
            [
                info.revision.to_string(),
                info.keys.to_string(),
                pintle_util::text::bytes(info.bytes),
                created(info),
                info.cluster_id.clone(),
            ],
        ]),
    }
}

/// What a snapshot with the `saved` volumes does to the cluster, as far as this machine's disk shows it.
fn restore_impact(data_dir: &Path, saved: &[String]) -> Vec<String> {
    let mut state = impact::State::default();
    state.unchecked.extend([
        "the pods, and other machines' volumes, that the snapshot lacks: the API is down"
            .to_owned(),
        "that the other servers are stopped".to_owned(),
    ]);
    match pintle_volumes::local::Store::new(data_dir).list() {
        Ok(entries) => {
            let held = entries.into_iter().filter(|it| !it.is_leftover());
            state.volumes.extend(held.map(|it| impact::Volume {
                name: it.name,
                location: impact::Location::BuiltIn(String::new()),
                ..impact::Volume::default()
            }));
        }
        Err(error) => state
            .unchecked
            .push(format!("this machine's volumes: {error}")),
    }
    impact::assess(&state, impact::Action::RestoreCluster(saved)).lines()
}

/// Errors call the snapshot `name`. `edit` changes the restored state, and returns the impact of that.
pub(crate) fn restore(
    file: &Path,
    name: &str,
    instance: &Instance,
    edit: impl FnOnce(&Path) -> Result<Vec<String>, SnapshotError>,
) -> Result<()> {
    let data_dir = std::path::absolute(&instance.data_dir)?;
    if let Some(membership) = Membership::load(&data_dir.join("agent"))? {
        bail!(
            "--data-dir {}: this machine is a node of the cluster at {}; restore on a server or on a new machine",
            data_dir.display(),
            membership.joined_at
        );
    }
    let edit = |state: &Path| {
        let mut lines = edit(state)?;
        lines.extend(restore_impact(&data_dir, &snapshot::volume_names(file)?));
        crate::consent::show("Restoring the cluster", &lines);
        Ok(())
    };
    let restored = snapshot::restore_with(file, &data_dir, SystemTime::now(), edit)
        .with_context(|| format!("failed to restore {name}"))?;
    identity::record(instance);
    say(&format!(
        "restored {} keys of cluster {} as of revision {}; the cluster resumes at revision {}\n\
         Start it with `pintle up` and the previous settings, without --join. On the other \
         servers, run `pintle member rejoin` before you start them; it keeps their pods and volumes.\n\
         If this machine is new, also set `bind` to its address. Other new machines join with a token.\n\
         Certificates and tokens that were revoked since then are valid again: repeat any later \
         `pintle ca rotate`.",
        restored.info.keys, restored.info.cluster_id, restored.info.revision, restored.revision,
    ))
}

/// Makes the server of the data directory the only one of its cluster.
pub(crate) fn recover(instance: &Instance, yes: bool, force: bool) -> Result<()> {
    let data_dir = std::path::absolute(&instance.data_dir)?;
    let shown = data_dir.display();
    if !Joined::is_server(&data_dir) {
        bail!(
            "--data-dir {shown}: this machine is not a server; run the command on a surviving server"
        );
    }
    if let Some(address) = pintle_control_plane::datastore::address_of(&data_dir)? {
        bail!(
            "--data-dir {shown}: the cluster state is stored in {address}; follow etcd's disaster recovery documentation"
        );
    }
    let mut answered = Ok(());
    let done = snapshot::recover(&data_dir, SystemTime::now(), |found| {
        answered = ask(found, yes, force);
        answered.is_ok()
    })
    .with_context(|| format!("failed to recover {shown}"))?;
    answered?;
    let Some(done) = done else {
        bail!("nothing was changed");
    };
    identity::record(instance);
    let recovered = done.recovered;
    let refused = recovered.removed.iter().map(|(id, address)| {
        if address.is_empty() {
            id.to_string()
        } else {
            format!("{id} at {address}")
        }
    });
    say(&format!(
        "this server (formerly member {}, now member {}) is the only member of cluster {}; it has \
         all data up to revision {} and resumes at revision {}\n\
         Removed members: {}.\n\
         Backup of the previous data: {}; delete it once the cluster is healthy.\n\
         Start the server as usual. On a former member that still exists, run `pintle member rejoin` \
         before you start it; for a machine that is gone, run `kubectl delete node`.",
        recovered.was,
        recovered.member_id,
        recovered.cluster_id,
        recovered.last_revision,
        recovered.revision,
        refused.collect::<Vec<_>>().join(", "),
        done.before.display(),
    ))
}

/// Fails unless the operator wants the recovery.
fn ask(found: &Recovered, yes: bool, force: bool) -> Result<()> {
    use pintle_control_plane::impact::{Action, Member, State, Subject, assess};
    let connect = |it| std::net::TcpStream::connect_timeout(&it, std::time::Duration::from_secs(2));
    let members = found.removed.iter().map(|(id, address)| Member {
        id: *id,
        node: None,
        is_voter: true,
        is_up: address
            .parse::<std::net::SocketAddr>()
            .is_ok_and(|it| connect(it).is_ok()),
    });
    let state = State {
        members: members.collect(),
        unchecked: vec![
            "whether the other servers are only cut off from this one, or have later writes"
                .to_owned(),
        ],
        ..State::default()
    };
    let impact = assess(&state, Action::Recover(found.was));
    crate::consent::show("Recovering this server", &impact.lines());
    if impact.harm(&Subject::Cluster).is_some() && !force {
        bail!(
            "the other servers are running, so this would cause split brain; start this one as usual, run `pintle member rejoin`, or stop them first (or pass --force)"
        );
    }
    let what = format!(
        "this server has all data up to revision {}. `pintle member recover` makes it the cluster's only member; the other servers must be permanently lost, or this causes split brain",
        found.last_revision
    );
    crate::consent::ask(&what, yes)
}

fn say(text: &str) -> Result<()> {
    Ok(writeln!(std::io::stdout(), "{text}")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_killed_save_left_is_in_nobodys_way() {
        let dir = tempfile::tempdir().unwrap();
        let to = dir.path().join("snapshot");
        let left = dir
            .path()
            .join(format!("snapshot.{}.partial", std::process::id()));
        std::fs::write(&left, "half").unwrap();
        let arriving = Arriving::create(&to).unwrap();
        assert_eq!(arriving.partial.path, left);
        assert_eq!(std::fs::read(&left).unwrap(), b"");
    }
}

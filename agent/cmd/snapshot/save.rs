//! `pintle snapshot save`: creates a file, has the running server write the snapshot, and verifies the result.
//!
//! The server writes plaintext into a descriptor of this process. With a key that is a pipe, and a thread encrypts from
//! it into the file, so the file's disk never gets any plaintext.

use std::fs::{File, OpenOptions};
use std::io::{self, IsTerminal, PipeWriter, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, SyncSender, TrySendError};
use std::thread::{self, JoinHandle};

use anyhow::{Context, Result, anyhow, bail, ensure};
use pintle_agent::session::membership::Membership;
use pintle_control_plane::backup::Keys;
use pintle_control_plane::datastore;
use pintle_control_plane::snapshot::{self, SnapshotInfo};
use pintle_proto::admin::SaveSnapshotRequest;
use pintle_util::text;
use tokio::signal::unix::{SignalKind, signal};

use super::file::{self, Key};
use super::{say, show_file};
use crate::down::settings_of;
use crate::flags::{Instance, Output};
use crate::{admin, node};

/// Bytes after which the disk is told to take what there is, so that it does so while more arrives.
const SYNC_BYTES: u64 = 16 << 20;

/// A snapshot that arrives. It is synced and verified while it is written.
struct Arriving {
    partial: Partial,
    file: File,
    /// What there was at the last word to the thread that syncs.
    synced: u64,
    /// With a key, the server writes here instead of into the file.
    pipe: Option<PipeWriter>,
    encrypts: Option<JoinHandle<io::Result<()>>>,
    syncs: Aside<io::Result<()>>,
    verifies: Aside<Result<SnapshotInfo>>,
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
        join(self.ended)
    }
}

fn join<T>(thread: JoinHandle<T>) -> Result<T> {
    (thread.join()).map_err(|_panic| anyhow!("a worker thread panicked"))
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
    fn create(to: &Path, keys: Option<Keys>) -> Result<Self> {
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
        let (mut pipe, mut encrypts) = (None, None);
        if let Some(keys) = keys.clone() {
            let (mut plaintext, writer) = io::pipe().context("failed to create a pipe")?;
            let out = file.try_clone().with_context(creating)?;
            pipe = Some(writer);
            encrypts = Some(thread::spawn(move || {
                keys.encrypt(out, |out| io::copy(&mut plaintext, out).map(drop))
            }));
        }
        Ok(Self {
            partial,
            file,
            synced: 0,
            pipe,
            encrypts,
            syncs: Aside::start(move |more| {
                for () in more {
                    synced.sync_data()?;
                }
                synced.sync_all()
            }),
            verifies: Aside::start(move |more| {
                let file = verified;
                let mut written: Box<dyn Read> = Box::new(Growing { file, more });
                if let Some(keys) = &keys {
                    written = file::decrypt(keys, &path, written)?;
                }
                Ok(snapshot::verify_from(&path, &mut written)?)
            }),
        })
    }

    /// What the server is to write into.
    fn descriptor(&self) -> Option<u32> {
        let pipe = self.pipe.as_ref().map(AsRawFd::as_raw_fd);
        u32::try_from(pipe.unwrap_or(self.file.as_raw_fd())).ok()
    }

    /// Waits until the server has closed the pipe, and all from it is in the file.
    fn end_encryption(&mut self) -> Result<()> {
        self.pipe = None;
        let encrypted = self.encrypts.take().map(join).transpose()?.transpose();
        encrypted.with_context(|| format!("failed to write {}", self.partial.path.display()))?;
        Ok(())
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
    fn end(mut self) -> Result<(Partial, SnapshotInfo)> {
        self.end_encryption()?;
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

pub(super) async fn run(
    instance: &Instance,
    to: &Path,
    key_file: Option<&Path>,
    is_plaintext: bool,
    output: Output,
) -> Result<()> {
    if to.is_dir() {
        bail!("{}: is a directory; expected a file path", to.display());
    }
    drop(admin::connect_running(&instance.run_dir).await?);
    let key = (!is_plaintext).then(|| choose_key(instance, key_file));
    let key = key.transpose()?;
    if let Some(Key { path, .. }) = &key {
        ensure!(
            !node::is_same(path, to),
            "{}: is the key file; expected another path for the snapshot",
            to.display()
        );
    }
    let keys = key.as_ref().map(|key| key.keys.clone());
    let info = save(&instance.run_dir, to, keys).await?;
    match (output, key) {
        (Output::Json, key) => show_file(&info, key.is_some(), output),
        (Output::Text, Some(Key { path, keys })) => say(&format!(
            "{}; it is encrypted with key {} of {}, which a restore needs",
            summary(&info, to),
            keys.id(),
            path.display()
        )),
        (Output::Text, None) => say(&format!(
            "{}; it is not encrypted, and contains the cluster's private keys: store it as a secret",
            summary(&info, to)
        )),
    }
}

/// Saves the snapshot of an upgrade into the data directory. A key would protect nothing beside the CA's key, and the
/// release before must be able to restore it.
pub(crate) async fn save_for_upgrade(instance: &Instance, name: &str) -> Result<()> {
    let to = instance.data_dir.join(name);
    let info = save(&instance.run_dir, &to, None).await?;
    say(&format!(
        "{}; it is not encrypted, so leave it on this server",
        summary(&info, &to)
    ))
}

fn summary(info: &SnapshotInfo, to: &Path) -> String {
    let (to, size) = (to.display(), text::bytes(info.bytes));
    format!(
        "saved {} keys at revision {} to {to}, {size}",
        info.keys, info.revision
    )
}

/// It generates none: that key would be lost with the machine that the snapshot is to replace.
fn choose_key(instance: &Instance, given: Option<&Path>) -> Result<Key> {
    if given.is_none() {
        // The data directory has the key's path, so it must be that of the running server.
        settings_of(instance)?;
    }
    if let Some(key) = Key::find(instance, given)? {
        return Ok(key);
    }
    // No key would help on these machines.
    ensure!(
        Membership::load(&instance.data_dir.join("agent"))?.is_none(),
        "this machine is an agent; run the command on a server of the cluster"
    );
    if let Some(address) = datastore::address_of(&instance.data_dir)? {
        bail!(
            "the cluster state is stored in {address}: save it with `etcdctl snapshot save FILE`"
        );
    }
    bail!(
        "a snapshot contains the cluster's private keys, and this server has no backup.keyFile to encrypt it with; create a key with `pintle backup keygen KEY_FILE`, keep a copy outside the cluster, and pass `--key-file KEY_FILE`, or pass --plaintext to write it unencrypted"
    )
}

async fn save(run_dir: &Path, to: &Path, keys: Option<Keys>) -> Result<SnapshotInfo> {
    let mut client = admin::connect_running(run_dir).await?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut arriving = Arriving::create(to, keys)?;
    let request = SaveSnapshotRequest {
        file: arriving.descriptor(),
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
            step = steps.message() => step,
            _ = terminate.recv() => bail!("interrupted; no snapshot was saved"),
            _ = interrupt.recv() => bail!("interrupted; no snapshot was saved"),
        };
        // If the file cannot be written, the server sees only a broken pipe.
        if step.is_err() {
            arriving.end_encryption()?;
        }
        let Some(step) = step.map_err(admin::refused)? else {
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
    Ok(info)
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
            eprint!("\r{} ", text::bytes(self.bytes));
        }
    }

    fn end(&self) {
        if self.shown > 0 {
            eprintln!("\r{} ", text::bytes(self.bytes));
        }
    }
}

#[cfg(test)]
mod tests {
    use pintle_util::formats::SNAPSHOT;

    use super::*;

    #[test]
    fn what_a_killed_save_left_is_in_nobodys_way() {
        let dir = tempfile::tempdir().unwrap();
        let to = dir.path().join("snapshot");
        let left = dir
            .path()
            .join(format!("snapshot.{}.partial", std::process::id()));
        std::fs::write(&left, "half").unwrap();
        let arriving = Arriving::create(&to, None).unwrap();
        assert_eq!(arriving.partial.path, left);
        assert_eq!(std::fs::read(&left).unwrap(), b"");
    }

    /// Writes a snapshot as the server does.
    fn arrive(to: &Path, keys: &Keys, snapshot: &[u8]) -> Result<(Partial, SnapshotInfo)> {
        let arriving = Arriving::create(to, Some(keys.clone()))?;
        let descriptor = arriving.descriptor().unwrap();
        std::fs::write(format!("/proc/self/fd/{descriptor}"), snapshot)?;
        arriving.end()
    }

    #[test]
    fn samples_of_an_encrypted_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let [key, to] = ["key", "snapshot"].map(|name| dir.path().join(name));
        std::fs::write(&key, format!("{}=", "A".repeat(43))).unwrap();
        let keys = Keys::load(&key).unwrap();
        let plain = pintle_samples::of(SNAPSHOT, "pintle").read().pop().unwrap();
        assert!(arrive(&to, &keys, &plain[..plain.len() - 1]).is_err());
        let (partial, info) = arrive(&to, &keys, &plain).unwrap();
        partial.keep(&to).unwrap();
        assert_eq!(info.bytes, plain.len() as u64);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2);

        let samples = pintle_samples::of(SNAPSHOT, "pintle.age");
        samples.assert_written_as(&std::fs::read(&to).unwrap(), |encrypted| {
            let mut decrypted = Vec::new();
            let input = Box::new(io::Cursor::new(encrypted.to_vec()));
            let mut input = file::decrypt(&keys, &to, input).unwrap();
            input.read_to_end(&mut decrypted).unwrap();
            decrypted
        });
    }
}

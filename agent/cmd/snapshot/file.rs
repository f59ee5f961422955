//! Reads a snapshot file in either form: plain, or encrypted with [age](https://c2sp.org/age) as a backup is.

use std::fs::File;
use std::io::{self, Cursor, ErrorKind, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use pintle_control_plane::backup::{BackupError, Extracted, Keys};
use pintle_control_plane::snapshot::{self, SnapshotInfo};

use crate::config;
use crate::flags::Instance;

const AGE: [u8; 4] = *b"age-";
const ZSTD: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// A key file and its keys.
pub(super) struct Key {
    pub(super) path: PathBuf,
    pub(super) keys: Keys,
}

impl Key {
    /// The `given` one, or else this machine's `backup.keyFile`.
    pub(super) fn find(instance: &Instance, given: Option<&Path>) -> Result<Option<Self>> {
        let path = if given.is_some() {
            given.map(Path::to_owned)
        } else {
            let config = config::backup::load(instance, None);
            (config.context("failed to find backup.keyFile; pass --key-file")?).key_file
        };
        let Some(path) = path else { return Ok(None) };
        let keys = Keys::load(&path)?;
        Ok(Some(Self { path, keys }))
    }
}

/// Says what an error of age means.
struct Authenticated(Box<dyn Read>);

impl Read for Authenticated {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.0.read(into).map_err(|error| {
            if error.raw_os_error().is_some() {
                return error;
            }
            io::Error::new(ErrorKind::InvalidData, "the file is truncated or modified")
        })
    }
}

pub(super) fn decrypt(
    keys: &Keys,
    path: &Path,
    input: Box<dyn Read>,
) -> Result<Box<dyn Read>, BackupError> {
    let plaintext = keys.decrypt(&path.to_string_lossy(), input)?;
    Ok(Box::new(Authenticated(plaintext)))
}

/// The first bytes, which `input` then yields again. A pipe can be read only once.
fn peek(input: &mut Box<dyn Read>) -> io::Result<Vec<u8>> {
    let (mut rest, mut magic) = (std::mem::replace(input, Box::new(io::empty())), Vec::new());
    rest.by_ref().take(4).read_to_end(&mut magic)?;
    *input = Box::new(Cursor::new(magic.clone()).chain(rest));
    Ok(magic)
}

/// A snapshot that has yet to be read.
pub(super) struct Opened<'a> {
    path: &'a Path,
    plaintext: Box<dyn Read>,
    pub(super) is_encrypted: bool,
}

impl<'a> Opened<'a> {
    /// It refers a backup to `pintle backup VERB`, so that a good one is not reported as a corrupt snapshot.
    pub(super) fn open(
        instance: &Instance,
        path: &'a Path,
        key_file: Option<&Path>,
        verb: &str,
    ) -> Result<Self> {
        let shown = path.display();
        let reading = || format!("failed to read {shown}");
        let is_backup =
            || anyhow!("{shown} is a backup, not a snapshot; use `pintle backup {verb}`");
        let mut plaintext: Box<dyn Read> = Box::new(File::open(path).with_context(reading)?);
        let is_encrypted = peek(&mut plaintext).with_context(reading)? == AGE;
        if is_encrypted {
            ensure!(
                !path.to_string_lossy().ends_with(".pintle.zst.age"),
                is_backup()
            );
            let key = Key::find(instance, key_file)?.with_context(|| {
                format!(
                    "{shown} is encrypted, and this machine has no backup.keyFile; pass --key-file"
                )
            })?;
            plaintext = decrypt(&key.keys, path, plaintext).map_err(|error| match error {
                BackupError::WrongKey(_) => anyhow!(
                    "failed to decrypt {shown}: {} lacks its key, or its header is corrupt; --key-file selects another key",
                    key.path.display()
                ),
                BackupError::Corrupt { reason, .. } => anyhow!("failed to decrypt {shown}: {reason}"),
                error => error.into(),
            })?;
        }
        ensure!(
            peek(&mut plaintext).with_context(reading)? != ZSTD,
            is_backup()
        );
        // A key also authenticates a snapshot, so a plain file must not pass for an encrypted one.
        ensure!(
            is_encrypted || key_file.is_none(),
            "{shown} is not encrypted; if you expect that, omit --key-file"
        );
        Ok(Self {
            path,
            plaintext,
            is_encrypted,
        })
    }

    /// Verifies every byte.
    pub(super) fn verify(mut self) -> Result<SnapshotInfo> {
        Ok(snapshot::verify_from(self.path, &mut self.plaintext)?)
    }

    /// A restore reads the plaintext several times. Unless the file allows that, this makes a verified copy on the disk of
    /// `data_dir`.
    pub(super) fn extract(mut self, data_dir: &Path) -> Result<Option<Extracted>> {
        if !self.is_encrypted && self.path.is_file() {
            return Ok(None);
        }
        let read_error = |source| BackupError::Io {
            operation: "read",
            location: self.path.display().to_string(),
            source,
        };
        let extracted = Extracted::from_reader(&mut self.plaintext, data_dir, &read_error)?;
        let mut copy = File::open(extracted.path()).context("failed to open a temporary file")?;
        snapshot::verify_from(self.path, &mut copy)?;
        Ok(Some(extracted))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use pintle_util::formats::SNAPSHOT;

    use super::*;

    #[test]
    fn both_forms_open_and_an_encrypted_one_only_whole_and_with_its_key() {
        let dir = tempfile::tempdir().unwrap();
        let [key, rotated, other, path] =
            ["key", "rotated", "other", "snapshot"].map(|name| dir.path().join(name));
        let (old, new) = (Keys::generate(), Keys::generate());
        fs::write(&rotated, format!("{new}\n{old}\n")).unwrap();
        fs::write(&key, old).unwrap();
        fs::write(&other, new).unwrap();
        let instance = Instance {
            data_dir: dir.path().join("data"),
            run_dir: dir.path().join("run"),
        };
        let encrypt = |plain: &[u8]| {
            let (keys, mut encrypted) = (Keys::load(&key).unwrap(), Vec::new());
            let written = keys.encrypt(&mut encrypted, |out| out.write_all(plain));
            written.map(|()| encrypted).unwrap()
        };
        let read = |contents: &[u8], key_file: Option<&Path>| -> Result<Vec<u8>> {
            fs::write(&path, contents)?;
            let open = || Opened::open(&instance, &path, key_file, "verify");
            let verified = open()?.verify();
            let extracted = open()?.extract(&instance.data_dir);
            assert_eq!(verified.is_ok(), extracted.is_ok());
            let extracted = extracted?;
            let plain = extracted.as_ref().map_or(path.clone(), Extracted::path);
            Ok(fs::read(plain)?)
        };
        let plain = pintle_samples::of(SNAPSHOT, "pintle").read().pop().unwrap();
        let encrypted = encrypt(&plain);
        assert_eq!(read(&plain, None).unwrap(), plain);
        assert_eq!(read(&encrypted, Some(&key)).unwrap(), plain);
        assert_eq!(read(&encrypted, Some(&rotated)).unwrap(), plain);

        let mut modified = encrypted.clone();
        *modified.last_mut().unwrap() ^= 1;
        let truncated = &encrypted[..encrypted.len() - 1];
        let backup = encrypt(&ZSTD);
        for (contents, key_file, expected) in [
            (&encrypted[..], None, "pass --key-file"),
            (&encrypted[..], Some(&other), "other lacks its key"),
            (&modified[..], Some(&key), "truncated or modified"),
            (truncated, Some(&key), "truncated or modified"),
            (&encrypted[..20], Some(&key), "invalid age header"),
            (&plain[..], Some(&key), "is not encrypted"),
            (&backup[..], Some(&key), "pintle backup verify"),
            (&ZSTD[..], None, "pintle backup verify"),
        ] {
            let error = read(contents, key_file.map(PathBuf::as_path)).unwrap_err();
            assert!(format!("{error:#}").contains(expected), "{error:#}");
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 4);
    }
}

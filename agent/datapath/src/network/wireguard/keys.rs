//! The node's private keys, as files of 32 bytes.
//!
//! A device has one key, so the node and its peers must change it together. The next key is stored first, then
//! published, and takes effect when the Node shows it, which is when the peers see it too.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{fmt, fs, io};

use aws_lc_rs::agreement::{PrivateKey, X25519};
use pintle_kube_types::wireguard::PublicKey;
use pintle_util::atomic::{self, Durability};

const CURRENT: &str = "wireguard.key";
const NEXT: &str = "wireguard-next.key";
const LIFETIME: Duration = Duration::from_hours(7 * 24);

/// A key file cannot be read or written.
#[derive(Debug, thiserror::Error)]
#[error("failed to access the WireGuard key {path}")]
pub struct KeyError {
    path: PathBuf,
    source: io::Error,
}

fn access<T>(path: PathBuf, operation: impl FnOnce(&Path) -> io::Result<T>) -> Result<T, KeyError> {
    operation(&path).map_err(|source| KeyError { path, source })
}

/// A private key and its public one.
#[derive(Clone)]
pub struct KeyPair {
    pub(super) private: [u8; 32],
    pub(super) public: PublicKey,
    created: SystemTime,
}

impl fmt::Debug for KeyPair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KeyPair({})", self.public)
    }
}

impl KeyPair {
    fn new(bytes: &[u8], created: SystemTime) -> Option<Self> {
        let private: [u8; 32] = bytes.try_into().ok()?;
        let key = PrivateKey::from_private_key(&X25519, &private).ok()?;
        let public = PublicKey(key.compute_public_key().ok()?.as_ref().try_into().ok()?);
        Some(Self {
            private,
            public,
            created,
        })
    }

    /// `None` if the file is missing or damaged.
    fn read(path: &Path) -> io::Result<Option<Self>> {
        match fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            bytes => Ok(Self::new(&bytes?, fs::metadata(path)?.modified()?)),
        }
    }

    fn create(path: &Path) -> io::Result<Self> {
        let mut private = [0; 32];
        aws_lc_rs::rand::fill(&mut private).map_err(io::Error::other)?;
        atomic::write(path, &private, 0o600, Durability::Full)?;
        Self::read(path)?.ok_or_else(|| io::ErrorKind::InvalidData.into())
    }
}

/// The key in use, and its successor during a rotation.
#[derive(Debug)]
pub struct Keys {
    directory: PathBuf,
    current: KeyPair,
    next: Option<KeyPair>,
}

impl Keys {
    /// Whether the directory has a key, as it does while WireGuard is on.
    pub fn exist(directory: &Path) -> bool {
        directory.join(CURRENT).exists()
    }

    /// Creates the first key if there is none.
    pub fn open(directory: &Path) -> Result<Self, KeyError> {
        let open = |path: &Path| KeyPair::read(path)?.map_or_else(|| KeyPair::create(path), Ok);
        Ok(Self {
            current: access(directory.join(CURRENT), open)?,
            next: access(directory.join(NEXT), KeyPair::read)?,
            directory: directory.to_owned(),
        })
    }

    /// Deletes the files.
    pub fn remove(directory: &Path) -> Result<(), KeyError> {
        let paths = [NEXT, CURRENT].map(|name| directory.join(name));
        let mut present = paths.into_iter().filter(|path| path.exists());
        present.try_for_each(|path| access(path, |it| fs::remove_file(it)))
    }

    /// The key for the device.
    pub fn current(&self) -> &KeyPair {
        &self.current
    }

    /// The key that the Node should show.
    pub fn to_publish(&self) -> PublicKey {
        self.next.as_ref().unwrap_or(&self.current).public
    }

    /// Whether the key is due for rotation. One from the future counts too, since the clock was wrong.
    pub fn is_expired(&self, now: SystemTime) -> bool {
        let age = now.duration_since(self.current.created);
        age.unwrap_or_else(|early| early.duration()) >= LIFETIME
    }

    /// Starts a rotation, unless one is in progress.
    pub fn rotate(&mut self) -> Result<(), KeyError> {
        if self.next.is_none() {
            self.next = Some(access(self.directory.join(NEXT), KeyPair::create)?);
        }
        Ok(())
    }

    /// Completes the rotation if the Node shows the next key. That key is then in use even if the disk fails.
    pub fn confirm(&mut self, published: Option<PublicKey>) -> Result<(), KeyError> {
        let Some(next) = self.next.take_if(|it| Some(it.public) == published) else {
            return Ok(());
        };
        tracing::info!(key = %next.public, "rotated the WireGuard key");
        self.current = next;
        access(self.directory.join(NEXT), |path| {
            fs::rename(path, self.directory.join(CURRENT))?;
            fs::File::open(&self.directory)?.sync_all()
        })
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[test]
    fn a_rotation_survives_restarts_and_waits_for_the_node() {
        let dir = tempfile::tempdir().unwrap();
        let restart = || Keys::open(dir.path()).unwrap();
        fs::write(dir.path().join(CURRENT), "damaged").unwrap();
        let old = restart().to_publish();
        restart().rotate().unwrap();
        let new = restart().to_publish();
        assert_ne!(new, old);
        restart().rotate().unwrap();
        for (published, used) in [
            (None, old),
            (Some(old), old),
            (Some(new), new),
            (Some(old), new),
        ] {
            restart().confirm(published).unwrap();
            assert_eq!(
                (restart().current.public, restart().to_publish()),
                (used, new)
            );
        }
        let mode = fs::metadata(dir.path().join(CURRENT)).unwrap().mode();
        assert_eq!(mode & 0o777, 0o600);
        let now = SystemTime::now();
        let times = [now, now + 2 * LIFETIME, now - 2 * LIFETIME];
        assert_eq!(
            times.map(|it| restart().is_expired(it)),
            [false, true, true]
        );
        Keys::remove(dir.path()).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn samples_of_a_key() {
        let samples = pintle_samples::of(pintle_util::formats::WIREGUARD_KEYS, "key");
        let dir = tempfile::tempdir().unwrap();
        let (path, open) = (dir.path().join(CURRENT), || Keys::open(dir.path()).unwrap());
        open();
        samples.assert_written_as(&fs::read(&path).unwrap(), <[u8]>::len);
        for sample in samples.read() {
            fs::write(&path, sample).unwrap();
            // Alice's key in RFC 7748, section 6.1.
            assert_eq!(open().to_publish().0[..4], [0x85, 0x20, 0xf0, 0x09]);
        }
    }
}

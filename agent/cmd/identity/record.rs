//! The machine record of a data directory, and where it is stored.
//!
//! The default instance keeps it in `/etc/pintle`. Other instances are often temporary, so theirs is stored beside the
//! data directory, but above any mount point or symbolic link that leads there. Readers search all these places, because
//! the mounts may be absent.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use pintle_agent::remove::is_mount_point;
use pintle_util::atomic::{self, Durability};
use pintle_util::formats::MACHINE_RECORD;
use serde::{Deserialize, Serialize};

use super::file_system::FileSystem;
use super::state::Identity;
use crate::config::instance_id;
use crate::flags::{Instance, RUN_DIR};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Record {
    pub(super) data_dir: PathBuf,
    pub(super) identity: Identity,
    pub(super) file_system: FileSystem,
    /// Whether `agent/` is a mount point of its own.
    pub(super) has_agent_disk: bool,
    /// The systemd unit that last ran the node.
    pub(super) unit: Option<String>,
}

/// The possible places of one record.
pub(crate) struct Places {
    pub(crate) data_dir: PathBuf,
    pub(super) etc: PathBuf,
    pub(super) is_default: bool,
    /// The directory for temporary files, if the data directory is in it. The record then stays in it too.
    pub(super) temporary: Option<PathBuf>,
}

impl Places {
    pub(crate) fn of(instance: &Instance) -> io::Result<Self> {
        let data_dir: PathBuf = std::path::absolute(&instance.data_dir)?
            .components()
            .collect();
        let mut temporary = ["/tmp", "/var/tmp", "/dev/shm", "/run"]
            .map(PathBuf::from)
            .to_vec();
        let is_default = instance.run_dir == Path::new(RUN_DIR);
        temporary.extend((!is_default).then(std::env::temp_dir));
        let holds_data = |it: &PathBuf| data_dir.starts_with(it) && data_dir != *it;
        Ok(Self {
            temporary: temporary.into_iter().find(holds_data),
            etc: "/etc/pintle".into(),
            is_default,
            data_dir,
        })
    }

    fn in_etc(&self) -> PathBuf {
        self.etc
            .join(format!("machine-{}.json", instance_id(&self.data_dir)))
    }

    fn beside(&self, path: &Path) -> PathBuf {
        path.with_file_name(format!(
            ".pintle-machine-{}.json",
            instance_id(&self.data_dir)
        ))
    }

    /// The data directory and its ancestors below `top`, outermost first.
    fn steps(&self, top: &Path) -> Vec<&Path> {
        let mut steps: Vec<_> = self
            .data_dir
            .ancestors()
            .take_while(|it| *it != top)
            .collect();
        steps.reverse();
        steps
    }

    /// The files that exist. Another user's do not count: an ancestor may be writable by all.
    fn existing(&self) -> Result<Vec<PathBuf>> {
        let beside = self
            .steps(Path::new("/"))
            .into_iter()
            .map(|it| self.beside(it));
        let (mut found, user) = (Vec::new(), nix::unistd::geteuid().as_raw());
        for path in std::iter::once(self.in_etc()).chain(beside) {
            let owner = |it: &Path| it.symlink_metadata().map(|it| it.uid());
            match owner(&path) {
                Ok(uid)
                    if [0, user].contains(&uid)
                        || owner(&path.with_file_name(".")).ok() == Some(uid) =>
                {
                    found.push(path);
                }
                Err(error)
                    if found.is_empty()
                        && !matches!(
                            error.kind(),
                            io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
                        ) =>
                {
                    return Err(error)
                        .with_context(|| format!("failed to read {}", path.display()));
                }
                _ => {}
            }
        }
        Ok(found)
    }

    /// Where to write, the best place first. The others serve a read-only root file system.
    fn preferred(&self) -> Vec<PathBuf> {
        let root = Path::new("/");
        let steps = self.steps(self.temporary.as_deref().unwrap_or(root));
        let is_boundary = |it: &Path| {
            it == self.data_dir || it.is_symlink() || is_mount_point(it).unwrap_or(true)
        };
        let steps: Vec<_> = steps.into_iter().filter(|it| is_boundary(it)).collect();
        let is_at_root = steps.first().is_none_or(|it| it.parent() == Some(root));
        let uses_etc = self.temporary.is_none() && (self.is_default || is_at_root);
        let beside = steps.into_iter().map(|it| self.beside(it));
        uses_etc
            .then(|| self.in_etc())
            .into_iter()
            .chain(beside)
            .collect()
    }

    /// The record and its file.
    pub(super) fn load(&self) -> Result<Option<(Record, PathBuf)>> {
        let Some(path) = self.existing()?.into_iter().next() else {
            return Ok(None);
        };
        let record = fs::read(&path).and_then(|json| MACHINE_RECORD.decode(&json));
        let record = record.with_context(|| {
            let (path, data_dir) = (path.display(), self.data_dir.display());
            format!("failed to read {path} (if it is corrupt, check that {data_dir} is mounted, then delete it)")
        })?;
        Ok(Some((record, path)))
    }

    pub(super) fn save(&self, record: &Record) -> Result<()> {
        let json = serde_json::to_vec_pretty(record)?;
        let mut first_error = None;
        for path in self.preferred() {
            match write(&path, &json).with_context(|| format!("failed to write {}", path.display()))
            {
                Ok(()) => return self.remove_except(Some(&path)),
                // On a full disk, an existing record keeps its better place.
                Err(error) if path.exists() => return Err(error),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        first_error.map_or(Ok(()), Err)
    }

    pub(crate) fn remove(&self) -> Result<()> {
        self.remove_except(None)
    }

    fn remove_except(&self, kept: Option<&Path>) -> Result<()> {
        for path in self
            .existing()?
            .iter()
            .filter(|it| Some(it.as_path()) != kept)
        {
            let removed = fs::remove_file(path).and_then(|()| sync_parent(path));
            removed.with_context(|| format!("failed to remove {}", path.display()))?;
        }
        Ok(())
    }
}

fn write(path: &Path, json: &[u8]) -> io::Result<()> {
    if fs::read(path).is_ok_and(|stored| stored == json) {
        return Ok(());
    }
    if let Some(directory) = path.parent().filter(|it| !it.exists()) {
        fs::create_dir(directory)?;
        sync_parent(directory)?;
    }
    atomic::write(path, json, 0o644, Durability::Full)
}

fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(path.with_file_name("."))?.sync_all()
}

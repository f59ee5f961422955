//! The audit log's file and its rotation.
//!
//! The file is reopened for each batch, so other tools may move, truncate or delete it. Backups are named
//! as kube-apiserver names them: `audit-2026-01-31T23-59-59.999.log`.

use std::ffi::{OsStr, OsString};
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{
    DirBuilderExt as _, FileExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::civil::DateTime;
use jiff::tz::Offset;
use jiff::{SignedDuration, Timestamp};
use pintle_util::sort::Order as _;

const MODE: u32 = 0o600;

/// Where the audit log is written, and how much of it is kept.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogFile {
    /// An absolute path.
    pub path: PathBuf,
    /// The file is rotated before it exceeds this many bytes.
    pub max_size: u64,
    /// Rotated files to keep; 0 keeps all.
    pub max_backups: usize,
    /// Older rotated files are deleted.
    pub max_age: Option<Duration>,
}

pub(super) fn write_stdout(lines: &mut &[u8]) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(lines)?;
    stdout.flush()
}

impl LogFile {
    fn directory(&self) -> &Path {
        self.path.parent().unwrap_or(Path::new("/"))
    }

    fn open(&self) -> io::Result<File> {
        let mut options = OpenOptions::new();
        options.read(true).append(true).create(true).mode(MODE);
        options.open(&self.path)
    }

    /// Creates the file, or makes an existing one private and ends a line that a crash cut short.
    pub(super) fn prepare(&self) -> io::Result<()> {
        if fs::metadata(&self.path).is_ok_and(|found| !found.is_file()) {
            return Err(io::Error::other(
                "expected a regular file, or - for standard output",
            ));
        }
        let mut directories = DirBuilder::new();
        directories.recursive(true).mode(0o700);
        directories.create(self.directory())?;
        let mut file = self.open()?;
        file.set_permissions(Permissions::from_mode(MODE))?;
        let mut last = *b"\n";
        file.read_at(&mut last, file.metadata()?.len().saturating_sub(1))?;
        // A server with a full disk must still start.
        if last != *b"\n"
            && let Err(error) = file.write_all(b"\n")
        {
            tracing::warn!(%error, "failed to end the audit log's last line");
        }
        self.prune(Timestamp::now());
        Ok(())
    }

    /// Appends whole lines, and advances `lines` past them.
    pub(super) fn append(&self, lines: &mut &[u8]) -> io::Result<()> {
        while !lines.is_empty() {
            let mut file = self.open()?;
            let size = file.metadata()?.len();
            let free = usize::try_from(self.max_size.saturating_sub(size)).unwrap_or(usize::MAX);
            let is_end = |byte: &u8| *byte == b'\n';
            let last = match lines[..free.min(lines.len())].iter().rposition(is_end) {
                Some(last) => last,
                // A line that is larger than a whole file gets one to itself.
                None if size == 0 => lines.iter().position(is_end).unwrap_or(lines.len() - 1),
                None => {
                    self.rotate(Timestamp::now())?;
                    continue;
                }
            };
            let (now, later) = lines.split_at(last + 1);
            if let Err(error) = file.write_all(now) {
                file.set_len(size)?;
                return Err(error);
            }
            *lines = later;
        }
        Ok(())
    }

    fn rotate(&self, now: Timestamp) -> io::Result<()> {
        let newest = self.backups()?.pop().map(|(time, _)| time);
        let after = newest.and_then(|it| it.checked_add(SignedDuration::from_millis(1)).ok());
        // Names stay unique and in order, even if the clock steps back.
        let time = after.map_or(now, |after| after.max(now));
        fs::rename(&self.path, self.directory().join(self.backup_name(time)))?;
        self.prune(now);
        Ok(())
    }

    fn backup_name(&self, time: Timestamp) -> OsString {
        let mut name = self.path.file_stem().unwrap_or_default().to_owned();
        name.push(time.strftime("-%Y-%m-%dT%H-%M-%S.%3f").to_string());
        if let Some(extension) = self.path.extension() {
            name.push(".");
            name.push(extension);
        }
        name
    }

    fn backup_time(&self, name: &OsStr) -> Option<Timestamp> {
        let start = self.path.file_stem()?.len() + 1;
        let text = name.as_encoded_bytes().get(start..)?;
        let text = text.get(.."2026-01-31T23-59-59.999".len())?;
        let time = DateTime::strptime("%Y-%m-%dT%H-%M-%S%.f", text).ok()?;
        let time = Offset::UTC.to_timestamp(time).ok()?;
        (self.backup_name(time) == name).then_some(time)
    }

    /// The rotated files, oldest first.
    fn backups(&self) -> io::Result<Vec<(Timestamp, PathBuf)>> {
        let mut backups = Vec::new();
        for entry in fs::read_dir(self.directory())? {
            let entry = entry?;
            let time = self.backup_time(&entry.file_name());
            backups.extend(time.map(|time| (time, entry.path())));
        }
        backups.order();
        Ok(backups)
    }

    fn prune(&self, now: Timestamp) {
        let oldest = self.max_age.and_then(|age| now.checked_sub(age).ok());
        let pruned = self.backups().and_then(|backups| {
            let newest_first = backups.into_iter().rev().enumerate();
            for (newer, (time, path)) in newest_first {
                if (1..=newer).contains(&self.max_backups) || Some(time) < oldest {
                    fs::remove_file(path)?;
                }
            }
            Ok(())
        });
        if let Err(error) = pruned {
            tracing::warn!(%error, "failed to delete old audit logs");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(directory: &Path) -> LogFile {
        LogFile {
            path: directory.join("audit.log"),
            max_size: 8,
            max_backups: 3,
            max_age: Some(Duration::from_hours(24)),
        }
    }

    #[test]
    fn files_hold_whole_lines_and_only_the_newest_are_kept() {
        let directory = tempfile::tempdir().unwrap();
        let log = log(&directory.path().join("new"));
        log.prepare().unwrap();
        let mut lines = &b"1111111\n222\n333\n4\nlonger than a file\n6\n"[..];
        log.append(&mut lines).unwrap();
        assert!(lines.is_empty());
        let backups = log.backups().unwrap().into_iter().map(|(_, path)| path);
        let files: Vec<_> = backups.chain([log.path.clone()]).collect();
        let texts: Vec<_> = files.iter().flat_map(fs::read_to_string).collect();
        assert_eq!(texts, ["222\n333\n", "4\n", "longer than a file\n", "6\n"]);
        for path in files {
            assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, MODE);
        }
    }

    #[test]
    fn a_start_repairs_the_file_and_deletes_only_expired_backups() {
        let directory = tempfile::tempdir().unwrap();
        let log = log(directory.path());
        let recent = log.backup_name(Timestamp::now());
        let files = [
            ("audit-2020-01-31T23-59-59.120.log", false),
            ("audit-2020-01-31T23-59-59.120.log.gz", true),
            ("other-2020-01-31T23-59-59.120.log", true),
            (recent.to_str().unwrap(), true),
            ("audit.log", true),
        ];
        for (name, _) in files {
            fs::write(directory.path().join(name), "cut").unwrap();
        }
        log.prepare().unwrap();
        for (name, is_kept) in files {
            assert_eq!(directory.path().join(name).exists(), is_kept, "{name}");
        }
        assert_eq!(fs::read_to_string(&log.path).unwrap(), "cut\n");
        let mode = log.path.metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, MODE);

        let path = directory.path().to_owned();
        let error = LogFile { path, ..log }.prepare().unwrap_err();
        assert!(error.to_string().contains("regular file"), "{error}");
    }
}

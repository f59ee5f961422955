//! The files of a report. Each is redacted and limited in size as it is added.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use anyhow::Result;
use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::Value;

use super::redact::Redactor;

/// Twice the limit of a log, which redaction can lengthen.
const MAX_FILE_BYTES: usize = 8 << 20;
const MAX_REASON_BYTES: usize = 1000;

pub(super) enum Contents {
    Text(String),
    Json(Value),
}

pub(super) struct Archive {
    redactor: Redactor,
    max_file_bytes: usize,
    files: Vec<(&'static str, String)>,
    missing: Vec<String>,
}

impl Archive {
    pub(super) fn new(redactor: Redactor) -> Self {
        Self {
            redactor,
            max_file_bytes: MAX_FILE_BYTES,
            files: Vec::new(),
            missing: Vec::new(),
        }
    }

    /// Adds a file, or the reason why it is missing.
    pub(super) fn add(&mut self, name: &'static str, contents: Result<Contents>) {
        let mut text = match contents {
            Ok(Contents::Text(text)) => self.redactor.text(&text),
            Ok(Contents::Json(value)) => format!("{:#}\n", self.redactor.json(value)),
            Err(error) => {
                let mut reason = self.redactor.text(&format!("{error:#}"));
                reason.truncate(reason.floor_char_boundary(MAX_REASON_BYTES));
                let reason = pintle_util::terminal::line(&reason);
                self.missing.push(format!("{name}: {reason}"));
                return;
            }
        };
        let limit = self.max_file_bytes;
        if text.len() > limit {
            text.truncate(text.floor_char_boundary(limit));
            self.missing
                .push(format!("{name}: all after its first {limit} bytes"));
        }
        self.files.push((name, text));
    }

    pub(super) fn missing(&self) -> &[String] {
        &self.missing
    }

    /// Creates the file, which unpacks into `directory`.
    pub(super) fn write(&self, path: &Path, directory: &str) -> io::Result<()> {
        let packed = self.pack(directory)?;
        let mut options = File::options();
        let mut file = options
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)?;
        file.write_all(&packed)
            .inspect_err(|_| drop(std::fs::remove_file(path)))
    }

    fn pack(&self, directory: &str) -> io::Result<Vec<u8>> {
        let mut tar = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
        let missing: String = self
            .missing
            .iter()
            .flat_map(|it| [it.as_str(), "\n"])
            .collect();
        for (name, text) in self.files.iter().chain([&("missing.txt", missing)]) {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(jiff::Timestamp::now().as_second().unsigned_abs());
            tar.append_data(
                &mut header,
                Path::new(directory).join(name),
                text.as_bytes(),
            )?;
        }
        tar.into_inner()?.finish()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn the_archive_is_private_and_replaces_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let [path, link, target] = ["report", "link", "target"].map(|it| dir.path().join(it));
        std::os::unix::fs::symlink(&target, &link).unwrap();
        let archive = Archive::new(Redactor::new(&[]));
        archive.write(&path, "report").unwrap();
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        for existing in [&path, &link] {
            let error = archive.write(existing, "report").unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);
        }
        assert!(path.exists() && !target.exists());
    }

    #[test]
    fn a_long_file_is_cut_and_a_reason_is_redacted() {
        let mut archive = Archive::new(Redactor::new(&[]));
        archive.max_file_bytes = 4;
        archive.add("long", Ok(Contents::Text("abcé".to_owned())));
        archive.add("lost", Err(anyhow::anyhow!("http://a:b@proxy is down")));
        assert_eq!(archive.files[0].1, "abc");
        assert_eq!(
            archive.missing(),
            [
                "long: all after its first 4 bytes",
                "lost: http://[redacted]@proxy is down"
            ]
        );
    }
}

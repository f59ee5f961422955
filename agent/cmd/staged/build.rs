//! What a binary says about itself, and whether it may follow another.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, BufReader};
use std::path::Path;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, ensure};
use pintle_control_plane::upgrade::{self, minor};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::restart::{OWN_BINARY, output};

/// The argument that makes a binary print its [`Build`].
pub(crate) const DESCRIBE: &str = "--describe-build";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Build {
    pub(crate) version: String,
    pub(crate) commit: String,
    pub(crate) arch: String,
    /// Tells apart the builds of one commit, without a hash at each start.
    pub(crate) bytes: u64,
    /// The version of each stored format that it writes.
    pub(crate) formats: BTreeMap<String, u64>,
    /// The same while `DATA_DIR/upgrade` has a record. The previous release refuses any but its own `formats`.
    pub(crate) formats_until_finalized: BTreeMap<String, u64>,
}

impl Build {
    pub(crate) fn own() -> Result<Self> {
        let formats: BTreeMap<_, _> = upgrade::formats()
            .chain(pintle_view::formats::CURRENT)
            .chain([
                ("devices", pintle_agent::device::CHECKPOINT_VERSION),
                (
                    "networks",
                    pintle_datapath::network::secondary::RECORD_VERSION,
                ),
                ("shim", pintle_shim::protocol::FORMAT),
                ("volumeRecords", pintle_volumes::manager::RECORD_VERSION),
            ])
            .map(|(name, version)| (name.to_owned(), version))
            .collect();
        let metadata = std::fs::metadata(OWN_BINARY).context("failed to stat the executable")?;
        Ok(Self {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            commit: crate::version::commit().unwrap_or_default().to_owned(),
            arch: std::env::consts::ARCH.to_owned(),
            bytes: metadata.len(),
            formats_until_finalized: formats.clone(),
            formats,
        })
    }

    /// Executes `binary`.
    pub(crate) async fn of(binary: &Path) -> Result<Self> {
        let mut command = Command::new(binary);
        command.arg(DESCRIBE);
        let json = output(command).await;
        json.and_then(|json| Ok(serde_json::from_slice(&json)?))
            .context("invalid binary: expected Pintle 0.3.0 or later that runs on this machine")
    }

    /// Also across architectures and kinds of package.
    pub(crate) fn is_same_release(&self, other: &Self) -> bool {
        (&self.version, &self.commit) == (&other.version, &other.commit)
    }

    /// Refuses an upgrade that could not be rolled back.
    pub(crate) fn check_successor(&self, next: &Self) -> Result<()> {
        check_skew(&self.version, &next.version)?;
        let written = &next.formats_until_finalized;
        for name in self.formats.keys().chain(written.keys()) {
            let [now, then] = [&self.formats, written].map(|it| it.get(name).unwrap_or(&0));
            ensure!(
                now == then,
                "{next} would write version {then} of the format `{name}` before --finalize, and {self} uses version {now}, so a rollback would fail"
            );
        }
        Ok(())
    }
}

impl fmt::Display for Build {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.commit.get(..7) {
            Some(commit) => write!(f, "{} ({commit})", self.version),
            None => f.write_str(&self.version),
        }
    }
}

pub(crate) fn check_skew(from: &str, to: &str) -> Result<()> {
    let is_step = minor(from).zip(minor(to)).is_some_and(|(from, to)| {
        from.0 == to.0 && matches!(to.1.checked_sub(from.1), Some(0 | 1))
    });
    ensure!(
        is_step,
        "invalid upgrade from {from} to {to}: expected the same minor version or the next"
    );
    Ok(())
}

/// Entry point of [`DESCRIBE`].
pub(crate) fn describe() -> ExitCode {
    match Build::own().and_then(|it| Ok(serde_json::to_writer(io::stdout(), &it)?)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("pintle: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// A file's SHA-256, in hex. Blocks.
pub(crate) fn sha256(path: &Path) -> Result<String> {
    let mut hash = Sha256::new();
    std::fs::File::open(path)
        .and_then(|file| io::copy(&mut BufReader::with_capacity(1 << 18, file), &mut hash))
        .with_context(|| format!("failed to read {}", path.display()))?;
    Ok(format!("{:x}", hash.finalize()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If this fails, keep writing the old version while an upgrade is not finalized. Edit it only after a release.
    #[test]
    fn no_format_is_new_before_finalizing() {
        let released = serde_json::json!({
            "checkpoint": 1, "devices": 1, "encryptedObject": 2, "ipam": 1, "object": 1, "podRecords": 1,
            "networks": 1, "shim": 1, "snapshot": 2, "state": 3, "storeIdentity": 1, "volumeRecords": 1, "wal": 2,
            "caRotation": 1,
        });
        let written = Build::own().unwrap().formats_until_finalized;
        assert_eq!(serde_json::json!(written), released);
    }

    #[test]
    fn a_format_may_change_only_after_finalizing() {
        let own = Build::own().unwrap();
        for (name, version) in [("wal", 99), ("wal", 1), ("novel", 1)] {
            let mut next = own.clone();
            next.formats.insert(name.to_owned(), version);
            own.check_successor(&next).unwrap();
            next.formats_until_finalized = next.formats.clone();
            let error = own.check_successor(&next).unwrap_err().to_string();
            assert!(error.contains(name), "{error}");
        }
    }

    #[test]
    fn minor_versions_are_neither_skipped_nor_undone() {
        for to in ["0.3.0", "0.3.9", "0.4.0-rc1"] {
            check_skew("0.3.1", to).unwrap();
        }
        for to in ["0.2.0", "0.5.0", "1.3.0", ""] {
            check_skew("0.3.1", to).unwrap_err();
        }
    }
}

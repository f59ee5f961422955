//! `agent/devices.json`: the names of the plugins' resources, all allocations, and the prepared claims.
//!
//! One file, replaced atomically, so no crash leaves a device with two pods.

use std::io;
use std::path::{Path, PathBuf};

use pintle_util::atomic::{self, Durability};
use pintle_util::formats::{DEVICES, Newer};
use serde::{Deserialize, Serialize};

use super::Devices;
use super::claims::Records;
use super::ledger::Ledger;

/// Why the checkpoint cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    /// Without it, a device could be given to a second pod.
    #[error(
        "failed to read the device allocations from {path} (to start without them, stop the pods that have devices and remove the file)"
    )]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// A later release wrote it.
    #[error(transparent)]
    Newer(#[from] Newer),
    /// It was not replaced.
    #[error("failed to write the device allocations to {path}")]
    Write {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

#[derive(Serialize, Deserialize)]
struct Content {
    version: u8,
    resources: Vec<String>,
    pods: Ledger,
    /// 0.3.0 added it to version 1. 0.2.0 reads such a file, and drops the claims when it writes.
    #[serde(default, skip_serializing_if = "Records::is_empty")]
    dra: Records,
}

pub(super) fn read(path: &Path) -> Result<(Vec<String>, Ledger, Records), CheckpointError> {
    let failed = |source: io::Error| CheckpointError::Read {
        path: path.to_owned(),
        source,
    };
    let bytes = match std::fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Default::default()),
        bytes => bytes.map_err(failed)?,
    };
    DEVICES.check_json(&bytes)?;
    let content: Content = serde_json::from_slice(&bytes).map_err(|it| failed(it.into()))?;
    Ok((content.resources, content.pods, content.dra))
}

impl Devices {
    /// Makes the present state durable, unless it is. Cancel safe.
    pub(super) async fn save(&self) -> Result<(), CheckpointError> {
        let mut written = self.0.written.clone().lock_owned().await;
        let resources = self.0.inventory.borrow().names().cloned().collect();
        let pods = self.0.ledger.borrow().clone();
        let dra = self.0.claims.borrow().clone();
        let content = Content {
            version: DEVICES.version,
            resources,
            pods,
            dra,
        };
        let path = self.0.config.checkpoint.clone();
        let saved = tokio::task::spawn_blocking(move || {
            let bytes = serde_json::to_vec(&content)?;
            if *written != bytes {
                // A failed write may have replaced the file.
                written.clear();
                atomic::write(&path, &bytes, 0o600, Durability::Full)?;
                *written = bytes;
            }
            Ok(())
        });
        let saved = saved.await.unwrap_or_else(|it| Err(io::Error::other(it)));
        saved.map_err(|source| CheckpointError::Write {
            path: self.0.config.checkpoint.clone(),
            source,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_of_the_device_allocations() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("devices.json");
        let open = |json: &[u8]| {
            std::fs::write(&path, json).unwrap();
            read(&path).map(|(resources, pods, dra)| Content {
                version: DEVICES.version,
                resources,
                pods,
                dra,
            })
        };
        let all = pintle_samples::of(DEVICES, "json").open(open);
        assert!(all.iter().all(|it| it.pods.of("u")[0].resource == "a.io/b"));
        assert!(all[0].dra.is_empty() && all[1].dra.pods().eq(["v"]));
        assert!(matches!(open(b"{"), Err(CheckpointError::Read { .. })));
    }
}

//! `DATA_DIR/last-start.json`: when a release that keeps machine records last ran a node here, and in which cluster.

use std::io;
use std::path::Path;

use jiff::Timestamp;
use pintle_util::atomic::{self, Durability};
use pintle_util::formats::LAST_START;
use serde::{Deserialize, Serialize};

const FILE: &str = "last-start.json";

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LastStart {
    pub(crate) cluster_id: String,
    unix_seconds: i64,
}

impl LastStart {
    pub(crate) fn time(&self) -> Timestamp {
        Timestamp::from_second(self.unix_seconds).unwrap_or_default()
    }
}

pub(crate) fn read(data_dir: &Path) -> Option<LastStart> {
    LAST_START
        .decode(&std::fs::read(data_dir.join(FILE)).ok()?)
        .ok()
}

pub(crate) fn write(data_dir: &Path, cluster_id: String, time: Timestamp) -> io::Result<()> {
    let path = data_dir.join(FILE);
    LAST_START.check_json(&std::fs::read(&path).unwrap_or_default())?;
    let unix_seconds = time.as_second();
    let json = serde_json::to_vec(&LastStart {
        cluster_id,
        unix_seconds,
    })?;
    atomic::write(&path, &json, 0o644, Durability::FileOnly)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_of_the_last_start() {
        pintle_samples::of(LAST_START, "json").open(|json| LAST_START.decode::<LastStart>(json));
    }
}

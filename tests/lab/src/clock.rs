//! A wrong time of day for a machine's processes, through libfaketime. Time namespaces do not cover that clock.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

const OFFSET: &str = "clock";
/// The processes that loaded the library.
const USERS: &str = "clock.pids";

/// Stores the offset in the machine's directory. Returns the words that make a command use it.
pub(crate) fn set(dir: &Path, seconds: i64) -> Result<Vec<String>> {
    let library = fs::read_dir("/usr/lib")?
        .flatten()
        .map(|entry| entry.path().join("faketime/libfaketimeMT.so.1"))
        .find(|path| path.exists())
        .context("libfaketime is not installed: run `cargo xtask setup`")?;
    let new = tempfile::NamedTempFile::new_in(dir)?;
    fs::write(&new, format!("{seconds:+}\n"))?;
    new.persist(dir.join(OFFSET))?;
    let script = "echo $$ >>\"$0\" && exec env NO_FAKE_STAT=1 DONT_FAKE_MONOTONIC=1 \
        FAKETIME_FORCE_MONOTONIC_FIX=0 FAKETIME_CACHE_DURATION=1 \"$@\"";
    Ok(vec![
        "sh".into(),
        "-c".into(),
        script.into(),
        dir.join(USERS).display().to_string(),
        format!("LD_PRELOAD={}", library.display()),
        format!("FAKETIME_TIMESTAMP_FILE={}", dir.join(OFFSET).display()),
    ])
}

/// Removes the shared memory that the library leaks when its process is killed.
pub(crate) fn clean_up(dir: &Path) {
    let users = fs::read_to_string(dir.join(USERS)).unwrap_or_default();
    for pid in users.lines() {
        for name in ["faketime_shm", "sem.faketime_sem"] {
            let _absent = fs::remove_file(format!("/dev/shm/{name}_{pid}"));
        }
    }
}

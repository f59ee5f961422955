//! Ties the committed BPF object to its sources by their digests.
//!
//! Two toolchains do not produce the same bytes, and checking must not need LLVM, so the check compares what
//! `build-ebpf` recorded instead of compiling again.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use sha2::{Digest, Sha256};

use super::OBJECT;

const STAMP: &str = "agent-ebpf/pintle.bpf.stamp";
/// Everything under agent-ebpf/ that the object is compiled from.
const SOURCES: [&str; 5] = [
    "Cargo.lock",
    "Cargo.toml",
    "abi/Cargo.toml",
    "abi/src",
    "src",
];

/// Records that the object was compiled from the present sources, with or without logging.
pub(super) fn write(workspace: &Path, log: bool) -> Result<()> {
    fs::write(workspace.join(STAMP), render(workspace, log)?)
        .with_context(|| format!("failed to write {STAMP}"))
}

/// Whether neither the object nor its sources have changed since [`write`].
pub(super) fn is_current(workspace: &Path, log: bool) -> Result<bool> {
    match fs::read_to_string(workspace.join(STAMP)) {
        Ok(stamp) if workspace.join(OBJECT).exists() => Ok(stamp == render(workspace, log)?),
        _ => Ok(false),
    }
}

fn render(workspace: &Path, log: bool) -> Result<String> {
    let root = workspace.join("agent-ebpf");
    let mut files = Vec::new();
    for source in SOURCES {
        collect(root.join(source), &mut files)?;
    }
    files.sort();
    let mut sources = Sha256::new();
    for file in files {
        sources.update(file.strip_prefix(&root)?.as_os_str().as_encoded_bytes());
        // Git may check text out with CRLF.
        let mut text = read(&file)?;
        text.retain(|byte| *byte != b'\r');
        sources.update(Sha256::digest(text));
    }
    Ok(format!(
        "# Written by `cargo xtask build-ebpf`.\nsources {}\nobject {}\nlog {log}\n",
        hex::encode(sources.finalize()),
        hex::encode(Sha256::digest(read(&workspace.join(OBJECT))?)),
    ))
}

fn collect(path: PathBuf, files: &mut Vec<PathBuf>) -> Result<()> {
    if path.is_dir() {
        for entry in fs::read_dir(&path)? {
            collect(entry?.path(), files)?;
        }
    } else if path
        .extension()
        .is_some_and(|it| it == "rs" || it == "toml" || it == "lock")
    {
        files.push(path);
    }
    Ok(())
}

fn read(file: &Path) -> Result<Vec<u8>> {
    fs::read(file).with_context(|| format!("failed to read {}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_changed_source_object_or_feature_makes_the_stamp_stale() {
        let dir = tempfile::tempdir().unwrap();
        let put = |file: &str, text: &str| {
            let path = dir.path().join("agent-ebpf").join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        let files = [
            "Cargo.lock",
            "Cargo.toml",
            "abi/Cargo.toml",
            "abi/src/lib.rs",
            "pintle.bpf.o",
        ];
        for file in files {
            put(file, "old");
        }
        for file in files.into_iter().chain(["src/new/module.rs"]) {
            write(dir.path(), false).unwrap();
            put("src/.main.rs.swp", file);
            assert!(is_current(dir.path(), false).unwrap());
            assert!(!is_current(dir.path(), true).unwrap());
            put(file, "new");
            assert!(!is_current(dir.path(), false).unwrap(), "{file}");
        }
    }
}

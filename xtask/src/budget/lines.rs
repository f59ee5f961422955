//! Each crate's lines of Rust, with its tests and without generated files.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use super::record::{Figures, TOTAL};
use crate::tidy;

pub(super) fn measure(workspace: &Path) -> Result<Figures> {
    let mut figures = Figures::new();
    for source in tidy::sources(workspace)? {
        let text = fs::read_to_string(workspace.join(&source))
            .with_context(|| format!("failed to read {}", source.display()))?;
        let directory = crate_directory(workspace, &source).to_string_lossy();
        for row in [&*directory, TOTAL] {
            *figures.entry(row.to_owned()).or_default() += text.lines().count() as f64;
        }
    }
    Ok(figures)
}

/// The nearest directory with a manifest, or with a crate root of the top package, such as `agent/cmd`.
/// A file that several crates include, as in `tests/harness`, counts for its top-level directory.
fn crate_directory<'a>(workspace: &Path, source: &'a Path) -> &'a Path {
    let is_crate = |directory: &Path| {
        let has = |file| workspace.join(directory).join(file).exists();
        let depth = directory.components().count();
        depth == 1
            || has("Cargo.toml")
            || (depth == 2 && !directory.ends_with("src") && has("main.rs"))
    };
    let mut directories = source.ancestors().skip(1);
    directories
        .find(|directory| is_crate(directory))
        .unwrap_or(source)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_counts_for_the_nearest_crate() {
        let workspace = tempfile::tempdir().unwrap();
        for (file, lines) in [
            ("agent/Cargo.toml", 100),
            ("agent/src/main.rs", 1),
            ("agent/tests/slow/main.rs", 2),
            ("agent/cmd/main.rs", 4),
            ("agent/cri/Cargo.toml", 100),
            ("agent/cri/src/lib.rs", 8),
            ("agent/cri/src/generated/api.rs", 100),
            ("tests/harness/node.rs", 16),
        ] {
            let path = workspace.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "\n".repeat(lines)).unwrap();
        }
        assert_eq!(
            format!("{:?}", measure(workspace.path()).unwrap()),
            r#"{"(total)": 31.0, "agent": 3.0, "agent/cmd": 4.0, "agent/cri": 8.0, "tests": 16.0}"#
        );
    }
}

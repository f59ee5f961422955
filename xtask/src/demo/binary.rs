//! Finds an installed `pintle` that saves the demo its build.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde::Deserialize;

use crate::build_ebpf::cargo_home;
use crate::command::output;
use crate::preflight::root::as_user;

/// The output of `pintle version -o json`.
#[derive(Deserialize)]
struct Version {
    commit: Option<String>,
}

/// The first `pintle` on the `PATH` or in Cargo's home that was built from the checked-out commit.
pub(super) fn installed(workspace: &Path) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let dirs = env::split_paths(&path).chain(cargo_home().map(|home| home.join("bin")));
    let candidates: Vec<_> = dirs
        .map(|dir| dir.join("pintle"))
        .filter(|file| file.is_file())
        .collect();
    let first = candidates.first()?;
    let found = clean_commit(workspace).and_then(|commit| {
        let same = candidates.iter().find(|file| is_built_from(file, &commit));
        same.ok_or("it was built from another commit")
    });
    match found {
        Ok(file) => println!(
            "demo: using {}, which was built from this commit",
            file.display()
        ),
        Err(reason) => println!("demo: not using {}: {reason}", first.display()),
    }
    found.ok().cloned()
}

fn clean_commit(workspace: &Path) -> Result<String, &'static str> {
    const UNKNOWN: &str = "Git does not know the commit of these sources";
    // Sources that are unpacked inside another repository do not have its commit.
    if !workspace.join(".git").exists() {
        return Err(UNKNOWN);
    }
    let git = |arguments: &[&str]| {
        let mut git = Command::new("git");
        // Git trusts the checkout of sudo's user. Without the option, `status` would rewrite the index as root.
        git.arg("--no-optional-locks")
            .args(arguments)
            .current_dir(workspace);
        output(&mut git).or(Err(UNKNOWN))
    };
    if !git(&["status", "--porcelain", "--untracked-files=no"])?.is_empty() {
        return Err("the checkout has uncommitted changes");
    }
    Ok(git(&["rev-parse", "--verify", "HEAD"])?.trim().to_owned())
}

fn is_built_from(binary: &Path, commit: &str) -> bool {
    let mut command = Command::new(binary);
    as_user(command.args(["version", "--output", "json"]));
    output(&mut command).is_ok_and(|text| names(&text, commit))
}

/// `PINTLE_COMMIT` may have abbreviated the hash.
fn names(version: &str, commit: &str) -> bool {
    let built = serde_json::from_str(version).ok();
    let built = built.and_then(|version: Version| version.commit);
    built.is_some_and(|built| built.len() >= 7 && commit.starts_with(&built))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::command::find;

    #[test]
    fn only_a_build_of_this_commit_counts() {
        for (version, expected) in [
            (r#"{"commit": "0123456789ab"}"#, true),
            (r#"{"commit": "0123456"}"#, true),
            (r#"{"commit": "0123456789ac"}"#, false),
            (r#"{"commit": ""}"#, false),
            (r#"{"commit": null}"#, false),
            ("pintle 0.1.0", false),
        ] {
            assert_eq!(names(version, "0123456789ab"), expected, "{version}");
        }
    }

    #[test]
    fn a_changed_checkout_has_no_commit() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        assert!(clean_commit(dir).unwrap_err().contains("does not know"));
        if find("git").is_none() {
            fs::create_dir(dir.join(".git")).unwrap();
            assert!(clean_commit(dir).unwrap_err().contains("does not know"));
            return;
        }
        let shell = |script: &str| {
            let mut shell = Command::new("sh");
            shell.args(["-ec", script]).current_dir(dir);
            output(shell.env("GIT_CONFIG_GLOBAL", "/dev/null")).unwrap()
        };
        let commit = shell(
            "git init -q; echo a >file; git add file; echo a >untracked
             git -c user.name=a -c user.email=a@example.com commit -qm a; git rev-parse HEAD",
        );
        assert_eq!(clean_commit(dir).as_deref(), Ok(commit.trim()));
        shell("echo b >file");
        assert!(clean_commit(dir).unwrap_err().contains("uncommitted"));
    }
}

//! What a user's run leaves out or lets pass, and names at its end. In CI, each of these is an error.

use std::sync::{Mutex, PoisonError};

use anyhow::{Context, Result};

use crate::setup;

/// What each gap concerns, and its reason.
static GAPS: Mutex<Vec<(&str, String)>> = Mutex::new(Vec::new());

/// Whether the run must be complete and free of warnings.
pub(super) fn is_ci() -> bool {
    std::env::var_os("CI").is_some()
}

/// For an installation: `None` if it failed on a machine where xtask cannot install everything.
pub(super) fn installed<T>(what: &'static str, result: Result<T>) -> Result<Option<T>> {
    settle(is_ci() || setup::is_supported(), what, result)
}

/// For a check whose verdict depends on the version of the user's tool, such as clippy: `None` if it failed outside CI.
pub(super) fn advisory<T>(what: &'static str, result: Result<T>) -> Result<Option<T>> {
    settle(is_ci(), what, result)
}

fn settle<T>(is_strict: bool, what: &'static str, result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if !is_strict => {
            eprintln!("warning: {what}: {error:#}");
            let mut gaps = GAPS.lock().unwrap_or_else(PoisonError::into_inner);
            gaps.push((what, format!("{error:#}")));
            Ok(None)
        }
        result => result.map(Some).context(what),
    }
}

/// The gaps so far, with one line for each reason.
pub(super) fn summary() -> String {
    let gaps = GAPS.lock().unwrap_or_else(PoisonError::into_inner);
    let mut lines: Vec<(Vec<&str>, &str)> = Vec::new();
    for (what, reason) in gaps.iter() {
        match lines.iter_mut().find(|(_, known)| known == reason) {
            Some((names, _)) if names.contains(what) => {}
            Some((names, _)) => names.push(what),
            None => lines.push((vec![what], reason)),
        }
    }
    let lines = lines.iter();
    let lines = lines.map(|(names, reason)| format!("WARNING {}: {reason}\n", names.join(", ")));
    lines.collect::<Vec<_>>().concat()
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn a_failure_ends_a_strict_run_and_is_named_by_any_other() {
        let fail = |is_strict, what| settle::<()>(is_strict, what, Err(anyhow!("no apt")));
        let error = fail(true, "restic").unwrap_err();
        assert_eq!(format!("{error:#}"), "restic: no apt");
        assert_eq!(settle(false, "kubectl", Ok(1)).unwrap(), Some(1));
        for what in ["etcd", "the VM"] {
            assert_eq!(fail(false, what).unwrap(), None);
        }
        assert_eq!(summary(), "WARNING etcd, the VM: no apt\n");
    }
}

//! A backup that is reported as good restores byte for byte. `destination` makes the observations, and follows each
//! corruption with a check, so none has the excuse of damage after its last check.

use anyhow::{Result, ensure};

/// A backup that `pintle backup now` or `list` called good.
#[derive(Debug)]
pub(crate) struct Restored {
    pub(crate) name: String,
    /// The digest of each volume when the backup was taken.
    pub(crate) expected: Vec<String>,
    /// Those after a restore of its state and volumes, or the error.
    pub(crate) found: Result<Vec<String>, String>,
}

pub(crate) fn check(observed: &[Restored]) -> Result<String> {
    ensure!(!observed.is_empty(), "observed no good backup");
    for Restored {
        name,
        expected,
        found,
    } in observed
    {
        ensure!(
            found.as_ref() == Ok(expected),
            "{name} is reported as good, and restores as {found:?} instead of {expected:?}"
        );
    }
    Ok(format!("{} restores", observed.len()))
}

#[cfg(test)]
mod tests {
    use super::super::assert_fails;
    use super::*;

    #[test]
    fn a_good_backup_that_differs_or_does_not_restore_fails() {
        let with = |found| {
            let (name, expected) = ("first".to_owned(), vec!["a".to_owned()]);
            check(&[Restored {
                name,
                expected,
                found,
            }])
        };
        with(Ok(vec!["a".to_owned()])).unwrap();
        assert_fails(with(Ok(vec!["b".to_owned()])), "first is reported as good");
        assert_fails(with(Err("damaged".to_owned())), "damaged");
        assert_fails(check(&[]), "observed no");
    }
}

//! System call filters: the runtime's default allow-list and profile files.
//!
//! Compiled in the container's process, so the shim keeps only the text of a profile in memory. The
//! spawner compiles the two most common filters for all pods.

mod abi;
mod default;
mod filter;
mod profile;

use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::OnceLock;

use self::filter::Instruction;
use self::profile::{Profile, ProfileError};
use crate::caps::Caps;
use crate::spec::Seccomp;
use crate::sys;

/// Why no filter could be made.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SeccompError {
    #[error("cannot load seccomp profile {path}: {source}")]
    Read { path: PathBuf, source: io::Error },
    #[error("invalid seccomp profile {path}: {source}")]
    Invalid { path: PathBuf, source: ProfileError },
}

impl SeccompError {
    /// Whether the profile was read and parsed, but cannot be compiled.
    pub(crate) fn is_unsupported(&self) -> bool {
        matches!(
            self,
            Self::Invalid {
                source: ProfileError::Unsupported { .. },
                ..
            }
        )
    }
}

/// Reads a profile file, which a container cannot see once it has its root file system. Its exec
/// processes then get the same filter, whatever becomes of the file.
pub(crate) fn load(seccomp: &Seccomp) -> Result<Seccomp, SeccompError> {
    let Seccomp::Localhost(path) = seccomp else {
        return Ok(seccomp.clone());
    };
    let path = path.clone();
    match pintle_util::text::read(&path) {
        Ok(text) => Ok(Seccomp::Loaded { path, text }),
        Err(source) => Err(SeccompError::Read { path, source }),
    }
}

/// The socket and the metadata of the agent that a loaded profile notifies. An invalid one is reported when it is compiled.
pub(crate) fn agent(seccomp: &Seccomp) -> Option<(String, String)> {
    let Seccomp::Loaded { text, .. } = seccomp else {
        return None;
    };
    let profile = Profile::parse(text).ok()?;
    let (path, metadata) = profile.agent()?;
    Some((path.to_owned(), metadata.to_owned()))
}

static PRECOMPILED: OnceLock<Vec<(default::Grants, Vec<Instruction>)>> = OnceLock::new();

/// Compiles `RuntimeDefault` for the default capabilities and for `drop: [ALL]`, for this process and its forks.
pub(crate) fn precompile() {
    let sets = Caps::of(false, &[], &[]).into_iter().chain([Caps(0)]);
    let compile = |caps| (default::grants(caps), default::policy(caps).compile());
    PRECOMPILED.get_or_init(|| sets.map(compile).collect());
}

fn precompiled(caps: Caps) -> Option<&'static [Instruction]> {
    let grants = default::grants(caps);
    let (_, code) = PRECOMPILED.get()?.iter().find(|it| it.0 == grants)?;
    Some(code)
}

/// A compiled filter.
pub(crate) struct Filter {
    program: Vec<libc::sock_filter>,
    flags: libc::c_ulong,
}

impl Filter {
    /// Compiles what a container asks for.
    pub(crate) fn compile(seccomp: &Seccomp, caps: Caps) -> Result<Option<Self>, SeccompError> {
        match seccomp {
            Seccomp::Unconfined => Ok(None),
            Seccomp::RuntimeDefault => Ok(Some(match precompiled(caps) {
                Some(code) => Self::new(code, 0),
                None => Self::new(&default::policy(caps).compile(), 0),
            })),
            Seccomp::Localhost(_) => Self::compile(&load(seccomp)?, caps),
            Seccomp::Loaded { path, text } => Profile::parse(text)
                .and_then(|profile| {
                    Ok(Some(Self::new(
                        &profile.policy(caps)?.compile(),
                        profile.flags()?,
                    )))
                })
                .map_err(|source| SeccompError::Invalid {
                    path: path.clone(),
                    source,
                }),
        }
    }

    fn new(code: &[Instruction], flags: libc::c_ulong) -> Self {
        let raw = |Instruction(code, jt, jf, k)| libc::sock_filter { code, jt, jf, k };
        let program = code.iter().copied().map(raw).collect();
        Self { program, flags }
    }

    /// Installs it on this thread, for good. Returns its listener, if it notifies an agent.
    pub(crate) fn install(&self) -> io::Result<Option<OwnedFd>> {
        sys::install_seccomp(&self.program, self.flags)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_precompiled_filter_equals_a_new_one() {
        precompile();
        for base in [Caps::of(false, &[], &[]).unwrap(), Caps(0)] {
            assert!(precompiled(base).is_some());
            for caps in (0..Caps::ALL.0.count_ones()).map(|bit| Caps(base.0 ^ (1 << bit))) {
                if let Some(code) = precompiled(caps) {
                    assert_eq!(code, default::policy(caps).compile(), "{caps:?}");
                }
            }
        }
    }
}

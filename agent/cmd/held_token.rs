//! Keeps a join token out of the process list, and out of the environment that children inherit.
//!
//! A command that has a token in either place executes itself again without it. The token travels in a file in memory,
//! whose descriptor is inherited by further execs, by the child of `--detach` and by the staged binary of an upgrade,
//! until the node starts. The descriptor is found by the file's name, so no variable can outlive it.

use std::ffi::OsString;
use std::io::Write as _;
use std::os::fd::RawFd;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use nix::sys::memfd::{MFdFlags, memfd_create};
use pintle_upgrade::staged::restart::{Mode, without_flags};

const FLAG: &str = "--token";
const VARIABLE: &str = "PINTLE_TOKEN";
/// Releases share it: the watchdog of an upgrade passes the file to the next one.
const FILE: &str = "pintle-join-token";
const DESCRIPTORS: &str = "/proc/self/fd";

/// This binary with these arguments, under the name that the process has now.
pub(crate) fn own_command(args: impl IntoIterator<Item = OsString>) -> Command {
    // The process is named after the path.
    let binary = std::env::current_exe().ok().filter(|path| path.exists());
    let mut command = Command::new(binary.unwrap_or_else(|| "/proc/self/exe".into()));
    command.arg0(std::env::args_os().next().unwrap_or_default());
    command.args(args);
    command
}

/// Executes this command again if its arguments or its environment show its token.
pub(crate) fn conceal(token: &str) -> Result<()> {
    let given = || std::env::args_os().skip(1);
    let args = without_flags(given(), &[FLAG]);
    if args.len() == given().len() && std::env::var_os(VARIABLE).is_none() {
        return Ok(());
    }
    release();
    let failed = "failed to remove the token from the process list";
    let file = memfd_create(FILE, MFdFlags::empty()).context(failed)?;
    let mut file = std::fs::File::from(file);
    file.write_all(token.as_bytes()).context(failed)?;
    Err(own_command(args).env_remove(VARIABLE).exec()).context(failed)
}

fn descriptor() -> Option<RawFd> {
    let name = format!("/memfd:{FILE} (deleted)");
    let mut open = std::fs::read_dir(DESCRIPTORS).ok()?.flatten();
    let found = open.find(|it| it.path().read_link().is_ok_and(|it| it == Path::new(&name)))?;
    found.file_name().to_str()?.parse().ok()
}

/// The command line with `flags` added, and with the concealed token unless it then has another.
pub(crate) fn arguments(flags: Vec<String>) -> Result<Vec<OsString>> {
    let mut args: Vec<_> = std::env::args_os().filter(|arg| arg != "--").collect();
    args.extend(flags.into_iter().map(OsString::from));
    let has_token = without_flags(args.iter().cloned(), &[FLAG]).len() < args.len();
    if let Some(descriptor) = descriptor()
        && !has_token
        && !Mode::current().is_some_and(Mode::is_restart)
    {
        let token = std::fs::read_to_string(format!("{DESCRIPTORS}/{descriptor}"));
        args.push(format!("{FLAG}={}", token.context("failed to read the token")?).into());
    }
    Ok(args)
}

/// Whether this process has a concealed token.
pub(crate) fn is_held() -> bool {
    descriptor().is_some()
}

/// Closes the file, so that no later child inherits it.
pub(crate) fn release() {
    if let Some(descriptor) = descriptor() {
        // Linux closes it also if it reports an error.
        let _closed = nix::unistd::close(descriptor);
    }
}

//! One small process per pod: namespaces, root filesystem, exec, reap.
//!
//! Owns a pod's namespaces (network, IPC, UTS; a PID namespace where the pod
//! shares one) and every process in it. It is their parent and subreaper,
//! writes their logs, keeps their exit codes, and outlives the agent that
//! started it. It must not know Kubernetes, images or addresses.
//!
//! ```text
//! agent ── requests ──▶ connection ─▶ server ── clone3 ─▶ child: rootfs, user,
//!       ◀── replies ──                 │  ▲               seccomp, caps, exec
//!       ◀── events ───                 │  └─ channel: failure │ end of file ─┘
//!                         state.json ◀─┤
//!                         log files  ◀─┴─ pipes ── container
//! ```
//!
//! Beside the pods' shims one more process outlives the agent: it keeps sockets ([`keep`]).
//!
//! One thread, so that clone3 is safe: nobody can hold a lock in the copy.

// Layer: system calls and the contract with the runtime
mod cgroup;
mod clock;
pub mod protocol;
pub mod resolve;
pub mod spec;
mod sys;

// Layer: building blocks
mod caps;
mod channel;
mod connection;
mod devices;
mod error;
mod image_volume;
mod keeper;
mod log;
mod program;
mod sealed;
mod seccomp;
mod user;

// Layer: the steps of a container's setup
mod device_nodes;
mod hooks;
mod lsm;
mod mount_source;
mod namespaces;
mod rootfs;
mod stdio;
mod userns;

// Layer: the processes
mod child;
mod server;
mod start;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

pub use keeper::keep;
pub use sealed::SealedProgram;
pub use user::{IdOutOfRange, numeric_id};

/// Entry point of `pintle shim SANDBOX-DIRECTORY`; `args` are those after
/// `shim`. Call it before any thread exists.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let mut args = args.into_iter();
    let result = match (args.next(), args.next()) {
        (Some(dir), None) => start::start(&PathBuf::from(dir)),
        _ => Err(error::StartError::Usage),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            #[expect(clippy::print_stdout, reason = "the agent reads the outcome there")]
            {
                println!("{error}");
            }
            ExitCode::FAILURE
        }
    }
}

/// Environment of small processes that this program becomes: they allocate little and have one
/// thread, so one arena and no caches.
pub const SMALL_HEAP: (&str, &str) = (
    "_RJEM_MALLOC_CONF",
    "narenas:1,tcache:false,dirty_decay_ms:0,muzzy_decay_ms:0",
);

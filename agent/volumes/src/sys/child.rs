//! Child processes that do not outlive the agent, and that yield to it.

use std::os::unix::process::CommandExt;
use std::process::Command;

use rustix::io::Errno;
use rustix::process::{Signal, getpid, getppid, nice, set_parent_process_death_signal};

/// Has the kernel kill the child when the thread that spawns it ends.
pub(crate) fn tie_to_thread(command: &mut Command) {
    let parent = getpid();
    let tie = move || {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        if getppid() == Some(parent) {
            Ok(())
        } else {
            Err(Errno::SRCH.into())
        }
    };
    // SAFETY: the closure makes two system calls, and neither allocates nor locks.
    unsafe { command.pre_exec(tie) };
}

/// Gives the child about a tenth of a normal thread's share of a busy CPU. The kernel derives the I/O priority from that.
pub(crate) fn lower_priority(command: &mut Command) {
    let lower = || {
        let _runs_anyway = nice(10);
        Ok(())
    };
    // SAFETY: the closure makes two system calls, and neither allocates nor locks.
    unsafe { command.pre_exec(lower) };
}

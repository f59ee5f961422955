//! Keeps the process responsive on a machine that its pods saturate: thread priorities.

use std::io;

use rustix::process::{getpid, getpriority_process, setpriority_process};

/// About three times the CPU weight of the other threads.
const NICE_BOOST: i32 = 5;
const IOPRIO_WHO_PROCESS: libc::c_long = 1;
/// The lowest level of the real-time class. mq-deadline ignores levels, so only the class goes ahead of pods.
const IOPRIO_REAL_TIME: libc::c_long = (1 << 13) | 7;

/// Raises the calling thread's CPU and I/O priority, or resets both to the main thread's. Threads and processes that
/// it starts inherit them.
pub fn prioritize_thread(is_raised: bool) {
    let main = getpid();
    let boost = if is_raised { NICE_BOOST } else { 0 };
    let cpu = getpriority_process(Some(main));
    let cpu = cpu.and_then(|nice| setpriority_process(None, nice - boost));
    let disk = if is_raised {
        Ok(IOPRIO_REAL_TIME)
    } else {
        io_priority(main.as_raw_nonzero().get())
    };
    if let Err(error) = disk.and_then(set_io_priority).and(cpu.map_err(Into::into)) {
        tracing::debug!(%error, "failed to set the priority of a thread");
    }
}

/// Of a thread; 0 is the caller.
fn io_priority(thread: i32) -> io::Result<libc::c_long> {
    let thread = libc::c_long::from(thread);
    // SAFETY: the call takes numbers only.
    checked(unsafe { libc::syscall(libc::SYS_ioprio_get, IOPRIO_WHO_PROCESS, thread) })
}

fn set_io_priority(priority: libc::c_long) -> io::Result<()> {
    let own: libc::c_long = 0;
    // SAFETY: the call takes numbers only.
    checked(unsafe { libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, own, priority) })
        .map(drop)
}

pub(super) fn checked(result: libc::c_long) -> io::Result<libc::c_long> {
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(result)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_priority_is_one_threads_and_can_be_reset() {
        if !pintle_needs::root() {
            return;
        }
        let own = || (getpriority_process(None).unwrap(), io_priority(0).unwrap());
        let normal = own();
        let changed = std::thread::spawn(move || {
            [true, false].map(|is_raised| {
                prioritize_thread(is_raised);
                own()
            })
        });
        let raised = ((normal.0 - NICE_BOOST).max(-20), IOPRIO_REAL_TIME);
        assert_eq!(changed.join().unwrap(), [raised, normal]);
        assert_eq!(own(), normal);
    }
}

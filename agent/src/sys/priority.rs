//! Keeps the process responsive on a machine that its pods saturate: thread priorities and resident code.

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

/// Keeps each page of the program and its libraries in memory from its first use on.
///
/// Without swap, the kernel reclaims code before it kills a pod, so every function call can wait for a busy disk.
/// Unlike `memory.min`, this needs no cgroup, and also covers pages that are charged to the installer's. Child
/// processes do not inherit it.
pub fn lock_code() -> io::Result<()> {
    let maps = std::fs::read("/proc/self/maps")?;
    let maps = String::from_utf8_lossy(&maps);
    maps.lines().filter_map(code).try_for_each(|(start, end)| {
        let flags = libc::c_ulong::from(libc::MLOCK_ONFAULT);
        // SAFETY: locking changes neither the content nor the protection of memory, and the kernel checks the range.
        checked(unsafe { libc::syscall(libc::SYS_mlock2, start, end - start, flags) }).map(drop)
    })
}

/// The range of a line of `maps`, if it maps a file privately and read-only.
fn code(line: &str) -> Option<(usize, usize)> {
    let mut fields = line.split_whitespace();
    let (start, end) = fields.next()?.split_once('-')?;
    let is_code = matches!(fields.next()?, "r-xp" | "r--p") && fields.nth(3)?.starts_with('/');
    let address = |text| usize::from_str_radix(text, 16).ok();
    is_code.then_some((address(start)?, address(end)?))
}

fn checked(result: libc::c_long) -> io::Result<libc::c_long> {
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(result)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_read_only_parts_of_files_are_locked() {
        let lines = [
            "1000-3000 r-xp 00001000 fe:00 7   /usr/local/bin/pintle (deleted)",
            "3000-4000 r--p 00003000 fe:00 7   /usr/local/bin/pintle",
            "4000-5000 rw-p 00004000 fe:00 7   /usr/local/bin/pintle",
            "5000-6000 r--s 00000000 fe:00 8   /var/lib/data",
            "6000-7000 r--p 00000000 00:00 0   [vvar]",
            "7000-8000 r--p 00000000 00:00 0",
        ];
        let ranges: Vec<_> = lines.into_iter().filter_map(code).collect();
        assert_eq!(ranges, [(0x1000, 0x3000), (0x3000, 0x4000)]);
    }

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

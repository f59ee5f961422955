//! The ioctls of `linux/watchdog.h`, and what the feeder process needs to be scheduled in time.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;

/// `struct watchdog_info`: options, firmware version and 32 bytes of identity.
type Info = [u32; 10];

const TYPE: u32 = b'W' as u32;
const GET_SUPPORT: libc::Ioctl = libc::_IOR::<Info>(TYPE, 0);
const SET_OPTIONS: libc::Ioctl = libc::_IOR::<u32>(TYPE, 4);
const SET_TIMEOUT: libc::Ioctl = libc::_IOWR::<u32>(TYPE, 6);
const GET_TIMEOUT: libc::Ioctl = libc::_IOR::<u32>(TYPE, 7);
const SET_PRETIMEOUT: libc::Ioctl = libc::_IOWR::<u32>(TYPE, 8);
const GET_PRETIMEOUT: libc::Ioctl = libc::_IOR::<u32>(TYPE, 9);
const DISABLE_CARD: u32 = 1;

/// Makes a request whose argument starts with `value`, and returns the argument as the driver has left it.
fn request(device: &File, request: libc::Ioctl, value: u32) -> io::Result<Info> {
    let mut argument = Info::default();
    argument[0] = value;
    // SAFETY: the descriptor is open, and none of this module's requests has an argument larger than `Info`.
    if unsafe { libc::ioctl(device.as_raw_fd(), request, &raw mut argument) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(argument)
}

/// The `WDIOF_` flags and the driver's identity. Fails for any other device.
pub(crate) fn support(device: &File) -> io::Result<(u32, String)> {
    let [options, _firmware, identity @ ..] = request(device, GET_SUPPORT, 0)?;
    let bytes = identity.into_iter().flat_map(u32::to_ne_bytes);
    Ok((
        options,
        bytes.take_while(|it| *it != 0).map(char::from).collect(),
    ))
}

/// A driver's timers, in seconds.
pub(crate) trait Timers {
    fn timeout(&self) -> io::Result<u32>;
    /// The driver may round it. This also feeds the watchdog.
    fn set_timeout(&self, seconds: u32) -> io::Result<()>;
    /// How long before the timeout the driver raises an interrupt. It is zero if the driver has none.
    fn pretimeout(&self) -> u32;
    fn clear_pretimeout(&self) -> io::Result<()>;
}

impl Timers for File {
    fn timeout(&self) -> io::Result<u32> {
        Ok(request(self, GET_TIMEOUT, 0)?[0])
    }

    fn set_timeout(&self, seconds: u32) -> io::Result<()> {
        request(self, SET_TIMEOUT, seconds).map(drop)
    }

    fn pretimeout(&self) -> u32 {
        request(self, GET_PRETIMEOUT, 0).map_or(0, |it| it[0])
    }

    fn clear_pretimeout(&self) -> io::Result<()> {
        request(self, SET_PRETIMEOUT, 0).map(drop)
    }
}

/// Fails with `nowayout`.
pub(crate) fn disable(device: &File) -> io::Result<()> {
    request(device, SET_OPTIONS, DISABLE_CARD).map(drop)
}

/// Keeps each page of the process in memory from its first use on.
pub(crate) fn lock_memory() -> io::Result<()> {
    // SAFETY: locking changes neither the content nor the protection of memory.
    if unsafe { libc::mlockall(libc::MCL_CURRENT | libc::MCL_FUTURE | libc::MCL_ONFAULT) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// Schedules the calling thread ahead of every cgroup's normal threads.
pub(crate) fn run_in_real_time() -> io::Result<()> {
    let priority = libc::sched_param { sched_priority: 1 };
    // SAFETY: the kernel only reads `priority`.
    if unsafe { libc::sched_setscheduler(0, libc::SCHED_RR, &raw const priority) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// Makes standard input and output copies of `file`, which closes what they were.
pub(crate) fn replace_standard_streams(file: &File) -> io::Result<()> {
    for stream in [libc::STDIN_FILENO, libc::STDOUT_FILENO] {
        // SAFETY: both descriptors stay open, and no `OwnedFd` has a standard stream.
        if unsafe { libc::dup2(file.as_raw_fd(), stream) } < 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

/// Milliseconds since the boot, including any suspend.
pub(crate) fn boot_time() -> i64 {
    let mut now = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the kernel writes one `timespec`. It cannot fail for this clock and a valid pointer.
    unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut now) };
    now.tv_sec * 1000 + now.tv_nsec / 1_000_000
}

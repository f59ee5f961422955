//! An open watchdog: a character device of the kernel, or a Unix socket that emulates one.
//!
//! The other end of a socket first sends [`GREETING`] and one byte with its timeout in seconds. It then receives the bytes
//! that a device would, and [`RESET`].

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileTypeExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use pintle_fencing::TIMEOUT_SECONDS;

use crate::host::holders::Process;
use crate::sys::watchdog::{self as sys, Timers};

const GREETING: &[u8; 16] = b"pintle-watchdog\n";
const GREETING_TIMEOUT: Duration = Duration::from_secs(2);
const FEED: u8 = 0;
const MAGIC_CLOSE: u8 = b'V';
const RESET: u8 = b'R';
/// `WDIOF_MAGICCLOSE` and `WDIOF_ALARMONLY`.
const HAS_MAGIC_CLOSE: u32 = 0x100;
const IS_ALARM_ONLY: u32 = 0x400;
/// The identity of `ipmi_watchdog`, and the file below /sys with its action at a timeout.
pub(super) const IPMI: &str = "IPMI";
pub(super) const IPMI_ACTION: &str = "module/ipmi_watchdog/parameters/action";
/// A shorter timeout would take a slow machine for a dead one.
const MIN_TIMEOUT_SECONDS: u32 = 10;

/// Why a path cannot be used for fencing. It follows the path in a message.
#[derive(Debug, thiserror::Error)]
pub(super) enum DeviceError {
    #[error("does not exist")]
    Missing,
    #[error("is in use")]
    Busy,
    #[error("is in use by {0}")]
    Held(Process),
    #[error("is not a watchdog")]
    NotWatchdog,
    #[error("would stop if the feeder were killed")]
    NoMagicClose,
    #[error("does not reset the machine")]
    AlarmOnly,
    #[error("takes no action at its timeout")]
    NoAction,
    #[error("has a timeout of {0}s: expected at least {MIN_TIMEOUT_SECONDS}s")]
    ShortTimeout(u32),
    #[error("has failed: {0}")]
    Io(io::Error),
}

impl DeviceError {
    /// What the operator can do.
    pub(super) fn hint(&self) -> &'static str {
        match self {
            Self::Missing => {
                "load the machine's watchdog driver, or softdog, and list it in /etc/modules-load.d"
            }
            Self::Busy | Self::Held(_) => {
                "unset systemd's RuntimeWatchdogSec, stop the other watchdog daemon, or set watchdogDevice to a second watchdog"
            }
            Self::NoAction => "load ipmi_watchdog with action=reset",
            Self::Io(_) => "see `dmesg`",
            Self::NotWatchdog | Self::NoMagicClose | Self::AlarmOnly | Self::ShortTimeout(_) => {
                "set watchdogDevice to another device"
            }
        }
    }
}

impl From<io::Error> for DeviceError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::NotFound => Self::Missing,
            io::ErrorKind::ResourceBusy => Self::Busy,
            _ => Self::Io(error),
        }
    }
}

/// See the module. Dropping it leaves the watchdog running.
#[derive(Debug)]
pub(super) struct Device {
    file: File,
    /// The timeout of an emulated one.
    emulated: Option<u32>,
}

impl Device {
    /// Starts the watchdog, or feeds it if it runs.
    pub(super) fn open(path: &Path) -> Result<Self, DeviceError> {
        let kind = path.metadata()?.file_type();
        let (file, emulated) = if kind.is_socket() {
            let mut stream = UnixStream::connect(path)?;
            stream.set_read_timeout(Some(GREETING_TIMEOUT))?;
            let mut greeting = [0; GREETING.len() + 1];
            if stream.read_exact(&mut greeting).is_err() || !greeting.starts_with(GREETING) {
                return Err(DeviceError::NotWatchdog);
            }
            stream.set_nonblocking(true)?;
            let timeout = greeting[GREETING.len()].into();
            (File::from(OwnedFd::from(stream)), Some(timeout))
        } else if kind.is_char_device() {
            (File::options().write(true).open(path)?, None)
        } else {
            return Err(DeviceError::NotWatchdog);
        };
        if emulated.is_none() && sys::support(&file).is_err() {
            return Err(DeviceError::NotWatchdog);
        }
        Ok(Self { file, emulated })
    }

    /// Asks for the usual timeout, and returns the one that is in effect.
    pub(super) fn configure(&self) -> Result<u32, DeviceError> {
        if let Some(timeout) = self.emulated {
            return check_timeout(timeout).map(|()| timeout);
        }
        let (options, identity) = sys::support(&self.file)?;
        check_driver(options, &identity, Path::new("/sys"))?;
        set_timers(&self.file)
    }

    pub(super) fn feed(&self) -> io::Result<()> {
        (&self.file).write_all(&[FEED])
    }

    /// After an error, as with `nowayout`, it still runs and must be fed.
    pub(super) fn stop(&self) -> io::Result<()> {
        let close = || (&self.file).write_all(&[MAGIC_CLOSE]);
        if self.emulated.is_some() {
            return close();
        }
        sys::disable(&self.file)?;
        // A disabled device accepts feeds without starting, so the caller must close it in any case.
        let _is_stopped = close();
        Ok(())
    }

    /// Makes it fire as soon as it can.
    pub(super) fn reset(&self) -> io::Result<()> {
        match self.emulated {
            Some(_) => (&self.file).write_all(&[RESET]),
            None => self.file.set_timeout(1),
        }
    }
}

/// Refuses a driver that would not end this boot after the feeder's death.
pub(super) fn check_driver(options: u32, identity: &str, sysfs: &Path) -> Result<(), DeviceError> {
    if identity == IPMI {
        // This driver implements the magic close, but reports no options (drivers/char/ipmi/ipmi_watchdog.c).
        let action = std::fs::read_to_string(sysfs.join(IPMI_ACTION)).map_err(DeviceError::Io)?;
        match action.trim() {
            "reset" | "power_cycle" | "power_off" => Ok(()),
            _ => Err(DeviceError::NoAction),
        }
    } else if options & IS_ALARM_ONLY != 0 {
        Err(DeviceError::AlarmOnly)
    } else if options & HAS_MAGIC_CLOSE == 0 {
        Err(DeviceError::NoMagicClose)
    } else {
        Ok(())
    }
}

pub(super) fn check_timeout(seconds: u32) -> Result<(), DeviceError> {
    if seconds < MIN_TIMEOUT_SECONDS {
        return Err(DeviceError::ShortTimeout(seconds));
    }
    Ok(())
}

/// Returns the time from a feed to the reset.
///
/// A pretimeout can panic the kernel early: hpwdt's comes 9 s before the timeout, and its handler stops the timer. So it
/// is turned off or, if it is fixed, added to the timeout.
fn set_timers(driver: &impl Timers) -> Result<u32, DeviceError> {
    if driver.pretimeout() != 0 {
        let _is_fixed = driver.clear_pretimeout();
    }
    let _is_fixed = driver.set_timeout(TIMEOUT_SECONDS.saturating_add(driver.pretimeout()));
    let timeout = driver.timeout()?;
    check_timeout(timeout.saturating_sub(driver.pretimeout()))?;
    Ok(timeout)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::os::unix::net::UnixListener;

    use super::*;

    /// A driver's timeout and pretimeout, each with whether it can be set.
    struct Driver([(Cell<u32>, bool); 2]);

    impl Driver {
        fn set(&self, index: usize, seconds: u32) -> io::Result<()> {
            let (timer, is_settable) = &self.0[index];
            let set = is_settable.then(|| timer.set(seconds));
            set.ok_or(io::ErrorKind::Unsupported.into())
        }
    }

    impl Timers for Driver {
        fn timeout(&self) -> io::Result<u32> {
            Ok(self.0[0].0.get())
        }

        fn set_timeout(&self, seconds: u32) -> io::Result<()> {
            self.set(0, seconds)
        }

        fn pretimeout(&self) -> u32 {
            self.0[1].0.get()
        }

        fn clear_pretimeout(&self) -> io::Result<()> {
            self.set(1, 0)
        }
    }

    #[test]
    fn a_pretimeout_never_shortens_the_stall_that_a_node_survives() {
        for (timers, expected) in [
            // These are hpwdt's defaults.
            ([(30, true), (9, true)], (Some(15), 0)),
            ([(30, true), (9, false)], (Some(24), 9)),
            ([(60, false), (0, false)], (Some(60), 0)),
            ([(15, false), (9, false)], (None, 9)),
        ] {
            let driver =
                Driver(timers.map(|(seconds, is_settable)| (Cell::new(seconds), is_settable)));
            assert_eq!((set_timers(&driver).ok(), driver.pretimeout()), expected);
        }
    }

    #[test]
    fn only_a_watchdog_with_a_long_enough_timeout_is_accepted() {
        let dir = tempfile::tempdir().unwrap();
        let timeout = |path: &Path| {
            let timeout = Device::open(path).and_then(|it| it.configure());
            timeout.map_or_else(|it| it.to_string(), |it| it.to_string())
        };
        let (file, socket) = (dir.path().join("file"), dir.path().join("socket"));
        assert!(timeout(&file).starts_with("does not exist"));
        std::fs::write(&file, "").unwrap();
        for path in [&file, dir.path(), Path::new("/dev/null")] {
            assert_eq!(timeout(path), "is not a watchdog");
        }
        let listener = UnixListener::bind(&socket).unwrap();
        for (greeting, expected) in [
            ("HTTP/1.1 400 Bad Request", "is not a watchdog"),
            (
                "pintle-watchdog\n\x02",
                "has a timeout of 2s: expected at least 10s",
            ),
            ("pintle-watchdog\n\x3c", "60"),
        ] {
            std::thread::scope(|scope| {
                scope.spawn(|| listener.accept().unwrap().0.write_all(greeting.as_bytes()));
                assert_eq!(timeout(&socket), expected);
            });
        }
    }
}

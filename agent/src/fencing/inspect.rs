//! The watchdog's line of `pintle check`. Opening the device would start it, so the feeder's rules are applied to sysfs.

use std::fs;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use pintle_proto::admin::{Check, Health};
use rustix::fs::{major, minor};

use super::device::{DeviceError, IPMI, IPMI_ACTION, check_driver, check_timeout};
use super::{feeder, modules};
use crate::host::holders;

/// The device numbers of /dev/watchdog, which is `watchdog0` or a driver outside the kernel's watchdog core.
const LEGACY: &str = "10:130";
/// `WDIOF_SETTIMEOUT`.
const CAN_SET_TIMEOUT: u32 = 0x80;

/// `if_unusable` is the health of a machine without a usable watchdog, which depends on whether fencing is on.
pub fn check(device: Option<&Path>, if_unusable: Health) -> Check {
    let line = |health, detail, hint: &str| {
        pintle_view::health::check("node", "watchdog", health, detail, hint)
    };
    let (problem, hint) = match device.map(|path| (path.display(), inspect(path))) {
        Some((path, Ok((health, detail)))) => return line(health, format!("{path} {detail}"), ""),
        Some((path, Err(error))) => (format!("{path} {error}"), error.hint()),
        None => (
            "there is no default device with this --run-dir".to_owned(),
            "set watchdogDevice",
        ),
    };
    let (effect, hint) = match if_unusable {
        Health::Ok => ("not needed while fencing is off", ""),
        Health::Unspecified => ("needed only if the cluster has fencing", hint),
        Health::Degraded | Health::Failed => ("this node would never be fenced", hint),
    };
    line(if_unusable, format!("{effect}: {problem}"), hint)
}

/// The text follows the path in a message.
fn inspect(path: &Path) -> Result<(Health, String), DeviceError> {
    let unknown = |detail| Ok((Health::Unspecified, detail));
    let pending = modules::pending(path).join(", ");
    if !pending.is_empty() {
        return unknown(format!("does not exist yet; fencing loads {pending}"));
    }
    let file = path.metadata()?;
    if file.file_type().is_socket() {
        return unknown("is a socket, and a connection would start its watchdog".to_owned());
    }
    if !file.file_type().is_char_device() {
        return Err(DeviceError::NotWatchdog);
    }
    let numbers = format!("{}:{}", major(file.rdev()), minor(file.rdev()));
    let driver = Driver::read(Path::new("/sys"), &numbers)?;
    let (mut nodes, identity) = (driver.nodes, driver.identity);
    nodes.extend(path.canonicalize());
    match holders::of(&nodes).first() {
        Some(other) if other.name.as_bytes() != feeder::NAME.to_bytes() => {
            Err(DeviceError::Held(other.clone()))
        }
        _ if !driver.is_verified => unknown(format!(
            "({identity}) shows its options only when it is opened"
        )),
        Some(own) => Ok((Health::Ok, format!("({identity}) is fed by {own}"))),
        None if rustix::process::geteuid().is_root() => {
            Ok((Health::Ok, format!("({identity}) is suitable and free")))
        }
        None => unknown(format!(
            "({identity}) is suitable, but only root sees whether it is free"
        )),
    }
}

/// A driver that sysfs gives no reason to refuse.
struct Driver {
    identity: String,
    /// Whether its options are known. Older kernels do not show them.
    is_verified: bool,
    /// The device nodes that open it.
    nodes: Vec<PathBuf>,
}

impl Driver {
    fn read(sysfs: &Path, numbers: &str) -> Result<Self, DeviceError> {
        let entry = sysfs.join("dev/char").join(numbers).canonicalize()?;
        let name = entry.file_name().filter(|_| numbers != LEGACY);
        let name = name.map_or(Path::new("watchdog0"), Path::new);
        let class = sysfs.join("class/watchdog").join(name);
        let read = |file| Some(fs::read_to_string(class.join(file)).ok()?.trim().to_owned());
        let (identity, options) = if class.exists() {
            let options = read("options")
                .and_then(|it| u32::from_str_radix(it.trim_start_matches("0x"), 16).ok());
            (read("identity"), options)
        } else if numbers != LEGACY {
            return Err(DeviceError::NotWatchdog);
        } else if sysfs.join(IPMI_ACTION).exists() {
            (Some(IPMI.to_owned()), Some(0))
        } else {
            (None, None)
        };
        let identity = identity.unwrap_or_else(|| "unknown driver".to_owned());
        if let Some(options) = options {
            check_driver(options, &identity, sysfs)?;
        }
        let is_fixed = options.is_some_and(|it| it & CAN_SET_TIMEOUT == 0);
        let longest = read(if is_fixed { "timeout" } else { "max_timeout" });
        // Zero means that the kernel extends the hardware's timeout as needed.
        if let Some(longest @ 1..) = longest.and_then(|it| it.parse::<u32>().ok()) {
            check_timeout(longest)?;
        }
        let mut nodes = vec![Path::new("/dev").join(name)];
        nodes.extend((name == Path::new("watchdog0")).then(|| PathBuf::from("/dev/watchdog")));
        Ok(Self {
            identity,
            is_verified: options.is_some(),
            nodes,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_driver_is_judged_by_what_sysfs_shows() {
        let sysfs = tempfile::tempdir().unwrap();
        let core = |file| format!("class/watchdog/watchdog0/{file}");
        for (file, text, expected) in [
            ("dev/char/10:130/dev".to_owned(), "", "unknown driver false"),
            (IPMI_ACTION.to_owned(), "reset\n", "IPMI true"),
            (IPMI_ACTION.to_owned(), "power_cycle", "IPMI true"),
            (IPMI_ACTION.to_owned(), "none\n", "takes no action"),
            (core("identity"), "iTCO_wdt\n", "iTCO_wdt false"),
            (core("options"), "0x8080\n", "would stop"),
            (core("options"), "0x8580\n", "does not reset"),
            (core("options"), "0x8180\n", "iTCO_wdt true"),
            (core("max_timeout"), "0\n", "iTCO_wdt true"),
            (core("max_timeout"), "8\n", "timeout of 8s"),
            (core("timeout"), "5\n", "timeout of 8s"),
            (core("options"), "0x8100\n", "timeout of 5s"),
        ] {
            let file = sysfs.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
            let found = match Driver::read(sysfs.path(), LEGACY) {
                Ok(driver) => format!("{} {}", driver.identity, driver.is_verified),
                Err(error) => error.to_string(),
            };
            assert!(found.contains(expected), "{text}: {found}");
        }
        assert_eq!(
            inspect(Path::new("/dev/null")).unwrap_err().to_string(),
            "is not a watchdog"
        );
    }

    #[test]
    fn an_ipmi_watchdog_with_an_unknown_action_is_refused() {
        let sysfs = tempfile::tempdir().unwrap();
        assert!(check_driver(0, IPMI, sysfs.path()).is_err());
    }
}

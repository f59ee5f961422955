//! Loads the watchdog drivers that the administrator has listed for the boot.
//!
//! Ubuntu blacklists watchdog drivers, and systemd-modules-load skips a blacklisted module, while `modprobe NAME` does
//! not. No other driver is loaded: softdog would take /dev/watchdog from hardware that appears late.

use std::fs;
use std::path::Path;
use std::process::Stdio;

use pintle_util::sort::Order as _;
use tokio::process::Command;

/// Starts `modprobe` if the device is missing. The feeder finds the device once it exists.
pub(super) fn load_for(device: Option<&Path>) {
    let modules = device.map_or_default(pending);
    if modules.is_empty() {
        return;
    }
    let mut modprobe = Command::new("modprobe");
    modprobe.arg("-a").args(&modules);
    match modprobe.stdin(Stdio::null()).stdout(Stdio::null()).spawn() {
        Ok(_reaped_by_tokio) => tracing::info!(?modules, "loading watchdog drivers"),
        Err(error) => tracing::warn!(?modules, %error, "failed to run modprobe"),
    }
}

/// The drivers that [`load_for`] would load.
pub(super) fn pending(device: &Path) -> Vec<String> {
    if !device.starts_with("/dev") || device.exists() {
        return Vec::new();
    }
    let index = format!(
        "/lib/modules/{}/modules.dep",
        pintle_host::kernel::release()
    );
    let mut modules = listed(
        Path::new("/etc"),
        &fs::read_to_string(index).unwrap_or_default(),
    );
    modules.retain(|it| !Path::new("/sys/module").join(it).exists());
    modules
}

/// The modules of modules-load.d(5) that `index`, a modules.dep(5), shows to be watchdog drivers.
fn listed(etc: &Path, index: &str) -> Vec<String> {
    let paths = index.lines().filter_map(|it| Some(it.split_once(".ko")?.0));
    let drivers = paths.filter(|it| it.contains("/watchdog/") || it.ends_with("/ipmi_watchdog"));
    let drivers: Vec<_> = drivers
        .filter_map(|it| Some(it.rsplit_once('/')?.1.replace('-', "_")))
        .collect();
    let entries = fs::read_dir(etc.join("modules-load.d"))
        .into_iter()
        .flatten();
    let mut files: Vec<_> = entries.flatten().map(|it| it.path()).collect();
    files.retain(|it| it.extension().is_some_and(|it| it == "conf"));
    files.order();
    let mut modules = Vec::new();
    for text in files.iter().filter_map(|it| fs::read_to_string(it).ok()) {
        let names = text.lines().map(|it| it.trim().replace('-', "_"));
        modules.extend(names.filter(|it| drivers.contains(it)));
    }
    modules
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_watchdog_drivers_are_loaded() {
        let etc = tempfile::tempdir().unwrap();
        let index = "kernel/drivers/watchdog/softdog.ko.zst:\n\
                     kernel/drivers/watchdog/hpwdt.ko:\n\
                     kernel/drivers/char/ipmi/ipmi_watchdog.ko.xz: kernel/ipmi_msghandler.ko.xz\n\
                     kernel/drivers/hwmon/fan.ko: kernel/drivers/watchdog/watchdog.ko\n";
        assert!(listed(etc.path(), index).is_empty());
        let dir = etc.path().join("modules-load.d");
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("b.conf"), "# hpwdt\nfan\n softdog\n").unwrap();
        fs::write(dir.join("a.conf"), "ipmi-watchdog").unwrap();
        fs::write(dir.join("c.conf.bak"), "hpwdt").unwrap();
        assert_eq!(listed(etc.path(), index), ["ipmi_watchdog", "softdog"]);
    }
}

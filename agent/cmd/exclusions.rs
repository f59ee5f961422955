//! Installs the files that keep DHCP clients and network managers off Pintle's interfaces, unless a package has.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use pintle_util::atomic::{self, Durability};

/// The path of each file below /usr/lib or /etc, and its contents.
const FILES: [(&str, &str); 4] = [
    (
        "NetworkManager/conf.d/90-pintle.conf",
        include_str!("../packaging/exclusions/NetworkManager/conf.d/90-pintle.conf"),
    ),
    (
        "systemd/network/05-pintle.link",
        include_str!("../packaging/exclusions/systemd/network/05-pintle.link"),
    ),
    (
        "systemd/network/05-pintle.network",
        include_str!("../packaging/exclusions/systemd/network/05-pintle.network"),
    ),
    (
        "udev/rules.d/90-pintle.rules",
        include_str!("../packaging/exclusions/udev/rules.d/90-pintle.rules"),
    ),
];
const DHCPCD: &str = include_str!("../packaging/exclusions/pintle/dhcpcd.sh");

/// A failure is only a warning: most hosts need none of the files, and `pintle status` reports one that does.
pub(crate) fn install() {
    let results = [write_files(Path::new("/")), run(&mut dhcpcd("add"))];
    for error in results.into_iter().filter_map(Result::err) {
        eprintln!(
            "warning: failed to exclude Pintle's interfaces from a network manager: {error:#}"
        );
    }
}

/// A file that the operator has edited or masked stays as it is.
fn write_files(root: &Path) -> Result<()> {
    for (name, text) in FILES {
        let path = root.join("etc").join(name);
        if path.symlink_metadata().is_err() && !root.join("usr/lib").join(name).exists() {
            (path.parent().map_or(Ok(()), fs::create_dir_all))
                .and_then(|()| atomic::write(&path, text.as_bytes(), 0o644, Durability::Full))
                .with_context(|| format!("failed to write {}", path.display()))?;
        }
    }
    Ok(())
}

fn dhcpcd(verb: &str) -> Command {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", DHCPCD, "dhcpcd.sh", verb]);
    command
}

fn run(script: &mut Command) -> Result<()> {
    let status = script.status().context("failed to run /bin/sh")?;
    ensure!(status.success(), "failed to reconfigure dhcpcd: {status}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn packaged_and_edited_files_are_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let path = |top: &str, index: usize| dir.path().join(top).join(FILES[index].0);
        for existing in [path("usr/lib", 0), path("etc", 1)] {
            fs::create_dir_all(existing.parent().unwrap()).unwrap();
            fs::write(existing, "own").unwrap();
        }
        write_files(dir.path()).unwrap();
        let found = [0, 1, 2, 3].map(|it| fs::read_to_string(path("etc", it)).unwrap_or_default());
        assert_eq!(found, ["", "own", FILES[2].1, FILES[3].1]);
    }

    #[test]
    fn dhcpcd_gets_one_global_line_if_its_unit_is_in_use() {
        let original = "denyinterfaces veth*\ninterface eth0\nnoipv6\n";
        for (systemctl, added) in [("/bin/false", 0), ("/bin/true", 2)] {
            let dir = tempfile::tempdir().unwrap();
            symlink(systemctl, dir.path().join("systemctl")).unwrap();
            symlink("/bin/true", dir.path().join("dhcpcd")).unwrap();
            let file = dir.path().join("dhcpcd.conf");
            fs::write(&file, original).unwrap();
            let edit = |verb| {
                let path = format!("{}:/usr/bin:/bin", dir.path().display());
                run(dhcpcd(verb).arg(&file).env("PATH", path)).unwrap();
                fs::read_to_string(&file).unwrap()
            };
            let text = edit("add");
            assert_eq!(text.strip_suffix(original).unwrap().lines().count(), added);
            assert_eq!(edit("add"), text);
            assert_eq!(edit("remove"), original);
        }
    }
}

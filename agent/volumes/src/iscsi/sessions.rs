//! iSCSI sessions and their SCSI devices, as sysfs shows them. Needs no udev.

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::{fs, io};

use pintle_util::sort::Order as _;

use super::lun::Lun;
use crate::bind::{failed, uncertain};
use crate::plugin::{PluginError, blocking};

pub(super) const CLASSES: &str = "/sys/class";

#[derive(Debug)]
pub(super) struct Session {
    pub(super) id: String,
    /// The portal of its login, before any redirect.
    pub(super) portal: Option<SocketAddr>,
    path: PathBuf,
}

fn attribute(path: &Path) -> Option<String> {
    let text = fs::read_to_string(path).ok()?;
    let text = text.strip_suffix('\n').unwrap_or(&text);
    (!matches!(text, "" | "(null)")).then(|| text.to_owned())
}

fn entries(directory: &Path) -> impl Iterator<Item = (String, PathBuf)> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|it| (it.file_name().to_string_lossy().into_owned(), it.path()))
}

/// The sessions with a LUN's target on its interface, at any portal, the oldest first.
pub(super) async fn of(classes: &Path, lun: &Lun) -> Result<Vec<Session>, PluginError> {
    let directory = classes.join("iscsi_session");
    let (iqn, interface) = (lun.iqn.clone(), lun.interface.clone());
    blocking(move || {
        let all: Vec<fs::DirEntry> = match fs::read_dir(directory).and_then(Iterator::collect) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            all => all.map_err(uncertain("list iSCSI sessions"))?,
        };
        let matching = all.iter().map(fs::DirEntry::path).filter(|path| {
            attribute(&path.join("targetname")).is_some_and(|it| it.eq_ignore_ascii_case(&iqn))
                && attribute(&path.join("ifacename")).is_some_and(|it| it == interface)
        });
        let mut sessions: Vec<_> = matching.filter_map(Session::read).collect();
        sessions.order_by_key(|it| it.id.parse::<u32>().ok());
        Ok(sessions)
    })
    .await
}

/// The host's own records and sessions may name a portal by its host name. Blocks.
pub(super) fn resolve(address: &str, port: &str) -> Option<SocketAddr> {
    (address, port.parse::<u16>().ok()?)
        .to_socket_addrs()
        .ok()?
        .next()
}

/// The multipath device of which a disk is a path.
pub(super) fn multipath(disk: &Path) -> Option<PathBuf> {
    let holders = Path::new("/sys/block")
        .join(disk.file_name()?)
        .join("holders");
    let (name, _) = entries(&holders).find(|(_, holder)| {
        attribute(&holder.join("dm/uuid")).is_some_and(|it| it.starts_with("mpath-"))
    })?;
    Some(Path::new("/dev").join(name))
}

impl Session {
    fn read(path: PathBuf) -> Option<Self> {
        let id = path
            .file_name()?
            .to_str()?
            .strip_prefix("session")?
            .to_owned();
        let connection = path
            .ancestors()
            .nth(2)?
            .join(format!("iscsi_connection/connection{id}:0"));
        let address = attribute(&connection.join("persistent_address"));
        let port = attribute(&connection.join("persistent_port"));
        let portal = (address.zip(port)).and_then(|(address, port)| resolve(&address, &port));
        Some(Self { id, portal, path })
    }

    /// One that sysfs shows at `path`.
    #[cfg(test)]
    pub(super) fn fake(portal: SocketAddr, path: PathBuf) -> Self {
        Self {
            id: String::new(),
            portal: Some(portal),
            path,
        }
    }

    /// The CHAP user name and password of its login.
    pub(super) fn credentials(&self) -> Option<[String; 2]> {
        let password = attribute(&self.path.join("password")).unwrap_or_default();
        Some([attribute(&self.path.join("username"))?, password])
    }

    /// Its SCSI devices, which are named `HOST:CHANNEL:TARGET:LUN`, each with its LUN.
    fn devices(&self) -> impl Iterator<Item = (i32, PathBuf)> + use<> {
        let targets =
            entries(&self.path.join("device")).filter(|(name, _)| name.starts_with("target"));
        let devices = targets.flat_map(|(_, target)| entries(&target));
        devices.filter_map(|(name, path)| Some((name.rsplit_once(':')?.1.parse().ok()?, path)))
    }

    pub(super) fn device(&self, lun: i32) -> Option<PathBuf> {
        let mut devices = self.devices();
        devices.find_map(|(number, path)| (number == lun).then_some(path))
    }

    pub(super) fn is_unused(&self) -> bool {
        self.devices().next().is_none()
    }

    /// The device node of a LUN.
    pub(super) fn disk(&self, lun: i32) -> Option<PathBuf> {
        let (name, _) = entries(&self.device(lun)?.join("block")).next()?;
        Some(Path::new("/dev").join(name)).filter(|it| it.exists())
    }

    /// Fails while `iscsid` tries to reconnect it.
    pub(super) fn check_state(&self) -> Result<(), PluginError> {
        let state = attribute(&self.path.join("state")).unwrap_or_default();
        if state != "LOGGED_IN" {
            return Err(PluginError::Failed(format!(
                "the session is in state {state}"
            )));
        }
        Ok(())
    }

    /// Has the kernel find one LUN. Blocks.
    pub(super) fn scan(&self, lun: i32) -> Result<(), PluginError> {
        self.check_state()?;
        let scan = || {
            let session = self.path.join("device").canonicalize()?;
            let host = session
                .parent()
                .and_then(Path::file_name)
                .unwrap_or_default();
            let classes = self.path.ancestors().nth(2).unwrap_or(&self.path);
            let host = classes.join("scsi_host").join(host);
            fs::write(host.join("scan"), format!("- - {lun}"))
        };
        scan().map_err(failed(format!("scan LUN {lun}")))?;
        let missing = || PluginError::Failed(format!("the target has no LUN {lun}"));
        self.device(lun).map(drop).ok_or_else(missing)
    }

    /// Flushes and removes the device of a LUN, whose number the target may give to other data. Blocks.
    pub(super) fn remove(&self, lun: i32) -> Result<(), PluginError> {
        let Some(device) = self.device(lun) else {
            return Ok(());
        };
        fs::write(device.join("delete"), "1").map_err(uncertain(format!("remove LUN {lun}")))
    }
}

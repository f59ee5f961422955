//! SELinux: the labels of a container with `seLinuxOptions`, and of its volumes.

use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{Container, Pod, SELinuxOptions};
use pintle_shim::spec::{Mount, SeLinuxLabels};
use rustix::fs::{CWD, Mode, OFlags, XattrFlags};
use sha2::{Digest, Sha256};

const ATTRIBUTE: &str = "security.selinux";
/// Number of MCS categories.
const CATEGORIES: u16 = 1024;

/// Why a container cannot have its labels.
#[derive(Debug, thiserror::Error)]
pub enum SeLinuxError {
    /// An option would change another part of the label, or a mount option.
    #[error("invalid seLinuxOptions value {0:?}: expected an SELinux user, role, type or level")]
    Invalid(String),
    /// A volume cannot be labelled.
    #[error("failed to label {path} as {label}")]
    Relabel {
        /// The volume.
        path: PathBuf,
        /// Its label.
        label: String,
        /// The kernel's error.
        source: io::Error,
    },
}

/// The policy's default labels for containers, on a host with SELinux enabled.
#[derive(Debug)]
pub(super) struct SeLinux {
    process: String,
    files: String,
}

pub(super) fn is_set(options: &SELinuxOptions) -> bool {
    [&options.user, &options.role, &options.type_, &options.level]
        .into_iter()
        .flatten()
        .any(|part| !part.is_empty())
}

/// The value of `key = "value"` in a configuration file.
fn value<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    let mut pairs = text.lines().filter_map(|line| line.split_once('='));
    let (_, value) = pairs.find(|(name, _)| name.trim() == key)?;
    Some(value.trim().trim_matches('"'))
}

impl SeLinux {
    pub(super) fn detect() -> Option<Self> {
        Path::new("/sys/fs/selinux/enforce").exists().then(|| {
            let config = fs::read_to_string("/etc/selinux/config").unwrap_or_default();
            let policy = value(&config, "SELINUXTYPE").unwrap_or("targeted");
            let contexts =
                fs::read_to_string(format!("/etc/selinux/{policy}/contexts/lxc_contexts"));
            Self::from_contexts(&contexts.unwrap_or_default())
        })
    }

    fn from_contexts(text: &str) -> Self {
        let label = |key, default| value(text, key).unwrap_or(default).to_owned();
        Self {
            process: label("process", "system_u:system_r:container_t:s0"),
            files: label("file", "system_u:object_r:container_file_t:s0"),
        }
    }

    /// The defaults with the options. Files take the user and the level only, as in containerd.
    /// Without a level the pod gets two categories that follow from its UID.
    pub(super) fn labels(
        &self,
        pod_uid: &str,
        options: &SELinuxOptions,
    ) -> Result<SeLinuxLabels, SeLinuxError> {
        let user = checked(options.user.as_deref(), "")?;
        let role = checked(options.role.as_deref(), "")?;
        let kind = checked(options.type_.as_deref(), "")?;
        let own_level = categories(pod_uid);
        let level = checked(options.level.as_deref(), ":,")?.unwrap_or(&own_level);
        let label = |default: &str, given: [Option<&str>; 3]| {
            let parts = default.split(':').zip(given);
            let parts: Vec<&str> = parts.map(|(old, new)| new.unwrap_or(old)).collect();
            format!("{}:{level}", parts.join(":"))
        };
        Ok(SeLinuxLabels {
            process: label(&self.process, [user, role, kind]),
            files: label(&self.files, [user, None, None]),
        })
    }
}

fn checked<'a>(part: Option<&'a str>, separators: &str) -> Result<Option<&'a str>, SeLinuxError> {
    let is_valid =
        |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c) || separators.contains(c);
    match part.filter(|part| !part.is_empty()) {
        Some(part) if !part.chars().all(is_valid) => Err(SeLinuxError::Invalid(part.to_owned())),
        part => Ok(part),
    }
}

fn categories(pod_uid: &str) -> String {
    let hash = Sha256::digest(pod_uid);
    let first = u16::from_le_bytes([hash[0], hash[1]]) % CATEGORIES;
    let distance = 1 + u16::from_le_bytes([hash[2], hash[3]]) % (CATEGORIES - 1);
    let second = (first + distance) % CATEGORIES;
    format!("s0:c{},c{}", first.min(second), first.max(second))
}

/// Labels the sources of a container's mounts, except for `hostPath`, `image` and persistent volumes.
pub(super) async fn relabel_volumes(
    pod: &Pod,
    container: &Container,
    mounts: &[Mount],
    label: &str,
) -> Result<(), SeLinuxError> {
    let keeps_labels = |name: &str| {
        let mut volumes = pod.spec.iter().flat_map(|spec| &spec.volumes).flatten();
        volumes.any(|volume| {
            volume.name == name
                && (volume.host_path.is_some()
                    || volume.image.is_some()
                    || crate::volume::manager::is_managed(volume))
        })
    };
    let kept: Vec<PathBuf> = (container.volume_mounts.iter().flatten())
        .filter(|mount| keeps_labels(&mount.name))
        .map(|mount| Path::new("/").join(&mount.mount_path))
        .collect();
    for mount in mounts {
        if kept.contains(&Path::new("/").join(&mount.target)) {
            continue;
        }
        relabel_tree(&mount.source, label).await?;
    }
    Ok(())
}

pub(super) async fn relabel_tree(root: &Path, label: &str) -> Result<(), SeLinuxError> {
    let (path, own_label) = (root.to_owned(), label.to_owned());
    let done = tokio::task::spawn_blocking(move || relabel(&path, &own_label)).await;
    let done = done.unwrap_or_else(|error| Err(io::Error::other(error)));
    done.map_err(|source| SeLinuxError::Relabel {
        path: root.to_owned(),
        label: label.to_owned(),
        source,
    })
}

/// Labels a tree, its root last: a root that has the label marks a finished tree. Every step goes
/// through a descriptor, so a running container cannot redirect it with a symbolic link.
fn relabel(root: &Path, label: &str) -> io::Result<()> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let path = |fd: &OwnedFd| format!("/proc/self/fd/{}", fd.as_raw_fd());
    let set = |fd: &OwnedFd| {
        rustix::fs::setxattr(path(fd), ATTRIBUTE, label.as_bytes(), XattrFlags::empty())
    };
    let list = |fd: OwnedFd| -> io::Result<Option<(fs::ReadDir, OwnedFd)>> {
        let kind = rustix::fs::FileType::from_raw_mode(rustix::fs::fstat(&fd)?.st_mode);
        if kind.is_dir() {
            return Ok(Some((fs::read_dir(path(&fd))?, fd)));
        }
        set(&fd)?;
        Ok(None)
    };
    let root = rustix::fs::openat(CWD, root, flags, Mode::empty())?;
    let mut current = [0_u8; 256];
    let length = rustix::fs::getxattr(path(&root), ATTRIBUTE, &mut current[..]).unwrap_or(0);
    if current[..length].split(|byte| *byte == 0).next() == Some(label.as_bytes()) {
        return Ok(());
    }
    let mut open: Vec<_> = list(root)?.into_iter().collect();
    while let Some((entries, directory)) = open.last_mut() {
        let Some(entry) = entries.next() else {
            set(directory)?;
            open.pop();
            continue;
        };
        match rustix::fs::openat(&*directory, entry?.file_name(), flags, Mode::empty()) {
            Err(rustix::io::Errno::NOENT) => {}
            child => open.extend(list(child?)?),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_replace_parts_of_the_policy_defaults() {
        let host =
            SeLinux::from_contexts("process = \"u:r:box_t:s0\"\nfile = \"u:o:box_file_t:s0\"");
        let labels = |kind: &str, level: &str| {
            let options = SELinuxOptions {
                type_: Some(kind.to_owned()),
                level: Some(level.to_owned()),
                ..SELinuxOptions::default()
            };
            host.labels("uid", &options)
                .map(|it| [it.process, it.files])
        };
        assert_eq!(
            labels("", "s0:c1,c2").unwrap(),
            ["u:r:box_t:s0:c1,c2", "u:o:box_file_t:s0:c1,c2"]
        );
        let [process, files] = labels("spc_t", "").unwrap();
        assert!(process.starts_with("u:r:spc_t:s0:c"), "{process}");
        assert_eq!(files, format!("u:o:box_file_t:{}", categories("uid")));
        assert!(labels("a:b", "").is_err());
        assert!(labels("", "s0\",upperdir=/").is_err());
    }
}

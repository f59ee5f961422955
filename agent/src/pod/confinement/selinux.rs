//! SELinux: the labels of a container with `seLinuxOptions`, and of its volumes.

use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::{fs, io};

use k8s_openapi::api::core::v1::{Container, Pod, SELinuxOptions};
use pintle_shim::spec::{Mount, SeLinuxLabels};
use pintle_volumes::labelling::Labelling;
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
    /// The loaded policy does not define a part of the label, or does not allow the combination.
    #[error(
        "invalid SELinux label {0}: the host's policy does not define it; hint: check seLinuxOptions, and install container-selinux"
    )]
    Undefined(String),
    /// The kubelet would pass the option to the volume's CSI driver.
    #[error(
        "volume {0:?} needs the SELinux context mount option (seLinuxMount), which is not supported; hint: set seLinuxChangePolicy to Recursive"
    )]
    MountOption(String),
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
    is_defined: fn(&str) -> bool,
}

/// Asks the kernel. If the policy forbids the query, the kernel still checks the label when it is set.
fn is_defined(label: &str) -> bool {
    let checked = fs::write("/sys/fs/selinux/context", label);
    !checked.is_err_and(|error| error.raw_os_error() == Some(libc::EINVAL))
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
            is_defined,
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
            let label = format!("{}:{level}", parts.join(":"));
            if (self.is_defined)(&label) {
                Ok(label)
            } else {
                Err(SeLinuxError::Undefined(label))
            }
        };
        Ok(SeLinuxLabels {
            process: label(&self.process, [user, role, kind])?,
            files: label(&self.files, [user, None, None])?,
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

/// Labels the sources of a container's mounts. `labelling` takes the name of a volume.
pub(super) async fn relabel_volumes(
    pod: &Pod,
    container: &Container,
    mounts: &[Mount],
    label: &str,
    labelling: impl Fn(&str) -> Labelling,
) -> Result<(), SeLinuxError> {
    let context = pod
        .spec
        .as_ref()
        .and_then(|it| it.security_context.as_ref());
    let policy = context.and_then(|it| it.se_linux_change_policy.as_deref());
    let root = Path::new("/");
    for mount in mounts {
        // Paths such as `/v` and `/v/` are one target, and the mount may be of either volume.
        let declared = (container.volume_mounts.iter().flatten())
            .filter(|it| root.join(&it.mount_path) == root.join(&mount.target))
            .map(|it| (it.name.as_str(), labelling(&it.name)))
            .min_by_key(|(_, labelling)| *labelling != Labelling::Never);
        // The others are the node's own files, such as /etc/hosts.
        let (name, labelling) = declared.unwrap_or(("", Labelling::Always));
        match labelling {
            Labelling::Never => continue,
            Labelling::MountOption { .. } if policy == Some("MountOption") => {
                return Err(SeLinuxError::MountOption(name.to_owned()));
            }
            _ => {}
        }
        let (path, own_label) = (mount.source.clone(), label.to_owned());
        let done = tokio::task::spawn_blocking(move || relabel(&path, &own_label)).await;
        let Err(source) = done.unwrap_or_else(|error| Err(io::Error::other(error))) else {
            continue;
        };
        let has_no_labels = matches!(source.raw_os_error(), Some(libc::EOPNOTSUPP | libc::EROFS));
        if labelling == Labelling::Always || !has_no_labels {
            return Err(SeLinuxError::Relabel {
                path: mount.source.clone(),
                label: label.to_owned(),
                source,
            });
        }
        if policy.is_none() && labelling == (Labelling::MountOption { is_default: true }) {
            return Err(SeLinuxError::MountOption(name.to_owned()));
        }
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
    let path = |fd: &fs::File| format!("/proc/self/fd/{}", fd.as_raw_fd());
    let set = |fd: &fs::File| {
        rustix::fs::setxattr(path(fd), ATTRIBUTE, label.as_bytes(), XattrFlags::empty())
    };
    let root = fs::File::from(rustix::fs::openat(CWD, root, flags, Mode::empty())?);
    let mut current = [0_u8; 256];
    let length = rustix::fs::getxattr(path(&root), ATTRIBUTE, &mut current[..]).unwrap_or(0);
    if current[..length].split(|byte| *byte == 0).next() == Some(label.as_bytes()) {
        return Ok(());
    }
    if !root.metadata()?.is_dir() {
        return Ok(set(&root)?);
    }
    let mut result = Ok(());
    let errors = pintle_host::walk::tree(fs::File::open(path(&root))?.into(), |file| {
        result = result.and_then(|()| set(file));
        Ok(())
    });
    Ok(result.and(errors.first().copied().map_or(Ok(()), Err))?)
}

#[cfg(test)]
mod tests {
    use pintle_kube_codec::Codec;
    use rustix::mount::MountPropagationFlags;
    use serde_json::json;

    use super::*;

    #[test]
    fn volumes_are_relabelled_or_refused_by_kind_and_policy() {
        const LABEL: &str = "system_u:object_r:container_file_t:s0:c1,c2";
        if !pintle_needs::root() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().to_owned();
        let in_mount_namespace = std::thread::spawn(move || {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
            let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
            rustix::mount::mount_change("/", private).unwrap();
            pintle_volumes::mounted::ensure_tmpfs(&root, None, None).unwrap();
            let runtime = tokio::runtime::Builder::new_current_thread()
                .build()
                .unwrap();
            let [single, shared] =
                [true, false].map(|is_default| Labelling::MountOption { is_default });
            let cases = [
                (Labelling::Never, None, true, "kept"),
                (
                    Labelling::IfSupported,
                    Some("MountOption"),
                    true,
                    "labelled",
                ),
                (Labelling::IfSupported, None, false, "kept"),
                (Labelling::Always, None, false, "failed"),
                (single, None, true, "labelled"),
                (single, None, false, "refused"),
                (single, Some("Recursive"), false, "kept"),
                (shared, None, false, "kept"),
                (shared, Some("MountOption"), true, "refused"),
            ];
            for (index, (labelling, policy, has_labels, expected)) in cases.into_iter().enumerate()
            {
                let source = root.join(index.to_string());
                fs::create_dir_all(source.join("inner")).unwrap();
                if !has_labels {
                    rustix::mount::mount_bind(&source, &source).unwrap();
                    let flags = rustix::mount::MountFlags::BIND | rustix::mount::MountFlags::RDONLY;
                    rustix::mount::mount_remount(&source, flags, "").unwrap();
                }
                let container =
                    json!({"name": "c", "volumeMounts": [{"name": "v", "mountPath": "/v"}]});
                let spec = json!({"securityContext": {"seLinuxChangePolicy": policy}, "containers": [container]});
                let pod = Pod::from_json_value(&json!({"metadata": {}, "spec": spec})).unwrap();
                let container = &pod.spec.as_ref().unwrap().containers[0];
                let mounts = [Mount {
                    source: source.clone(),
                    target: "/v".into(),
                    ..Mount::default()
                }];
                let result =
                    runtime.block_on(relabel_volumes(&pod, container, &mounts, LABEL, |_| {
                        labelling
                    }));
                let mut label = [0; 64];
                let _absent = rustix::fs::getxattr(source.join("inner"), ATTRIBUTE, &mut label[..]);
                let outcome = match result {
                    Ok(()) if label.starts_with(LABEL.as_bytes()) => "labelled",
                    Ok(()) => "kept",
                    Err(SeLinuxError::MountOption(_)) => "refused",
                    Err(_) => "failed",
                };
                assert_eq!(outcome, expected, "case {index}");
            }
        });
        in_mount_namespace.join().unwrap();
    }

    #[test]
    fn options_replace_parts_of_the_policy_defaults() {
        let mut host =
            SeLinux::from_contexts("process = \"u:r:box_t:s0\"\nfile = \"u:o:box_file_t:s0\"");
        host.is_defined = |label| !label.contains("absent_t");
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
        assert!(matches!(
            labels("absent_t", ""),
            Err(SeLinuxError::Undefined(_))
        ));
        assert!(labels("a:b", "").is_err());
        assert!(labels("", "s0\",upperdir=/").is_err());
    }

    #[tokio::test]
    async fn a_host_path_is_never_relabelled() {
        const LABEL: &str = "system_u:object_r:container_file_t:s0:c1,c2";
        let marker = tempfile::NamedTempFile::new().unwrap();
        for target in ["/etc/hosts", "/v/", "/v/.", "v"] {
            let declared =
                json!([{"name": "own", "mountPath": "/v"}, {"name": "host", "mountPath": target}]);
            let container = serde_json::from_value(json!({"name": "c", "volumeMounts": declared}));
            let mounts = [Mount {
                source: marker.path().into(),
                target: target.into(),
                ..Mount::default()
            }];
            let labelling = |name: &str| match name {
                "host" => Labelling::Never,
                _ => Labelling::Always,
            };
            let (pod, container) = (Pod::default(), container.unwrap());
            relabel_volumes(&pod, &container, &mounts, LABEL, labelling)
                .await
                .unwrap();
            let mut label = [0; 64];
            let _absent = rustix::fs::getxattr(marker.path(), ATTRIBUTE, &mut label[..]);
            assert!(!label.starts_with(LABEL.as_bytes()), "{target}");
        }
    }
}

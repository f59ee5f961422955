//! The instance's cgroup v2 tree: limits, statistics, killing, removal.
//!
//! `<v2 mount>/pintle-<instance>-kubepods/[burstable|besteffort]/pod<uid>/<container>`,
//! with guaranteed pods directly under the root. Shims run in `pintle-<instance>-shims/<uid>`.
//! Changes cgroup files only; the runtime decides what goes where.

mod files;
mod hugetlb;
mod limits;
pub(crate) mod processes;
mod qos;
mod shims;
pub(crate) mod stats;
mod userspace;

use std::collections::BTreeSet;
use std::io;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use pintle_metrics::node::CGROUP_OPERATIONS;
use pintle_shim::spec::{CgroupSpec, QosClass, Resources};
use pintle_util::sort::CollectTree as _;

pub use hugetlb::{HugePages, pools};
pub(crate) use limits::validate;
pub use limits::{Level, Limits, Setting, settings};
pub use userspace::RecordedLimit;

/// Why a cgroup operation failed.
#[derive(Debug, thiserror::Error)]
pub enum CgroupError {
    /// No cgroup2 file system is mounted.
    #[error("no cgroup v2 hierarchy is mounted (looked in /proc/self/mountinfo)")]
    NoHierarchy,
    /// A setting cannot be applied on this host, or is malformed.
    #[error("{message}")]
    Invalid {
        /// What is wrong.
        message: String,
    },
    /// A file or directory of the hierarchy refused.
    #[error("failed to {operation} {path}")]
    Io {
        /// `create`, `write "100" to`, ….
        operation: String,
        /// Which.
        path: PathBuf,
        /// The system's answer.
        source: io::Error,
    },
    /// Processes survived SIGKILL for longer than one may wait.
    #[error("processes in {path} did not exit within {waited:?}")]
    Busy {
        /// Which cgroup.
        path: PathBuf,
        /// How long was waited.
        waited: Duration,
    },
}

/// Controllers that limits need, in the order they are named to people.
pub const WANTED_CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];

/// Ends the name of the pods' root. Node agents recognise a pod's process by `kubepods` in its cgroup.
pub const PODS_SUFFIX: &str = "-kubepods";

/// One instance's cgroups; cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CgroupTree {
    root: PathBuf,
    available: Vec<String>,
}

/// Where the cgroup v2 hierarchy is mounted.
pub fn find_hierarchy() -> Result<PathBuf, CgroupError> {
    files::find_hierarchy()
}

/// The root that an instance uses: `<v2 mount>/pintle-<instance>`.
pub fn instance_root(instance_id: &str) -> Result<PathBuf, CgroupError> {
    Ok(find_hierarchy()?.join(format!("pintle-{instance_id}")))
}

impl CgroupTree {
    /// Creates the instance's root and its QoS children and enables what
    /// controllers the hierarchy has.
    pub fn build(root: &Path) -> Result<Self, CgroupError> {
        let parent = root.parent().unwrap_or(Path::new("/"));
        // A nested `cgroupParent` has only the controllers that all of its ancestors enable.
        for ancestor in files::lineage(parent) {
            let all = files::controllers(ancestor)?;
            // With `memory` in the same write, a cgroup that has processes refuses instead of becoming threaded.
            if all.iter().any(|it| it == "memory")
                && let Err(error) = files::enable(ancestor, all.iter().map(String::as_str))
            {
                let error = pintle_util::error::chain(&error);
                tracing::warn!(error, "failed to enable controllers above cgroupParent");
            }
        }
        let mut tree = Self {
            root: root.to_owned(),
            available: files::controllers(parent)?,
        };
        // A controller that cannot be handed down is as good as missing: in a
        // cgroup that holds processes, or one delegated without it.
        tree.available.retain(|controller| {
            let handed_down = files::enable(parent, [controller.as_str()]);
            if let Err(error) = &handed_down {
                tracing::debug!(controller, %error, "failed to enable a cgroup controller");
            }
            handed_down.is_ok()
        });
        tree.create_shims_root()?;
        for path in [root, &root.join("burstable"), &root.join("besteffort")] {
            files::create(path)?;
            tree.enable_missing(path)?;
        }
        for pod in tree.pods().iter().filter_map(|uid| tree.find_pod(uid)) {
            if let Err(error) = tree.enable_missing(&pod) {
                tracing::warn!(%error, "failed to enable all controllers for a running pod");
            }
        }
        Ok(tree)
    }

    /// Enables the controllers that a cgroup lacks, such as those delegated since the last start. Processes may run below it.
    fn enable_missing(&self, path: &Path) -> Result<(), CgroupError> {
        let enabled = files::read(path, "cgroup.subtree_control")?.unwrap_or_default();
        if enabled.split_whitespace().count() < self.available.len() {
            let affinities = processes::Affinities::save(path);
            self.enable(path)?;
            affinities.restore();
        }
        Ok(())
    }

    /// The instance's root.
    pub fn root(&self) -> &Path {
        &self.root
    }
    /// Which of the wanted controllers are missing (bound to cgroup v1 or
    /// disabled); the kernel enforces no limits of these.
    pub fn missing_controllers(&self) -> Vec<&'static str> {
        WANTED_CONTROLLERS
            .into_iter()
            .filter(|c| !self.has(c))
            .collect()
    }

    /// A pod's cgroup.
    pub fn pod_path(&self, qos: QosClass, pod_uid: &str) -> PathBuf {
        let parent = match qos {
            QosClass::Guaranteed => self.root.clone(),
            QosClass::Burstable => self.root.join("burstable"),
            QosClass::BestEffort => self.root.join("besteffort"),
        };
        parent.join(format!("pod{pod_uid}"))
    }

    /// A pod's cgroup wherever it is, when its class is not known any more.
    pub fn find_pod(&self, pod_uid: &str) -> Option<PathBuf> {
        [
            QosClass::Guaranteed,
            QosClass::Burstable,
            QosClass::BestEffort,
        ]
        .into_iter()
        .map(|qos| self.pod_path(qos, pod_uid))
        .find(|path| path.exists())
    }

    /// UIDs of every pod that has a cgroup, or whose shim has one.
    pub fn pods(&self) -> BTreeSet<String> {
        let shims = files::children(&self.shims_root()).into_iter();
        [
            self.root.clone(),
            self.root.join("burstable"),
            self.root.join("besteffort"),
        ]
        .iter()
        .flat_map(|dir| files::children(dir))
        .filter_map(|path| {
            path.file_name()?
                .to_str()?
                .strip_prefix("pod")
                .map(str::to_owned)
        })
        .chain(shims.filter_map(|path| path.file_name()?.to_str().map(str::to_owned)))
        .collect_tree()
    }

    /// Where a new pod's cgroup goes: below its class, or below the parent that it names.
    pub(crate) fn place_pod(&self, id: &str, spec: &CgroupSpec) -> Result<PathBuf, CgroupError> {
        let Some(parent) = &spec.parent else {
            return Ok(self.pod_path(spec.qos, id));
        };
        let invalid = |expected: &str| CgroupError::Invalid {
            message: format!(
                "invalid cgroup parent \"{}\": expected {expected}",
                parent.display()
            ),
        };
        let relative = parent.strip_prefix("/").ok();
        let relative = relative
            .filter(|path| {
                path.components()
                    .all(|it| matches!(it, Component::Normal(_)))
            })
            .ok_or_else(|| invalid("an absolute cgroupfs path"))?;
        let path = find_hierarchy()?.join(relative).join(format!("pod{id}"));
        if path.starts_with(&self.root) || path.starts_with(self.shims_root()) {
            return Err(invalid("a path outside Pintle's own cgroups"));
        }
        Ok(path)
    }

    /// Creates a pod's cgroup with its limits.
    pub(crate) fn create_pod(&self, path: &Path, spec: &CgroupSpec) -> Result<(), CgroupError> {
        let _timer = CGROUP_OPERATIONS.time(["create"]);
        if spec.parent.is_some() {
            for parent in files::lineage(path) {
                files::create(parent)?;
                self.enable(parent)?;
            }
        }
        files::create(path)?;
        self.begin_recording(path)?;
        self.apply(path, &spec.resources, Level::Group)?;
        self.enable(path)
    }

    /// Creates a container's cgroup with its limits.
    pub(crate) fn create_container(
        &self,
        path: &Path,
        resources: &Resources,
    ) -> Result<(), CgroupError> {
        let _timer = CGROUP_OPERATIONS.time(["create"]);
        files::create(path)?;
        if self.has("memory") {
            // As the kubelet does on cgroup v2: a container dies as a whole.
            files::write(path, "memory.oom.group", "1")?;
        }
        self.begin_recording(path)?;
        self.apply(path, resources, Level::Container)
    }

    /// Brings limits of an existing cgroup up to date.
    pub fn apply(
        &self,
        path: &Path,
        resources: &Resources,
        level: Level,
    ) -> Result<(), CgroupError> {
        validate(resources)?;
        self.record_limit(path, resources.memory_max)?;
        settings(resources, level)
            .into_iter()
            .filter(|setting| self.has(setting.controller))
            .try_for_each(
                |setting| match files::write(path, setting.file, &setting.value) {
                    Err(CgroupError::Io { source, .. })
                        if setting.optional && source.kind() == io::ErrorKind::NotFound =>
                    {
                        Ok(())
                    }
                    other => other,
                },
            )?;
        limits::explicit(resources).try_for_each(|(file, value)| self.set(path, file, value))
    }

    /// Writes a controller's file, and enables that controller at its first use.
    fn set(&self, path: &Path, file: &str, value: &str) -> Result<(), CgroupError> {
        let controller = file.split('.').next().unwrap_or(file);
        if !self.has(controller) {
            let message =
                format!("failed to set {file}: the {controller} controller is not on cgroup v2");
            return Err(CgroupError::Invalid { message });
        }
        if !path.join(file).exists() {
            for parent in files::lineage(path) {
                files::enable(parent, [controller])?;
            }
        }
        // Files such as io.max take one line per write.
        value
            .split('\n')
            .filter(|line| !line.is_empty() || value.is_empty())
            .try_for_each(|line| files::write(path, file, &format!("{line}\n")))
    }

    /// Ids of a pod's containers that have processes.
    pub fn populated_containers(&self, pod: &Path) -> Vec<String> {
        let cgroups = files::populated_children(pod).into_iter();
        let names = cgroups.filter_map(|path| path.file_name()?.to_str().map(str::to_owned));
        names.collect()
    }

    /// Kills everything in a cgroup and below.
    pub fn kill(&self, path: &Path) -> Result<(), CgroupError> {
        files::kill(path)
    }

    /// Kills, waits until the last process is gone, and removes the tree.
    /// A tree that does not exist is removed already.
    pub async fn remove(&self, path: &Path) -> Result<(), CgroupError> {
        let _timer = CGROUP_OPERATIONS.time(["destroy"]);
        files::remove_tree(path, Duration::from_secs(10)).await
    }

    /// Removes the whole instance's tree.
    pub async fn teardown(&self) -> Result<(), CgroupError> {
        self.remove(&self.shims_root()).await?;
        self.remove(&self.root).await
    }

    /// The memory that a cgroup uses; all `None` without the controller.
    pub fn memory(&self, path: &Path) -> crate::usage::Memory {
        stats::memory(path)
    }

    /// How often an allocation has found a cgroup, or one below it, at its memory limit with nothing to reclaim.
    pub(crate) fn oom_count(path: &Path) -> u64 {
        let events = files::read(path, "memory.events").ok().flatten();
        events
            .and_then(|text| stats::keyed(&text, "oom"))
            .unwrap_or_default()
    }

    fn has(&self, controller: &str) -> bool {
        self.available.iter().any(|c| c == controller)
    }

    /// Delegates every controller, as runc's `CreateCgroupPath` does: a container may manage cgroups itself.
    fn enable(&self, path: &Path) -> Result<(), CgroupError> {
        files::enable(path, self.available.iter().map(String::as_str))
    }
}

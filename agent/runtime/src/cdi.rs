//! The Container Device Interface: applies the edits that vendors' spec files give for a device.
//!
//! The files are read at every start of a container that names a device, so there is no cache to go
//! stale. `spec` is their format, and `edits` turns their edits into parts of a [`ContainerSpec`].

mod edits;
mod nvidia;
mod spec;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use pintle_reason as reason;
use pintle_shim::spec::ContainerSpec;

use edits::Edits;
use spec::Spec;

/// Where vendors put static and generated specs.
pub const DEFAULT_SPEC_DIRS: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];
const ANNOTATION_PREFIX: &str = "cdi.k8s.io/";

/// Why a container cannot have its CDI devices. The text is the whole message.
#[derive(Debug, thiserror::Error)]
pub enum CdiError {
    /// It is not of the form `vendor/class=name`.
    #[error("invalid CDI device name {0:?}: expected vendor/class=name")]
    Name(String),
    /// No valid spec has these devices.
    #[error("{}{}", reason::NO_CDI_DEVICES.with([&names.join(", ")]), .skipped.concat())]
    Unresolvable {
        /// The devices.
        names: Vec<String>,
        /// A clause for each file or directory that could not be used.
        skipped: Vec<String>,
    },
    /// Two specs in one directory have the device.
    #[error("conflicting CDI device {name} (specs {}, {})", .paths[0].display(), .paths[1].display())]
    Conflict {
        /// The device.
        name: String,
        /// The specs.
        paths: [PathBuf; 2],
    },
    /// `NVIDIA_VISIBLE_DEVICES` has an item that is no device of NVIDIA's.
    #[error(
        "invalid device {0:?} in NVIDIA_VISIBLE_DEVICES: expected all, none, void, an index, a UUID or a CDI name of nvidia.com"
    )]
    Gpu(String),
    /// An edit is invalid, or not supported.
    #[error("failed to apply CDI device {name} of {path}: {reason}")]
    Edit {
        /// The device.
        name: String,
        /// Its spec.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
    /// The thread that read the specs ended early.
    #[error("failed to read CDI specs: {0}")]
    Interrupted(tokio::task::JoinError),
}

/// The spec directories of a node.
#[derive(Clone, Debug)]
pub struct Cdi {
    spec_dirs: Vec<PathBuf>,
}

impl Default for Cdi {
    fn default() -> Self {
        Self::new(DEFAULT_SPEC_DIRS.map(PathBuf::from).to_vec())
    }
}

impl Cdi {
    /// A device in a later directory replaces one of the same name in an earlier one.
    pub fn new(spec_dirs: Vec<PathBuf>) -> Self {
        Self { spec_dirs }
    }

    /// Applies the devices in `names` and in `cdi.k8s.io/` annotations to a finished spec, which an
    /// error leaves unchanged. Reads nothing if there are no devices.
    pub async fn inject(
        &self,
        names: &[String],
        annotations: &BTreeMap<String, String>,
        spec: &mut ContainerSpec,
    ) -> Result<(), CdiError> {
        let annotated = annotations
            .iter()
            .filter(|(key, _)| key.starts_with(ANNOTATION_PREFIX));
        let annotated = annotated.flat_map(|(_, value)| value.split(','));
        let mut seen = BTreeSet::new();
        let all = names.iter().map(String::as_str).chain(annotated);
        let names: Vec<String> = all
            .filter(|it| seen.insert(*it))
            .map(str::to_owned)
            .collect();
        if names.is_empty() {
            return Ok(());
        }
        let cdi = self.clone();
        let edits = tokio::task::spawn_blocking(move || cdi.resolve(names)).await;
        edits.map_err(CdiError::Interrupted)??.apply(spec);
        Ok(())
    }

    /// Applies the devices that a finished spec names in `NVIDIA_VISIBLE_DEVICES`. Call it after [`Self::inject`]:
    /// NVIDIA's specs set the variable to `void`, so that an allocated GPU does not bring an image's `all` into force.
    pub async fn inject_visible_gpus(&self, spec: &mut ContainerSpec) -> Result<(), CdiError> {
        // A replaced byte matches no device, so the container is refused.
        let variables = spec.env.iter().map(|it| it.to_string_lossy().into_owned());
        let names = nvidia::visible_devices(&variables.collect::<Vec<_>>())?;
        self.inject(&names, &BTreeMap::new(), spec).await
    }

    fn resolve(&self, names: Vec<String>) -> Result<Edits, CdiError> {
        let mut skipped = Vec::new();
        let by_precedence = self.spec_dirs.iter().rev();
        let directories: Vec<_> = by_precedence
            .map(|it| read_specs(it, &mut skipped))
            .collect();
        let (mut edits, mut applied, mut missing) = (Edits::default(), BTreeSet::new(), Vec::new());
        let no_edits = spec::ContainerEdits::default();
        for name in names {
            let Some((kind, device)) = spec::split_name(&name) else {
                return Err(CdiError::Name(name));
            };
            let found = directories.iter().find_map(|specs| {
                let of_kind = specs.iter().filter(|(_, spec)| spec.kind == kind);
                let mut found =
                    of_kind.filter_map(|(path, spec)| Some((path, spec, spec.device(device)?)));
                Some((found.next()?, found.next()))
            });
            let (path, spec, own) = match found {
                Some((only, None)) => only,
                Some((first, Some(second))) => {
                    let paths = [first.0.clone(), second.0.clone()];
                    return Err(CdiError::Conflict { name, paths });
                }
                None => {
                    let mut specs = directories.iter().flatten();
                    let common = specs.find(|(_, spec)| name == nvidia::NONE && spec.kind == kind);
                    let Some((path, spec)) = common else {
                        missing.push(name);
                        continue;
                    };
                    (path, spec, &no_edits)
                }
            };
            // A spec's common edits precede those of its first device.
            let common = applied.insert(path).then_some(&spec.container_edits);
            if let Err(reason) = common
                .into_iter()
                .chain([own])
                .try_for_each(|it| edits.add(it))
            {
                let path = path.clone();
                return Err(CdiError::Edit { name, path, reason });
            }
        }
        if !missing.is_empty() {
            return Err(CdiError::Unresolvable {
                names: missing,
                skipped,
            });
        }
        Ok(edits)
    }
}

/// The valid specs of a directory. One vendor's broken file does not affect another's devices.
fn read_specs(directory: &Path, skipped: &mut Vec<String>) -> BTreeMap<PathBuf, Spec> {
    let mut skip = |path: &Path, reason: String| {
        tracing::warn!(?path, reason, "failed to load CDI specs");
        skipped.push(format!("; failed to load {}: {reason}", path.display()));
    };
    let mut specs = BTreeMap::new();
    let entries = match std::fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) => {
            if error.kind() != io::ErrorKind::NotFound {
                skip(directory, error.to_string());
            }
            return specs;
        }
    };
    for path in entries.flatten().map(|entry| entry.path()) {
        if path
            .extension()
            .is_some_and(|it| it == "json" || it == "yaml")
            && path.is_file()
        {
            let text = pintle_util::text::read(&path).map_err(|error| error.to_string());
            match text.and_then(|text| Spec::parse(&text)) {
                Ok(spec) => drop(specs.insert(path, spec)),
                Err(reason) => skip(&path, reason),
            }
        }
    }
    specs
}

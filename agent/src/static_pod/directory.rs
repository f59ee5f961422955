//! The manifest directory: which pods its files declare, and a wait for the next change.
//!
//! A file that cannot be used keeps the pod that it last declared, also across a restart of the agent.

use std::collections::{BTreeMap, HashMap};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use pintle_inotify::DirectoryWatch;
use pintle_kube_types::access::prelude::*;
use pintle_util::sort::{CollectTree as _, Order as _};
use pintle_view::static_pod::{FILE, is_static};
use tokio::time::timeout;

use super::manifest::{self, ManifestError};
use crate::pod::record;

/// The API's limit for a request, which the mirror pod must fit in.
const MAX_BYTES: u64 = 3 << 20;
/// Files are read once nothing has changed for this long, so that one that is being saved is read whole.
const QUIET: Duration = Duration::from_millis(200);
/// Or after this long, if the changes do not stop.
const LONGEST_WAIT: Duration = Duration::from_secs(3);
/// What editors and package managers leave beside a file.
const BACKUPS: [&str; 10] = [
    "~",
    "#",
    ".bak",
    ".orig",
    ".swp",
    ".dpkg-old",
    ".dpkg-new",
    ".dpkg-dist",
    ".rpmsave",
    ".rpmnew",
];

#[derive(Debug, thiserror::Error)]
enum FileError {
    #[error("failed to read: {0}")]
    Read(#[from] io::Error),
    #[error("invalid manifest: expected a regular file; subdirectories are not read")]
    NotRegular,
    #[error("invalid manifest: expected at most {MAX_BYTES} bytes")]
    TooLarge,
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    #[error("pod {key} is already declared by {}", by.display())]
    Duplicate { key: String, by: PathBuf },
}

#[derive(Debug)]
pub(crate) struct Directory {
    path: PathBuf,
    node: String,
    watch: DirectoryWatch,
    /// The pod of each file.
    pods: BTreeMap<PathBuf, Arc<Pod>>,
}

/// The result of reading the directory.
#[derive(Debug, Default)]
pub(crate) struct Scan {
    /// By `namespace/name`.
    pub(crate) pods: BTreeMap<String, Arc<Pod>>,
    /// One line for each file that cannot be used.
    pub(crate) problems: Vec<String>,
}

impl Directory {
    /// Begins with the static pods that an earlier agent has recorded in `pods_dir`. Blocks.
    pub(crate) fn open(path: PathBuf, node: String, pods_dir: &Path) -> Self {
        let uids = record::list(pods_dir).unwrap_or_default();
        let recorded = uids.iter().filter_map(|uid| {
            let (pod, facts) = record::read(&pods_dir.join(uid));
            let pod = pod.filter(|pod| is_static(pod) && facts.is_none_or(|it| !it.gone))?;
            let file = PathBuf::from(pod.annotation(FILE)?);
            Some((file, Arc::new(pod)))
        });
        Self {
            pods: recorded.collect_tree(),
            path,
            node,
            watch: DirectoryWatch::default(),
        }
    }

    /// Blocks.
    pub(crate) fn scan(&mut self, now: Timestamp) -> Scan {
        self.watch.entries(&self.path);
        self.watch.contents(&self.path);
        let mut scan = Scan::default();
        let mut report = |path: &Path, error: FileError| {
            let line = format!("{}: {error}", path.display());
            scan.problems.push(line.replace(char::is_control, " "));
        };
        match self.list() {
            Ok(files) => self.pods = self.read_all(files, now, &mut report),
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.pods.clear(),
            Err(error) => report(&self.path, error.into()),
        }
        self.watch.commit("static pod manifests");
        let pods = self.pods.values();
        scan.pods = pods.map(|pod| (key(pod), pod.clone())).collect_tree();
        scan
    }

    fn list(&self) -> io::Result<Vec<PathBuf>> {
        let mut files = Vec::new();
        for entry in std::fs::read_dir(&self.path)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if !name.starts_with('.') && !BACKUPS.iter().any(|it| name.ends_with(it)) {
                files.push(entry.path());
            }
        }
        files.order();
        Ok(files)
    }

    fn read_all(
        &mut self,
        files: Vec<PathBuf>,
        now: Timestamp,
        report: &mut impl FnMut(&Path, FileError),
    ) -> BTreeMap<PathBuf, Arc<Pod>> {
        let mut found = Vec::new();
        for path in files {
            // The file may be a link to another directory.
            self.watch.contents(&path);
            let known = self.pods.get(&path).cloned();
            let pod = match self.read(&path, now) {
                Ok(new) => {
                    let same = known
                        .clone()
                        .filter(|it| it.metadata.uid == new.metadata.uid);
                    Some(same.unwrap_or_else(|| Arc::new(new)))
                }
                Err(error) => {
                    report(&path, error);
                    known.clone()
                }
            };
            found.extend(pod.map(|pod| (path, pod, known)));
        }
        // Of two files that declare the same name, the one that had it before keeps it.
        found.order_by_cached_key(|(_, pod, known)| known.as_deref().map(key) != Some(key(pod)));
        let mut owners: HashMap<String, PathBuf> = HashMap::new();
        let mut pods = BTreeMap::new();
        for (path, pod, known) in found {
            if let Some(by) = owners.get(&key(&pod)).cloned() {
                report(&path, FileError::Duplicate { key: key(&pod), by });
            }
            let mut choices = [Some(pod), known].into_iter().flatten();
            if let Some(pod) = choices.find(|pod| !owners.contains_key(&key(pod))) {
                owners.insert(key(&pod), path.clone());
                pods.insert(path, pod);
            }
        }
        pods
    }

    fn read(&self, path: &Path, now: Timestamp) -> Result<Pod, FileError> {
        // Opening a FIFO would block.
        if !std::fs::metadata(path)?.is_file() {
            return Err(FileError::NotRegular);
        }
        let mut bytes = Vec::new();
        let mut file = std::fs::File::open(path)?.take(MAX_BYTES + 1);
        file.read_to_end(&mut bytes)?;
        if file.limit() == 0 {
            return Err(FileError::TooLarge);
        }
        Ok(manifest::parse(
            &bytes,
            &path.to_string_lossy(),
            &self.node,
            now,
        )?)
    }

    /// Waits until another scan is due.
    pub(crate) async fn changed(&self) {
        self.watch.changed().await;
        let quiet = async { while timeout(QUIET, self.watch.changed()).await.is_ok() {} };
        timeout(LONGEST_WAIT, quiet).await.ok();
    }
}

fn key(pod: &Pod) -> String {
    pintle_view::pod::key(&pod.metadata)
}

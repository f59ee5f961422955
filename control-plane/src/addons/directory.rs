//! Lists and reads the manifests of the directory. They act as a cluster administrator, so only root may control them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use pintle_inotify::DirectoryWatch;

use super::document::{self, Documents};

/// For all files together, because they are in memory at once.
const MAX_BYTES: u64 = 32 << 20;
const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];

#[derive(Debug, thiserror::Error)]
enum FileError {
    #[error("failed to read: {0}")]
    Read(#[from] io::Error),
    #[error("expected a regular file; subdirectories are not read")]
    NotRegular,
    #[error("the files exceed {} MiB in total", MAX_BYTES >> 20)]
    TooLarge,
    #[error("refused, because a user other than root can change {}: fix that with `chown root` and `chmod go-w`", .0.display())]
    Writable(PathBuf),
    #[error(transparent)]
    Document(#[from] document::DocumentError),
}

/// Seconds and nanoseconds. Only compared for equality, so the clock may be wrong.
pub(super) type FileTime = (i64, i64);

/// Differs after any change of a file.
#[derive(Debug, PartialEq)]
struct Stamp {
    inode: u64,
    size: u64,
    modified: FileTime,
    changed: FileTime,
}

#[derive(Debug, Default, PartialEq)]
struct Listing {
    identity: Option<(u64, u64)>,
    files: BTreeMap<String, Result<Stamp, String>>,
    ignored: BTreeSet<String>,
    problem: Option<String>,
}

/// The contents of the directory.
#[derive(Debug, Default)]
pub(super) struct Scan {
    /// Its device and inode; `None` if it is missing or unusable.
    pub(super) identity: Option<(u64, u64)>,
    /// The usable files by name, with their modification times.
    pub(super) files: BTreeMap<String, (FileTime, Documents)>,
    pub(super) ignored: BTreeSet<String>,
    /// The manifests that are not applied because of their names.
    pub(super) misnamed: BTreeSet<String>,
    pub(super) problems: Vec<String>,
    /// Whether a read failed that may succeed without a change of the file.
    pub(super) needs_retry: bool,
}

pub(super) struct Directory {
    path: PathBuf,
    watch: DirectoryWatch,
    listing: Option<Listing>,
}

impl Directory {
    pub(super) fn new(path: PathBuf) -> Self {
        Self {
            path,
            watch: DirectoryWatch::default(),
            listing: None,
        }
    }

    /// Returns whether anything has changed since the last call. Blocks.
    pub(super) fn list(&mut self) -> bool {
        self.watch.entries(&self.path);
        self.watch.contents(&self.path);
        let listing = self.entries().unwrap_or_else(|error| Listing {
            problem: Some(error.to_string()),
            ..Listing::default()
        });
        self.watch.commit("add-on manifests");
        self.listing.replace(listing) != self.listing
    }

    fn entries(&mut self) -> Result<Listing, FileError> {
        let mut listing = Listing::default();
        if !self.path.is_symlink() && !fs::exists(&self.path)? {
            return Ok(listing);
        }
        let metadata = trusted(&self.path)?;
        listing.identity = Some((metadata.dev(), metadata.ino()));
        for entry in fs::read_dir(&self.path)? {
            let entry = entry?;
            let (name, path) = (
                entry.file_name().to_string_lossy().into_owned(),
                entry.path(),
            );
            let is_hidden = name.strip_prefix('.').is_some_and(|it| !is_extension(it));
            if is_hidden || name == "lost+found" {
                continue;
            }
            let extension = path.extension().unwrap_or_default();
            if is_extension(&extension.to_string_lossy()) || path.is_dir() && !name.starts_with('.')
            {
                // It may be a link to another directory.
                self.watch.contents(&path);
                listing
                    .files
                    .insert(name, stamp(&path).map_err(|error| error.to_string()));
            } else {
                listing.ignored.insert(name);
            }
        }
        Ok(listing)
    }

    pub(super) fn has_files(&self) -> bool {
        self.listing.as_ref().is_some_and(|it| !it.files.is_empty())
    }

    /// Parses the files of the last listing. Blocks.
    pub(super) fn read(&self) -> Scan {
        let Some(listing) = &self.listing else {
            return Scan::default();
        };
        let mut scan = Scan {
            identity: listing.identity,
            ignored: listing.ignored.clone(),
            problems: listing.problem.iter().cloned().collect(),
            ..Scan::default()
        };
        let mut budget = MAX_BYTES;
        for (name, stamp) in &listing.files {
            match stamp
                .as_ref()
                .map(|it| (it.modified, read(&self.path.join(name), &mut budget)))
            {
                Ok((modified, Ok(documents))) => {
                    scan.files.insert(name.clone(), (modified, documents));
                }
                Ok((_, Err(error))) => {
                    scan.needs_retry |= matches!(error, FileError::Read(_));
                    scan.problems.push(format!("{name}: {error}"));
                }
                Err(error) => scan.problems.push(format!("{name}: {error}")),
            }
        }
        scan.ignored.retain(|name| {
            let has_objects = |documents: Documents| !documents.objects.is_empty();
            let is_misnamed = may_be_misnamed(name)
                && read(&self.path.join(name), &mut budget).is_ok_and(has_objects);
            scan.misnamed.extend(is_misnamed.then(|| name.clone()));
            !is_misnamed
        });
        scan
    }

    /// Waits until another listing may differ. Cancel safe.
    pub(super) async fn changed(&self) {
        self.watch.changed().await;
    }
}

fn is_extension(text: &str) -> bool {
    EXTENSIONS.iter().any(|it| text.eq_ignore_ascii_case(it))
}

/// Whether the name of an ignored file may be a mistake. `web.yaml.bak` and `web.yaml.off` are set aside on purpose.
fn may_be_misnamed(name: &str) -> bool {
    let is_set_aside = name.ends_with(['~', '#']);
    match name.trim().rsplit_once('.') {
        None => !is_set_aside,
        Some((_, last)) => is_extension(last) || last.eq_ignore_ascii_case("txt"),
    }
}

fn stamp(path: &Path) -> Result<Stamp, FileError> {
    let metadata = trusted(path)?;
    // Opening a FIFO would block.
    if !metadata.is_file() {
        return Err(FileError::NotRegular);
    }
    Ok(Stamp {
        inode: metadata.ino(),
        size: metadata.len(),
        modified: (metadata.mtime(), metadata.mtime_nsec()),
        changed: (metadata.ctime(), metadata.ctime_nsec()),
    })
}

fn read(path: &Path, budget: &mut u64) -> Result<Documents, FileError> {
    let size = stamp(path)?.size;
    *budget = budget.checked_sub(size).ok_or(FileError::TooLarge)?;
    let mut bytes = Vec::new();
    fs::File::open(path)?.take(size).read_to_end(&mut bytes)?;
    Ok(document::parse(&bytes)?)
}

/// The metadata of a path that only root and this process's user can change or redirect.
fn trusted(path: &Path) -> Result<Metadata, FileError> {
    // This fails for a loop of links, so the walk ends.
    let metadata = fs::metadata(path)?;
    walk(&std::path::absolute(path)?)?;
    if metadata.mode() & 0o022 != 0 {
        return Err(FileError::Writable(path.to_owned()));
    }
    Ok(metadata)
}

/// Checks each component from the root down, and the target of each link. Returns a path without links.
fn walk(path: &Path) -> Result<PathBuf, FileError> {
    let owners = [0, rustix::process::geteuid().as_raw()];
    let mut parent = PathBuf::new();
    for component in path {
        let next = parent.join(component);
        let metadata = fs::symlink_metadata(&next)?;
        // In a sticky directory such as /tmp, only its owner can replace an entry.
        let is_exempt =
            metadata.is_symlink() || (metadata.is_dir() && metadata.mode() & 0o1000 != 0);
        if !owners.contains(&metadata.uid()) || (metadata.mode() & 0o022 != 0 && !is_exempt) {
            return Err(FileError::Writable(next));
        }
        parent = if metadata.is_symlink() {
            walk(&parent.join(fs::read_link(&next)?))?
        } else {
            next
        };
    }
    Ok(parent)
}

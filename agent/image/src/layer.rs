//! Unpacks a layer into a directory that overlayfs can stack.
//!
//! Changes only what lies below the directory: every parent is opened with
//! RESOLVE_IN_ROOT (kernel 5.6), so links in the layer cannot lead out.
//! Whiteouts become overlayfs' own (a 0/0 device, an `opaque` attribute).

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use pintle_host::budget::Budget;
use rustix::fs::{AtFlags, FileType, Gid, Mode, OFlags, ResolveFlags, Timespec, Timestamps, Uid};
use rustix::io::Errno;
use tar::EntryType;

use super::digest::Digest;
use super::error::ImageError;
use super::inflate::{self, Inflated};
use super::member::{self, Member, invalid};
use super::store::capacity;

const WHITEOUT: &[u8] = b".wh.";
const OPAQUE: &[u8] = b".wh..wh..opq";
const AUFS: &[u8] = b".wh..wh.";

/// Unpacks a compressed or plain layer; its uncompressed digest must be `diff`. The paths of its
/// directories are kept in memory, and count against `paths`.
pub(super) fn unpack(
    blob: File,
    layer: &Digest,
    diff: &Digest,
    dir: &Path,
    paths: &Mutex<Budget>,
) -> Result<Implied, ImageError> {
    let failed = |entry: &str| failed(layer, entry);
    let mut reader = Inflated::new(blob).map_err(failed("start a thread"))?;
    let root = rustix::fs::open(
        dir,
        OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC,
        Mode::empty(),
    )
    .map_err(|errno| failed("open the snapshot")(errno.into()))?;
    let mut target = Target {
        root,
        implied: Implied::default(),
        buffer: vec![0; inflate::CHUNK],
        parent: None,
        directories: Vec::new(),
        paths,
    };
    member::for_each(&mut reader, capacity(dir)?, |entry, content| {
        target.apply(entry, content)
    })
    .map_err(|(entry, source)| failed(&entry)(source))?;
    target.finish().map_err(failed("set directory times"))?;
    let actual = reader.finish().map_err(failed("read the archive"))?;
    if actual != *diff {
        return Err(ImageError::DigestMismatch {
            what: format!("layer {layer}"),
            expected: diff.to_string(),
            actual: actual.to_string(),
        });
    }
    Ok(target.implied)
}

fn failed(layer: &Digest, entry: &str) -> impl FnOnce(io::Error) -> ImageError + use<> {
    let (layer, entry) = (layer.to_string(), entry.to_owned());
    move |source| ImageError::Unpack {
        layer,
        entry,
        source,
    }
}

/// The directories that an archive has no entry for, by inode.
#[derive(Debug, Default)]
pub(super) struct Implied(BTreeMap<u64, PathBuf>);

impl Implied {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Gives them the owner, mode and attributes that they have in `lowers`, the nearest first,
    /// since overlayfs shows those of the topmost.
    pub(super) fn inherit(
        &self,
        layer: &Digest,
        dir: &Path,
        lowers: &[PathBuf],
    ) -> Result<(), ImageError> {
        let root = File::open(dir).map_err(failed(layer, "open the snapshot"))?;
        for (inode, path) in &self.0 {
            let inherited = inherit(root.as_fd(), path, *inode, lowers);
            inherited.map_err(failed(layer, &path.display().to_string()))?;
        }
        Ok(())
    }
}

fn inherit(root: BorrowedFd<'_>, path: &Path, inode: u64, lowers: &[PathBuf]) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY;
    let made = match open_in(root, path, flags) {
        Ok(made) if rustix::fs::fstat(&made)?.st_ino == inode => made,
        // A later entry replaced it.
        Ok(_) | Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(()),
        Err(error) => return Err(error.into()),
    };
    for lower in lowers {
        let below = match open_in(File::open(lower)?.as_fd(), path, flags) {
            Err(Errno::NOENT) => continue,
            // Deleted, or replaced by a file.
            Err(Errno::NOTDIR | Errno::LOOP) => break,
            other => other?,
        };
        let stat = rustix::fs::fstat(&below)?;
        let (uid, gid) = (Uid::from_raw(stat.st_uid), Gid::from_raw(stat.st_gid));
        rustix::fs::fchown(&made, Some(uid), Some(gid))?;
        rustix::fs::fchmod(&made, Mode::from_raw_mode(stat.st_mode & 0o7777))?;
        return set_attributes(&made, &attributes(&below)?);
    }
    Ok(())
}

struct Target<'a> {
    root: OwnedFd,
    implied: Implied,
    /// For the content of files.
    buffer: Vec<u8>,
    /// The directory of the last entry, since neighbours follow each other.
    parent: Option<(PathBuf, OwnedFd)>,
    /// Times of directories are set last: filling them changes these.
    directories: Vec<(PathBuf, Duration)>,
    paths: &'a Mutex<Budget>,
}

impl Target<'_> {
    fn apply(&mut self, entry: &Member, content: &mut dyn Read) -> io::Result<()> {
        if entry.kind == EntryType::XGlobalHeader {
            return Ok(());
        }
        let Some((parent, name)) = split(&entry.path)? else {
            // The root itself.
            return set_owner_and_mode(self.root.as_fd(), Path::new("."), entry);
        };
        let kind = entry.kind;
        let bytes = name.as_bytes();
        if bytes == OPAQUE {
            let dir = self.open_parent(&parent)?;
            return mark_opaque(dir);
        }
        if bytes.starts_with(AUFS) {
            return Ok(());
        }
        if let Some(hidden) = bytes.strip_prefix(WHITEOUT) {
            if hidden.is_empty() || hidden == b"." || hidden == b".." {
                return Err(io::ErrorKind::InvalidData.into());
            }
            let name = OsStr::from_bytes(hidden).to_owned();
            let dir = self.open_parent(&parent)?;
            // A whiteout hides only lower layers, not what this one has.
            match rustix::fs::statat(dir, &name, AtFlags::SYMLINK_NOFOLLOW) {
                Ok(stat) if FileType::from_raw_mode(stat.st_mode).is_dir() => {
                    return mark_opaque(open_in(dir, Path::new(&name), OFlags::PATH)?.as_fd());
                }
                Ok(_) => return Ok(()),
                Err(_) => {}
            }
            let mode = Mode::empty();
            return Ok(rustix::fs::mknodat(
                dir,
                &name,
                FileType::CharacterDevice,
                mode,
                0,
            )?);
        }
        match kind {
            EntryType::Directory => {
                let dir = self.open_parent(&parent)?;
                let opened = make_directory(dir, &name)?;
                set_metadata(&opened, entry)?;
                if !self.implied.is_empty() {
                    self.implied.0.remove(&rustix::fs::fstat(&opened)?.st_ino);
                }
                let path = self.retain(&parent.join(&name))?;
                self.directories.push((path, entry.mtime));
                Ok(())
            }
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                let mut file = File::from(create_file(self.open_parent(&parent)?, &name)?);
                entry.write(content, &mut file, &mut self.buffer)?;
                let file = OwnedFd::from(file);
                set_metadata(&file, entry)?;
                Ok(rustix::fs::futimens(&file, &times(entry.mtime))?)
            }
            EntryType::Symlink => {
                let dir = self.open_parent(&parent)?;
                replace(dir, &name)?;
                rustix::fs::symlinkat(entry.link.as_os_str(), dir, &name)?;
                set_owner(dir, &name, entry)?;
                set_time(dir, &name, entry)
            }
            EntryType::Link => {
                let Some((from, from_name)) = split(&entry.link)? else {
                    return Err(io::ErrorKind::InvalidData.into());
                };
                let from = open_in(self.root.as_fd(), &from, OFlags::PATH | OFlags::DIRECTORY)?;
                let dir = self.open_parent(&parent)?;
                replace(dir, &name)?;
                Ok(rustix::fs::linkat(
                    from,
                    &from_name,
                    dir,
                    &name,
                    AtFlags::empty(),
                )?)
            }
            EntryType::Char | EntryType::Block | EntryType::Fifo => {
                let dir = self.open_parent(&parent)?;
                make_node(dir, &name, kind, entry)
            }
            _ => Err(invalid("unsupported tar entry type")),
        }
    }

    /// A copy of a directory's path to keep.
    fn retain(&self, path: &Path) -> io::Result<PathBuf> {
        let path = path.to_owned();
        self.paths.lock().spend(member::footprint(&path))?;
        Ok(path)
    }

    /// Opens the directory `parent`, making what a sparse archive leaves out.
    fn open_parent(&mut self, parent: &Path) -> io::Result<BorrowedFd<'_>> {
        let known = self.parent.as_ref().is_some_and(|(path, _)| path == parent);
        if !known {
            let fd = match open_in(self.root.as_fd(), parent, OFlags::PATH | OFlags::DIRECTORY) {
                Err(Errno::NOENT | Errno::NOTDIR) => self.make_parents(parent)?,
                other => other?,
            };
            self.parent = Some((parent.to_owned(), fd));
        }
        self.parent
            .as_ref()
            .map(|(_, fd)| fd.as_fd())
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn make_parents(&mut self, path: &Path) -> io::Result<OwnedFd> {
        let mut done = PathBuf::new();
        let mut current = open_in(self.root.as_fd(), &done, OFlags::PATH | OFlags::DIRECTORY)?;
        for name in path.components() {
            done.push(name);
            let flags = OFlags::PATH | OFlags::DIRECTORY;
            current = match open_in(self.root.as_fd(), &done, flags) {
                Err(Errno::NOENT | Errno::NOTDIR) if is_vacant(&current, name.as_os_str()) => {
                    let made = make_directory(current.as_fd(), name.as_os_str())?;
                    rustix::fs::fchmod(&made, Mode::from_raw_mode(0o755))?;
                    let inode = rustix::fs::fstat(&made)?.st_ino;
                    self.implied.0.insert(inode, self.retain(&done)?);
                    made
                }
                other => other?,
            };
        }
        Ok(current)
    }

    fn finish(&self) -> io::Result<()> {
        // Deepest last entries first, so that a parent's time is set after its
        // children's.
        for (path, mtime) in self.directories.iter().rev() {
            match open_in(self.root.as_fd(), path, OFlags::RDONLY | OFlags::DIRECTORY) {
                Ok(dir) => rustix::fs::futimens(&dir, &times(*mtime))?,
                // A later entry replaced it.
                Err(Errno::NOENT | Errno::NOTDIR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

/// Parent and name of an entry; None for the root. `..` is refused.
fn split(path: &Path) -> io::Result<Option<(PathBuf, OsString)>> {
    let mut parts: Vec<&OsStr> = Vec::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => parts.push(name),
            Component::RootDir | Component::CurDir | Component::Prefix(_) => {}
            Component::ParentDir => return Err(io::ErrorKind::InvalidFilename.into()),
        }
    }
    Ok(parts
        .pop()
        .map(|name| (parts.iter().collect(), name.to_owned())))
}

fn open_in(root: BorrowedFd<'_>, path: &Path, flags: OFlags) -> rustix::io::Result<OwnedFd> {
    let path = if path.as_os_str().is_empty() {
        Path::new(".")
    } else {
        path
    };
    pintle_shim::resolve::open(root, path, flags, ResolveFlags::IN_ROOT)
}

/// Whether a name is free, or holds only a whiteout.
fn is_vacant(dir: &OwnedFd, name: &OsStr) -> bool {
    let Ok(stat) = rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) else {
        return true;
    };
    FileType::from_raw_mode(stat.st_mode).is_char_device() && stat.st_rdev == 0
}

/// Makes or keeps a directory. In place of a whiteout or file, it still hides the lower layers.
fn make_directory(dir: BorrowedFd<'_>, name: &OsStr) -> io::Result<OwnedFd> {
    let make = || rustix::fs::mkdirat(dir, name, Mode::from_raw_mode(0o755));
    let hides = match make() {
        Err(Errno::EXIST) => {
            let stat = rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
            !FileType::from_raw_mode(stat.st_mode).is_dir()
        }
        other => other.map(|()| false)?,
    };
    if hides {
        replace(dir, name)?;
        make()?;
    }
    let opened = open_in(dir, Path::new(name), OFlags::RDONLY | OFlags::DIRECTORY)?;
    if hides {
        mark_opaque(opened.as_fd())?;
    }
    Ok(opened)
}

/// Removes what is in the way of a new entry.
fn replace(dir: BorrowedFd<'_>, name: &OsStr) -> io::Result<()> {
    pintle_host::remove::tree_at(dir, name, Path::new(name))
}

fn create_file(dir: BorrowedFd<'_>, name: &OsStr) -> io::Result<OwnedFd> {
    let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let create = || rustix::fs::openat(dir, name, flags, Mode::from_raw_mode(0o600));
    match create() {
        Err(Errno::EXIST) => replace(dir, name)?,
        other => return Ok(other?),
    }
    Ok(create()?)
}

/// Owner first: changing it clears the set-uid bits and the capabilities.
fn set_metadata(file: &OwnedFd, entry: &Member) -> io::Result<()> {
    let (uid, gid) = (Uid::from_raw(id(entry.uid)), Gid::from_raw(id(entry.gid)));
    rustix::fs::fchown(file, Some(uid), Some(gid))?;
    rustix::fs::fchmod(file, Mode::from_raw_mode(entry.mode & 0o7777))?;
    set_attributes(file, &entry.xattrs)
}

fn make_node(dir: BorrowedFd<'_>, name: &OsStr, kind: EntryType, entry: &Member) -> io::Result<()> {
    let (kind, device) = match kind {
        EntryType::Fifo => (FileType::Fifo, 0),
        EntryType::Char | EntryType::Block => {
            let (major, minor) = entry.device;
            let kind = if kind == EntryType::Char {
                FileType::CharacterDevice
            } else {
                FileType::BlockDevice
            };
            (kind, rustix::fs::makedev(major, minor))
        }
        _ => return Err(io::ErrorKind::InvalidData.into()),
    };
    if kind == FileType::CharacterDevice && device == 0 {
        // Would be a whiteout to overlayfs, which layers say with a name.
        return Err(io::ErrorKind::InvalidData.into());
    }
    replace(dir, name)?;
    rustix::fs::mknodat(dir, name, kind, Mode::from_raw_mode(0o600), device)?;
    set_owner_and_mode(dir, Path::new(name), entry)?;
    set_time(dir, name, entry)
}

fn id(value: u64) -> u32 {
    // Larger ones cannot be expressed; the kernel's own overflow id.
    u32::try_from(value)
        .ok()
        .filter(|id| *id != u32::MAX)
        .unwrap_or(65_534)
}

fn set_owner(dir: BorrowedFd<'_>, name: &OsStr, entry: &Member) -> io::Result<()> {
    let uid = Uid::from_raw(id(entry.uid));
    let gid = Gid::from_raw(id(entry.gid));
    Ok(rustix::fs::chownat(
        dir,
        name,
        Some(uid),
        Some(gid),
        AtFlags::SYMLINK_NOFOLLOW,
    )?)
}

/// Owner first: changing it clears the set-uid bits. `name` is not a link.
fn set_owner_and_mode(dir: BorrowedFd<'_>, name: &Path, entry: &Member) -> io::Result<()> {
    set_owner(dir, name.as_os_str(), entry)?;
    let mode = Mode::from_raw_mode(entry.mode & 0o7777);
    Ok(rustix::fs::chmodat(dir, name, mode, AtFlags::empty())?)
}

fn times(since_epoch: Duration) -> Timestamps {
    let time = Timespec {
        tv_sec: i64::try_from(since_epoch.as_secs()).unwrap_or_default(),
        tv_nsec: since_epoch.subsec_nanos().into(),
    };
    Timestamps {
        last_access: time,
        last_modification: time,
    }
}

fn set_time(dir: BorrowedFd<'_>, name: &OsStr, entry: &Member) -> io::Result<()> {
    let times = times(entry.mtime);
    Ok(rustix::fs::utimensat(
        dir,
        name,
        &times,
        AtFlags::SYMLINK_NOFOLLOW,
    )?)
}

/// A file's extended attributes.
fn attributes(file: &OwnedFd) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
    // The kernel's limit for the list and for each value.
    let mut buffer = vec![0_u8; 64 * 1024];
    let length = match rustix::fs::flistxattr(file, buffer.as_mut_slice()) {
        Err(Errno::OPNOTSUPP) => 0,
        other => other?,
    };
    let names: Vec<u8> = buffer.iter().copied().take(length).collect();
    let mut all = Vec::new();
    for name in names.split(|byte| *byte == 0).filter(|it| !it.is_empty()) {
        let length = rustix::fs::fgetxattr(file, name, buffer.as_mut_slice())?;
        all.push((name.to_vec(), buffer.iter().copied().take(length).collect()));
    }
    Ok(all)
}

fn set_attributes(file: &OwnedFd, attributes: &[(Vec<u8>, Vec<u8>)]) -> io::Result<()> {
    for (name, value) in attributes {
        // Overlayfs and the host's administrator rely on these, so a layer may not set them.
        if name.starts_with(b"trusted.") || name.starts_with(b"user.overlay.") {
            continue;
        }
        let flags = rustix::fs::XattrFlags::empty();
        match rustix::fs::fsetxattr(file, name.as_slice(), value, flags) {
            // Not every file system has every kind.
            Err(Errno::OPNOTSUPP | Errno::PERM) => {}
            other => other?,
        }
    }
    Ok(())
}

fn mark_opaque(dir: BorrowedFd<'_>) -> io::Result<()> {
    let opened = open_in(dir, Path::new("."), OFlags::RDONLY | OFlags::DIRECTORY)?;
    let flags = rustix::fs::XattrFlags::empty();
    Ok(rustix::fs::fsetxattr(
        &opened,
        "trusted.overlay.opaque",
        b"y",
        flags,
    )?)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::os::unix::fs::{FileTypeExt, MetadataExt};

    use super::*;

    fn header(kind: EntryType, mode: u32, size: usize) -> tar::Header {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_size(size as u64);
        header.set_uid(1);
        header.set_gid(2);
        header.set_mtime(1000);
        header
    }

    fn file(tar: &mut tar::Builder<Vec<u8>>, name: &str, mode: u32, content: &str) {
        let header = &mut header(EntryType::Regular, mode, content.len());
        tar.append_data(header, name, content.as_bytes()).unwrap();
    }

    /// tar::Builder refuses bad names, so they are written into the header.
    fn raw(tar: &mut tar::Builder<Vec<u8>>, name: &str, kind: EntryType, link: &str) {
        let mut header = header(kind, 0o644, 0);
        let old = header.as_old_mut();
        old.name[..name.len()].copy_from_slice(name.as_bytes());
        old.linkname[..link.len()].copy_from_slice(link.as_bytes());
        header.set_cksum();
        tar.append(&header, io::empty()).unwrap();
    }

    fn unpack_bytes(bytes: &[u8], plain: &[u8], dir: &Path) -> Result<(), ImageError> {
        let mut blob = tempfile::tempfile().unwrap();
        blob.write_all(bytes).unwrap();
        io::Seek::rewind(&mut blob).unwrap();
        let paths = Mutex::new(Budget::new("paths", 4096));
        unpack(blob, &Digest::of(bytes), &Digest::of(plain), dir, &paths).map(drop)
    }

    fn is_root() -> bool {
        pintle_needs::root()
    }

    #[test]
    fn entries_become_files_with_their_attributes() {
        if !is_root() {
            return;
        }
        let mut tar = tar::Builder::new(Vec::new());
        tar.append_data(
            &mut header(EntryType::Directory, 0o1777, 0),
            "./tmp/",
            io::empty(),
        )
        .unwrap();
        file(&mut tar, "usr/bin/su", 0o4755, "program");
        raw(&mut tar, "usr/bin/link", EntryType::Symlink, "/usr/bin/su");
        raw(&mut tar, "usr/bin/hard", EntryType::Link, "usr/bin/su");
        raw(&mut tar, "fifo", EntryType::Fifo, "");
        raw(&mut tar, "tmp/.wh.gone", EntryType::Regular, "");
        raw(&mut tar, "usr/.wh..wh..opq", EntryType::Regular, "");
        let bytes = tar.into_inner().unwrap();
        let dir = tempfile::tempdir().unwrap();
        unpack_bytes(&bytes, &bytes, dir.path()).unwrap();
        let su = dir.path().join("usr/bin/su").metadata().unwrap();
        assert_eq!(
            (su.mode() & 0o7777, su.uid(), su.gid(), su.nlink()),
            (0o4755, 1, 2, 2)
        );
        assert_eq!(su.mtime(), 1000);
        let tmp = dir.path().join("tmp").metadata().unwrap();
        assert_eq!((tmp.mode() & 0o7777, tmp.mtime()), (0o1777, 1000));
        assert!(
            dir.path()
                .join("fifo")
                .metadata()
                .unwrap()
                .file_type()
                .is_fifo()
        );
        let gone = dir.path().join("tmp/gone").symlink_metadata().unwrap();
        assert!(gone.file_type().is_char_device() && gone.rdev() == 0);
        let mut value = [0; 4];
        let length =
            rustix::fs::getxattr(dir.path().join("usr"), "trusted.overlay.opaque", &mut value)
                .unwrap();
        assert_eq!(&value[..length], b"y");
    }

    #[test]
    fn compressed_layers_are_recognised() {
        if !is_root() {
            return;
        }
        let mut tar = tar::Builder::new(Vec::new());
        file(&mut tar, "a", 0o644, "content");
        let plain = tar.into_inner().unwrap();
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(&plain).unwrap();
        let zstd = zstd::encode_all(&plain[..], 1).unwrap();
        for bytes in [gzip.finish().unwrap(), zstd] {
            let dir = tempfile::tempdir().unwrap();
            unpack_bytes(&bytes, &plain, dir.path()).unwrap();
            assert_eq!(
                std::fs::read_to_string(dir.path().join("a")).unwrap(),
                "content"
            );
            let wrong = unpack_bytes(&bytes, b"other", tempfile::tempdir().unwrap().path());
            assert!(matches!(wrong, Err(ImageError::DigestMismatch { .. })));
        }
    }

    #[test]
    fn nothing_escapes_the_directory() {
        if !is_root() {
            return;
        }
        let outer = tempfile::tempdir().unwrap();
        let dir = outer.path().join("layer");
        std::fs::create_dir(&dir).unwrap();
        std::fs::write(outer.path().join("victim"), "safe").unwrap();
        let mut tar = tar::Builder::new(Vec::new());
        raw(&mut tar, "up", EntryType::Symlink, "../");
        raw(
            &mut tar,
            "abs",
            EntryType::Symlink,
            outer.path().to_str().unwrap(),
        );
        file(&mut tar, "up/victim", 0o644, "evil");
        let bytes = tar.into_inner().unwrap();
        unpack_bytes(&bytes, &bytes, &dir).unwrap();
        assert_eq!(
            std::fs::read_to_string(outer.path().join("victim")).unwrap(),
            "safe"
        );
        assert_eq!(std::fs::read_to_string(dir.join("victim")).unwrap(), "evil");
        for (name, kind, link) in [
            ("../victim", EntryType::Regular, ""),
            ("hard", EntryType::Link, "../victim"),
            ("x/.wh...", EntryType::Regular, ""),
        ] {
            let mut tar = tar::Builder::new(Vec::new());
            raw(&mut tar, name, kind, link);
            let bytes = tar.into_inner().unwrap();
            assert!(unpack_bytes(&bytes, &bytes, &dir).is_err(), "{name}");
        }
        assert_eq!(
            std::fs::read_to_string(outer.path().join("victim")).unwrap(),
            "safe"
        );
    }

    #[test]
    fn directories_take_bounded_memory() {
        if !is_root() {
            return;
        }
        let [mut repeated, mut implied] = [(); 2].map(|()| tar::Builder::new(Vec::new()));
        for _ in 0..100 {
            raw(&mut repeated, "d", EntryType::Directory, "");
        }
        file(&mut implied, &("d/".repeat(100) + "file"), 0o644, "");
        for tar in [repeated, implied] {
            let (bytes, dir) = (tar.into_inner().unwrap(), tempfile::tempdir().unwrap());
            let message = unpack_bytes(&bytes, &bytes, dir.path())
                .unwrap_err()
                .message();
            assert!(message.ends_with("larger than 4096 bytes"), "{message}");
        }
    }

    #[test]
    fn names_and_times_are_exact() {
        if !is_root() {
            return;
        }
        let mut tar = tar::Builder::new(Vec::new());
        let records = [("path", &b"caf\xe9"[..]), ("mtime", b"7.025")];
        tar.append_pax_extensions(records).unwrap();
        file(&mut tar, "placeholder", 0o644, "");
        let (bytes, dir) = (tar.into_inner().unwrap(), tempfile::tempdir().unwrap());
        unpack_bytes(&bytes, &bytes, dir.path()).unwrap();
        let made = dir
            .path()
            .join(OsStr::from_bytes(b"caf\xe9"))
            .metadata()
            .unwrap();
        assert_eq!((made.mtime(), made.mtime_nsec()), (7, 25_000_000));
    }

    #[test]
    fn a_layer_sets_no_attribute_of_overlayfs_or_the_administrator() {
        if !is_root() {
            return;
        }
        let names = [
            "trusted.overlay.redirect",
            "user.overlay.redirect",
            "trusted.a",
            "user.kept",
        ];
        let keys = names.map(|name| format!("SCHILY.xattr.{name}"));
        let mut tar = tar::Builder::new(Vec::new());
        let records = keys.iter().map(|key| (key.as_str(), &b"/marker"[..]));
        tar.append_pax_extensions(records).unwrap();
        raw(&mut tar, "d", EntryType::Directory, "");
        let (bytes, dir) = (tar.into_inner().unwrap(), tempfile::tempdir().unwrap());
        unpack_bytes(&bytes, &bytes, dir.path()).unwrap();
        let is_set = |name| rustix::fs::getxattr(dir.path().join("d"), name, &mut [0; 8]).is_ok();
        assert_eq!(names.map(is_set), [false, false, false, true]);
    }
}

//! Imports images from OCI layouts, OCI archives and docker archives.
//!
//! An archive is first unpacked below `ingest`, plain files only; from there
//! it is read like a layout directory. Names come from the archive's own
//! annotations or tags.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Component, Path, PathBuf};

use pintle_host::budget::Budget;
use pintle_util::sort::Order as _;
use serde_json::json;
use tar::EntryType;

use super::digest::{Digest, HashingReader};
use super::error::{ImageError, failed, printable};
use super::inflate;
use super::lease::Lease;
use super::manifest::{self, Descriptor, DockerImage, Document, Index, Manifest, Platform};
use super::member;
use super::reference::Reference;
use super::store::{MAX_DOCUMENT_BYTES, Temporary, capacity, open_file, read_document};

/// The blobs and names of an image.
#[derive(Debug)]
pub(super) struct Found {
    /// The indexes that lead to the manifest, and last the manifest.
    pub(super) documents: Vec<Digest>,
    pub(super) config: Digest,
    pub(super) layers: Vec<Digest>,
    /// Compressed bytes of layers and config.
    pub(super) size: u64,
    pub(super) names: Vec<Reference>,
}

impl Found {
    pub(super) fn new(documents: Vec<Digest>, manifest: &Manifest, names: Vec<Reference>) -> Self {
        let layers = manifest.layers.iter();
        Self {
            documents,
            config: manifest.config.digest.clone(),
            layers: layers.clone().map(|layer| layer.digest.clone()).collect(),
            size: manifest::size(layers.chain([&manifest.config])),
            names,
        }
    }

    /// Writes a manifest for an image of a Docker archive, which has none, so that other nodes can fetch it by digest.
    pub(super) fn ensure_manifest(&mut self, disk: &Lease) -> Result<(), ImageError> {
        if self.documents.first() != Some(&self.config) {
            return Ok(());
        }
        let descriptor = |kind: &str, digest: &Digest| {
            let path = disk.blob_path(digest);
            let size = path.metadata().map_err(failed("read", &path))?.len();
            let kind = format!("application/vnd.oci.image.{kind}");
            Ok(json!({"digest": digest, "mediaType": kind, "size": size}))
        };
        let layers = self.layers.iter().map(|it| descriptor("layer.v1.tar", it));
        let manifest = json!({
            "config": descriptor("config.v1+json", &self.config)?,
            "layers": layers.collect::<Result<Vec<_>, ImageError>>()?,
            "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "schemaVersion": 2,
        });
        let bytes = manifest.to_string().into_bytes();
        let digest = Digest::of(&bytes);
        disk.write_blob(&digest, &bytes)?;
        self.documents = vec![digest];
        Ok(())
    }
}

/// Brings the blobs of every image in `path` into the store.
pub(super) fn read(disk: &Lease, path: &Path) -> Result<Vec<Found>, ImageError> {
    if path.is_dir() {
        return read_layout(disk, path, path);
    }
    let staging = disk.temporary();
    stage(path, &staging)?;
    read_layout(disk, &staging, path)
}

fn bad(path: &Path, reason: impl Into<String>) -> ImageError {
    ImageError::BadArchive {
        path: path.to_owned(),
        reason: reason.into(),
    }
}

/// Unpacks the regular files and links of an archive.
fn stage(archive: &Path, staging: &Path) -> Result<(), ImageError> {
    fs::create_dir(staging).map_err(failed("create", staging))?;
    // The tar crate quotes the bytes of a header that it cannot parse.
    let unreadable = |error: io::Error| {
        let cause = printable(&error.to_string(), 48);
        let expected = "expected a complete tar file, plain or compressed with gzip or zstd";
        bad(archive, format!("{expected} ({cause})"))
    };
    let file = File::open(archive).map_err(failed("open", archive))?;
    let plain = inflate::decompress(file).map_err(unreadable)?;
    // Links are resolved by name here, never by the kernel: docker archives
    // use them for layers that occur twice.
    let mut links: BTreeMap<PathBuf, PathBuf> = BTreeMap::new();
    let mut budget = Budget::new("the list of links", MAX_DOCUMENT_BYTES);
    let staged = member::for_each(plain, capacity(staging)?, |entry, content| {
        let name = inside(Path::new(""), &entry.path);
        let name = name.ok_or_else(|| member::invalid("an entry's path escapes the archive"))?;
        match entry.kind {
            EntryType::Regular | EntryType::Continuous => {
                let target = staging.join(&name);
                fs::create_dir_all(target.parent().unwrap_or(staging))?;
                io::copy(content, &mut File::create(&target)?)?;
            }
            kind @ (EntryType::Symlink | EntryType::Link) => {
                let base = match kind {
                    EntryType::Symlink => name.parent().unwrap_or(Path::new("")),
                    _ => Path::new(""),
                };
                if let Some(link) = inside(base, &entry.link) {
                    budget.spend(member::footprint(&name) + member::footprint(&link))?;
                    links.insert(name, link);
                }
            }
            _ => {}
        }
        Ok(())
    });
    staged.map_err(|(_, error)| match error.kind() {
        _ if error.raw_os_error().is_some() => failed("unpack the archive to", staging)(error),
        io::ErrorKind::FileTooLarge => bad(archive, error.to_string()),
        _ => unreadable(error),
    })?;
    for (name, link) in links {
        let (from, to) = (staging.join(link), staging.join(name));
        if from.is_file() {
            if let Some(parent) = to.parent() {
                fs::create_dir_all(parent).map_err(failed("create", parent))?;
            }
            fs::hard_link(&from, &to).map_err(failed("link", &to))?;
        }
    }
    Ok(())
}

/// `path` relative to the archive's root, as seen from `base`.
fn inside(base: &Path, path: &Path) -> Option<PathBuf> {
    let mut result = base.to_owned();
    for component in path.components() {
        match component {
            Component::Normal(name) => result.push(name),
            Component::ParentDir => {
                if !result.pop() {
                    return None;
                }
            }
            Component::CurDir | Component::RootDir | Component::Prefix(_) => {}
        }
    }
    Some(result)
}

fn read_layout(disk: &Lease, dir: &Path, shown: &Path) -> Result<Vec<Found>, ImageError> {
    let index = dir.join("index.json");
    let docker = dir.join("manifest.json");
    let mut found = if index.is_file() {
        read_oci(disk, dir, &index, shown)?
    } else if docker.is_file() {
        return read_docker(disk, dir, &docker, shown);
    } else {
        return Err(bad(shown, "it has neither index.json nor manifest.json"));
    };
    // `docker save` writes both; only the latter has all the names.
    if docker.is_file() {
        let bytes = read_document(&docker)?;
        let images: Vec<DockerImage> = manifest::parse("manifest.json", &bytes)?;
        for image in &mut found {
            let named = images
                .iter()
                .filter(|docker| docker.config.contains(image.config.hex()));
            for tag in named.flat_map(|docker| docker.repo_tags.iter().flatten()) {
                let reference: Reference = tag.parse()?;
                if !image.names.contains(&reference) {
                    image.names.push(reference);
                }
            }
        }
    }
    if found.is_empty() {
        return Err(bad(shown, "it contains no image for this platform"));
    }
    Ok(found)
}

fn read_oci(
    disk: &Lease,
    dir: &Path,
    index: &Path,
    shown: &Path,
) -> Result<Vec<Found>, ImageError> {
    let bytes = read_document(index)?;
    let index: Index = manifest::parse("index.json", &bytes)?;
    let mut found: Vec<Found> = Vec::new();
    for (descriptor, names) in select(dir, &index, shown)? {
        let Some((documents, manifest)) = resolve(dir, descriptor, shown)? else {
            continue;
        };
        if let Some(present) = found.iter_mut().find(|image| image.documents == documents) {
            present.names.extend(names);
            continue;
        }
        manifest.layers.iter().try_for_each(manifest::check_layer)?;
        let image = Found::new(documents, &manifest, names);
        for blob in image.documents.iter().chain([&image.config]) {
            if !disk.has_document(blob) {
                take_blob(disk, dir, blob)?;
            }
        }
        for blob in &image.layers {
            if !disk.has_blob(blob) {
                take_blob(disk, dir, blob)?;
            }
        }
        found.push(image);
    }
    Ok(found)
}

/// The entries of `index.json` to import. Of several with one name, only those for this machine
/// are; a lone image is imported whatever it runs on, since an emulator may be installed.
fn select<'a>(
    dir: &Path,
    index: &'a Index,
    shown: &Path,
) -> Result<Vec<(&'a Descriptor, Vec<Reference>)>, ImageError> {
    let mut by_names: BTreeMap<Vec<Reference>, Vec<&Descriptor>> = BTreeMap::new();
    for descriptor in &index.manifests {
        by_names
            .entry(names(descriptor)?)
            .or_default()
            .push(descriptor);
    }
    let mut selected = Vec::new();
    for (names, descriptors) in by_names {
        let mut suitable = Vec::new();
        for descriptor in &descriptors {
            // Attestations have the platform unknown/unknown.
            if let Some(platform) = platform(dir, descriptor, shown)?
                && (platform.is_native() || (descriptors.len() == 1 && platform.os == "linux"))
            {
                suitable.push((platform.variant, *descriptor));
            }
        }
        // The name goes to the last one, which is of the lowest variant.
        suitable.order_by(|(a, _), (b, _)| b.cmp(a));
        selected.extend(suitable.into_iter().map(|(_, it)| (it, names.clone())));
    }
    Ok(selected)
}

/// The platform that an entry declares, or else that of its config.
fn platform(
    dir: &Path,
    descriptor: &Descriptor,
    shown: &Path,
) -> Result<Option<Platform>, ImageError> {
    if descriptor.platform.is_some() {
        return Ok(descriptor.platform.clone());
    }
    let Some((_, image)) = resolve(dir, descriptor, shown)? else {
        return Ok(None);
    };
    let config = read_document(&layout_blob(dir, &image.config.digest))?;
    // An artifact, such as a signature, has a config without one.
    Ok(serde_json::from_slice(&config).ok())
}

/// Follows an index to the manifest for this machine; None when it has none.
fn resolve(
    dir: &Path,
    descriptor: &Descriptor,
    shown: &Path,
) -> Result<Option<(Vec<Digest>, Manifest)>, ImageError> {
    let mut digest = descriptor.digest.clone();
    let mut documents = Vec::new();
    for _ in 0..manifest::MAX_DEPTH {
        let bytes = read_document(&layout_blob(dir, &digest))?;
        let actual = Digest::of(&bytes);
        if actual != digest {
            return Err(mismatch("manifest", &digest, &actual));
        }
        documents.push(actual);
        match manifest::document(&bytes)? {
            Document::Image(manifest) => return Ok(Some((documents, manifest))),
            Document::Index(index) => match index.select() {
                Some(selected) => digest = selected.digest.clone(),
                None => return Ok(None),
            },
        }
    }
    Err(bad(shown, "its indexes are nested too deeply"))
}

fn names(descriptor: &Descriptor) -> Result<Vec<Reference>, ImageError> {
    let annotation = |key: &str| descriptor.annotations.get(key).map(String::as_str);
    let full = annotation("io.containerd.image.name").or_else(|| {
        // By itself this may be a bare tag, which names nothing.
        annotation("org.opencontainers.image.ref.name").filter(|name| name.contains(['/', ':']))
    });
    full.into_iter().map(str::parse).collect()
}

fn layout_blob(dir: &Path, digest: &Digest) -> PathBuf {
    dir.join("blobs/sha256").join(digest.hex())
}

fn mismatch(what: &str, expected: &Digest, actual: &Digest) -> ImageError {
    ImageError::DigestMismatch {
        what: what.to_owned(),
        expected: expected.to_string(),
        actual: actual.to_string(),
    }
}

/// Copies a blob of a layout into the store, verifying it on the way.
fn take_blob(disk: &Lease, dir: &Path, digest: &Digest) -> Result<(), ImageError> {
    let (actual, copy) = copy_in(disk, &layout_blob(dir, digest))?;
    if actual != *digest {
        return Err(mismatch("blob", digest, &actual));
    }
    disk.keep(&copy, digest)
}

fn copy_in(disk: &Lease, source: &Path) -> Result<(Digest, Temporary), ImageError> {
    let copy = disk.temporary();
    let file = open_file(source).map_err(failed("open", source))?;
    let mut reader = HashingReader::new(file);
    let mut out = File::create(&copy).map_err(failed("create", &copy))?;
    io::copy(&mut reader, &mut out).map_err(failed("write", &copy))?;
    let digest = reader.finish().map_err(failed("read", source))?;
    Ok((digest, copy))
}

fn read_docker(
    disk: &Lease,
    dir: &Path,
    file: &Path,
    shown: &Path,
) -> Result<Vec<Found>, ImageError> {
    let bytes = read_document(file)?;
    let images: Vec<DockerImage> = manifest::parse("manifest.json", &bytes)?;
    let mut found = Vec::new();
    for image in images {
        let take = |name: &str| -> Result<(Digest, u64), ImageError> {
            let name = inside(Path::new(""), Path::new(name))
                .ok_or_else(|| bad(shown, format!("path {name} escapes the archive")))?;
            let (digest, copy) = copy_in(disk, &dir.join(name))?;
            let size = copy.metadata().map_err(failed("read", &copy))?.len();
            disk.keep(&copy, &digest)?;
            Ok((digest, size))
        };
        let (config, mut size) = take(&image.config)?;
        let mut layers = Vec::with_capacity(image.layers.len());
        for name in &image.layers {
            let (digest, bytes) = take(name)?;
            size += bytes;
            layers.push(digest);
        }
        let names = image.repo_tags.iter().flatten().map(|tag| tag.parse());
        found.push(Found {
            // A docker archive has no manifest; the config stands for it.
            documents: vec![config.clone()],
            config,
            layers,
            size,
            names: names.collect::<Result<_, _>>()?,
        });
    }
    Ok(found)
}

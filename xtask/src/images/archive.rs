//! Writes OCI image archives whose digests depend only on the files in them.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use anyhow::{Context, Result};
use flate2::{Compression, write::GzEncoder};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::static_build::Arch;

/// Every file of an image carries this time, so that the same packages give the same digest.
const FILE_TIME: u64 = 1_735_689_600;

/// A compressed layer, which several images can share.
pub(crate) struct Layer {
    diff_id: String,
    descriptor: Value,
    gzip: Vec<u8>,
}

impl Layer {
    /// Packs a directory.
    pub(crate) fn of(root: &Path) -> Result<Self> {
        let mut tarball = tar::Builder::new(Vec::new());
        append_tree(&mut tarball, root, Path::new(""))?;
        let tarball = tarball.into_inner()?;
        let mut gzip = GzEncoder::new(Vec::new(), Compression::new(6));
        gzip.write_all(&tarball)?;
        let gzip = gzip.finish()?;
        Ok(Self {
            diff_id: digest(&tarball),
            descriptor: descriptor("application/vnd.oci.image.layer.v1.tar+gzip", &gzip),
            gzip,
        })
    }
}

/// Atomically writes an archive of one image.
pub(crate) fn write(
    archive: &Path,
    arch: Arch,
    reference: &str,
    config: &Value,
    layers: &[&Layer],
) -> Result<()> {
    let diff_ids: Vec<_> = layers.iter().map(|layer| &layer.diff_id).collect();
    let history = json!({"created": "2025-01-01T00:00:00Z", "created_by": "cargo xtask images"});
    let config = serde_json::to_vec(&json!({
        "created": "2025-01-01T00:00:00Z",
        "architecture": arch.debian(),
        "os": "linux",
        "config": config,
        "rootfs": {"type": "layers", "diff_ids": diff_ids},
        "history": vec![history; layers.len()],
    }))?;
    let descriptors: Vec<_> = layers.iter().map(|layer| &layer.descriptor).collect();
    let manifest = serde_json::to_vec(&json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": descriptor("application/vnd.oci.image.config.v1+json", &config),
        "layers": descriptors,
    }))?;
    let mut entry = descriptor("application/vnd.oci.image.manifest.v1+json", &manifest);
    entry["annotations"] = json!({
        "org.opencontainers.image.ref.name": reference.rsplit(':').next(),
        "io.containerd.image.name": reference,
    });
    let index = serde_json::to_vec(&json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.index.v1+json",
        "manifests": [entry],
    }))?;

    let path = |digest: &str| format!("blobs/{}", digest.replace(':', "/"));
    let mut files = BTreeMap::<String, &[u8]>::from([
        (
            "oci-layout".to_owned(),
            &br#"{"imageLayoutVersion":"1.0.0"}"#[..],
        ),
        ("index.json".to_owned(), &index),
        (path(&digest(&config)), &config),
        (path(&digest(&manifest)), &manifest),
    ]);
    for layer in layers {
        let digest = layer.descriptor["digest"].as_str().unwrap_or_default();
        files.insert(path(digest), &layer.gzip);
    }
    let partial = archive.with_extension("partial");
    let mut tar = tar::Builder::new(File::create(&partial)?);
    for (name, bytes) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        header.set_mode(0o644);
        header.set_mtime(FILE_TIME);
        tar.append_data(&mut header, name, bytes)?;
    }
    tar.into_inner()?.sync_all()?;
    fs::rename(&partial, archive).with_context(|| format!("writing {}", archive.display()))
}

fn descriptor(media_type: &str, bytes: &[u8]) -> Value {
    json!({"mediaType": media_type, "digest": digest(bytes), "size": bytes.len()})
}

fn digest(bytes: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(bytes)))
}

/// Adds a folder's entries in name order, with owners and modes as they are.
fn append_tree(tar: &mut tar::Builder<Vec<u8>>, root: &Path, relative: &Path) -> Result<()> {
    let mut names: Vec<_> = fs::read_dir(root.join(relative))?
        .map(|entry| Ok(entry?.file_name()))
        .collect::<Result<_>>()?;
    names.sort();
    for name in names {
        let inner = relative.join(&name);
        let path = root.join(&inner);
        let meta = fs::symlink_metadata(&path)?;
        let mut header = tar::Header::new_gnu();
        header.set_mode(meta.permissions().mode() & 0o7777);
        header.set_uid(u64::from(meta.uid()));
        header.set_gid(u64::from(meta.gid()));
        header.set_mtime(FILE_TIME);
        if meta.is_dir() {
            header.set_entry_type(tar::EntryType::Directory);
            header.set_size(0);
            tar.append_data(&mut header, &inner, std::io::empty())?;
            append_tree(tar, root, &inner)?;
        } else if meta.is_symlink() {
            header.set_entry_type(tar::EntryType::Symlink);
            header.set_size(0);
            tar.append_link(&mut header, &inner, fs::read_link(&path)?)?;
        } else {
            header.set_size(meta.len());
            tar.append_data(&mut header, &inner, File::open(&path)?)?;
        }
    }
    Ok(())
}

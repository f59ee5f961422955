//! Layers and archives as other tools write them.

use std::os::unix::fs::MetadataExt;

use serde_json::json;
use tar::{Builder, EntryType, Header};

use super::*;

fn add(tar: &mut Builder<Vec<u8>>, name: &str, mode: u32, uid: u64, content: &[u8]) {
    let mut header = Header::new_gnu();
    if name.ends_with('/') {
        header.set_entry_type(EntryType::Directory);
    }
    header.set_mode(mode);
    header.set_uid(uid);
    header.set_size(content.len() as u64);
    tar.append_data(&mut header, name, content).unwrap();
}

fn xattr(path: &Path, name: &str) -> Option<Vec<u8>> {
    let mut value = [0; 64];
    let length = rustix::fs::getxattr(path, name, &mut value).ok()?;
    Some(value[..length].to_vec())
}

#[tokio::test]
async fn layers_unpack_as_with_containerd() {
    if !is_root() {
        return;
    }
    let mut lower = Builder::new(Vec::new());
    add(&mut lower, "tmp/", 0o1777, 0, b"");
    add(&mut lower, "home/", 0o711, 0, b"");
    let note = [("SCHILY.xattr.user.note", &b"kept"[..])];
    lower.append_pax_extensions(note).unwrap();
    add(&mut lower, "home/app/", 0o750, 1000, b"");
    add(&mut lower, "late/", 0o700, 7, b"");
    add(&mut lower, "deleted/", 0o700, 7, b"");
    let middle = tar_of(&[(".wh.deleted", ""), ("home/.keep", "")]);

    let mut upper = Builder::new(Vec::new());
    let long = format!("new/{}", "n".repeat(200));
    for name in ["tmp/x", "home/app/x", "deleted/x", long.as_str()] {
        add(&mut upper, name, 0o644, 0, b"x");
    }
    add(&mut upper, "late/x", 0o644, 0, b"x");
    add(&mut upper, "late/", 0o751, 8, b"");
    add(&mut upper, "program", 0o600, 9, b"replaced below");
    // CAP_DAC_OVERRIDE and CAP_FOWNER make a newline.
    let capabilities = [0x0200_0001_u32, 10, 0, 0, 0]
        .map(u32::to_le_bytes)
        .concat();
    let records = [
        ("SCHILY.xattr.security.capability", capabilities.as_slice()),
        ("uid", &b"3000000"[..]),
    ];
    upper.append_pax_extensions(records).unwrap();
    add(&mut upper, "program", 0o755, 0, b"x");
    let records = [
        ("GNU.sparse.name", &b"sparse"[..]),
        ("GNU.sparse.realsize", &b"8"[..]),
    ];
    upper.append_pax_extensions(records).unwrap();
    let mut sparse = b"2\n1\n2\n5\n1\n".to_vec();
    sparse.resize(512, 0);
    sparse.extend(b"abc");
    add(&mut upper, "GNUSparseFile.0/sparse", 0o644, 0, &sparse);
    // A whiteout hides only lower layers, wherever it stands in its own.
    for name in [".wh.before", "before/x", "after/x", ".wh.after"] {
        add(&mut upper, name, 0o644, 0, b"");
    }

    let dir = tempfile::tempdir().unwrap();
    let layers = vec![
        lower.into_inner().unwrap(),
        middle,
        upper.into_inner().unwrap(),
    ];
    image_of(layers, NATIVE).write_layout(&dir.path().join("layout"), "demo:1");
    let store = store(&dir.path().join("store"), BTreeMap::new()).await;
    let records = store.import(&dir.path().join("layout"), quiet()).await;
    let rootfs = store.prepare("c", &records.unwrap()[0].id).await.unwrap();
    let top = &rootfs.lowers[0];
    for (name, mode, uid) in [
        ("tmp", 0o1777, 0),
        ("home", 0o711, 0),
        ("home/app", 0o750, 1000),
        ("deleted", 0o755, 0),
        ("new", 0o755, 0),
        ("late", 0o751, 8),
        (long.as_str(), 0o644, 0),
        ("program", 0o755, 3_000_000),
        ("before/x", 0o644, 0),
        ("after/x", 0o644, 0),
    ] {
        let metadata = top.join(name).metadata().unwrap();
        let actual = (metadata.mode() & 0o7777, metadata.uid(), metadata.gid());
        assert_eq!(actual, (mode, uid, 0), "{name}");
    }
    assert_eq!(xattr(&top.join("home/app"), "user.note").unwrap(), b"kept");
    let stored = xattr(&top.join("program"), "security.capability");
    assert_eq!(stored.unwrap(), capabilities);
    assert_eq!(fs::read(top.join("sparse")).unwrap(), b"\0ab\0\0c\0\0");
    for (name, is_opaque) in [("before", true), ("after", true), ("tmp", false)] {
        let opaque = xattr(&top.join(name), "trusted.overlay.opaque");
        assert_eq!(opaque.is_some(), is_opaque, "{name}");
    }
}

#[tokio::test]
async fn a_name_in_a_multi_platform_archive_goes_to_the_native_image() {
    if !is_root() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let layout = dir.path().join("layout");
    let of = |architecture| image_of(vec![tar_of(&[("file", architecture)])], architecture);
    let (native, foreign) = (of(NATIVE), of("s390x"));
    native.write_layout(&layout, "unused:1");
    foreign.write_layout(&layout, "unused:1");
    let nested = native.index();
    let blobs = layout.join("blobs/sha256");
    fs::write(blobs.join(Digest::of(&nested).hex()), &nested).unwrap();
    let entry = |document: &[u8], name: &str, architecture: Option<&str>| {
        json!({
            "digest": Digest::of(document),
            "annotations": {"io.containerd.image.name": name},
            "platform": architecture.map(|it| json!({"os": "linux", "architecture": it})),
        })
    };
    let index = json!({"manifests": [
        entry(&native.manifest, "declared:1", Some(NATIVE)),
        entry(b"not in the archive", "declared:1", Some("s390x")),
        entry(&native.manifest, "undeclared:1", None),
        entry(&foreign.manifest, "undeclared:1", None),
        entry(&nested, "nested:1", None),
    ]});
    fs::write(layout.join("index.json"), index.to_string()).unwrap();

    // Through a pipe, as `pintle image import -` sends it.
    let pipe = dir.path().join("pipe");
    rustix::fs::mkfifoat(rustix::fs::CWD, &pipe, rustix::fs::Mode::RWXU).unwrap();
    let mut tar = Builder::new(Vec::new());
    tar.append_dir_all(".", &layout).unwrap();
    let (mut archive, path) = (tar.into_inner().unwrap(), pipe.clone());
    // Padding that the writer must be able to get rid of.
    archive.resize(archive.len() + (1 << 20), 0);
    let writer = std::thread::spawn(move || fs::write(path, archive));
    let store = store(&dir.path().join("store"), BTreeMap::new()).await;
    let records = store.import(&pipe, quiet()).await.unwrap();
    writer.join().unwrap().unwrap();
    assert_eq!((records.len(), store.list().len()), (1, 1));
    let pinned = format!("nested@{}", Digest::of(&nested));
    for name in ["declared:1", "undeclared:1", "nested:1", pinned.as_str()] {
        let id = store.lookup(name).unwrap().id;
        assert_eq!(id, Digest::of(&native.config).to_string(), "{name}");
    }
}

//! The image store end to end: import in every form, pull, names, collection.
#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod gc;
mod hostile;
mod mock;
mod pulls;
mod resume;
mod sharing;
mod unpack;

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use pintle_image::{
    Digest, ImageConfig, ImageError, ImageStore, Progress, ProgressFn, PullRequest,
};

use mock::Registry;

const NATIVE: &str = if cfg!(target_arch = "x86_64") {
    "amd64"
} else {
    "arm64"
};

fn quiet() -> ProgressFn {
    Arc::new(|_: Progress| {})
}

fn is_root() -> bool {
    pintle_needs::root()
}

/// A two-layer image: the second hides `/old` and replaces `/greeting`.
struct Image {
    layers: Vec<Vec<u8>>,
    plain: Vec<Vec<u8>>,
    config: Vec<u8>,
    manifest: Vec<u8>,
}

fn tar_of(files: &[(&str, &str)]) -> Vec<u8> {
    let mut tar = tar::Builder::new(Vec::new());
    for (name, content) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        tar.append_data(&mut header, name, content.as_bytes())
            .unwrap();
    }
    tar.into_inner().unwrap()
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut out = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    out.write_all(bytes).unwrap();
    out.finish().unwrap()
}

fn image(mark: &str) -> Image {
    let plain = vec![
        tar_of(&[("old", "x"), ("greeting", "first"), ("base", "shared")]),
        tar_of(&[(".wh.old", ""), ("greeting", mark)]),
    ];
    image_of(plain, NATIVE)
}

fn image_of(plain: Vec<Vec<u8>>, architecture: &str) -> Image {
    let layers: Vec<Vec<u8>> = plain.iter().map(|bytes| gzip(bytes)).collect();
    let config = serde_json::json!({
        "architecture": architecture, "os": "linux",
        "config": { "Cmd": ["/bin/sh"], "Env": ["PATH=/bin"] },
        "rootfs": {
            "type": "layers",
            "diff_ids": plain.iter().map(|bytes| Digest::of(bytes)).collect::<Vec<_>>(),
        },
    });
    let config = serde_json::to_vec(&config).unwrap();
    let descriptor = |kind: &str, bytes: &[u8]| {
        serde_json::json!({
            "mediaType": format!("application/vnd.oci.image.{kind}"),
            "digest": Digest::of(bytes), "size": bytes.len(),
        })
    };
    let manifest = serde_json::json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": descriptor("config.v1+json", &config),
        "layers": layers.iter().map(|l| descriptor("layer.v1.tar+gzip", l)).collect::<Vec<_>>(),
    });
    Image {
        layers,
        plain,
        config,
        manifest: serde_json::to_vec(&manifest).unwrap(),
    }
}

impl Image {
    fn blobs(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.layers.iter().chain([&self.config, &self.manifest])
    }

    /// A multi-platform index, of which only this image exists.
    fn index(&self) -> Vec<u8> {
        let index = serde_json::json!({ "schemaVersion": 2, "manifests": [
            { "digest": Digest::of(b"other"), "size": 1,
              "platform": { "os": "linux", "architecture": "s390x" } },
            { "digest": Digest::of(&self.manifest), "size": self.manifest.len(),
              "platform": { "os": "linux", "architecture": NATIVE } },
        ]});
        serde_json::to_vec(&index).unwrap()
    }

    fn write_layout(&self, dir: &Path, name: &str) {
        let blobs = dir.join("blobs/sha256");
        fs::create_dir_all(&blobs).unwrap();
        for blob in self.blobs() {
            fs::write(blobs.join(Digest::of(blob).hex()), blob).unwrap();
        }
        fs::write(dir.join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#).unwrap();
        let index = serde_json::json!({ "schemaVersion": 2, "manifests": [{
            "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "digest": Digest::of(&self.manifest), "size": self.manifest.len(),
            "annotations": { "org.opencontainers.image.ref.name": name },
        }]});
        fs::write(dir.join("index.json"), serde_json::to_vec(&index).unwrap()).unwrap();
    }
}

async fn store(root: &Path, registries: BTreeMap<String, pintle_image::Registry>) -> ImageStore {
    ImageStore::open(ImageConfig {
        root: root.to_owned(),
        registries,
        ..ImageConfig::default()
    })
    .await
    .unwrap()
}

fn read_lower(lowers: &[std::path::PathBuf], file: &str) -> Option<String> {
    lowers
        .iter()
        .find_map(|lower| fs::read_to_string(lower.join(file)).ok())
}

#[tokio::test]
async fn layouts_and_archives_are_imported_and_outlive_a_restart() {
    if !is_root() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let image = image("second");
    let layout = dir.path().join("layout");
    image.write_layout(&layout, "docker.io/library/demo:1");
    let mut tar = tar::Builder::new(Vec::new());
    tar.append_dir_all(".", &layout).unwrap();
    let archive = dir.path().join("demo.tar.gz");
    fs::write(&archive, gzip(&tar.into_inner().unwrap())).unwrap();
    for (n, path) in [&layout, &archive].into_iter().enumerate() {
        let root = dir.path().join(format!("store{n}"));
        let first = store(&root, BTreeMap::new()).await;
        let records = first.import(path, quiet()).await.unwrap();
        assert_eq!(records.len(), 1);
        drop(first);
        let again = store(&root, BTreeMap::new()).await;
        let record = again.lookup("demo:1").expect("known by its short name");
        assert_eq!(record, records[0]);
        assert_eq!(record.id, Digest::of(&image.config).to_string());
        assert_eq!(record.repo_tags, ["docker.io/library/demo:1"]);
        assert!(again.lookup(&record.id).is_some());
        assert!(again.lookup(&record.repo_digests[0]).is_some());
        assert_eq!(
            record
                .config
                .config()
                .as_ref()
                .unwrap()
                .cmd()
                .as_ref()
                .unwrap(),
            &["/bin/sh"]
        );
        let rootfs = again.prepare("c1", &record.id).await.unwrap();
        assert_eq!(rootfs, again.prepare("c1", &record.id).await.unwrap());
        assert_eq!(rootfs.lowers.len(), 2);
        assert_eq!(read_lower(&rootfs.lowers, "greeting").unwrap(), "second");
        assert_eq!(read_lower(&rootfs.lowers, "base").unwrap(), "shared");
        assert!(rootfs.upper.is_dir() && rootfs.merged.is_dir());
    }
}

#[tokio::test]
async fn docker_archives_are_imported() {
    if !is_root() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let image = image("docker");
    let mut tar = tar::Builder::new(Vec::new());
    let mut add = |name: &str, bytes: &[u8]| {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        header.set_mode(0o644);
        tar.append_data(&mut header, name, bytes).unwrap();
    };
    add("config.json", &image.config);
    add("a/layer.tar", &image.plain[0]);
    add("b/layer.tar", &image.plain[1]);
    let manifest = br#"[{"Config":"config.json","RepoTags":["demo:docker","other.io/x:1"],
        "Layers":["a/layer.tar","b/layer.tar"]}]"#;
    add("manifest.json", manifest);
    let archive = dir.path().join("demo.tar");
    fs::write(&archive, tar.into_inner().unwrap()).unwrap();
    let store = store(&dir.path().join("store"), BTreeMap::new()).await;
    store.import(&archive, quiet()).await.unwrap();
    let record = store.lookup("docker.io/library/demo:docker").unwrap();
    assert_eq!(record, store.lookup("other.io/x:1").unwrap());
    let rootfs = store.prepare("c", &record.id).await.unwrap();
    assert_eq!(read_lower(&rootfs.lowers, "greeting").unwrap(), "docker");
}

#[tokio::test]
async fn bad_archives_are_refused_and_leave_nothing() {
    if !is_root() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("store");
    let store = store(&root, BTreeMap::new()).await;
    let garbage = dir.path().join("garbage");
    fs::write(&garbage, "this is no archive at all").unwrap();
    assert!(matches!(
        store.import(&garbage, quiet()).await,
        Err(ImageError::BadArchive { .. })
    ));
    let mut whole = tar::Builder::new(Vec::new());
    let noise: Vec<u8> = (0..100_000_u32).flat_map(u32::to_le_bytes).collect();
    let mut header = tar::Header::new_gnu();
    header.set_size(noise.len() as u64);
    whole.append_data(&mut header, "blob", &noise[..]).unwrap();
    let whole = gzip(&whole.into_inner().unwrap());
    for input in [&whole[..whole.len() / 2], &[0x1b; 1024]] {
        fs::write(&garbage, input).unwrap();
        let error = store.import(&garbage, quiet()).await.unwrap_err();
        let message = error.to_string();
        assert!(message.contains("expected a complete tar"), "{message}");
        assert!(!message.contains(char::is_control), "{message:?}");
    }
    let layout = dir.path().join("layout");
    let image = image("tampered");
    image.write_layout(&layout, "demo:1");
    let layer = layout
        .join("blobs/sha256")
        .join(Digest::of(&image.layers[1]).hex());
    fs::write(layer, gzip(&image.plain[0])).unwrap();
    let error = store.import(&layout, quiet()).await.unwrap_err();
    assert!(
        matches!(error, ImageError::DigestMismatch { .. }),
        "{error}"
    );
    assert!(store.list().is_empty());
    assert_eq!(fs::read_dir(root.join("ingest")).unwrap().count(), 0);
    store.gc(&[]).await.unwrap();
    assert_eq!(fs::read_dir(root.join("blobs/sha256")).unwrap().count(), 0);
}

#[tokio::test]
async fn names_move_and_collection_keeps_what_is_used() {
    if !is_root() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("store");
    let store = store(&root, BTreeMap::new()).await;
    let mut ids = Vec::new();
    for mark in ["one", "two"] {
        let layout = dir.path().join(mark);
        image(mark).write_layout(&layout, "demo:latest");
        ids.push(store.import(&layout, quiet()).await.unwrap()[0].id.clone());
    }
    assert_eq!(store.lookup("demo").unwrap().id, ids[1]);
    assert!(store.lookup(&ids[0]).unwrap().repo_tags.is_empty());
    let snapshots = || fs::read_dir(root.join("snapshots")).unwrap().count();
    assert_eq!(snapshots(), 3, "the lower layer is shared");
    let rootfs = store.prepare("running", &ids[0]).await.unwrap();
    store.remove(&ids[0]).await.unwrap();
    assert_eq!(snapshots(), 3, "a container stands on it");
    assert!(rootfs.lowers.iter().all(|lower| lower.is_dir()));
    // A list of live containers that is a little old does no harm.
    store.gc(&[]).await.unwrap();
    assert!(rootfs.upper.is_dir());
    store.release("running").await.unwrap();
    store.release("running").await.unwrap();
    assert!(store.gc(&[]).await.is_ok());
    assert_eq!(snapshots(), 2);
    store.remove("demo").await.unwrap();
    assert_eq!(snapshots(), 0);
    let missing = store.remove("demo").await;
    assert!(matches!(missing, Err(ImageError::NotFound { .. })));
}

/// The names in `ingest`, apart from the downloads that a later pull resumes.
fn temporaries(root: &Path) -> Vec<String> {
    let entries = fs::read_dir(root.join("ingest")).unwrap();
    let names = entries.map(|it| it.unwrap().file_name().into_string().unwrap());
    names.filter(|it| !it.starts_with("download-")).collect()
}

fn request(reference: impl Into<String>) -> PullRequest {
    PullRequest {
        reference: reference.into(),
        ..PullRequest::default()
    }
}

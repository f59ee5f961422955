//! Garbage collection: what is removed, in which order, and what never is.

use std::time::Duration;

use pintle_image::{GcPolicy, ImageRecord};

use super::*;

const NO_MINIMUM_AGE: GcPolicy = GcPolicy {
    high_threshold: 100,
    low_threshold: 0,
    minimum_age: Duration::ZERO,
    maximum_age: None,
};

async fn open(root: &Path, gc: GcPolicy) -> ImageStore {
    let config = ImageConfig {
        root: root.to_owned(),
        gc,
        ..ImageConfig::default()
    };
    ImageStore::open(config).await.unwrap()
}

async fn pull(store: &ImageStore, mark: &str) -> ImageRecord {
    let registry = Registry::serve(&image(mark)).await;
    store.pull(registry.request(), quiet()).await.unwrap()
}

fn has(store: &ImageStore, record: &ImageRecord) -> bool {
    store.lookup(&record.id).is_some()
}

#[tokio::test]
async fn the_least_recently_used_image_goes_first_and_needed_ones_stay() {
    if !is_root() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let (root, layout) = (dir.path().join("store"), dir.path().join("layout"));
    let store = open(&root, NO_MINIMUM_AGE).await;
    image("imported").write_layout(&layout, "imported:1");
    store.import(&layout, quiet()).await.unwrap();
    let imported = pull(&store, "imported").await;
    let running = pull(&store, "running").await;
    let wanted = pull(&store, "wanted").await;
    let used_last = pull(&store, "used last").await;
    let oldest = pull(&store, "oldest").await;
    let rootfs = store.prepare("running", &running.id).await.unwrap();
    store.prepare("ended", &used_last.id).await.unwrap();
    store.release("ended").await.unwrap();
    let names = wanted.repo_tags.clone();
    store.protect(move || names.clone());

    assert_eq!(store.reclaim(0).await, 0);
    assert_eq!(store.list().len(), 5);
    assert!(store.reclaim(1).await >= 512);
    assert!(!has(&store, &oldest) && has(&store, &used_last));
    assert!(store.reclaim(u64::MAX).await >= 512);
    assert_eq!(store.reclaim(u64::MAX).await, 0);
    assert_eq!(
        [&imported, &running, &wanted].map(|it| has(&store, it)),
        [true; 3]
    );
    assert_eq!(read_lower(&rootfs.lowers, "base").unwrap(), "shared");
    assert_eq!(fs::read_dir(root.join("snapshots")).unwrap().count(), 4);
    assert_eq!(fs::read_dir(root.join("ingest")).unwrap().count(), 0);

    // Pins and containers outlive the agent.
    let store = open(&root, NO_MINIMUM_AGE).await;
    assert_eq!(store.list().len(), 3);
    store.reclaim(u64::MAX).await;
    assert!(has(&store, &imported) && has(&store, &running) && !has(&store, &wanted));
}

#[tokio::test]
async fn young_images_and_those_of_the_last_release_stay() {
    if !is_root() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), GcPolicy::default()).await;
    let record = pull(&store, "one").await;
    assert_eq!(store.reclaim(u64::MAX).await, 0);

    let file = dir.path().join("index.json");
    let mut index: serde_json::Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    let stored = index["images"][&record.id].as_object_mut().unwrap();
    stored.retain(|key, _| key == "record" || key == "blobs");
    fs::write(&file, index.to_string()).unwrap();
    let store = open(dir.path(), NO_MINIMUM_AGE).await;
    assert_eq!(
        store.reclaim(u64::MAX).await,
        0,
        "it may have been imported"
    );
    pull(&store, "one").await;
    store.reclaim(u64::MAX).await;
    assert!(store.list().is_empty());
}

#[tokio::test]
async fn a_pull_over_the_threshold_starts_a_collection() {
    if !is_root() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    // Any disk is over this threshold, and none gets down to it.
    let policy = GcPolicy {
        high_threshold: 0,
        ..NO_MINIMUM_AGE
    };
    let store = open(dir.path(), policy).await;
    pull(&store, "one").await;
    let (send, mut warnings) = tokio::sync::mpsc::unbounded_channel();
    tokio::select! {
        () = store.collect_garbage(move |warning| send.send(warning).unwrap()) => unreachable!(),
        warning = warnings.recv() => {
            assert!(warning.unwrap().starts_with("Insufficient free disk space"));
        }
    }
    assert!(store.list().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn collection_never_breaks_a_pull_in_flight() {
    if !is_root() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), NO_MINIMUM_AGE).await;
    // Its lower layer is garbage as soon as the next pull has found it present.
    let unused = pull(&store, "unused").await;
    let registry = Registry::serve(&image("new")).await;
    let collector = store.clone();
    let progress: ProgressFn = Arc::new(move |_| {
        let runtime = tokio::runtime::Handle::current();
        tokio::task::block_in_place(|| runtime.block_on(collector.reclaim(u64::MAX)));
    });
    let record = store.pull(registry.request(), progress).await.unwrap();
    assert!(!has(&store, &unused));
    let rootfs = store.prepare("c", &record.id).await.unwrap();
    assert_eq!(read_lower(&rootfs.lowers, "base").unwrap(), "shared");
    assert_eq!(read_lower(&rootfs.lowers, "greeting").unwrap(), "new");
}

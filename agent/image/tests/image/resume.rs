//! A pull continues the downloads of one that a restart or an outage has interrupted.

use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, SystemTime};

use super::mock::{Reply, Request};
use super::*;

/// Bytes of the upper layer that arrive before the interruption.
const RECEIVED: usize = 1 << 20;

/// A small layer, and a large one above it.
fn large_image() -> Image {
    let noise = (0..40_000_u32).map(|it| Digest::of(&it.to_le_bytes()).hex().to_owned());
    let upper = tar_of(&[("noise", &noise.collect::<String>())]);
    image_of(vec![tar_of(&[("base", "x")]), upper], NATIVE)
}

struct Interrupted {
    dir: tempfile::TempDir,
    image: Image,
    registry: Registry,
}

impl Interrupted {
    /// Cancels a pull once the lower layer is unpacked and the upper one has stalled. `alter` serves the later pulls.
    async fn new(alter: fn(&Request, Reply) -> Reply) -> Self {
        let (dir, image) = (tempfile::tempdir().unwrap(), large_image());
        let (upper, has_stalled) = (image.layers[1].clone(), AtomicBool::new(false));
        let registry = Registry::start(&image, None, move |request, mut reply| {
            if reply.body == upper && !has_stalled.swap(true, Ordering::Relaxed) {
                (reply.cut, reply.stalls) = (Some(RECEIVED), true);
                return reply;
            }
            alter(request, reply)
        })
        .await;
        let this = Self {
            dir,
            image,
            registry,
        };
        let (send, mut steps) = tokio::sync::mpsc::unbounded_channel();
        let progress: ProgressFn = Arc::new(move |step| send.send(step).unwrap());
        let bytes = (RECEIVED + this.image.layers[0].len()) as u64;
        let mut awaited = vec![
            Progress::Downloaded { bytes },
            Progress::Unpacked { layer: 0 },
        ];
        let stalled = async {
            while !awaited.is_empty() {
                let step = steps.recv().await.unwrap();
                awaited.retain(|it| *it != step);
            }
        };
        let store = this.restart().await;
        tokio::select! {
            result = store.pull(this.registry.request(), progress) => panic!("{result:?}"),
            () = stalled => {}
        }
        // The last write may still be in flight.
        fs::File::open(this.download(1)).unwrap().lock().unwrap();
        this.registry.take_requests();
        this
    }

    /// Opens the store and collects garbage, as a starting agent does.
    async fn restart(&self) -> ImageStore {
        let store = store(self.dir.path(), BTreeMap::new()).await;
        store.gc(&[]).await.unwrap();
        store
    }

    fn download(&self, layer: usize) -> PathBuf {
        let digest = Digest::of(&self.image.layers[layer]);
        let mut files = self.ingest().into_iter();
        let file = files.find(|it| it.to_str().unwrap().contains(digest.hex()));
        file.unwrap()
    }

    fn ingest(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.dir.path().join("ingest")).unwrap();
        entries.map(|it| it.unwrap().path()).collect()
    }

    /// The Range headers of the requests for each layer since the last call.
    fn ranges(&self) -> [Vec<String>; 2] {
        let requests = self.registry.take_requests();
        [0, 1].map(|layer| {
            let digest = Digest::of(&self.image.layers[layer]);
            let own = requests.iter().filter(|it| it.path.ends_with(digest.hex()));
            own.map(|it| it.header("range").to_owned()).collect()
        })
    }

    /// The Range header that resumes the upper layer.
    fn rest(&self) -> String {
        let length = self.download(1).metadata().unwrap().len();
        assert!(length >= RECEIVED as u64 / 2, "{length}");
        format!("bytes={length}-")
    }

    async fn pull_whole(&self, request: PullRequest) {
        let store = self.restart().await;
        let record = store.pull(request, quiet()).await.unwrap();
        let rootfs = store.prepare("c", &record.id).await.unwrap();
        assert_eq!(read_lower(&rootfs.lowers, "base").unwrap(), "x");
        assert_eq!(
            read_lower(&rootfs.lowers, "noise").unwrap().len(),
            2_560_000
        );
        assert_eq!(self.ingest(), [] as [PathBuf; 0]);
    }
}

#[tokio::test]
async fn a_pull_after_a_restart_requests_only_what_is_missing() {
    if !is_root() {
        return;
    }
    let pull = Interrupted::new(|_, reply| reply).await;
    let rest = pull.rest();
    pull.pull_whole(pull.registry.request()).await;
    assert_eq!(pull.ranges(), [vec![], vec![rest]]);
}

#[tokio::test]
async fn downloads_that_a_power_failure_damaged_start_over_in_the_same_pull() {
    if !is_root() {
        return;
    }
    let pull = Interrupted::new(|_, reply| reply).await;
    let rest = pull.rest();
    for file in [0, 1].map(|layer| pull.download(layer)) {
        let length = file.metadata().unwrap().len();
        fs::write(&file, vec![0; length.try_into().unwrap()]).unwrap();
    }
    pull.pull_whole(pull.registry.request()).await;
    let whole = String::new();
    assert_eq!(pull.ranges(), [vec![whole.clone()], vec![rest, whole]]);
}

#[tokio::test]
async fn a_registry_that_refuses_ranges_fails_only_one_pull() {
    if !is_root() {
        return;
    }
    let pull = Interrupted::new(|request, reply| match request.header("range") {
        "" => reply,
        _ => Reply::new(416, ""),
    })
    .await;
    let store = pull.restart().await;
    let error = store.pull(pull.registry.request(), quiet()).await;
    assert!(error.unwrap_err().message().contains("416"));
    pull.pull_whole(pull.registry.request()).await;
}

#[tokio::test]
async fn another_repository_must_serve_the_same_blobs_itself() {
    if !is_root() {
        return;
    }
    let pull = Interrupted::new(|_, reply| reply).await;
    let other = request(format!("{}/other/demo:1", pull.registry.address));
    pull.pull_whole(other).await;
    assert_eq!(pull.ranges(), [[""], [""]]);
}

#[tokio::test]
async fn a_download_that_another_pull_writes_is_neither_shared_nor_deleted() {
    if !is_root() {
        return;
    }
    let pull = Interrupted::new(|_, reply| reply).await;
    let file = pull.download(1);
    let writer = fs::File::open(&file).unwrap();
    writer.lock().unwrap();
    let store = pull.restart().await;
    store.pull(pull.registry.request(), quiet()).await.unwrap();
    assert_eq!(pull.ranges()[1], [""]);
    store.reclaim(u64::MAX).await;
    assert_eq!(pull.ingest(), [file]);
}

#[tokio::test]
async fn downloads_are_deleted_after_a_day_and_under_disk_pressure() {
    if !is_root() {
        return;
    }
    let pull = Interrupted::new(|_, reply| reply).await;
    let (store, files) = (pull.restart().await, [0, 1].map(|it| pull.download(it)));
    for (file, hours) in files.iter().zip([25, 23]) {
        let time = SystemTime::now() - Duration::from_hours(hours);
        fs::File::open(file).unwrap().set_modified(time).unwrap();
    }
    store.reclaim(0).await;
    assert_eq!(files.each_ref().map(|it| it.exists()), [false, true]);
    assert!(store.reclaim(1).await >= RECEIVED as u64 / 2);
    assert_eq!(pull.ingest(), [] as [PathBuf; 0]);
}

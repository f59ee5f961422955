//! Stores that fetch from one another over pipes, with a directory that the test controls.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU16};
use std::time::Duration;

use futures_util::future::{BoxFuture, try_join_all};
use parking_lot::Mutex;
use pintle_image::{Connection, Peers, PullPolicy, Pulled, Reference, RegistryLogin};
use pintle_proto::node::locate_image_response::Holder;
use pintle_proto::node::{AuthorizePeerRequest, LocateImageRequest, LocateImageResponse};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::mock::Reply;
use super::pulls::{login, private};
use super::*;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Dead,
    Silent,
    /// Sends one byte in 20 ms.
    Slow,
    /// Changes the last byte of each response.
    Corrupt,
}

/// Trusts every tag, and gives the pod `owner` the grants of `login("", "new", "a")`.
#[derive(Debug, Default)]
struct Cluster {
    stores: Mutex<BTreeMap<String, ImageStore>>,
    faults: Mutex<BTreeMap<String, Fault>>,
    fetcher: Mutex<Option<String>>,
    is_off: AtomicBool,
}

#[derive(Debug)]
struct Member(Arc<Cluster>, String);

impl Peers for Member {
    fn is_enabled(&self) -> bool {
        !self.0.is_off.load(Ordering::Relaxed)
    }

    fn locate(
        &self,
        request: LocateImageRequest,
    ) -> BoxFuture<'_, io::Result<LocateImageResponse>> {
        let wanted: Reference = request.reference.parse().unwrap();
        let (mut response, mut nodes) = (LocateImageResponse::default(), Vec::new());
        let mut images = Vec::new();
        for (node, store) in self.0.stores.lock().iter() {
            let cached = store.inventory().images.into_iter().filter(|it| it.cached);
            images.extend(cached.map(|image| (node.clone(), image)));
        }
        for (_, image) in &images {
            let own: Reference = image.reference.parse().unwrap();
            let mut tags = image.imported_tags.iter().chain(&image.resolved_tags);
            let is_wanted = wanted.digest == own.digest
                || (wanted.digest.is_none() && tags.any(|it| Some(it) == wanted.tag.as_ref()));
            if own.name() == wanted.name() && is_wanted {
                response.digest = own.digest.unwrap().to_string();
                response.imported |= !image.imported_tags.is_empty();
                response.from_registry = image.import.is_none();
                let holders = images.iter().filter(|it| it.1.reference == image.reference);
                nodes = holders.map(|it| it.0.clone()).collect();
            }
        }
        let is_usable = |node: &String| *node != self.1 && !request.failed.contains(node);
        nodes.retain(is_usable);
        if nodes.is_empty() && request.claim {
            let mut fetcher = self.0.fetcher.lock();
            match fetcher.clone().filter(is_usable) {
                Some(other) => nodes.push(other),
                None => *fetcher = Some(self.1.clone()),
            }
        }
        let holder = |node| Holder {
            node,
            address: String::new(),
        };
        response.holders = nodes.into_iter().map(holder).collect();
        let tokens = request.node_tokens.iter();
        response.proofs = tokens
            .map(|it| pintle_image::node_grant(it).into())
            .collect();
        Box::pin(async { Ok(response) })
    }

    fn authorize(&self, asked: AuthorizePeerRequest) -> BoxFuture<'_, io::Result<Vec<String>>> {
        let (mut grants, request) = (asked.grants, asked.request.unwrap());
        let mut held = request.proofs;
        if request.pod == "owner" {
            held.extend(login("", "new", "a").grants().into_iter().map(String::from));
        }
        grants.retain(|it| held.contains(it));
        Box::pin(async { Ok(grants) })
    }

    fn connect<'a>(&'a self, holder: &'a Holder) -> BoxFuture<'a, io::Result<Box<dyn Connection>>> {
        let store = self.0.stores.lock()[&holder.node].clone();
        let fault = self.0.faults.lock().get(&holder.node).copied();
        let (client, mut server) = tokio::io::duplex(1 << 20);
        tokio::spawn(async move {
            match fault {
                None => return store.serve(&mut server, Vec::new()).await,
                Some(Fault::Dead) => return Ok(()),
                Some(Fault::Silent) => std::future::pending().await,
                Some(Fault::Slow | Fault::Corrupt) => {}
            }
            let (mut near, mut far) = tokio::io::duplex(1 << 20);
            let (mut request, mut response) = (Vec::with_capacity(4096), Vec::new());
            server.read_buf(&mut request).await?;
            near.write_all(&request).await?;
            store.serve(&mut far, Vec::new()).await?;
            drop(far);
            near.read_to_end(&mut response).await?;
            if fault == Some(Fault::Corrupt) {
                *response.last_mut().unwrap() ^= 1;
                return server.write_all(&response).await;
            }
            for byte in response {
                tokio::time::sleep(Duration::from_millis(20)).await;
                server.write_u8(byte).await?;
            }
            Ok(())
        });
        Box::pin(async { Ok(Box::new(client) as Box<dyn Connection>) })
    }
}

struct Lab {
    cluster: Arc<Cluster>,
    dir: tempfile::TempDir,
}

impl Lab {
    fn new() -> Option<Self> {
        is_root().then(|| Self {
            cluster: Arc::default(),
            dir: tempfile::tempdir().unwrap(),
        })
    }

    async fn node(&self, name: &str) -> ImageStore {
        self.node_with(name, ImageConfig::default()).await
    }

    async fn node_with(&self, name: &str, mut config: ImageConfig) -> ImageStore {
        config.root = self.dir.path().join(name);
        let store = ImageStore::open(config).await.unwrap();
        store.share_with(Arc::new(Member(self.cluster.clone(), name.to_owned())));
        self.cluster
            .stores
            .lock()
            .insert(name.to_owned(), store.clone());
        store
    }

    async fn import(&self, store: &ImageStore, image: &Image, name: &str) {
        let layout = tempfile::tempdir_in(self.dir.path()).unwrap();
        image.write_layout(layout.path(), name);
        store.import(layout.path(), quiet()).await.unwrap();
    }

    fn break_node(&self, name: &str, fault: Fault) {
        self.cluster.faults.lock().insert(name.to_owned(), fault);
    }
}

/// A registry, and the switch that takes it down.
async fn registry(
    image: &Image,
    alter: fn(&mock::Request, Reply) -> Reply,
) -> (Registry, Arc<AtomicBool>) {
    let is_down = Arc::new(AtomicBool::new(false));
    let switch = is_down.clone();
    let registry = Registry::start(image, None, move |request, reply| {
        if switch.load(Ordering::Relaxed) {
            // Not retried, unlike other server errors.
            return Reply::new(501, "down");
        }
        alter(request, reply)
    });
    (registry.await, is_down)
}

fn for_pod(pod: &str, reference: &str, logins: &[RegistryLogin]) -> PullRequest {
    PullRequest {
        reference: reference.to_owned(),
        logins: logins.to_vec(),
        pod: Some(pod.to_owned()),
        policy: PullPolicy::IfNotPresent,
    }
}

async fn pull(store: &ImageStore, request: PullRequest) -> Result<String, String> {
    let pulled = store.pull_with_source(request, quiet()).await;
    let source = |it: Pulled| it.source.unwrap();
    pulled.map(source).map_err(|error| error.message())
}

fn cached(store: &ImageStore) -> Vec<String> {
    let images = store.inventory().images.into_iter().filter(|it| it.cached);
    let names = images.map(|it| it.reference.parse::<Reference>().unwrap().repository);
    let mut names: Vec<String> = names.collect();
    names.sort();
    names
}

#[tokio::test]
async fn concurrent_nodes_download_once_and_stand_in_for_a_registry_that_is_down() {
    let Some(lab) = Lab::new() else { return };
    let (registry, is_down) = registry(&image("shared"), |_, reply| reply).await;
    let name = registry.request().reference;
    let mut stores = Vec::new();
    for node in ["a", "b", "c", "d", "e"] {
        stores.push(lab.node(node).await);
    }
    let pulls = stores.iter().map(|it| pull(it, for_pod("p", &name, &[])));
    let sources = try_join_all(pulls).await.unwrap();
    let from_nodes = sources.iter().filter(|it| !it.contains("registry"));
    assert_eq!(from_nodes.count(), 4, "{sources:?}");
    let mut requests = registry.take_requests();
    requests.retain(|it| it.method == "GET");
    assert_eq!(requests.len(), 5, "index, manifest, config and two layers");

    is_down.store(true, Ordering::Relaxed);
    for node in ["a", "b", "c"] {
        lab.break_node(node, Fault::Dead);
    }
    lab.break_node("d", Fault::Corrupt);
    let late = lab.node("late").await;
    let always = PullRequest {
        policy: PullPolicy::Always,
        ..for_pod("p", &name, &[])
    };
    let error = pull(&late, always).await.unwrap_err();
    assert!(
        error.contains("501") && error.contains("imagePullPolicy Always"),
        "{error}"
    );
    let source = pull(&late, for_pod("p", &name, &[])).await.unwrap();
    assert!(source.contains("node e"), "{source}");
    let id = late.lookup(&name).unwrap().id;
    let lowers = late.prepare("c", &id).await.unwrap().lowers;
    assert_eq!(read_lower(&lowers, "greeting").unwrap(), "shared");
}

#[tokio::test]
async fn the_registry_replaces_a_faulty_peer_and_a_slow_one_is_better_than_none() {
    let Some(lab) = Lab::new() else { return };
    let (registry, is_down) = registry(&image("shared"), |_, reply| reply).await;
    let request = for_pod("p", &registry.request().reference, &[]);
    let holder = lab.node("holder").await;
    pull(&holder, request.clone()).await.unwrap();
    for (node, fault) in [
        ("a", Fault::Dead),
        ("b", Fault::Corrupt),
        ("c", Fault::Silent),
    ] {
        lab.break_node("holder", fault);
        let source = pull(&lab.node(node).await, request.clone()).await.unwrap();
        assert!(source.contains("registry"), "{fault:?}: {source}");
        lab.cluster.stores.lock().remove(node);
        *lab.cluster.fetcher.lock() = None;
    }
    is_down.store(true, Ordering::Relaxed);
    lab.break_node("holder", Fault::Corrupt);
    let store = lab.node("d").await;
    let error = pull(&store, request.clone()).await.unwrap_err();
    assert!(
        error.contains("from node holder: digest mismatch"),
        "{error}"
    );
    lab.break_node("holder", Fault::Slow);
    // The clock stands still during file I/O, and nothing else is waited for.
    lab.import(&holder, &image("imported"), "localhost:1/app:1")
        .await;
    tokio::time::pause();
    let source = pull(&store, for_pod("p", "localhost:1/app:1", &[])).await;
    assert!(source.unwrap().starts_with("node holder"));
}

#[tokio::test]
async fn peers_stand_in_for_an_outage_but_not_for_a_refusal() {
    static STATUS: AtomicU16 = AtomicU16::new(200);
    let Some(lab) = Lab::new() else { return };
    let (registry, _) = registry(&image("shared"), |_, reply| {
        match STATUS.load(Ordering::Relaxed) {
            200 => reply,
            status => Reply::new(status, ""),
        }
    })
    .await;
    let by_tag = registry.request().reference;
    let by_digest = format!("{}/library/demo@{}", registry.address, registry.index);
    let (holder, other) = (lab.node("holder").await, lab.node("other").await);
    pull(&holder, for_pod("p", &by_tag, &[])).await.unwrap();
    for status in [403, 404, 410, 412, 451] {
        STATUS.store(status, Ordering::Relaxed);
        for name in [&by_tag, &by_digest] {
            let error = pull(&other, for_pod("p", name, &[])).await.unwrap_err();
            assert!(error.ends_with("refusal holds"), "{status}: {error}");
        }
    }
    STATUS.store(501, Ordering::Relaxed);
    pull(&other, for_pod("p", &by_tag, &[])).await.unwrap();

    // An import that has lost its tag to a later one was never in the registry.
    STATUS.store(404, Ordering::Relaxed);
    let name = format!("{}/own:1", registry.address);
    lab.import(&holder, &image("first"), &name).await;
    let first = holder.inventory().images.remove(0).reference;
    lab.import(&holder, &image("second"), &name).await;
    pull(&other, for_pod("p", &first, &[])).await.unwrap();
}

#[tokio::test]
async fn each_import_is_announced_as_new_once() {
    let Some(lab) = Lab::new() else { return };
    let store = lab.node("a").await;
    for tag in ["1", "2", "1"] {
        lab.import(&store, &image("same"), &format!("localhost:1/app:{tag}"))
            .await;
        let mut inventory = store.inventory();
        assert_eq!(inventory.images[0].import.as_ref().unwrap().new_tags, [tag]);
        store.mark_announced(&mut inventory);
        assert_eq!(inventory, store.inventory());
    }
}

#[tokio::test]
async fn a_private_image_goes_only_to_a_pod_or_node_with_its_credentials() {
    let Some(lab) = Lab::new() else { return };
    let (registry, is_down) = registry(&image("private"), private).await;
    let (name, host) = (registry.request().reference, registry.address.as_str());
    let secret = [login(host, "new", "a")];
    let holder = lab.node("holder").await;
    pull(&holder, for_pod("owner", &name, &secret))
        .await
        .unwrap();
    let by_digest = format!("{host}/library/demo@{}", registry.index);
    let store = lab.node("other").await;
    let revoked = for_pod("owner", &name, &[login(host, "old", "a")]);
    let error = pull(&store, revoked).await.unwrap_err();
    assert!(
        error.contains("access denied"),
        "the registry's refusal is final: {error}"
    );

    is_down.store(true, Ordering::Relaxed);
    let refuse = async |store: &ImageStore| {
        for reference in [&name, &by_digest] {
            let error = pull(store, for_pod("tenant", reference, &[]))
                .await
                .unwrap_err();
            assert!(error.contains("with other credentials"), "{error}");
        }
    };
    refuse(&store).await;
    let source = pull(&store, for_pod("owner", &name, &secret))
        .await
        .unwrap();
    assert!(source.starts_with("node holder"), "{source}");
    let record = store.lookup(&name).unwrap();
    assert!(store.may_use(&record, &for_pod("owner", &name, &secret)));
    assert!(!store.may_use(&record, &for_pod("tenant", &name, &[])));
    refuse(&store).await;
    refuse(&holder).await;

    // A node's own login serves its pods, and other nodes that have the same one.
    is_down.store(false, Ordering::Relaxed);
    let name = format!("{host}/other:1");
    let with_login = || ImageConfig {
        registries: serde_json::from_value(
            serde_json::json!({host: {"username": "me", "password": "new"}}),
        )
        .unwrap(),
        ..ImageConfig::default()
    };
    let request = for_pod("tenant", &name, &[]);
    pull(&lab.node_with("first", with_login()).await, request.clone())
        .await
        .unwrap();
    is_down.store(true, Ordering::Relaxed);
    pull(&lab.node("without").await, request.clone())
        .await
        .unwrap_err();
    pull(&lab.node_with("second", with_login()).await, request)
        .await
        .unwrap();
}

#[tokio::test]
async fn a_crafted_manifest_obtains_no_layer_of_a_private_image() {
    let Some(lab) = Lab::new() else { return };
    let secret = image_of(vec![tar_of(&[("key", "secret")])], NATIVE);
    let (owner, _) = registry(&secret, private).await;
    let (holder, other) = (lab.node("holder").await, lab.node("other").await);
    let logins = [login(&owner.address, "new", "a")];
    pull(
        &holder,
        for_pod("owner", &owner.request().reference, &logins),
    )
    .await
    .unwrap();
    let layer = Digest::of(&secret.layers[0]).to_string();
    let without_layer = async |image: &Image| {
        let layer = layer.clone();
        let withhold = move |request: &mock::Request, reply| {
            if request.path.ends_with(&layer) {
                Reply::new(404, "")
            } else {
                reply
            }
        };
        Registry::start(image, None, withhold).await
    };

    // The tenant has a copy of the manifest and the config.
    let copy = without_layer(&secret).await;
    for store in [&holder, &other] {
        let error = pull(store, for_pod("tenant", &copy.request().reference, &[])).await;
        assert!(error.unwrap_err().contains("404"));
    }

    // The private blob stands for a public layer that is unpacked already, so nothing is downloaded.
    let mut crafted = image_of(vec![tar_of(&[("public", "x")])], NATIVE);
    lab.import(&holder, &crafted, "localhost:1/public:1").await;
    let public = Digest::of(&crafted.layers[0]).to_string();
    crafted.manifest = String::from_utf8(crafted.manifest)
        .unwrap()
        .replace(&public, &layer)
        .into();
    let crafted = without_layer(&crafted).await;
    let name = format!("{}/crafted:1", crafted.address);
    pull(&holder, for_pod("tenant", &name, &[])).await.unwrap();
    assert_eq!(cached(&holder), ["library/demo", "public"]);
}

#[tokio::test]
async fn the_cache_is_bounded_yields_first_and_is_filled_by_a_new_pull() {
    let Some(lab) = Lab::new() else { return };
    let (first, second) = (image("first"), image("second"));
    let size = first.blobs().map(Vec::len).sum::<usize>() + first.index().len();
    let config = ImageConfig {
        cache_size: Some(size as u64 * 3 / 2),
        ..ImageConfig::default()
    };
    let store = lab.node_with("a", config).await;
    let (one, two) = (
        Registry::serve(&first).await,
        Registry::serve(&second).await,
    );
    let names = [
        format!("{}/one:1", one.address),
        format!("{}/two:1", two.address),
    ];
    lab.cluster.is_off.store(true, Ordering::Relaxed);
    store.pull(request(&names[0]), quiet()).await.unwrap();
    lab.cluster.is_off.store(false, Ordering::Relaxed);
    pull(&store, for_pod("p", &names[0], &[])).await.unwrap();
    assert_eq!(cached(&store), [""; 0], "pulled before images were shared");
    pull(&store, request(&names[0])).await.unwrap();
    assert_eq!(cached(&store), ["one"]);
    pull(&store, for_pod("p", &names[1], &[])).await.unwrap();
    assert_eq!(
        cached(&store),
        ["two"],
        "with the layer that it did not unpack"
    );

    assert!(store.reclaim(1).await > 0);
    assert_eq!((cached(&store).len(), store.list().len()), (0, 2));
    lab.import(&store, &image("third"), "localhost:1/imported:1")
        .await;
    pull(&store, request(&names[0])).await.unwrap();
    assert_eq!(
        cached(&store),
        ["imported"],
        "a pull does not displace an import"
    );
    lab.cluster.is_off.store(true, Ordering::Relaxed);
    store.trim_cache().await.unwrap();
    assert_eq!((cached(&store).len(), store.list().len()), (0, 3));
}

#[tokio::test]
async fn a_docker_archive_is_shared_and_a_damaged_cache_is_dropped() {
    let Some(lab) = Lab::new() else { return };
    let (image, archive) = (image("docker"), lab.dir.path().join("archive"));
    fs::create_dir(&archive).unwrap();
    for (name, content) in [
        ("c", &image.config),
        ("0", &image.plain[0]),
        ("1", &image.plain[1]),
    ] {
        fs::write(archive.join(name), content).unwrap();
    }
    let manifest = r#"[{"Config": "c", "RepoTags": ["localhost:1/app:1"], "Layers": ["0", "1"]}]"#;
    fs::write(archive.join("manifest.json"), manifest).unwrap();
    lab.node("a").await.import(&archive, quiet()).await.unwrap();
    // The cache outlasts a restart.
    let (holder, server) = (lab.node("a").await, lab.node("server").await);
    let digest = holder.list().remove(0).manifest_digest;
    let share = PullRequest {
        policy: PullPolicy::Import,
        ..request(format!("localhost:1/app:1@{digest}"))
    };
    assert!(pull(&server, share).await.unwrap().starts_with("node a"));
    assert_eq!(server.inventory().images[0].imported_tags, ["1"]);
    server.remove("localhost:1/app:1").await.unwrap();
    assert_eq!(
        fs::read_dir(server.root().join("snapshots/cache"))
            .unwrap()
            .count(),
        0
    );

    let entry = fs::read_dir(holder.root().join("snapshots/cache"))
        .unwrap()
        .next();
    let layer = entry
        .unwrap()
        .unwrap()
        .path()
        .join(Digest::of(&image.plain[1]).hex());
    fs::write(layer, "damaged").unwrap();
    pull(&server, for_pod("p", "localhost:1/app:1", &[]))
        .await
        .unwrap_err();
    while !cached(&holder).is_empty() {
        holder.changed().await;
    }
}

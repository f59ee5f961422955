//! The ImageService on a real store. The images have no layers, so no test needs root.

use std::path::Path;

use futures_util::TryStreamExt;
use pintle_image::{Digest, ImageConfig};
use serde_json::{Value, json};

use super::*;

async fn open(dir: &Path) -> Images {
    let config = ImageConfig {
        root: dir.join("store"),
        ..ImageConfig::default()
    };
    Images::new(ImageStore::open(config).await.unwrap())
}

/// Returns the image's ID and the digest of its index.
async fn import(images: &Images, names: &[&str], user: &str) -> (String, String) {
    let layout = tempfile::tempdir().unwrap();
    let blobs = layout.path().join("blobs/sha256");
    std::fs::create_dir_all(&blobs).unwrap();
    let put = |document: Value| {
        let text = document.to_string();
        let digest = Digest::of(text.as_bytes());
        std::fs::write(blobs.join(digest.hex()), &text).unwrap();
        json!({"digest": digest, "size": text.len()})
    };
    let config = put(json!({
        "architecture": "amd64", "os": "linux", "config": {"User": user},
        "rootfs": {"type": "layers", "diff_ids": []},
    }));
    let manifest = put(json!({"config": config, "layers": []}));
    let index = put(json!({"manifests": [manifest]}));
    let entry = |name| json!({"digest": index["digest"], "annotations": {"io.containerd.image.name": name}});
    let top = json!({"manifests": names.iter().map(entry).collect::<Vec<_>>()});
    std::fs::write(layout.path().join("index.json"), top.to_string()).unwrap();
    let imported = images.store.import(layout.path(), Arc::new(|_| {}));
    imported.await.unwrap();
    let digest = |descriptor: &Value| descriptor["digest"].as_str().unwrap().to_owned();
    (digest(&config), digest(&index))
}

fn spec(image: &str) -> v1::ImageSpec {
    v1::ImageSpec {
        image: image.to_owned(),
        ..v1::ImageSpec::default()
    }
}

async fn get(images: &Images, name: &str) -> Option<v1::Image> {
    let request = v1::ImageStatusRequest {
        image: Some(spec(name)),
        verbose: false,
    };
    let response = images.image_status(Request::new(request)).await;
    response.unwrap().into_inner().image
}

async fn inodes(images: &Images) -> u64 {
    let response = images.image_fs_info(Request::new(v1::ImageFsInfoRequest {}));
    let info = response.await.unwrap().into_inner();
    info.image_filesystems[0].inodes_used.unwrap().value
}

#[tokio::test]
async fn an_image_is_found_by_every_kind_of_reference() {
    let dir = tempfile::tempdir().unwrap();
    let images = open(dir.path()).await;
    let (id, index) = import(&images, &["demo:1"], "1003:1004").await;
    import(&images, &["named:1"], "www-data:1004").await;
    let image = get(&images, "demo:1").await.unwrap();
    assert_eq!(image.id, id);
    assert_eq!(image.repo_tags, ["docker.io/library/demo:1"]);
    let digested = format!("docker.io/library/demo@{index}");
    assert_eq!(image.repo_digests, [digested.as_str()]);
    assert!(image.pinned && image.size > 0);
    assert_eq!((image.uid.unwrap().value, &*image.username), (1003, ""));
    for name in [&digested[..], &id[..], &id[7..], &id[7..20], &id[..11]] {
        assert_eq!(get(&images, name).await.as_ref(), Some(&image), "{name}");
    }
    for name in ["demo", "demo:2", "sha256:", &id[7..10], "Not A Name"] {
        assert_eq!(get(&images, name).await, None, "{name}");
    }
    assert_eq!(images.store.lookup(&id[7..20]), None);
    let named = get(&images, "named:1").await.unwrap();
    assert_eq!((named.uid, &*named.username), (None, "www-data"));

    let filter = |name| {
        let image = Some(spec(name));
        Some(v1::ImageFilter { image })
    };
    assert_eq!(images.list(filter("demo:1")), [image]);
    assert_eq!(images.list(filter("")).len(), 2);
    for (name, sizes) in [("", vec![2]), ("absent", vec![])] {
        let filter = filter(name);
        let stream = images.stream_images(Request::new(v1::StreamImagesRequest { filter }));
        let stream = stream.await.unwrap().into_inner();
        let batches = stream.map_ok(|message| message.images.len());
        assert_eq!(batches.try_collect::<Vec<_>>().await.unwrap(), sizes);
    }
}

#[tokio::test]
async fn removal_by_one_name_removes_all_and_is_idempotent() {
    let dir = tempfile::tempdir().unwrap();
    let images = open(dir.path()).await;
    let empty = inodes(&images).await;
    let (id, _) = import(&images, &["demo:1", "example.com/demo:2"], "").await;
    assert_eq!(get(&images, &id).await.unwrap().repo_tags.len(), 2);
    assert_eq!(inodes(&images).await, empty + 3);
    for _ in 0..2 {
        let image = Some(spec("demo:1"));
        let removed = images.remove_image(Request::new(v1::RemoveImageRequest { image }));
        removed.await.unwrap();
        assert_eq!(images.list(None), []);
    }
    while inodes(&images).await > empty {}
}

#[tokio::test]
async fn invalid_pulls_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let images = open(dir.path()).await;
    for (name, handler, auth, expected) in [
        ("", "", "", "invalid image"),
        ("Demo", "", "", "invalid reference format"),
        ("127.0.0.1:1/demo", "kata", "", "invalid runtime_handler"),
        ("127.0.0.1:1/demo", "", "%", "invalid auth"),
    ] {
        let request = v1::PullImageRequest {
            image: Some(v1::ImageSpec {
                runtime_handler: handler.to_owned(),
                ..spec(name)
            }),
            auth: Some(v1::AuthConfig {
                auth: auth.to_owned(),
                ..v1::AuthConfig::default()
            }),
            sandbox_config: None,
        };
        let error = images.pull_image(Request::new(request)).await.unwrap_err();
        assert_eq!(error.code(), Code::InvalidArgument);
        assert!(error.message().starts_with(expected), "{error}");
    }
}

#[test]
fn every_form_of_credentials_becomes_a_login() {
    let of = |fields: [&str; 6]| {
        let [username, password, auth, address, identity, token] = fields.map(str::to_owned);
        let auth = v1::AuthConfig {
            username,
            password,
            auth,
            server_address: address,
            identity_token: identity,
            registry_token: token,
        };
        let it = login(auth, "own".to_owned()).unwrap()?;
        let (registry, kind) = (it.registry, it.kind);
        Some(format!(
            "{registry} {kind:?} {}:{}",
            it.username, it.password
        ))
    };
    assert_eq!(of(["", "", "", "other", "", ""]), None);
    for (fields, expected) in [
        (["me", "pw", "", "", "", ""], "own Password me:pw"),
        (
            ["", "", "YTpiOmM=", "other", "", ""],
            "other Password a:b:c",
        ),
        (["", "", "YTpi", "", "id", ""], "own IdentityToken :id"),
        (["", "", "", "", "", "token"], "own RegistryToken :token"),
    ] {
        assert_eq!(of(fields).unwrap(), expected);
    }
}

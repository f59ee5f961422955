//! Pulls from registries that are slow, broken, private or behind TLS.

use std::time::Duration;

use base64::Engine as _;
use pintle_image::{ImageRecord, LoginKind, RegistryLogin, VerificationPolicy};
use serde_json::{Value, json};

use super::mock::{Reply, Request};
use super::*;

async fn configured(root: &Path, registries: Value) -> ImageStore {
    store(root, serde_json::from_value(registries).unwrap()).await
}

/// Pulls into an empty store.
async fn pull_fresh(registries: Value, request: PullRequest) -> Result<ImageRecord, String> {
    let dir = tempfile::tempdir().unwrap();
    let store = configured(dir.path(), registries).await;
    let result = store.pull(request, quiet()).await;
    assert_eq!(temporaries(dir.path()), [""; 0]);
    assert_eq!(store.list().len(), usize::from(result.is_ok()));
    result.map_err(|error| error.message())
}

async fn failure(alter: impl FnMut(&Request, Reply) -> Reply + Send + 'static) -> String {
    let registry = Registry::start(&image("x"), None, alter).await;
    let message = pull_fresh(json!({}), registry.request()).await.unwrap_err();
    message.replace(&registry.address, "HOST")
}

fn challenge(request: &Request) -> Reply {
    let realm = format!("http://{}/token", request.header("host"));
    let value = format!(r#"Bearer realm="{realm}",service="mock""#);
    Reply::new(401, "").with("www-authenticate", value)
}

fn basic(pair: &str) -> String {
    let encoded = base64::engine::general_purpose::STANDARD.encode(pair);
    format!("Basic {encoded}")
}

/// Issues tokens to user `me` with a password that starts with `new`.
pub(crate) fn private(request: &Request, reply: Reply) -> Reply {
    let authorization = request.header("authorization");
    if !request.path.starts_with("/token") {
        return match authorization {
            "Bearer good" => reply,
            _ => challenge(request),
        };
    }
    assert!(request.path.contains("service=mock&scope=repository%3A"));
    if authorization.starts_with(&basic("me:new")) {
        Reply::new(200, r#"{"token":"good"}"#)
    } else {
        Reply::new(401, "incorrect username or password")
    }
}

pub(crate) fn login(registry: &str, password: &str, secret: &str) -> RegistryLogin {
    RegistryLogin {
        registry: registry.to_owned(),
        username: "me".to_owned(),
        password: password.to_owned(),
        kind: LoginKind::Password,
        secret_uid: Some(secret.to_owned()),
    }
}

#[tokio::test]
async fn pulls_share_their_work_and_a_repeated_one_is_a_single_head() {
    if !is_root() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let registry = Registry::serve(&image("pulled")).await;
    let mirror = format!("http://{}/v2/hub", registry.address);
    // The registry itself is a closed port on loopback.
    let store = configured(dir.path(), json!({"localhost:1": {"mirrors": [mirror]}})).await;
    let seen = Arc::new(AtomicUsize::new(0));
    let progress: ProgressFn = {
        let seen = Arc::clone(&seen);
        Arc::new(move |progress| {
            if let Progress::Unpacked { .. } = progress {
                seen.fetch_add(1, Ordering::Relaxed);
            }
        })
    };
    let name = "localhost:1/demo:1";
    let pulls = (0..8).map(|_| store.pull(request(name), Arc::clone(&progress)));
    let results = futures_util::future::try_join_all(pulls).await.unwrap();
    let first = &results[0];
    assert!(results.iter().all(|record| record == first));
    assert_eq!(first.repo_tags, [name]);
    assert_eq!(seen.load(Ordering::Relaxed), 2);
    // HEAD, index, manifest, config and two layers.
    assert_eq!(registry.take_requests().len(), 6);
    let rootfs = store.prepare("c", &first.id).await.unwrap();
    assert_eq!(read_lower(&rootfs.lowers, "greeting").unwrap(), "pulled");

    store.pull(request(name), quiet()).await.unwrap();
    let again = registry.take_requests();
    assert_eq!((again.len(), again[0].method.as_str()), (1, "HEAD"));
    assert_eq!(again[0].path, "/v2/hub/demo/manifests/1?ns=localhost%3A1");
}

#[tokio::test]
async fn an_index_digest_finds_the_image_and_moves_no_tag() {
    if !is_root() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let registry = Registry::serve(&image("pinned")).await;
    let name = format!("{}/demo", registry.address);
    let pinned = format!("{name}:other@{}", registry.index);
    let first = configured(dir.path(), json!({})).await;
    first.pull(request(&pinned), quiet()).await.unwrap();
    let store = configured(dir.path(), json!({})).await;
    let record = store.lookup(&pinned).unwrap();
    assert!(record.repo_tags.is_empty());
    let image_ref = format!("{name}@{}", registry.index);
    assert_eq!(record.image_ref(&pinned), image_ref);
    assert_eq!(record.image_ref(&format!("{name}:1")), image_ref);
    assert_eq!(record.image_ref(&record.id), record.id);
    assert_eq!(store.lookup(&image_ref).unwrap(), record);
    assert_eq!(record.resolved_digests(), [image_ref]);
}

#[tokio::test]
async fn broken_downloads_resume() {
    if !is_root() {
        return;
    }
    let image = image("cut");
    let layer = image.layers[0].clone();
    let (digest, mut attempt) = (Digest::of(&layer).to_string(), 0);
    let suffix = digest.clone();
    let registry = Registry::start(&image, None, move |request, mut reply| {
        if !request.path.ends_with(&suffix) {
            return reply;
        }
        attempt += 1;
        match attempt {
            1 => return Reply::new(429, "").with("retry-after", "0"),
            2 | 5 | 6 => reply.cut = Some(10),
            3 => return Reply::new(503, ""),
            4 => (reply.cut, reply.stalls) = (Some(10), true),
            // The range is ignored.
            _ => return Reply::new(200, layer.clone()),
        }
        reply
    })
    .await;
    let dir = tempfile::tempdir().unwrap();
    let config = ImageConfig {
        root: dir.path().to_owned(),
        read_timeout: Some(Duration::from_secs(2)),
        ..ImageConfig::default()
    };
    let store = ImageStore::open(config).await.unwrap();
    store.pull(registry.request(), quiet()).await.unwrap();
    let mut requests = registry.take_requests();
    requests.retain(|request| request.path.ends_with(&digest));
    let mut ranges: Vec<&str> = requests.iter().map(|it| it.header("range")).collect();
    ranges.dedup();
    assert_eq!(
        ranges,
        ["", "bytes=10-", "bytes=20-", "bytes=30-", "bytes=40-"]
    );
}

#[tokio::test(start_paused = true)]
async fn a_silent_registry_gets_longer_at_the_next_pull() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let image = format!("{}/demo:1", silent.local_addr().unwrap());
    let mut took = Vec::new();
    for _ in 0..2 {
        let began = tokio::time::Instant::now();
        pull_fresh(json!({}), request(image.clone()))
            .await
            .unwrap_err();
        took.push(began.elapsed().as_secs());
    }
    assert!(took[0] >= 15 && took[1] > took[0] * 3 / 2, "{took:?}");
}

#[tokio::test]
async fn only_layers_without_a_snapshot_are_downloaded_and_none_is_kept() {
    if !is_root() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let store = configured(dir.path(), json!({})).await;
    let first = Registry::serve(&image("first")).await;
    store.pull(first.request(), quiet()).await.unwrap();
    let (base, twice) = (image("x").plain.remove(0), tar_of(&[("twice", "x")]));
    let image = image_of(vec![base, twice.clone(), twice], NATIVE);
    let registry = Registry::serve(&image).await;
    let record = store.pull(registry.request(), quiet()).await.unwrap();
    let requests = registry.take_requests();
    let paths = requests.iter().map(|request| request.path.as_str());
    let blobs: Vec<_> = paths.filter_map(|it| it.split("/blobs/").nth(1)).collect();
    let expected = [&image.config, &image.layers[1]].map(|it| Digest::of(it).to_string());
    assert_eq!(blobs, expected);
    let rootfs = store.prepare("c", &record.id).await.unwrap();
    assert!(
        rootfs.lowers[..2]
            .iter()
            .all(|it| it.join("twice").exists())
    );
    // An index, a manifest and a config for each image.
    let kept = fs::read_dir(dir.path().join("blobs/sha256")).unwrap();
    assert_eq!(kept.count(), 6);
}

#[tokio::test]
async fn a_layer_is_unpacked_while_another_stalls_and_is_not_recorded_before_it_is_synced() {
    if !is_root() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let store = configured(dir.path(), json!({})).await;
    let image = image("stalled");
    let lower = image.layers[0].clone();
    let stalling = Registry::start(&image, None, move |_, mut reply| {
        if reply.body == lower {
            (reply.cut, reply.stalls) = (Some(10), true);
        }
        reply
    })
    .await;
    let other = Registry::serve(&image_of(vec![tar_of(&[("other", "x")])], NATIVE)).await;
    let (send, mut steps) = tokio::sync::mpsc::unbounded_channel();
    let progress: ProgressFn = Arc::new(move |step| send.send(step).unwrap());
    let meanwhile = async {
        while steps.recv().await != Some(Progress::Unpacked { layer: 1 }) {}
        store.pull(other.request(), quiet()).await.unwrap();
    };
    tokio::select! {
        result = store.pull(stalling.request(), progress) => panic!("{result:?}"),
        () = meanwhile => {}
    }
    let snapshots = || fs::read_dir(dir.path().join("snapshots")).unwrap().count();
    assert_eq!(snapshots(), 2);
    let restarted = configured(dir.path(), json!({})).await;
    assert_eq!((restarted.list().len(), snapshots()), (1, 1));
}

#[tokio::test]
async fn a_cancelled_pull_keeps_the_layers_that_have_arrived() {
    if !is_root() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let store = configured(dir.path(), json!({})).await;
    // The directory that the last layer implies needs the layers below.
    let layers = ["base", "middle", "implied/top"].map(|name| tar_of(&[(name, "x")]));
    let image = image_of(layers.to_vec(), NATIVE);
    let (base, mut is_first) = (image.layers[0].clone(), true);
    let registry = Registry::start(&image, None, move |_, mut reply| {
        if reply.body == base && std::mem::take(&mut is_first) {
            (reply.cut, reply.stalls) = (Some(10), true);
        }
        reply
    })
    .await;
    let (send, mut steps) = tokio::sync::mpsc::unbounded_channel();
    let progress: ProgressFn = Arc::new(move |step| send.send(step).unwrap());
    let received = (10 + image.layers[1].len() + image.layers[2].len()) as u64;
    let mut awaited = vec![
        Progress::Downloaded { bytes: received },
        Progress::Unpacked { layer: 1 },
        Progress::Unpacked { layer: 2 },
    ];
    let arrived = async {
        while !awaited.is_empty() {
            let step = steps.recv().await.unwrap();
            awaited.retain(|it| *it != step);
        }
    };
    tokio::select! {
        result = store.pull(registry.request(), progress) => panic!("{result:?}"),
        () = arrived => {}
    }
    registry.take_requests();
    let record = store.pull(registry.request(), quiet()).await.unwrap();
    // The HEAD and the base layer.
    assert_eq!(registry.take_requests().len(), 2);
    let rootfs = store.prepare("c", &record.id).await.unwrap();
    assert_eq!(read_lower(&rootfs.lowers, "implied/top").unwrap(), "x");
    let top = Digest::of(&image.layers[2]);
    assert!(!dir.path().join("blobs/sha256").join(top.hex()).exists());
}

#[tokio::test]
async fn blobs_that_a_power_failure_damaged_are_downloaded_again() {
    if !is_root() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let store = configured(dir.path(), json!({})).await;
    let image = image_of(vec![tar_of(&[("file", "intact")])], NATIVE);
    for blob in image.blobs() {
        let path = dir.path().join("blobs/sha256").join(Digest::of(blob).hex());
        fs::write(path, "").unwrap();
    }
    let registry = Registry::serve(&image).await;
    let error = store.pull(registry.request(), quiet()).await.unwrap_err();
    assert!(error.message().starts_with("digest mismatch of layer"));
    let record = store.pull(registry.request(), quiet()).await.unwrap();
    let rootfs = store.prepare("c", &record.id).await.unwrap();
    assert_eq!(read_lower(&rootfs.lowers, "file").unwrap(), "intact");
}

#[tokio::test]
async fn errors_are_true_bounded_and_printable() {
    let reason = |message: String| {
        let prefix = "failed to pull \"HOST/library/demo:1\": ";
        message.strip_prefix(prefix).unwrap_or(&message).to_owned()
    };
    let unknown = r#"{"errors":[{"code":"NAME_UNKNOWN","message":"no such repository"}]}"#;
    assert_eq!(
        reason(failure(move |_, _| Reply::new(404, unknown)).await),
        "HOST: 404 Not Found: name unknown: no such repository"
    );
    let token_down = failure(|request, _| match request.path.get(..6) {
        Some("/token") => Reply::new(503, "down").with("retry-after", "0"),
        _ => challenge(request),
    });
    assert_eq!(
        reason(token_down.await),
        "failed to fetch token: HOST: 503 Service Unavailable: down (retry after 0s)"
    );
    let throttled = failure(|_, _| Reply::new(429, "").with("retry-after", "3600"));
    assert_eq!(
        reason(throttled.await),
        "HOST: 429 Too Many Requests (retry after 3600s)"
    );
    let body = format!("\x1b[31mred\n\u{202e}\u{9b}{}", "<html>".repeat(400_000));
    let flood = failure(move |_, _| Reply::new(500, body.clone()).with("retry-after", "0")).await;
    let expected = r"500 Internal Server Error: \u{1b}[31mred \u{202e}\u{9b}<html>";
    assert!(flood.contains(expected) && flood.len() < 400, "{flood}");
    let looping = failure(|request, _| Reply::new(307, "").with("location", &request.path));
    assert_eq!(reason(looping.await), "HOST: too many redirects");
    let huge = failure(|_, _| Reply::new(200, vec![b' '; 5 << 20])).await;
    assert!(huge.ends_with("is larger than 4194304 bytes"), "{huge}");
    for (is_longer, expected) in [
        (false, "digest mismatch"),
        (true, "longer than the manifest says"),
    ] {
        let message = failure(move |request, mut reply| {
            if request.path.contains("/blobs/") {
                reply.body.reverse();
                reply.body.extend(is_longer.then_some(0));
            }
            reply
        });
        let message = message.await;
        assert!(message.contains(expected), "{message}");
    }
    let mirrors = json!({"127.0.0.1:1": {"mirrors": ["http://127.0.0.1:2"]}});
    let closed = pull_fresh(mirrors, request("127.0.0.1:1/x:1")).await;
    let closed = closed.unwrap_err();
    assert_eq!(closed.matches("Connection refused").count(), 2, "{closed}");
    let invalid = pull_fresh(json!({}), request("Bad Name")).await;
    assert!(invalid.unwrap_err().starts_with("invalid reference format"));
}

#[tokio::test]
async fn tokens_are_renewed_and_credentials_follow_no_redirect() {
    if !is_root() {
        return;
    }
    let image = image("redirected");
    // Another registry, which hands out anonymous tokens.
    let other = Registry::start(&image, None, |request, reply| {
        match request.header("authorization") {
            "" if request.path.starts_with("/token") => {
                Reply::new(200, r#"{"access_token":"anonymous"}"#)
            }
            "Bearer anonymous" => reply,
            _ => challenge(request),
        }
    })
    .await;
    let (target, mut expired) = (other.address.clone(), false);
    let registry = Registry::start(&image, None, move |request, reply| {
        if !request.path.contains("/blobs/") {
            private(request, reply)
        } else if std::mem::replace(&mut expired, true) {
            let location = format!("http://{target}{}", request.path);
            private(request, Reply::new(307, "").with("location", location))
        } else {
            challenge(request)
        }
    })
    .await;
    let mut request = registry.request();
    request.logins = vec![login(&registry.address, "new", "a")];
    pull_fresh(json!({}), request).await.unwrap();
    let requests = registry.take_requests();
    let tokens = requests.iter().filter(|it| it.path.starts_with("/token"));
    assert_eq!(tokens.count(), 2);
    for request in other.take_requests() {
        assert!(["", "Bearer anonymous"].contains(&request.header("authorization")));
    }
}

#[tokio::test]
async fn a_token_that_expires_within_a_layer_is_renewed_after_any_refusal() {
    if !is_root() {
        return;
    }
    let image = image("expiring");
    for (status, is_revoked) in [
        (400, false),
        (401, false),
        (403, false),
        (404, false),
        (403, true),
    ] {
        let (layer, mut issued, mut expired) = (image.layers[0].clone(), 0, 0);
        let registry = Registry::start(&image, None, move |request, mut reply| {
            if request.path.starts_with("/token") {
                issued += 1;
                return Reply::new(200, format!(r#"{{"token":"{issued}"}}"#));
            }
            let Some(token) = request.header("authorization").strip_prefix("Bearer ") else {
                return challenge(request);
            };
            if token.parse::<u32>().unwrap() <= expired {
                return Reply::new(status, "expired");
            }
            if reply.body == layer && expired == 0 {
                reply.cut = Some(10);
                expired = if is_revoked { u32::MAX } else { issued };
            }
            reply
        })
        .await;
        let pulled = pull_fresh(json!({}), registry.request()).await;
        let requests = registry.take_requests();
        let count = |prefix| {
            let matching = |request: &&Request| request.path.starts_with(prefix);
            requests.iter().filter(matching).count()
        };
        assert!(count("/token") <= 1 + image.blobs().count(), "{requests:?}");
        if is_revoked {
            assert!(pulled.unwrap_err().contains("403 Forbidden: expired"));
            continue;
        }
        pulled.unwrap();
        let digest = Digest::of(&image.layers[0]);
        let mut newest_first = requests.iter().rev();
        let last = newest_first.find(|request| request.path.ends_with(digest.hex()));
        assert_eq!(last.unwrap().header("range"), "bytes=10-", "{status}");
    }
}

#[tokio::test]
async fn identity_and_registry_tokens_are_logins() {
    if !is_root() {
        return;
    }
    let registry = Registry::start(&image("tokens"), None, |request, reply| {
        let form = "service=mock&scope=repository%3Alibrary%2Fdemo%3Apull&client_id=pintle\
                    &grant_type=refresh_token&refresh_token=a%26b";
        match (request.method.as_str(), request.path.as_str()) {
            ("POST", "/token") if request.body == form => {
                Reply::new(200, r#"{"access_token":"good"}"#)
            }
            ("POST", _) => Reply::new(401, "invalid grant"),
            _ => private(request, reply),
        }
    })
    .await;
    for (kind, secret, is_accepted) in [
        (LoginKind::IdentityToken, "a&b", true),
        (LoginKind::IdentityToken, "good", false),
        (LoginKind::RegistryToken, "good", true),
        (LoginKind::RegistryToken, "a&b", false),
    ] {
        let mut request = registry.request();
        request.logins = vec![RegistryLogin {
            kind,
            ..login(&registry.address, secret, "")
        }];
        match pull_fresh(json!({}), request).await {
            Ok(_) => assert!(is_accepted, "{kind:?}"),
            Err(error) => assert!(!is_accepted && error.contains("401"), "{kind:?}: {error}"),
        }
    }
}

#[tokio::test]
async fn every_matching_secret_is_tried_and_only_its_holders_use_the_image() {
    if !is_root() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let registry = Registry::start(&image("private"), None, private).await;
    let host = registry.address.as_str();
    let glob = host.replace("127.", "*.");
    let with = |logins: &[RegistryLogin]| PullRequest {
        logins: logins.to_vec(),
        ..registry.request()
    };
    let (old, new) = (login(host, "old", "a"), login(&glob, "new", "b"));
    let store = configured(dir.path(), json!({})).await;
    // Concurrent pulls with different passwords share no result.
    let (denied, record) = tokio::join!(
        store.pull(with(&[login(&glob, "old", "b")]), quiet()),
        store.pull(with(&[old.clone(), new.clone()]), quiet()),
    );
    let (denied, record) = (denied.unwrap_err(), record.unwrap());
    assert!(matches!(denied, ImageError::Unauthorized { .. }));
    assert!(denied.message().ends_with("incorrect username or password"));

    let store = configured(dir.path(), json!({})).await;
    assert!(store.may_use(&record, &with(&[new])));
    assert!(store.may_use(&record, &with(&[login(host, "new", "a copy")])));
    assert!(store.may_use(&record, &with(&[login(host, "rotated", "b")])));
    assert!(!store.may_use(&record, &with(&[old])));
    assert!(!store.may_use(&record, &request(&record.id)));
    assert!(!store.may_use(&record, &with(&[])));
    store.pull(with(&[]), quiet()).await.unwrap_err();
    let another = with(&[login(host, "newer", "c")]);
    assert!(!store.may_use(&record, &another));
    store.pull(another.clone(), quiet()).await.unwrap();
    assert!(store.may_use(&record, &another));
    assert!(store.may_use(&record, &with(&[login(host, "new", "b")])));

    let config = ImageConfig {
        root: dir.path().to_owned(),
        verification: VerificationPolicy::NeverVerify,
        ..ImageConfig::default()
    };
    let store = ImageStore::open(config).await.unwrap();
    assert!(store.may_use(&record, &with(&[])));

    // The node's own login serves all pods.
    let password = dir.path().join("password");
    fs::write(&password, "new\n").unwrap();
    let settings = json!({host: {"username": "me", "passwordFile": password}});
    let store = configured(dir.path(), settings).await;
    store.pull(with(&[]), quiet()).await.unwrap();
    assert!(store.may_use(&record, &with(&[])));
}

#[tokio::test]
async fn a_mirror_gets_its_own_login_and_a_failing_one_is_skipped() {
    if !is_root() {
        return;
    }
    let image = image("mirrored");
    let broken = Registry::start(&image, None, |_, _| Reply::new(503, "")).await;
    let mirror = Registry::start(&image, None, |request, reply| {
        if request.header("authorization") == basic("me:mirror") {
            return reply;
        }
        assert_eq!(request.header("authorization"), "");
        Reply::new(401, "").with("www-authenticate", r#"Basic realm="x""#)
    })
    .await;
    let mirrors = [&broken, &mirror].map(|it| format!("http://{}", it.address));
    let mut request = request("localhost:1/demo:1");
    request.logins = vec![
        login("localhost:1", "origin", "a"),
        login(&mirror.address, "mirror", "b"),
    ];
    let registries = json!({"localhost:1": {"mirrors": mirrors}});
    pull_fresh(registries, request).await.unwrap();
    assert_eq!(broken.take_requests().len(), 1);
}

#[tokio::test]
async fn tls_settings_decide_which_registries_are_trusted() {
    if !is_root() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, pem: String| {
        fs::write(dir.path().join(name), pem).unwrap();
        dir.path().join(name)
    };
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let params = |name: &str, is_ca: bool| {
        let mut params = rcgen::CertificateParams::new([name.to_owned()]).unwrap();
        if is_ca {
            params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
            params
                .distinguished_name
                .push(rcgen::DnType::CommonName, "ca");
        }
        params
    };
    // As `openssl req -x509` makes it: a CA with the server's name.
    let ca = params("127.0.0.1", true).self_signed(&key).unwrap();
    let issuer = rcgen::Issuer::new(params("127.0.0.1", true), &key);
    let leaf = params("127.0.0.1", false).signed_by(&key, &issuer).unwrap();
    let misnamed = params("other.test", true).self_signed(&key).unwrap();
    let mut expired = params("127.0.0.1", true);
    expired.not_after = rcgen::date_time_ymd(2001, 1, 1);
    let expired = expired.self_signed(&key).unwrap();

    let trust = |name, it: &rcgen::Certificate| json!({"caFile": write(name, it.pem())});
    let mut mutual = trust("ca", &ca);
    mutual["certFile"] = json!(write("cert", leaf.pem()));
    mutual["keyFile"] = json!(write("key", key.serialize_pem()));
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    for (certificate, wants_client, settings, error) in [
        (&ca, false, trust("ca", &ca), ""),
        (&leaf, false, trust("ca", &ca), ""),
        (&leaf, true, mutual, ""),
        (&leaf, true, trust("ca", &ca), "failed to connect"),
        (&misnamed, false, json!({"insecureSkipVerify": true}), ""),
        (&ca, false, trust("leaf", &leaf), "(set caFile"),
        (
            &misnamed,
            false,
            trust("name", &misnamed),
            "not among its IP SANs",
        ),
        (&expired, false, trust("old", &expired), "has expired"),
    ] {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(ca.der().clone()).unwrap();
        let clients = rustls::server::WebPkiClientVerifier::builder_with_provider(
            Arc::new(roots),
            Arc::clone(&provider),
        );
        let clients = if wants_client {
            clients
        } else {
            clients.allow_unauthenticated()
        };
        let private_key = rustls_pki_types::PrivatePkcs8KeyDer::from(key.serialize_der());
        // In TLS 1.2 a refused client learns of it during the handshake.
        let tls = rustls::ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[if wants_client {
                &rustls::version::TLS12
            } else {
                &rustls::version::TLS13
            }])
            .unwrap()
            .with_client_cert_verifier(clients.build().unwrap())
            .with_single_cert(vec![certificate.der().clone()], private_key.into())
            .unwrap();
        let registry = Registry::start(&image("tls"), Some(tls), |_, reply| reply).await;
        let host = registry.address.as_str();
        match pull_fresh(json!({host: settings}), registry.request()).await {
            Ok(_) => assert_eq!(error, ""),
            Err(message) => assert!(!error.is_empty() && message.contains(error), "{message}"),
        }
    }
}

#[tokio::test]
async fn another_registry_cannot_claim_a_private_image_by_its_digest() {
    if !is_root() {
        return;
    }
    let (image, dir) = (image("private"), tempfile::tempdir().unwrap());
    let store = store(dir.path(), BTreeMap::new()).await;
    let owner = Registry::start(&image, None, private).await;
    let mut request = owner.request();
    request.logins = vec![login(&owner.address, "new", "a")];
    store.pull(request, quiet()).await.unwrap();
    let claimant = Registry::start(&image, None, |request, reply| match &*request.method {
        "HEAD" => reply,
        _ => Reply::new(404, ""),
    });
    store
        .pull(claimant.await.request(), quiet())
        .await
        .unwrap_err();
    let copy = Registry::serve(&image).await;
    store.pull(copy.request(), quiet()).await.unwrap();
}

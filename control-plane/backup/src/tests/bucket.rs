//! S3 and its faults, against a mock on loopback.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::Read;
use std::sync::Arc;

use axum::extract::{DefaultBodyLimit, Query, State};
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use md5::{Digest as _, Md5};
use parking_lot::Mutex;
use pintle_progress::Progress;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::S3Config;
use crate::storage::Storage;
use crate::storage::s3::{Bucket, PART_BYTES};

#[derive(Default)]
struct Mock {
    objects: BTreeMap<String, Vec<u8>>,
    /// The parts of the multipart upload in progress.
    upload: Option<Vec<Bytes>>,
    /// Requests with this method get this status and error code.
    refusal: Option<(Method, u16, &'static str)>,
    truncates: bool,
    /// The next requests fail for as long as their methods are these, in reverse order.
    failures: Vec<Method>,
    /// The completion of an upload gets an error response. The value says whether the object is stored.
    loses_completion: Option<bool>,
    /// This many requests for the second part of an upload fail.
    outage: usize,
    /// The next downloads break off after this many bytes, in reverse order.
    cuts: Vec<usize>,
    /// A request cancels it and never gets a response.
    hangs: Option<CancellationToken>,
}

impl Mock {
    fn start(fixture: &mut Fixture, prefix: &str) -> (Arc<Mutex<Self>>, S3Config) {
        let mock = Arc::<Mutex<Self>>::default();
        let listener = fixture
            .runtime
            .block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))
            .unwrap();
        let config = S3Config {
            bucket: "bucket".to_owned(),
            prefix: prefix.to_owned(),
            endpoint: format!("http://{}", listener.local_addr().unwrap()),
            region: "test".to_owned(),
            credentials_file: fixture.path("credentials"),
            ca_file: None,
        };
        fs::write(
            &config.credentials_file,
            "AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b",
        )
        .unwrap();
        fixture.config.destination = Destination::S3(config.clone());
        let router = axum::Router::new()
            .fallback(respond)
            .layer(DefaultBodyLimit::disable());
        fixture
            .runtime
            .spawn(axum::serve(listener, router.with_state(Arc::clone(&mock))).into_future());
        (mock, config)
    }

    fn list(&self, prefix: &str) -> String {
        let entries = self.objects.iter().filter_map(|(key, data)| {
            Some(match key.strip_prefix(prefix)?.split_once('/') {
                Some((name, _)) => format!("<CommonPrefixes><Prefix>{prefix}{name}/</Prefix></CommonPrefixes>"),
                None => format!("<Contents><Key>{key}</Key><Size>{}</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>", data.len()),
            })
        });
        format!(
            "<Result>{}</Result>",
            String::from_iter(entries.collect::<BTreeSet<_>>())
        )
    }
}

async fn respond(
    State(mock): State<Arc<Mutex<Mock>>>,
    Query(query): Query<HashMap<String, String>>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let hangs = mock.lock().hangs.take();
    if let Some(token) = hangs {
        token.cancel();
        return std::future::pending().await;
    }
    let mut mock = mock.lock();
    if let Some((_, status, code)) = mock.refusal.as_ref().filter(|it| it.0 == method) {
        let body = format!(
            "<Error><Code>{code}</Code><Message>no\x1b[2J</Message><Echo>token</Echo></Error>"
        );
        return (StatusCode::from_u16(*status).unwrap(), body).into_response();
    }
    if mock.outage > 0 && query.get("partNumber").is_some_and(|it| it == "2") {
        mock.outage -= 1;
        return StatusCode::SERVICE_UNAVAILABLE.into_response();
    }
    if mock.failures.pop_if(|it| *it == method).is_some() {
        return StatusCode::BAD_GATEWAY.into_response();
    }
    // The bucket has Object Lock.
    let checksum = BASE64_STANDARD.encode(Md5::digest(&body));
    let is_signed = headers["authorization"]
        .to_str()
        .unwrap()
        .contains("content-md5");
    if method == Method::PUT && !(is_signed && headers["content-md5"] == checksum) {
        return StatusCode::BAD_REQUEST.into_response();
    }
    let key = uri.path().trim_start_matches("/bucket/").to_owned();
    let mut response = b"<Result><UploadId>1</UploadId><ETag>1</ETag></Result>".to_vec();
    match (method.as_str(), query.contains_key("uploadId")) {
        ("GET", _) if query.contains_key("list-type") => {
            response = mock
                .list(query.get("prefix").map_or("", String::as_str))
                .into();
        }
        ("GET", _) if !mock.cuts.is_empty() => {
            let cut = mock.cuts.pop().unwrap();
            return broken_download(&mock.objects[&key], &headers, cut);
        }
        ("HEAD", _) if !mock.objects.contains_key(&key) => {
            return StatusCode::NOT_FOUND.into_response();
        }
        ("GET" | "HEAD", _) => {
            response = mock.objects[&key][..mock.objects[&key].len() - usize::from(mock.truncates)]
                .to_vec();
        }
        ("PUT", false) => drop(mock.objects.insert(key, body.into())),
        ("DELETE", false) => drop(mock.objects.remove(&key)),
        ("POST", false) => mock.upload = Some(Vec::new()),
        ("PUT", true) => mock.upload.as_mut().unwrap().push(body),
        ("POST", true) => {
            let Some(parts) = mock.upload.take() else {
                return (StatusCode::NOT_FOUND, "<Code>NoSuchUpload</Code>").into_response();
            };
            assert!(parts.iter().rev().skip(1).all(|it| it.len() == PART_BYTES));
            if mock.loses_completion != Some(false) {
                mock.objects.insert(key, parts.concat());
            }
            if mock.loses_completion.is_some() {
                return StatusCode::BAD_GATEWAY.into_response();
            }
        }
        _ => mock.upload = None,
    }
    ([("etag", "1")], response).into_response()
}

/// The requested range of `object`, over a connection that breaks after `cut` bytes.
fn broken_download(object: &[u8], headers: &HeaderMap, cut: usize) -> Response {
    let range = headers.get("range").map(|it| it.to_str().unwrap());
    let start = range.map_or(0, |it| {
        it.split(['=', '-']).nth(1).unwrap().parse().unwrap()
    });
    let (rest, size) = (&object[start..], object.len());
    let sent = Bytes::copy_from_slice(&rest[..cut.min(rest.len())]);
    let body = stream::iter([Ok(sent)]).chain(stream::once(async {
        // The data is flushed before the error closes the connection.
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        Err(std::io::Error::other("cut"))
    }));
    let body = body.take(1 + usize::from(cut < rest.len()));
    let head = [
        ("content-length", rest.len().to_string()),
        (
            "content-range",
            format!("bytes {start}-{}/{size}", size - 1),
        ),
    ];
    let status = range.map_or(StatusCode::OK, |_| StatusCode::PARTIAL_CONTENT);
    (status, head, axum::body::Body::from_stream(body)).into_response()
}

#[test]
fn an_upload_and_a_download_resume_after_an_outage() {
    let mut fixture = Fixture::new(0);
    let (mock, config) = Mock::start(&mut fixture, "p");
    let bucket = Bucket::open(&config, CancellationToken::new(), Progress::default()).unwrap();
    let (data, mut read) = (noise(PART_BYTES + 1), Vec::new());
    // One more than the retries of a request.
    mock.lock().outage = 4;
    bucket
        .write("large", &mut |out| out.write_all(&data))
        .unwrap();
    mock.lock().cuts = vec![usize::MAX, 4000, 3000, 2000, 1000];
    let mut download = bucket.read("large").unwrap();
    download.read_to_end(&mut read).unwrap();
    assert!(read == data);
    let mock = mock.lock();
    assert_eq!((mock.outage, mock.cuts.len()), (0, 0));
}

#[test]
fn a_lost_completion_counts_only_if_the_object_is_stored() {
    let mut fixture = Fixture::new(0);
    let (mock, _) = Mock::start(&mut fixture, "p");
    let (repository, data) = (fixture.open(), noise(PART_BYTES + 1));
    let write = || {
        repository
            .storage
            .write("large", &mut |out| out.write_all(&data))
    };
    mock.lock().loses_completion = Some(false);
    fails(write(), "NoSuchUpload");
    mock.lock().loses_completion = Some(true);
    write().unwrap();
    repository.storage.write("empty", &mut |_| Ok(())).unwrap();
}

#[test]
fn a_small_backup_outlasts_an_outage_unless_the_bucket_is_down_from_the_start() {
    let mut fixture = Fixture::new(0);
    let (mock, _) = Mock::start(&mut fixture, "p");
    mock.lock().failures = vec![Method::GET; 4];
    fails(fixture.save(1), "the bucket is unavailable");
    mock.lock().failures = [vec![Method::GET; 4], vec![Method::PUT; 4]].concat();
    let backup = fixture.save(1).unwrap();
    assert!(mock.lock().failures.is_empty());
    for status in [403, 503] {
        mock.lock().refusal = Some((Method::GET, status, "Capped"));
        let repository = fixture.open();
        assert!(!repository.is_damage(&backup, &repository.verify(&backup).unwrap_err()));
    }
}

#[test]
fn backups_are_pruned_with_and_without_a_prefix() {
    for prefix in ["", "a/b"] {
        let mut fixture = Fixture::new(0);
        let (mock, _) = Mock::start(&mut fixture, prefix);
        let saved = [1, 2, 3].map(|second| fixture.save(second).unwrap());
        assert_eq!(fixture.open().list(None).unwrap(), saved[1..]);
        let last = mock.lock().objects.pop_last().unwrap().0;
        assert_eq!(
            fixture.open().location(&saved[2]),
            format!("s3://bucket/{last}")
        );
    }
}

#[test]
fn a_bucket_that_is_full_gone_or_lossy_keeps_the_last_good_backup() {
    let mut fixture = Fixture::new(0);
    fixture.config.keep = 1;
    let (mock, _) = Mock::start(&mut fixture, "p");
    fixture.save(1).unwrap();
    let before = mock.lock().objects.clone();
    for (method, status, code) in [
        (Method::PUT, 507, "StorageFull"),
        (Method::GET, 404, "NoSuchBucket"),
        (Method::GET, 403, "RequestTimeTooSkewed"),
    ] {
        mock.lock().refusal = Some((method, status, code));
        let message = fails(fixture.save(2), &format!("refused the request: {code}"));
        assert!(
            !message.contains('\x1b') && !message.contains("token"),
            "{message}"
        );
    }
    mock.lock().refusal = None;
    mock.lock().truncates = true;
    fails(fixture.save(2), "truncated");
    assert_eq!(mock.lock().objects, before);

    mock.lock().truncates = false;
    mock.lock().refusal = Some((Method::DELETE, 403, "AccessDenied"));
    fails(fixture.save(2), "failed to prune");
    assert_eq!(fixture.sequences(), [1, 2]);
}

#[test]
fn a_large_file_is_streamed_in_parts_and_a_stalled_upload_is_aborted() {
    let mut fixture = Fixture::new(0);
    let (mock, config) = Mock::start(&mut fixture, "p");
    let (deadline, data) = (CancellationToken::new(), noise(2 * PART_BYTES + 1));
    let bucket = Bucket::open(&config, deadline.clone(), Progress::default()).unwrap();
    for data in [&data[..], &data[1..]] {
        bucket
            .write("large", &mut |out| out.write_all(data))
            .unwrap();
        let mut read = Vec::new();
        bucket
            .read("large")
            .unwrap()
            .read_to_end(&mut read)
            .unwrap();
        assert!(read == data);
    }
    let stalled = bucket.write("stalled", &mut |out| {
        out.write_all(&data)?;
        assert_eq!(mock.lock().upload.as_ref().unwrap().len(), 2);
        mock.lock().hangs = Some(deadline.clone());
        Ok(())
    });
    fails(stalled, "timed out");
    let mock = mock.lock();
    assert!(mock.upload.is_none() && mock.objects.len() == 1);
}

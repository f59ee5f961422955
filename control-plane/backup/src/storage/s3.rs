//! An S3 bucket as a destination.
//!
//! Requests go only to the configured endpoint, or through the environment's proxy. Credentials are always static:
//! without any, `object_store` would query a cloud's metadata service.

use std::cell::Cell;
use std::error::Error as _;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use futures_util::TryStreamExt;
use futures_util::stream::BoxStream;
use object_store::aws::{AmazonS3, AmazonS3Builder, AwsCredential};
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path;
use object_store::{
    GetOptions, GetRange, MultipartId, ObjectStore, ObjectStoreExt, PutPayload, RetryConfig,
    RetryError, StaticCredentialProvider,
};
use pintle_progress::Progress;
use pintle_tls::Roots;
use pintle_util::backoff::Backoff;
use pintle_util::error::root_cause;
use tokio::runtime::Runtime;
use tokio_util::sync::CancellationToken;
use url::Url;

use super::{Contents, Listing, Storage};
use crate::config::{Credentials, S3Config};
use crate::error::{BackupError, BucketError};

mod transport;

use transport::{CONNECT_TIMEOUT, Transport};

/// S3's minimum. One part is in memory at a time.
pub(crate) const PART_BYTES: usize = 5 << 20;
/// A transfer that has begun is resumed for this long after a request has failed.
const RESUME_TIMEOUT: Duration = Duration::from_mins(5);
const RESUME: Backoff = Backoff::from_millis(250, 30_000);
const MAX_MESSAGE_CHARS: usize = 600;

fn classify(error: &object_store::Error) -> BucketError {
    let (mut text, cause) = (error.to_string(), root_cause(error).to_string());
    if !text.contains(&cause) {
        text = format!("{text}: {cause}");
    }
    let element = |name: &str| {
        let (_, rest) = text.split_once(&format!("<{name}>"))?;
        Some(rest.split_once('<')?.0)
    };
    let code = element("Code");
    // The rest of an error document can echo the request with its session token.
    let summary = code.map(|code| format!("{code}: {}", element("Message").unwrap_or_default()));
    let message = summary
        .as_ref()
        .unwrap_or(&text)
        .replace(char::is_control, " ");
    let message = message.chars().take(MAX_MESSAGE_CHARS).collect();
    let mut causes = std::iter::successors(error.source(), |&it| it.source());
    let status = causes.find_map(|it| it.downcast_ref::<RetryError>()?.status());
    match (status.map(|it| it.as_u16()), code) {
        (Some(408 | 429), _)
        | (_, Some("RequestTimeout" | "OperationAborted" | "BadDigest" | "IncompleteBody")) => {
            BucketError::Unavailable(message)
        }
        (Some(404), _) if code != Some("NoSuchBucket") => BucketError::NotFound(message),
        (Some(300..=499 | 501 | 507), _) => BucketError::Refused(message),
        _ => BucketError::Unavailable(message),
    }
}

/// Validates the settings and reads their files, without a request.
pub(crate) fn client(config: &S3Config, progress: Progress) -> Result<AmazonS3, BackupError> {
    let is_name = |text: &str| {
        text.starts_with(char::is_alphanumeric)
            && text
                .bytes()
                .all(|it| it.is_ascii_alphanumeric() || b"-._".contains(&it))
    };
    if !is_name(&config.bucket) || Path::parse(&config.prefix).is_err() {
        return Err(BackupError::invalid(
            "destination",
            "s3://BUCKET or s3://BUCKET/PREFIX",
        ));
    }
    if !is_name(&config.region) {
        return Err(BackupError::invalid(
            "s3.region",
            "a name such as us-east-1",
        ));
    }
    let endpoint = Url::parse(&config.endpoint).ok().filter(|url| {
        let is_origin =
            url.as_str().strip_suffix('/') == Some(url.origin().ascii_serialization().as_str());
        is_origin && url.domain().is_none_or(is_name) && matches!(url.scheme(), "http" | "https")
    });
    let endpoint = endpoint.ok_or_else(|| {
        BackupError::invalid("s3.endpoint", "https://HOST[:PORT] or http://HOST[:PORT]")
    })?;
    let Credentials {
        key_id,
        secret_key,
        token,
    } = Credentials::load(&config.credentials_file)?;
    let credential = || AwsCredential {
        key_id: key_id.clone(),
        secret_key: secret_key.clone(),
        token: token.clone(),
    };
    let failed = BackupError::io("create a client for", &config.endpoint);
    let http = Transport::new(
        roots(config, &endpoint)?,
        credential(),
        &config.region,
        progress,
    )
    .map_err(&failed)?;
    AmazonS3Builder::new()
        .with_credentials(Arc::new(StaticCredentialProvider::new(credential())))
        .with_http_connector(http)
        .with_endpoint(endpoint.as_str())
        .with_region(&config.region)
        .with_bucket_name(&config.bucket)
        // Not every compatible service has DeleteObjects.
        .with_disable_bulk_delete(true)
        .with_retry(RetryConfig {
            max_retries: 3,
            retry_timeout: Duration::from_mins(1),
            ..RetryConfig::default()
        })
        .build()
        .map_err(|error| failed(io::Error::other(error)))
}

fn roots(config: &S3Config, endpoint: &Url) -> Result<Roots, BackupError> {
    let (found, expected) = match (endpoint.scheme(), config.ca_file.as_deref()) {
        ("http", None) => return Ok(Roots::Bundle(Vec::new())),
        ("http", Some(_)) => {
            return Err(BackupError::invalid(
                "s3.endpoint",
                "https, because caFile is set",
            ));
        }
        (_, None) => (
            pintle_tls::system_roots(),
            "a path, because this host has no CA bundle",
        ),
        (_, Some(file)) => (
            pintle_tls::certificates(
                pintle_util::text::read(file)
                    .map_err(BackupError::io("read s3.caFile", file.display()))?
                    .as_bytes(),
            ),
            "a readable file with certificates in PEM",
        ),
    };
    if found.is_empty() {
        return Err(BackupError::invalid("s3.caFile", expected));
    }
    Ok(Roots::Bundle(found))
}

pub(crate) struct Bucket {
    client: AmazonS3,
    prefix: String,
    cancel: CancellationToken,
    /// Whether the bucket responded to the last request.
    was_up: Cell<bool>,
    /// Its own, so that TLS and hashing stay off the API's threads.
    runtime: Runtime,
}

impl Bucket {
    pub(crate) fn open(
        config: &S3Config,
        cancel: CancellationToken,
        progress: Progress,
    ) -> Result<Self, BackupError> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        Ok(Self {
            client: client(config, progress)?,
            prefix: config.prefix.clone(),
            cancel,
            was_up: Cell::new(false),
            runtime: runtime.map_err(BackupError::io("create a client for", &config.endpoint))?,
        })
    }

    fn path(&self, path: &str) -> io::Result<Path> {
        Path::parse(format!("{}/{path}", self.prefix)).map_err(io::Error::other)
    }

    fn wait<T>(
        &self,
        request: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T, BucketError> {
        match self
            .runtime
            .block_on(self.cancel.run_until_cancelled(request))
        {
            Some(response) => response.map_err(|error| classify(&error)),
            None => Err(BucketError::Unavailable("timed out".to_owned())),
        }
    }

    /// Repeats a request through an outage, which would otherwise waste the work so far. A bucket that is down from the
    /// start fails at once.
    fn persist<T>(
        &self,
        request: impl AsyncFn() -> object_store::Result<T>,
    ) -> Result<T, BucketError> {
        self.wait(async {
            let (mut first_failure, mut delay) = (None, RESUME.first);
            loop {
                let result = request().await;
                let is_down = matches!(
                    result.as_ref().map_err(classify),
                    Err(BucketError::Unavailable(_))
                );
                if !is_down
                    || !self.was_up.get()
                    || first_failure.get_or_insert_with(Instant::now).elapsed() > RESUME_TIMEOUT
                {
                    self.was_up.set(!is_down);
                    return result;
                }
                tokio::time::sleep(delay).await;
                delay = RESUME.after(delay);
            }
        })
    }
}

impl Storage for Bucket {
    fn list(&self, directory: &str) -> io::Result<Listing> {
        let path = self.path(directory)?;
        let found = self.persist(async || self.client.list_with_delimiter(Some(&path)).await)?;
        let name = |path: &Path| path.filename().unwrap_or_default().to_owned();
        Ok(Listing {
            directories: found.common_prefixes.iter().map(name).collect(),
            files: found
                .objects
                .iter()
                .map(|it| (name(&it.location), it.size))
                .collect(),
        })
    }

    fn write(&self, path: &str, contents: Contents<'_>) -> io::Result<()> {
        let mut upload = Upload {
            bucket: self,
            path: self.path(path)?,
            part: Vec::new(),
            id: None,
            stored: Vec::new(),
        };
        let written = contents(&mut upload).and_then(|()| upload.finish());
        if let (Err(_), Some(id)) = (&written, &upload.id) {
            let abort = self.client.abort_multipart(&upload.path, id);
            let abort = async { tokio::time::timeout(CONNECT_TIMEOUT, abort).await };
            if !matches!(self.runtime.block_on(abort), Ok(Ok(()))) {
                tracing::warn!(path, "failed to abort a multipart upload");
            }
        }
        written
    }

    fn read(&self, path: &str) -> io::Result<Box<dyn Read + '_>> {
        let path = self.path(path)?;
        let response = self.persist(async || self.client.get(&path).await)?;
        Ok(Box::new(Download {
            bucket: self,
            path,
            etag: response.meta.e_tag.clone(),
            left: response.range.clone(),
            has_advanced: false,
            body: response.into_stream(),
            chunk: Bytes::new(),
        }))
    }

    fn delete(&self, path: &str) -> io::Result<()> {
        let path = self.path(path)?;
        Ok(self.persist(async || self.client.delete(&path).await)?)
    }
}

/// One PUT for a small object, and otherwise a multipart upload. All but the last part are equal, as R2 requires.
struct Upload<'a> {
    bucket: &'a Bucket,
    path: Path,
    part: Vec<u8>,
    /// Of the multipart upload, once it has begun.
    id: Option<MultipartId>,
    stored: Vec<PartId>,
}

impl Upload<'_> {
    fn send_part(&mut self) -> io::Result<MultipartId> {
        let (bucket, path) = (self.bucket, &self.path);
        let id = match self.id.clone() {
            Some(id) => id,
            None => bucket.persist(async || bucket.client.create_multipart(path).await)?,
        };
        self.id = Some(id.clone());
        let (index, part) = (self.stored.len(), std::mem::take(&mut self.part));
        let part = PutPayload::from(part);
        let send = async || bucket.client.put_part(path, &id, index, part.clone()).await;
        let stored = bucket.persist(send)?;
        self.stored.push(stored);
        Ok(id)
    }

    fn finish(&mut self) -> io::Result<()> {
        let (bucket, client) = (self.bucket, &self.bucket.client);
        if self.id.is_none() {
            let part = PutPayload::from(std::mem::take(&mut self.part));
            bucket.persist(async || client.put(&self.path, part.clone()).await)?;
            return Ok(());
        }
        let size = (self.stored.len() * PART_BYTES + self.part.len()) as u64;
        let (id, parts) = (self.send_part()?, &self.stored);
        let complete = async || {
            client
                .complete_multipart(&self.path, &id, parts.clone())
                .await
        };
        let Err(error) = bucket.persist(complete) else {
            return Ok(());
        };
        // If only the response was lost, the repeated request finds no upload.
        match bucket.persist(async || client.head(&self.path).await) {
            Ok(stored) if stored.size == size => Ok(()),
            _ => Err(error.into()),
        }
    }
}

impl Write for Upload<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.part.len() == PART_BYTES && !bytes.is_empty() {
            self.send_part()?;
        }
        let length = bytes.len().min(PART_BYTES - self.part.len());
        self.part.extend_from_slice(&bytes[..length]);
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Resumes at its offset after an error, if data has arrived since the last one.
struct Download<'a> {
    bucket: &'a Bucket,
    path: Path,
    etag: Option<String>,
    /// The bytes that have not arrived.
    left: Range<u64>,
    has_advanced: bool,
    body: BoxStream<'static, object_store::Result<Bytes>>,
    chunk: Bytes,
}

impl Download<'_> {
    fn resume(&mut self) -> io::Result<()> {
        let options = GetOptions {
            if_match: self.etag.clone(),
            range: Some(GetRange::Bounded(self.left.clone())),
            ..GetOptions::default()
        };
        let client = &self.bucket.client;
        let get = async || client.get_opts(&self.path, options.clone()).await;
        let response = self.bucket.persist(get)?;
        (self.body, self.has_advanced) = (response.into_stream(), false);
        Ok(())
    }
}

impl Read for Download<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() && !self.left.is_empty() {
            match self.bucket.wait(self.body.try_next()) {
                Ok(Some(chunk)) => {
                    self.left.start += chunk.len() as u64;
                    self.has_advanced |= !chunk.is_empty();
                    self.chunk = chunk;
                }
                Ok(None) => self.left.end = self.left.start,
                Err(_) if self.has_advanced => self.resume()?,
                Err(error) => return Err(error.into()),
            }
        }
        (&mut self.chunk).reader().read(into)
    }
}

//! An S3 bucket as a destination.
//!
//! Requests go only to the configured endpoint, or through the environment's proxy. Credentials are always static:
//! without any, `object_store` would query a cloud's metadata service.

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
    StaticCredentialProvider,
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
use crate::error::BackupError;

mod transport;

use transport::{CONNECT_TIMEOUT, Transport};

/// S3's minimum. One part is in memory at a time.
pub(crate) const PART_BYTES: usize = 5 << 20;
/// A transfer that has begun is resumed for this long after a request has failed.
const RESUME_TIMEOUT: Duration = Duration::from_mins(5);
const RESUME: Backoff = Backoff::from_millis(250, 30_000);
const MAX_MESSAGE_CHARS: usize = 600;

/// A failed request, as text that is safe for an Event or a terminal.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct RequestError(String);

impl RequestError {
    fn of(error: &object_store::Error) -> io::Error {
        let (mut text, cause) = (error.to_string(), root_cause(error).to_string());
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
        let element = |name: &str| {
            Some(
                text.split_once(&format!("<{name}>"))?
                    .1
                    .split_once('<')?
                    .0
                    .to_owned(),
            )
        };
        // The rest of an error document can echo the request with its session token.
        let summary = element("Code")
            .map(|code| format!("{code}: {}", element("Message").unwrap_or_default()));
        let text = summary.unwrap_or(text).replace(char::is_control, " ");
        let kind = match error {
            object_store::Error::NotFound { .. } => io::ErrorKind::NotFound,
            _ => io::ErrorKind::Other,
        };
        io::Error::new(kind, Self(text.chars().take(MAX_MESSAGE_CHARS).collect()))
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
    let credentials = StaticCredentialProvider::new(AwsCredential {
        key_id,
        secret_key,
        token,
    });
    let failed = BackupError::io("create a client for", &config.endpoint);
    let http = Transport::new(roots(config, &endpoint)?, progress).map_err(&failed)?;
    AmazonS3Builder::new()
        .with_credentials(Arc::new(credentials))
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
        .map_err(|error| failed(RequestError::of(&error)))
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
            pintle_tls::certificates(&std::fs::read(file).unwrap_or_default()),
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
            runtime: runtime.map_err(BackupError::io("create a client for", &config.endpoint))?,
        })
    }

    fn path(&self, path: &str) -> io::Result<Path> {
        Path::parse(format!("{}/{path}", self.prefix)).map_err(io::Error::other)
    }

    fn wait<T>(&self, request: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
        let response = self
            .runtime
            .block_on(self.cancel.run_until_cancelled(request));
        response
            .ok_or(io::ErrorKind::TimedOut)?
            .map_err(|error| RequestError::of(&error))
    }

    /// As [`Self::wait`], and repeats the request through an outage, which would otherwise waste the transfer so far.
    fn persist<T>(&self, request: impl AsyncFn() -> object_store::Result<T>) -> io::Result<T> {
        self.wait(async {
            let (mut first_failure, mut delay) = (None, RESUME.first);
            loop {
                let result = request().await;
                // A missing object or permission has a variant of its own.
                if !matches!(result, Err(object_store::Error::Generic { .. }))
                    || first_failure.get_or_insert_with(Instant::now).elapsed() > RESUME_TIMEOUT
                {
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
        let found = self.wait(
            self.client
                .list_with_delimiter(Some(&self.path(directory)?)),
        )?;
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
        let response = self.wait(self.client.get(&self.path(path)?))?;
        Ok(Box::new(Download {
            bucket: self,
            path: self.path(path)?,
            etag: response.meta.e_tag.clone(),
            left: response.range.clone(),
            has_advanced: false,
            body: response.into_stream(),
            chunk: Bytes::new(),
        }))
    }

    fn delete(&self, path: &str) -> io::Result<()> {
        let path = self.path(path)?;
        self.wait(self.client.delete(&path))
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
            None => bucket.wait(bucket.client.create_multipart(path))?,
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
            let part = std::mem::take(&mut self.part).into();
            return bucket.wait(client.put(&self.path, part)).map(drop);
        }
        let (id, parts) = (self.send_part()?, &self.stored);
        let complete = async || {
            client
                .complete_multipart(&self.path, &id, parts.clone())
                .await
        };
        bucket.persist(complete).map(drop)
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
                Err(error) => return Err(error),
            }
        }
        (&mut self.chunk).reader().read(into)
    }
}

//! A blob while it is downloaded from a registry: its file, its length and its digest so far.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;

use http::header::CONTENT_RANGE;
use reqwest::Response;
use tokio::io::{AsyncWriteExt, BufWriter};

use super::client::{self, Failure, Kind};
use super::digest::{Digest, Hasher};
use super::error::{ImageError, failed};
use super::fetch::Count;
use super::lease::Lease;
use super::manifest::Descriptor;
use super::store::{Temporary, downloads};
use super::{blocking, hosts, inflate};

pub(super) struct Partial {
    file: BufWriter<tokio::fs::File>,
    path: PathBuf,
    /// Present if another pull writes the download, so that this one has a file of its own.
    _temporary: Option<Temporary>,
    hasher: Hasher,
    pub(super) length: u64,
}

impl Partial {
    /// Continues the download of `blob` from `url`, or begins it.
    pub(super) async fn open(
        lease: &Lease,
        url: &str,
        blob: &Descriptor,
    ) -> Result<Self, ImageError> {
        // Not on another thread, which could create a file after a cancelled pull has cleaned up.
        let path = lease.download(url, blob);
        let (file, path, temporary) = if let Some(file) = downloads::lock(&path) {
            (file, path, None)
        } else {
            let path = lease.temporary();
            let file = File::create_new(&path).map_err(failed("create", &path))?;
            (file, path.to_path_buf(), Some(path))
        };
        let read = failed("read", &path);
        let hashed = blocking(move || hash(file).map_err(read));
        let (file, hasher, length) = hashed.await?;
        Ok(Self {
            file: BufWriter::with_capacity(inflate::CHUNK, file.into()),
            path,
            _temporary: temporary,
            hasher,
            length,
        })
    }

    /// Appends what a response has beyond the bytes received so far, up to `size` in all. Returns
    /// why the blob is still incomplete; only a failed write is an error.
    pub(super) async fn append(
        &mut self,
        response: Response,
        size: u64,
        count: Count<'_>,
    ) -> Result<Option<Failure>, ImageError> {
        let appended = async {
            let failure = self.copy(response, size, count).await?;
            self.file.flush().await.map(|()| failure)
        };
        appended.await.map_err(failed("write", &self.path))
    }

    async fn copy(
        &mut self,
        mut response: Response,
        size: u64,
        count: Count<'_>,
    ) -> io::Result<Option<Failure>> {
        let host = hosts::host_of(response.url());
        let failure = |kind, text| Ok(Some(Failure::new(kind, format!("{host}: {text}"))));
        // A server that ignores the range sends everything again.
        let start = match client::header(&response, CONTENT_RANGE.as_str()) {
            Some(range) => range_start(range),
            None => Some(0),
        };
        let Some(mut skip) = start.and_then(|start| self.length.checked_sub(start)) else {
            return failure(Kind::Other, "unexpected Content-Range");
        };
        loop {
            let chunk = match response.chunk().await {
                Ok(Some(chunk)) => chunk,
                _ if self.length == size => return Ok(None),
                Ok(None) => return failure(Kind::Transient, "shorter than the manifest says"),
                Err(error) => return Ok(Some(Failure::of_transport(response.url(), &error))),
            };
            let skipped = usize::try_from(skip).map_or(chunk.len(), |n| n.min(chunk.len()));
            skip -= skipped as u64;
            let chunk = chunk.slice(skipped..);
            let length = chunk.len() as u64;
            if length > size - self.length {
                return failure(Kind::Other, "longer than the manifest says");
            }
            self.hasher.update(&chunk);
            self.file.write_all(&chunk).await?;
            self.length += length;
            count(length);
        }
    }

    pub(super) fn digest(&self) -> Digest {
        self.hasher.clone().finish()
    }

    /// Makes the verified file a blob of the store. It also remains a download.
    pub(super) async fn keep(self, lease: &Arc<Lease>, digest: &Digest) -> Result<(), ImageError> {
        let (lease, digest) = (Arc::clone(lease), digest.clone());
        blocking(move || {
            // The whole of it moves here, so that the lock lasts.
            let partial = self;
            let link = lease.temporary();
            fs::hard_link(&partial.path, &link).map_err(failed("link", &partial.path))?;
            lease.keep(&link, &digest)
        })
        .await
    }

    pub(super) fn delete(&self) -> Result<(), ImageError> {
        fs::remove_file(&self.path).map_err(failed("remove", &self.path))
    }
}

/// Reads what an earlier pull has written.
fn hash(mut file: File) -> io::Result<(File, Hasher, u64)> {
    let (mut hasher, length) = (Hasher::default(), file.metadata()?.len());
    let mut chunk = Vec::new();
    while (&mut file)
        .take(inflate::CHUNK as u64)
        .read_to_end(&mut chunk)?
        > 0
    {
        hasher.update(&chunk);
        chunk.clear();
    }
    Ok((file, hasher, length))
}

/// The first byte of `bytes 100-199/200`.
fn range_start(range: &str) -> Option<u64> {
    let (start, _) = range.strip_prefix("bytes ")?.split_once('-')?;
    start.parse().ok()
}

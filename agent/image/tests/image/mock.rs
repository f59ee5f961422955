//! A registry on loopback that serves one image, and misbehaves as a test tells it to.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use pintle_image::{Digest, PullRequest};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use super::{Image, request};

#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) method: String,
    /// With the query.
    pub(crate) path: String,
    pub(crate) body: String,
    headers: BTreeMap<String, String>,
}

impl Request {
    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }
}

#[derive(Default)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    pub(crate) headers: Vec<(&'static str, String)>,
    pub(crate) body: Vec<u8>,
    /// Bytes of the body after which the connection ends.
    pub(crate) cut: Option<usize>,
    /// Leave the connection open instead.
    pub(crate) stalls: bool,
}

impl Reply {
    pub(crate) fn new(status: u16, body: impl Into<Vec<u8>>) -> Self {
        Self {
            status,
            body: body.into(),
            ..Self::default()
        }
    }

    pub(crate) fn with(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }
}

pub(crate) struct Registry {
    pub(crate) address: String,
    pub(crate) index: Digest,
    requests: Arc<Mutex<Vec<Request>>>,
}

impl Registry {
    /// Serves the image as tag `1` of every repository, behind a multi-platform index.
    pub(crate) async fn serve(image: &Image) -> Self {
        Self::start(image, None, |_, reply| reply).await
    }

    /// `alter` receives each request with the correct reply.
    pub(crate) async fn start(
        image: &Image,
        tls: Option<rustls::ServerConfig>,
        alter: impl FnMut(&Request, Reply) -> Reply + Send + 'static,
    ) -> Self {
        let index = image.index();
        let blobs = image.blobs().chain([&index]);
        let mut content: BTreeMap<String, Vec<u8>> = blobs
            .map(|blob| (Digest::of(blob).to_string(), blob.clone()))
            .collect();
        content.insert("1".to_owned(), index.clone());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let registry = Self {
            address: listener.local_addr().unwrap().to_string(),
            index: Digest::of(&index),
            requests: Arc::default(),
        };
        let (requests, alter) = (Arc::clone(&registry.requests), Mutex::new(alter));
        let handler: Handler = Arc::new(move |request: &Request| {
            requests.lock().push(request.clone());
            (*alter.lock())(request, correct_reply(&content, request))
        });
        let tls = tls.map(|config| TlsAcceptor::from(Arc::new(config)));
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (handler, tls) = (Arc::clone(&handler), tls.clone());
                tokio::spawn(async move {
                    match tls {
                        Some(tls) => respond(tls.accept(stream).await?, handler).await,
                        None => respond(stream, handler).await,
                    }
                });
            }
        });
        registry
    }

    pub(crate) fn request(&self) -> PullRequest {
        request(format!("{}/library/demo:1", self.address))
    }

    /// The requests since the last call.
    pub(crate) fn take_requests(&self) -> Vec<Request> {
        std::mem::take(&mut *self.requests.lock())
    }
}

type Handler = Arc<dyn Fn(&Request) -> Reply + Send + Sync>;

fn correct_reply(content: &BTreeMap<String, Vec<u8>>, request: &Request) -> Reply {
    let path = request.path.split('?').next().unwrap();
    let Some(body) = content.get(path.rsplit('/').next().unwrap()) else {
        let unknown = r#"{"errors":[{"code":"MANIFEST_UNKNOWN","message":"no such tag"}]}"#;
        return Reply::new(404, unknown);
    };
    let Some(start) = request.header("range").strip_prefix("bytes=") else {
        return Reply::new(200, body.clone())
            .with("docker-content-digest", Digest::of(body).to_string());
    };
    let start: usize = start.trim_end_matches('-').parse().unwrap();
    let range = format!("bytes {start}-{}/{}", body.len() - 1, body.len());
    Reply::new(206, &body[start..]).with("content-range", range)
}

async fn respond(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    handler: Handler,
) -> std::io::Result<()> {
    let mut stream = BufReader::new(stream);
    let mut lines = Vec::new();
    loop {
        let mut line = String::new();
        stream.read_line(&mut line).await?;
        if line.trim().is_empty() {
            break;
        }
        lines.push(line);
    }
    let Some((first, headers)) = lines.split_first() else {
        return Ok(());
    };
    let words: Vec<&str> = first.split(' ').collect();
    let headers = headers.iter().filter_map(|line| line.split_once(':'));
    let mut request = Request {
        body: String::new(),
        method: words[0].to_owned(),
        path: words[1].to_owned(),
        headers: headers
            .map(|(name, value)| (name.to_lowercase(), value.trim().to_owned()))
            .collect(),
    };
    let length = request.header("content-length").parse().unwrap_or(0);
    let mut body = (&mut stream).take(length);
    body.read_to_string(&mut request.body).await?;
    let reply = handler(&request);
    let (status, length) = (reply.status, reply.body.len());
    let mut head = format!("HTTP/1.1 {status} X\r\ncontent-length: {length}\r\n");
    for (name, value) in &reply.headers {
        head.extend([*name, ": ", value.as_str(), "\r\n"]);
    }
    head.push_str("connection: close\r\n\r\n");
    stream.write_all(head.as_bytes()).await?;
    if request.method != "HEAD" {
        let end = reply.cut.unwrap_or(length).min(length);
        stream.write_all(&reply.body[..end]).await?;
    }
    if reply.stalls {
        std::future::pending::<()>().await;
    }
    stream.shutdown().await
}

//! The HTTP client of a bucket. Its requests time out only when no data moves.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use md5::{Digest as _, Md5};
use object_store::ClientOptions;
use object_store::aws::{AwsAuthorizer, AwsCredential};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
    HttpResponseBody, HttpService,
};
use pintle_progress::Progress;
use pintle_tls::{Proxies, Roots};

pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const STALL_TIMEOUT: Duration = Duration::from_mins(2);
/// The step in which an upload's progress is counted.
const CHUNK_BYTES: usize = 32 << 10;

#[derive(Clone, Debug)]
pub(super) struct Transport {
    downloads: reqwest::Client,
    /// Without reqwest's read timeout, which runs from the first byte of a request.
    uploads: reqwest::Client,
    credential: Arc<AwsCredential>,
    region: String,
    progress: Progress,
}

impl Transport {
    pub(super) fn new(
        roots: Roots,
        credential: AwsCredential,
        region: &str,
        progress: Progress,
    ) -> io::Result<Self> {
        let tls = (roots.client().map_err(io::Error::other)?).with_no_client_auth();
        let builder = || {
            let proxies = Proxies::of_node();
            reqwest::Client::builder()
                .proxy(reqwest::Proxy::custom(move |url| proxies.choose(url)))
                .tls_backend_preconfigured(tls.clone())
                .redirect(reqwest::redirect::Policy::none())
                .connect_timeout(CONNECT_TIMEOUT)
                .user_agent(concat!("pintle/", env!("CARGO_PKG_VERSION")))
        };
        let downloads = builder().read_timeout(STALL_TIMEOUT).build();
        Ok(Self {
            downloads: downloads.map_err(io::Error::other)?,
            uploads: builder().build().map_err(io::Error::other)?,
            credential: Arc::new(credential),
            region: region.to_owned(),
            progress,
        })
    }

    /// A bucket with Object Lock accepts no upload without a checksum. Every service knows `Content-MD5`, unlike the
    /// checksums that `object_store` offers. The signature must cover the header.
    fn add_checksum(&self, request: &mut HttpRequest, data: &Bytes) -> io::Result<()> {
        let checksum = BASE64_STANDARD.encode(Md5::digest(data)).parse();
        request
            .headers_mut()
            .insert("content-md5", checksum.map_err(io::Error::other)?);
        let signer = AwsAuthorizer::new(&self.credential, "s3", &self.region);
        signer
            .try_authorize(request, None)
            .map_err(io::Error::other)
    }

    async fn upload(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (head, body) = request.into_parts();
        let data = HttpResponseBody::new(body).bytes().await?;
        let mut request = HttpRequest::from_parts(head, data.clone().into());
        self.add_checksum(&mut request, &data)
            .map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?;
        if data.is_empty() {
            return self.downloads.call(request).await;
        }
        let (head, progress) = (request.into_parts().0, self.progress.clone());
        let chunks = (0..data.len()).step_by(CHUNK_BYTES).map(move |start| {
            progress.advance();
            Ok::<_, io::Error>(data.slice(start..data.len().min(start + CHUNK_BYTES)))
        });
        let request = self.uploads.request(head.method, head.uri.to_string());
        let body = reqwest::Body::wrap_stream(futures_util::stream::iter(chunks));
        let exchange = async {
            let response = request.headers(head.headers).body(body).send().await?;
            let (status, headers) = (response.status(), response.headers().clone());
            let mut response = HttpResponse::new(response.bytes().await?.into());
            (*response.status_mut(), *response.headers_mut()) = (status, headers);
            Ok::<_, reqwest::Error>(response)
        };
        match self.progress.timeout(STALL_TIMEOUT, exchange).await {
            // Each upload is a PUT, so it is safe to repeat.
            Ok(result) => {
                result.map_err(|error| HttpError::new(HttpErrorKind::Request, error.without_url()))
            }
            Err(stalled) => Err(HttpError::new(HttpErrorKind::Timeout, stalled)),
        }
    }
}

#[async_trait::async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if request.method() == reqwest::Method::PUT {
            self.upload(request).await
        } else {
            self.downloads.call(request).await
        }
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

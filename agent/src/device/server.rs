//! A gRPC server on a socket that a kubelet would serve.
//!
//! The socket is bound once its directory exists, and again when it is removed. One on which another
//! process listens is left alone.

use std::convert::Infallible;
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::{Request, Response};
use hyper::body::Incoming;
use pintle_http::server::{self, Handler};
use pintle_volumes::mounted;
use pintle_volumes::sockets::client::dial;
use pintle_volumes::sockets::watcher::Socket;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::codec::FramedRead;
use tokio_util::io::StreamReader;
use tonic::body::Body;

use super::authority::Frames;

/// The socket's name in its directory.
const NAME: &str = "kubelet.sock";
/// A starting kubelet removes the socket before it binds its own. This leaves it the time.
const REBIND_DELAY: Duration = Duration::from_secs(1);
/// The wait after an error, such as a full disk or too many open files.
const RETRY: Duration = Duration::from_secs(5);

/// The `kubelet.sock` of a directory.
#[derive(Debug, Default)]
pub(crate) struct Server {
    pub(crate) directory: PathBuf,
    is_bound: AtomicBool,
}

/// A listener that removes its socket file.
struct Bound {
    listener: UnixListener,
    socket: Socket,
}

impl Bound {
    /// With `clears`, all sockets in the directory are removed first.
    fn new(directory: &Path, clears: bool) -> io::Result<Self> {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            if entry.file_name() == NAME || (clears && entry.file_type()?.is_socket()) {
                match fs::remove_file(entry.path()) {
                    Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                    _ => {}
                }
            }
        }
        // Through a descriptor, because `sun_path` holds only 108 bytes.
        let opened = mounted::open_root(directory)?;
        let listener = UnixListener::bind(format!("/proc/self/fd/{}/{NAME}", opened.as_raw_fd()))?;
        let path = directory.join(NAME);
        fs::set_permissions(&path, Permissions::from_mode(0o600))?;
        let metadata = fs::symlink_metadata(&path)?;
        let socket = Socket::new(path, &metadata);
        Ok(Self { listener, socket })
    }

    fn is_in_place(&self) -> bool {
        let path = &self.socket.path;
        fs::symlink_metadata(path).is_ok_and(|it| Socket::new(path.clone(), &it) == self.socket)
    }
}

impl Drop for Bound {
    fn drop(&mut self) {
        if self.is_in_place()
            && let Err(error) = fs::remove_file(&self.socket.path)
        {
            tracing::debug!(socket = ?self.socket.path, %error, "failed to remove a socket");
        }
    }
}

impl Server {
    pub(crate) fn new(directory: PathBuf) -> Self {
        let is_bound = AtomicBool::new(false);
        Self {
            directory,
            is_bound,
        }
    }

    /// Whether another process, such as a kubelet, serves the socket.
    pub(crate) async fn is_foreign(&self) -> bool {
        // `WouldBlock` is a listener whose backlog is full.
        let error = dial(&self.directory.join(NAME)).await.err();
        error.is_none_or(|it| it.kind() == ErrorKind::WouldBlock)
            && !self.is_bound.load(Ordering::Relaxed)
    }

    /// Serves for ever. `changes` reports that the directory may have changed.
    ///
    /// Sockets that are in the directory at the start are removed, as by the kubelet: that is how device
    /// plugins learn that they must register again.
    pub(crate) async fn serve<S>(&self, service: S, mut changes: watch::Receiver<()>)
    where
        S: tower::Service<Request<Incoming>, Response = Response<Body>, Error = Infallible>,
        S: Clone + Send + 'static,
        S::Future: Send + 'static,
    {
        let directory = &self.directory;
        let (mut clears, mut reported) = (directory.is_dir(), String::new());
        let mut connections = JoinSet::new();
        loop {
            changes.mark_unchanged();
            let result = if self.is_foreign().await {
                Err(io::Error::from(ErrorKind::AddrInUse))
            } else {
                Bound::new(directory, clears)
            };
            let bound = match result {
                Ok(bound) => bound,
                Err(error) => {
                    let kind = error.kind();
                    let error = error.to_string();
                    if kind != ErrorKind::NotFound && error != reported {
                        let socket = directory.join(NAME);
                        tracing::warn!(
                            ?socket,
                            error,
                            "failed to serve a socket of the kubelet directory"
                        );
                        reported = error;
                    }
                    let is_passing = !matches!(kind, ErrorKind::NotFound | ErrorKind::AddrInUse);
                    if is_passing {
                        let action = format!("serve a socket in {}", directory.display());
                        pintle_supervisor::retrying(&action, &reported, RETRY);
                    }
                    tokio::select! {
                        _ = changes.changed() => {}
                        () = tokio::time::sleep(RETRY), if is_passing => {}
                    }
                    if kind != ErrorKind::NotFound {
                        tokio::time::sleep(REBIND_DELAY).await;
                    }
                    continue;
                }
            };
            clears = false;
            self.is_bound.store(true, Ordering::Relaxed);
            while bound.is_in_place() {
                tokio::select! {
                    _ = changes.changed() => {}
                    Some(_) = connections.join_next() => {}
                    accepted = bound.listener.accept() => match accepted {
                        Ok((stream, _)) => drop(connections.spawn(connection(stream, Handler::of_service(service.clone())))),
                        Err(error) => {
                            tracing::warn!(?directory, %error, "failed to accept a connection");
                            tokio::time::sleep(RETRY).await;
                        }
                    }
                }
            }
            self.is_bound.store(false, Ordering::Relaxed);
            drop(bound);
            tokio::time::sleep(REBIND_DELAY).await;
        }
    }
}

async fn connection(stream: UnixStream, handler: Handler) {
    let (reader, writer) = stream.into_split();
    let reader = StreamReader::new(FramedRead::new(reader, Frames::default()));
    let stream = tokio::io::join(reader, writer);
    let served = server::serve(&server::settings().http2_only(), stream, handler);
    if let Err(error) = served.await {
        tracing::debug!(%error, "a connection to a socket of the kubelet directory failed");
    }
}

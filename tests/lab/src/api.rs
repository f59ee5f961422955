//! The HTTP client of tests, chaos and benchmarks.

mod connection;
mod request;
#[cfg(test)]
mod tests;
mod tls;

use std::io::{self, BufRead as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::netns::Netns;
use crate::wait::Wait;
use connection::Connection;
pub use request::{JSON, PROTOBUF, Request};
use tls::Tls;

/// Why a request has no complete response.
#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    /// No byte of the request was sent, so it has no effect.
    #[error("failed to send a request to {0}: {1:#}")]
    NotSent(SocketAddr, anyhow::Error),
    /// The server may have acted on the request, or may still do so.
    #[error("no complete response from {0}: {1:#}")]
    Unknown(SocketAddr, anyhow::Error),
}

/// A blocking client of one server. It connects on demand, keeps its connection, and never repeats a request.
///
/// A clone has the same settings and a connection of its own. Change settings before the first request.
#[must_use]
pub struct Api {
    server: SocketAddr,
    tls: Option<Tls>,
    token: String,
    netns: Option<Netns>,
    timeout: Duration,
    connect_timeout: Option<Duration>,
    connection: Option<Connection>,
    /// The bytes of a watch that [`Self::event`] has received and not yet returned.
    events: Vec<u8>,
}

impl Clone for Api {
    fn clone(&self) -> Self {
        self.at(self.server)
    }
}

impl Api {
    /// A client with the CA and the credentials that a kubeconfig has now, whatever server it names.
    pub fn new(kubeconfig: &Path, server: impl Into<SocketAddr>) -> Result<Self> {
        let read = || {
            let file: Value = pintle_yaml::from_str(&std::fs::read_to_string(kubeconfig)?)?;
            let user = &file["users"][0]["user"];
            anyhow::Ok(Self {
                tls: Some(Tls::new(&file["clusters"][0]["cluster"], user)?),
                token: user["token"].as_str().unwrap_or_default().to_owned(),
                ..Self::plain(server)
            })
        };
        read().with_context(|| format!("failed to read {}", kubeconfig.display()))
    }

    /// A client without TLS.
    pub fn plain(server: impl Into<SocketAddr>) -> Self {
        Self {
            server: server.into(),
            tls: None,
            token: String::new(),
            netns: None,
            timeout: Wait::TIMEOUT,
            connect_timeout: None,
            connection: None,
            events: Vec::new(),
        }
    }

    /// A clone for another server.
    pub fn at(&self, server: impl Into<SocketAddr>) -> Self {
        Self {
            tls: self.tls.as_ref().map(Tls::without_sessions),
            token: self.token.clone(),
            netns: self.netns.clone(),
            timeout: self.timeout,
            connect_timeout: self.connect_timeout,
            ..Self::plain(server)
        }
    }

    /// Connects from this network namespace, and not from that of the calling thread.
    pub fn within(mut self, netns: &Netns) -> Self {
        self.netns = Some(netns.clone());
        self
    }

    /// Limits each read and write, and by default the TCP handshake.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Limits the TCP handshake.
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.connect_timeout = Some(timeout);
        self
    }

    /// Replaces the credentials with a bearer token.
    pub fn token(mut self, token: &str) -> Self {
        token.clone_into(&mut self.token);
        if let Some(tls) = &mut self.tls {
            tls.identity = None;
        }
        self
    }

    /// Removes the credentials.
    pub fn anonymous(self) -> Self {
        self.token("")
    }

    /// Accepts any certificate of the server.
    pub fn unverified(mut self) -> Self {
        if let Some(tls) = &mut self.tls {
            tls.ca = None;
        }
        self
    }

    /// A clone that has made a first request, so that a measurement does not include the handshakes.
    pub fn connected(&self) -> Result<Self> {
        let mut api = self.clone();
        api.call(&Request::get("/version"))?;
        Ok(api)
    }

    /// The object at a path.
    pub fn get(&mut self, path: &str) -> Result<Value> {
        self.json(&Request::get(path))
    }

    /// The items of a collection.
    pub fn list(&mut self, path: &str) -> Result<Vec<Value>> {
        let mut list = self.get(path)?;
        let items = list.get_mut("items").and_then(Value::as_array_mut);
        items.map(std::mem::take).context("the list has no items")
    }

    /// The text at a path.
    pub fn text(&mut self, path: &str) -> Result<String> {
        Ok(String::from_utf8(self.call(&Request::get(path))?)?)
    }

    /// Creates an object in a collection, and returns it.
    pub fn create(&mut self, path: &str, object: &Value) -> Result<Value> {
        self.json(&Request::post(path, object))
    }

    /// A token of a ServiceAccount, valid for a day.
    pub fn issue_token(&mut self, namespace: &str, account: &str) -> Result<String> {
        let path = format!("/api/v1/namespaces/{namespace}/serviceaccounts/{account}/token");
        let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {"expirationSeconds": 86_400}});
        let response = self.create(&path, &request)?;
        let token = response["status"]["token"].as_str();
        Ok(token.context("the TokenRequest has no token")?.to_owned())
    }

    /// Like [`Self::call`], for a response in JSON.
    pub fn json(&mut self, request: &Request) -> Result<Value> {
        Ok(serde_json::from_slice(&self.call(request)?)?)
    }

    /// The body of the response, which must be a success.
    pub fn call(&mut self, request: &Request) -> Result<Vec<u8>> {
        self.send(request)?;
        Ok(self.body()?)
    }

    /// The status code and the body of any response.
    pub fn exchange(&mut self, request: &Request) -> Result<(u16, Vec<u8>), ApiError> {
        Ok((self.head(request)?, self.body()?))
    }

    /// Like [`Self::head`], but the response must be a success.
    pub fn send(&mut self, request: &Request) -> Result<()> {
        let (server, code) = (self.server, self.head(request)?);
        ensure!(
            code / 100 == 2,
            "{request} at {server}: {code}: {}",
            String::from_utf8_lossy(&self.body()?)
        );
        Ok(())
    }

    /// Sends a request and returns the status code. [`Self::chunk`] or [`Self::event`] reads the body.
    pub fn head(&mut self, request: &Request) -> Result<u16, ApiError> {
        let server = self.server;
        let not_sent = |error| ApiError::NotSent(server, error);
        let request = request.encode(server, &self.token).map_err(not_sent)?;
        self.events.clear();
        let mut connection = match self.connection.take().and_then(Connection::reuse) {
            Some(kept) => kept,
            None => self.connect().map_err(not_sent)?,
        };
        let code = connection.send(request);
        self.connection = code.is_ok().then_some(connection);
        code.map_err(|error| ApiError::Unknown(server, error))
    }

    /// Appends the next part of the response's body. Returns false at its end.
    pub fn chunk(&mut self, body: &mut Vec<u8>) -> Result<bool, ApiError> {
        let connection = self.connection.as_mut().context("the connection is closed");
        connection.and_then(|it| it.chunk(body)).map_err(|error| {
            self.connection = None;
            ApiError::Unknown(self.server, error)
        })
    }

    /// The next event of a watch in JSON, or `None` if the server has ended the watch.
    pub fn event(&mut self) -> Result<Option<Value>> {
        let mut events = std::mem::take(&mut self.events);
        while !events.contains(&b'\n') {
            if !self.chunk(&mut events)? {
                ensure!(events.is_empty(), "the watch ended within an event");
                return Ok(None);
            }
        }
        let end = events.as_slice().skip_until(b'\n')?;
        self.events = events.split_off(end);
        Ok(Some(serde_json::from_slice(&events)?))
    }

    fn body(&mut self) -> Result<Vec<u8>, ApiError> {
        let mut body = Vec::new();
        while self.chunk(&mut body)? {}
        Ok(body)
    }

    fn connect(&mut self) -> Result<Connection> {
        let (server, timeout) = (self.server, self.connect_timeout.unwrap_or(self.timeout));
        let connect = || TcpStream::connect_timeout(&server, timeout);
        let mut socket = match &self.netns {
            Some(netns) => netns.run(connect)?,
            None => connect()?,
        };
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(self.timeout))?;
        socket.set_write_timeout(Some(self.timeout))?;
        let session = self
            .tls
            .as_mut()
            .map(|tls| tls.handshake(&mut socket, server.ip()));
        Connection::new(socket, session.transpose()?)
    }
}

/// Linux reports the timeout of a blocking socket as `EAGAIN`.
fn name_timeout(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::WouldBlock => io::ErrorKind::TimedOut.into(),
        _ => error,
    }
}

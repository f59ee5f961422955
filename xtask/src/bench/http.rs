//! A minimal HTTP/1.1 client. `openssl s_client` provides TLS, so xtask need not compile a TLS library.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::Value;

pub(crate) const JSON: &str = "application/json";
pub(crate) const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";

pub(crate) struct Request {
    method: &'static str,
    path: String,
    accept: &'static str,
    content_type: &'static str,
    body: String,
}

impl Request {
    pub(crate) fn get(path: impl Into<String>, accept: &'static str) -> Self {
        Self {
            method: "GET",
            path: path.into(),
            accept,
            content_type: JSON,
            body: String::new(),
        }
    }

    pub(crate) fn post(path: &str, body: &Value) -> Self {
        Self {
            method: "POST",
            body: body.to_string(),
            ..Self::get(path, JSON)
        }
    }

    pub(crate) fn put(path: &str, body: &Value) -> Self {
        Self {
            method: "PUT",
            ..Self::post(path, body)
        }
    }

    pub(crate) fn delete(path: &str) -> Self {
        Self {
            method: "DELETE",
            ..Self::get(path, JSON)
        }
    }

    /// A strategic merge patch.
    pub(crate) fn patch(path: &str, body: &Value) -> Self {
        Self {
            method: "PATCH",
            content_type: "application/strategic-merge-patch+json",
            ..Self::post(path, body)
        }
    }

    /// A server-side apply.
    pub(crate) fn apply(path: &str, body: &Value) -> Self {
        Self {
            content_type: "application/apply-patch+yaml",
            ..Self::patch(&format!("{path}?fieldManager=applier"), body)
        }
    }
}

/// The client certificate and key of a kubeconfig, as one PEM file for [`Connection::start`].
pub(crate) fn identity(kubeconfig: &Path) -> Result<Vec<u8>> {
    let kubeconfig: Value = serde_saphyr::from_str(&std::fs::read_to_string(kubeconfig)?)?;
    let pem = |key: &'static str| {
        let data = kubeconfig["users"][0]["user"][key].as_str().context(key)?;
        BASE64_STANDARD.decode(data).context(key)
    };
    Ok([pem("client-certificate-data")?, pem("client-key-data")?].join(&b'\n'))
}

/// One keep-alive connection.
pub(crate) struct Connection {
    tunnel: Option<Child>,
    /// A socket.
    stream: BufReader<File>,
    /// The bearer token of later requests, unless it is empty.
    pub(crate) token: String,
}

impl Connection {
    /// Connects to a server of our own, without verifying its certificate, and completes the handshake.
    pub(crate) fn open(openssl: Command, address: &str, token: &str) -> Result<Self> {
        let mut connection = Self::start(openssl, address, None, None)?;
        token.clone_into(&mut connection.token);
        connection.call(&Request::get("/version", JSON))?;
        Ok(connection)
    }

    /// Only begins to connect. `identity` holds a client certificate and its key. `timeout` limits each read and write.
    pub(crate) fn start(
        mut openssl: Command,
        address: &str,
        identity: Option<&Path>,
        timeout: Option<Duration>,
    ) -> Result<Self> {
        openssl.args(["s_client", "-quiet", "-nocommands", "-connect", address]);
        // Loading the host's trust store takes longer than the handshake.
        openssl.args(["-no-CAfile", "-no-CApath"]);
        if let Some(file) = identity {
            openssl.arg("-cert").arg(file);
        }
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_read_timeout(timeout)?;
        ours.set_write_timeout(timeout)?;
        let theirs = OwnedFd::from(theirs);
        openssl
            .stdin(theirs.try_clone()?)
            .stdout(theirs)
            .stderr(Stdio::null());
        Ok(Self {
            tunnel: Some(openssl.spawn().context("failed to start openssl")?),
            stream: BufReader::new(OwnedFd::from(ours).into()),
            token: String::new(),
        })
    }

    /// Without TLS.
    pub(crate) fn plain(stream: TcpStream) -> Self {
        Self {
            tunnel: None,
            stream: BufReader::new(OwnedFd::from(stream).into()),
            token: String::new(),
        }
    }

    /// The status code and the body of any response.
    pub(crate) fn exchange(&mut self, request: &Request) -> Result<(u16, Vec<u8>)> {
        let (code, length) = self.head(request)?;
        Ok((code, self.body(length)?))
    }

    /// The body of the response, which must be a success.
    pub(crate) fn call(&mut self, request: &Request) -> Result<Vec<u8>> {
        let length = self.send(request)?;
        self.body(length)
    }

    /// Sends a request and reads the response's head. Returns the body's length, unless it is chunked.
    pub(crate) fn send(&mut self, request: &Request) -> Result<Option<usize>> {
        let (code, length) = self.head(request)?;
        ensure!(
            code / 100 == 2,
            "{} {}: {code}: {}",
            request.method,
            request.path,
            String::from_utf8_lossy(&self.body(length)?)
        );
        Ok(length)
    }

    /// Like [`Self::send`], but returns any status code.
    pub(crate) fn head(&mut self, request: &Request) -> Result<(u16, Option<usize>)> {
        let authorization = match self.token.as_str() {
            "" => String::new(),
            token => format!("Authorization: Bearer {token}\r\n"),
        };
        let (method, path, body) = (request.method, &request.path, &request.body);
        let text = format!(
            "{method} {path} HTTP/1.1\r\nHost: bench\r\nUser-Agent: bench\r\n{authorization}\
             Accept: {}\r\nContent-Type: {}\r\nContent-Length: {}\r\n\r\n{body}",
            request.accept,
            request.content_type,
            body.len(),
        );
        self.stream.get_mut().write_all(text.as_bytes())?;
        let status = self.line()?;
        let mut length = None;
        while let Some((name, value)) = self.line()?.split_once(':') {
            if name.eq_ignore_ascii_case("content-length") {
                length = Some(value.trim().parse()?);
            }
        }
        let code = status.split(' ').nth(1).and_then(|it| it.parse().ok());
        Ok((code.context("invalid status line")?, length))
    }

    /// Appends the next chunk of a body; false after the last.
    pub(crate) fn chunk(&mut self, body: &mut Vec<u8>) -> Result<bool> {
        let length = usize::from_str_radix(&self.line()?, 16).context("invalid chunk size")?;
        self.read(length, body)?;
        self.line()?;
        Ok(length > 0)
    }

    pub(crate) fn body(&mut self, length: Option<usize>) -> Result<Vec<u8>> {
        let mut body = Vec::new();
        match length {
            Some(length) => self.read(length, &mut body)?,
            None => while self.chunk(&mut body)? {},
        }
        Ok(body)
    }

    fn read(&mut self, length: usize, body: &mut Vec<u8>) -> Result<()> {
        let read = (&mut self.stream).take(length as u64).read_to_end(body)?;
        ensure!(read == length, "the server closed the connection");
        Ok(())
    }

    fn line(&mut self) -> Result<String> {
        let mut line = String::new();
        let read = self.stream.read_line(&mut line).context("no response")?;
        ensure!(read > 0, "the server closed the connection");
        Ok(line.trim_end().to_owned())
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if let Some(tunnel) = &mut self.tunnel {
            // It may have exited already.
            drop(tunnel.kill());
            drop(tunnel.wait());
        }
    }
}

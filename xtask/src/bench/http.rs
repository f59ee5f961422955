//! A minimal HTTP/1.1 client. `openssl s_client` provides TLS, so xtask need not compile a TLS library.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

pub(super) const JSON: &str = "application/json";
pub(super) const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";

pub(super) struct Request {
    method: &'static str,
    path: String,
    accept: &'static str,
    content_type: &'static str,
    body: String,
}

impl Request {
    pub(super) fn get(path: impl Into<String>, accept: &'static str) -> Self {
        Self {
            method: "GET",
            path: path.into(),
            accept,
            content_type: JSON,
            body: String::new(),
        }
    }

    pub(super) fn post(path: &str, body: &Value) -> Self {
        Self {
            method: "POST",
            body: body.to_string(),
            ..Self::get(path, JSON)
        }
    }

    /// A strategic merge patch.
    pub(super) fn patch(path: &str, body: &Value) -> Self {
        Self {
            method: "PATCH",
            content_type: "application/strategic-merge-patch+json",
            ..Self::post(path, body)
        }
    }

    /// A server-side apply.
    pub(super) fn apply(path: &str, body: &Value) -> Self {
        Self {
            content_type: "application/apply-patch+yaml",
            ..Self::patch(&format!("{path}?fieldManager=applier"), body)
        }
    }
}

/// One keep-alive connection.
pub(super) struct Connection {
    tunnel: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    token: String,
}

impl Connection {
    /// Connects to a server of our own, without verifying its certificate, and completes the handshake.
    pub(super) fn open(mut openssl: Command, address: &str, token: &str) -> Result<Self> {
        openssl.args(["s_client", "-quiet", "-nocommands", "-connect", address]);
        openssl.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut tunnel = openssl
            .stderr(Stdio::null())
            .spawn()
            .context("failed to start openssl")?;
        let mut connection = Self {
            input: tunnel.stdin.take().context("no pipe to openssl")?,
            output: BufReader::new(tunnel.stdout.take().context("no pipe from openssl")?),
            tunnel,
            token: token.to_owned(),
        };
        connection.call(&Request::get("/version", JSON))?;
        Ok(connection)
    }

    /// The body of the response, which must be a success.
    pub(super) fn call(&mut self, request: &Request) -> Result<Vec<u8>> {
        let length = self.send(request)?;
        self.body(length)
    }

    /// Sends a request and reads the response's head. Returns the body's length, unless it is chunked.
    pub(super) fn send(&mut self, request: &Request) -> Result<Option<usize>> {
        let (method, path, body) = (request.method, &request.path, &request.body);
        let text = format!(
            "{method} {path} HTTP/1.1\r\nHost: bench\r\nUser-Agent: bench\r\nAuthorization: Bearer {}\r\n\
             Accept: {}\r\nContent-Type: {}\r\nContent-Length: {}\r\n\r\n{body}",
            self.token,
            request.accept,
            request.content_type,
            body.len(),
        );
        self.input.write_all(text.as_bytes())?;
        let status = self.line()?;
        let mut length = None;
        while let Some((name, value)) = self.line()?.split_once(':') {
            if name.eq_ignore_ascii_case("content-length") {
                length = Some(value.trim().parse()?);
            }
        }
        ensure!(
            status.starts_with("HTTP/1.1 2"),
            "{method} {path}: {status}: {}",
            String::from_utf8_lossy(&self.body(length)?)
        );
        Ok(length)
    }

    /// Appends the next chunk of a body; false after the last.
    pub(super) fn chunk(&mut self, body: &mut Vec<u8>) -> Result<bool> {
        let length = usize::from_str_radix(&self.line()?, 16).context("invalid chunk size")?;
        self.read(length, body)?;
        self.line()?;
        Ok(length > 0)
    }

    fn body(&mut self, length: Option<usize>) -> Result<Vec<u8>> {
        let mut body = Vec::new();
        match length {
            Some(length) => self.read(length, &mut body)?,
            None => while self.chunk(&mut body)? {},
        }
        Ok(body)
    }

    fn read(&mut self, length: usize, body: &mut Vec<u8>) -> Result<()> {
        let read = (&mut self.output).take(length as u64).read_to_end(body)?;
        ensure!(read == length, "the server closed the connection");
        Ok(())
    }

    fn line(&mut self) -> Result<String> {
        let mut line = String::new();
        let read = self.output.read_line(&mut line)?;
        ensure!(read > 0, "the server closed the connection");
        Ok(line.trim_end().to_owned())
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // It may have exited already.
        drop(self.tunnel.kill());
        drop(self.tunnel.wait());
    }
}

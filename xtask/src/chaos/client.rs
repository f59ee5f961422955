//! Clients of the API and of NodePorts. They run on a machine that no fault reaches, so they can query an isolated server.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pintle_lab::Machine;
use serde_json::Value;

use super::load;
use super::timeline::Timeline;
use crate::bench::http::{Connection, JSON, Request};

/// The machines by index, servers first.
pub(crate) const NAMES: [&str; 5] = ["server1", "server2", "server3", "worker1", "worker2"];
pub(crate) const HOSTS: [u8; 5] = [1, 2, 3, 11, 12];
pub(crate) const SERVERS: usize = 3;
const API_PORT: u16 = 6443;
const TIMEOUT: Duration = Duration::from_secs(5);
/// For a request whose failure would count against the cluster.
const LONG_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn address(machine: usize) -> Ipv4Addr {
    Ipv4Addr::new(198, 18, 0, HOSTS[machine])
}

pub(crate) fn api_address(server: usize) -> String {
    format!("{}:{API_PORT}", address(server))
}

/// What all clients of a seed share.
pub(crate) struct Site {
    /// Its directory has the administrator's certificate and key in `admin.pem`.
    pub(crate) machine: Machine,
    pub(crate) timeline: Timeline,
    /// Whether a server runs the binary under test. The responses of the last release are not judged.
    pub(crate) is_current: [AtomicBool; SERVERS],
    pub(crate) numbers: AtomicU32,
}

impl Site {
    /// A number that no other caller gets.
    pub(crate) fn number(&self) -> u32 {
        self.numbers.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn client(&self, server: usize) -> Client<'_> {
        Client {
            site: self,
            server,
            is_admin: true,
            timeout: TIMEOUT,
            connection: None,
        }
    }

    /// The body of a page behind a machine's NodePort.
    pub(crate) fn fetch(&self, machine: usize, port: u16, path: &str) -> Result<String> {
        self.fetch_at(address(machine), port, path)
    }

    pub(crate) fn fetch_at(&self, host: Ipv4Addr, port: u16, path: &str) -> Result<String> {
        let mut stream = self.connect(host, port)?;
        stream.set_read_timeout(Some(load::allow(TIMEOUT)))?;
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
        let mut response = String::new();
        stream
            .read_to_string(&mut response)
            .context("no response")?;
        let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
        ensure!(head.contains(" 200 "), "unexpected response {response:?}");
        Ok(body.trim().to_owned())
    }

    fn connect(&self, host: Ipv4Addr, port: u16) -> Result<TcpStream> {
        let to = (host, port).into();
        let stream = self
            .machine
            .netns()
            .run(|| TcpStream::connect_timeout(&to, TIMEOUT));
        stream.with_context(|| format!("failed to connect to {to}"))
    }
}

/// A client of one server that keeps its connection. Only [`Self::ensure_exists`] repeats a request.
pub(crate) struct Client<'a> {
    pub(crate) site: &'a Site,
    pub(crate) server: usize,
    /// Otherwise it has only the tokens of its requests.
    pub(crate) is_admin: bool,
    timeout: Duration,
    connection: Option<Connection>,
}

impl Client<'_> {
    /// The same with a long timeout. Call it before the first request.
    pub(crate) fn patient(mut self) -> Self {
        self.timeout = load::allow(LONG_TIMEOUT);
        self
    }

    pub(crate) fn now(&self) -> Duration {
        self.site.timeline.now()
    }

    /// Runs `work` on the connection, which an error closes.
    pub(crate) fn with<T>(&mut self, work: impl FnOnce(&mut Connection) -> Result<T>) -> Result<T> {
        let mut connection = self.connection.take().map_or_else(|| self.open(), Ok)?;
        let result = work(&mut connection).context(NAMES[self.server])?;
        self.connection = Some(connection);
        Ok(result)
    }

    fn open(&self) -> Result<Connection> {
        // Much cheaper than starting openssl for a server that is down.
        self.site.connect(address(self.server), API_PORT)?;
        let machine = &self.site.machine;
        let identity = self.is_admin.then(|| machine.dir().join("admin.pem"));
        Connection::start(
            machine.command("openssl"),
            &api_address(self.server),
            identity.as_deref(),
            Some(self.timeout),
        )
    }

    /// The status code and the body. After an error, the outcome is unknown.
    pub(crate) fn exchange(&mut self, request: &Request) -> Result<(u16, Value)> {
        let (code, body) = self.with(|it| it.exchange(request))?;
        // A server that is not ready closes the connection after these.
        if matches!(code, 503 | 504) {
            self.connection = None;
        }
        let text = || Value::from(String::from_utf8_lossy(&body));
        Ok((
            code,
            serde_json::from_slice(&body).unwrap_or_else(|_| text()),
        ))
    }

    /// The body of a success.
    pub(crate) fn call(&mut self, request: &Request) -> Result<Value> {
        let (code, body) = self.exchange(request)?;
        ensure!(
            code < 300,
            "{}: {code} {}",
            NAMES[self.server],
            body.get("message").unwrap_or(&body)
        );
        Ok(body)
    }

    pub(crate) fn get(&mut self, path: &str) -> Result<Value> {
        self.call(&Request::get(path, JSON))
    }

    pub(crate) fn list(&mut self, path: &str) -> Result<Vec<Value>> {
        Ok(items(&self.get(path)?["items"]).to_vec())
    }

    pub(crate) fn create(&mut self, path: &str, object: &Value) -> Result<Value> {
        self.call(&Request::post(path, object))
    }

    /// Creates an object that a run depends on, in as many attempts as that takes.
    pub(crate) fn ensure_exists(&mut self, path: &str, object: &Value) -> Result<()> {
        load::wait().retry(path, || {
            let (code, body) = self.exchange(&Request::post(path, object))?;
            ensure!(matches!(code, 201 | 409), "{code} {body}");
            Ok(())
        })
    }

    /// Takes a YAML list of pairs: a collection's path, and an object.
    pub(crate) fn create_all(&mut self, yaml: &str) -> Result<()> {
        for (path, object) in serde_saphyr::from_str::<Vec<(String, Value)>>(yaml)? {
            self.ensure_exists(&path, &object)?;
        }
        Ok(())
    }

    pub(crate) fn delete(&mut self, path: &str) -> Result<()> {
        self.call(&Request::delete(path)).map(drop)
    }
}

pub(crate) fn items(array: &Value) -> &[Value] {
    array.as_array().map_or(&[], Vec::as_slice)
}

pub(crate) fn text(string: &Value) -> &str {
    string.as_str().unwrap_or_default()
}

pub(crate) fn name(object: &Value) -> &str {
    text(&object["metadata"]["name"])
}

pub(crate) fn revision(object: &Value) -> Result<i64> {
    let version = text(&object["metadata"]["resourceVersion"]);
    version.parse().context("invalid resourceVersion")
}

/// The Ready condition of a node or pod, if it is true.
pub(crate) fn ready(object: &Value) -> Option<&Value> {
    let mut conditions = items(&object["status"]["conditions"]).iter();
    conditions.find(|it| it["type"] == "Ready" && it["status"] == "True")
}

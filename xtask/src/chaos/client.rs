//! Clients of the API and of NodePorts. They run on a machine that no fault reaches, so they can query an isolated server.

use std::net::Ipv4Addr;
use std::ops::{Deref, DerefMut};
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use pintle_lab::{Api, ApiError, Lan, Machine, Nic, Request, Wait, load};
use serde_json::Value;

use super::timeline::Timeline;
pub(crate) use crate::objects::{items, name, ready, revision, text};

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
    /// The administrator's client, once the first server has started.
    pub(crate) admin: OnceLock<Api>,
    pub(crate) machine: Machine,
    pub(crate) timeline: Timeline,
    /// Whether a server runs the binary under test. The responses of the last release are not judged.
    pub(crate) is_current: [AtomicBool; SERVERS],
    pub(crate) numbers: AtomicU32,
}

impl Site {
    /// The timeline is written to `dir`.
    pub(crate) fn new(lan: &Lan, seed: u64, dir: &Path, is_current: bool) -> Result<Self> {
        Ok(Self {
            admin: OnceLock::new(),
            machine: Machine::on(lan, "client", [Nic::new(0, 100)])?,
            timeline: Timeline::create(seed, &dir.join("timeline"))?,
            is_current: [is_current; SERVERS].map(AtomicBool::new),
            numbers: AtomicU32::new(1),
        })
    }

    /// A number that no other caller gets.
    pub(crate) fn number(&self) -> u32 {
        self.numbers.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn client(&self, server: usize) -> Client<'_> {
        let admin = self.admin.get().expect("the cluster has started");
        // A server with a wrong clock may issue itself a certificate that is not valid at the real time.
        let api = admin.at((address(server), API_PORT)).unverified();
        Client {
            site: self,
            server,
            is_admin: true,
            api: self.reach(api).timeout(TIMEOUT),
        }
    }

    /// The body of a page behind a machine's NodePort.
    pub(crate) fn fetch(&self, machine: usize, port: u16, path: &str) -> Result<String> {
        self.fetch_at(address(machine), port, path)
    }

    pub(crate) fn fetch_at(&self, host: Ipv4Addr, port: u16, path: &str) -> Result<String> {
        let api = self.reach(Api::plain((host, port)));
        let body = api.timeout(load::allow(TIMEOUT)).text(path)?;
        Ok(body.trim().to_owned())
    }

    fn reach(&self, api: Api) -> Api {
        api.within(self.machine.netns()).connect_timeout(TIMEOUT)
    }
}

/// A client of one server that keeps its connection. Only [`Self::ensure_exists`] repeats a request.
pub(crate) struct Client<'a> {
    pub(crate) site: &'a Site,
    pub(crate) server: usize,
    is_admin: bool,
    api: Api,
}

impl Deref for Client<'_> {
    type Target = Api;

    fn deref(&self) -> &Api {
        &self.api
    }
}

impl DerefMut for Client<'_> {
    fn deref_mut(&mut self) -> &mut Api {
        &mut self.api
    }
}

impl Client<'_> {
    /// The same with a long timeout. Call it before the first request.
    pub(crate) fn patient(mut self) -> Self {
        self.api = self.api.timeout(load::allow(LONG_TIMEOUT));
        self
    }

    /// Leaves the client with only the tokens of its requests.
    pub(crate) fn drop_credentials(&mut self) {
        if std::mem::take(&mut self.is_admin) {
            self.api = self.api.clone().anonymous();
        }
    }

    pub(crate) fn now(&self) -> Duration {
        self.site.timeline.now()
    }

    /// The status code and the body, in JSON or as a string.
    pub(crate) fn exchange(&mut self, request: &Request) -> Result<(u16, Value), ApiError> {
        let (code, body) = self.api.exchange(request)?;
        // A server that is not ready closes the connection after these.
        if matches!(code, 503 | 504) {
            self.api = self.api.clone();
        }
        let text = || Value::from(String::from_utf8_lossy(&body));
        Ok((
            code,
            serde_json::from_slice(&body).unwrap_or_else(|_| text()),
        ))
    }

    /// Creates an object that a run depends on, in as many attempts as that takes.
    pub(crate) fn ensure_exists(&mut self, path: &str, object: &Value) -> Result<()> {
        Wait::default().retry(path, || {
            let (code, body) = self.exchange(&Request::post(path, object))?;
            ensure!(matches!(code, 201 | 409), "{code} {body}");
            Ok(())
        })
    }

    /// Takes a YAML list of pairs: a collection's path, and an object.
    pub(crate) fn create_all(&mut self, yaml: &str) -> Result<()> {
        for (path, object) in pintle_yaml::from_str::<Vec<(String, Value)>>(yaml)? {
            self.ensure_exists(&path, &object)?;
        }
        Ok(())
    }

    pub(crate) fn delete(&mut self, path: &str) -> Result<()> {
        self.call(&Request::delete(path)).map(drop)
    }
}

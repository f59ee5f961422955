//! A client on the LAN. It connects only to the guest: to its API server, and to the workloads of trial.yaml.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pintle_lab::{Api, Lan, Machine, Nic, load};
use serde_json::json;

use super::invariants::{Medium, Record};
use super::site::GUEST;

const API_PORT: u16 = 6443;
const EXPORTER_PORT: u16 = 9100;
const WRITER_PORT: u16 = 30001;
const REMOTE_PORT: u16 = 30002;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(5);
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

pub(super) struct Client {
    machine: Machine,
    api: Api,
    writes: usize,
    /// The writes that were acknowledged.
    pub(super) records: Vec<Record>,
}

impl Client {
    /// A client with the CA and the credentials of `admin`.
    pub(super) fn new(lan: &Lan, admin: &Api) -> Result<Self> {
        let machine = Machine::on(lan, "client", [Nic::new(0, 9)])?;
        let api = admin
            .at((GUEST, API_PORT))
            .within(machine.netns())
            .connect_timeout(CONNECT_TIMEOUT);
        Ok(Self {
            machine,
            api,
            writes: 0,
            records: Vec::new(),
        })
    }

    fn api(&self) -> Api {
        self.api.clone().timeout(load::allow(TIMEOUT))
    }

    pub(super) fn uid(&self, path: &str) -> Result<String> {
        let object = self.api().get(path)?;
        Ok(object["metadata"]["uid"]
            .as_str()
            .context("the object has no UID")?
            .to_owned())
    }

    /// Requests what the node itself serves: a consistent read, and a NodePort whose endpoint is on another node.
    pub(super) fn request_node(&self) -> Result<()> {
        self.uid("/api/v1/namespaces/default")?;
        self.exchange(REMOTE_PORT, "ok").map(drop)
    }

    pub(super) fn request_pods(&self) -> Result<()> {
        self.exchange(EXPORTER_PORT, "ok")?;
        self.exchange(WRITER_PORT, "ping").map(drop)
    }

    /// Writes a new record. The store syncs every write.
    pub(super) fn write(&mut self, medium: Medium, is_synced: bool) -> Result<()> {
        self.writes += 1;
        let name = format!("record-{}", self.writes);
        if let Some(dir) = medium.directory() {
            let verb = if is_synced { "sync" } else { "write" };
            self.exchange(WRITER_PORT, &format!("{verb} {dir} {name}"))?;
        } else {
            let object =
                json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
            self.api().create(CONFIG_MAPS, &object)?;
        }
        self.records.push(Record {
            medium,
            name,
            must_survive: is_synced,
        });
        Ok(())
    }

    /// The records that exist.
    pub(super) fn read(&self) -> Result<BTreeSet<(Medium, String)>> {
        let mut found = BTreeSet::new();
        for medium in Medium::ALL {
            let names = if let Some(dir) = medium.directory() {
                self.exchange(WRITER_PORT, &format!("read {dir}"))?
            } else {
                let objects = self.api().list(CONFIG_MAPS)?;
                let names = objects
                    .iter()
                    .filter_map(|it| it["metadata"]["name"].as_str());
                names.map(str::to_owned).collect()
            };
            found.extend(names.into_iter().map(|name| (medium, name)));
        }
        Ok(found)
    }

    /// Sends a line, and returns the lines of the response before its closing `ok`.
    fn exchange(&self, port: u16, request: &str) -> Result<Vec<String>> {
        let exchange = || {
            let mut stream = TcpStream::connect_timeout(&(GUEST, port).into(), CONNECT_TIMEOUT)?;
            stream.set_read_timeout(Some(load::allow(TIMEOUT)))?;
            stream.write_all(format!("{request}\n").as_bytes())?;
            let mut lines = BufReader::new(stream)
                .lines()
                .collect::<Result<Vec<_>, _>>()?;
            ensure!(
                lines.pop_if(|it| it == "ok").is_some(),
                "invalid response {lines:?}: expected ok"
            );
            Ok(lines)
        };
        self.machine
            .netns()
            .run(exchange)
            .with_context(|| format!("failed to request port {port}"))
    }
}

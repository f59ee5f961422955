//! Three members of Pintle or of etcd on machines of their own, and their clients.

use std::fs::File;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use nix::sys::signal::{Signal, kill};
use pintle_lab::{Api, Cluster, Machine, Nic, Pressure, PressureGuard, Request, Wait};
use serde_json::{Value, json};

pub(super) const MEMBERS: [&str; 3] = ["member1", "member2", "member3"];
/// Longer than the servers' own timeouts.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// A system and its program.
#[derive(Clone, Copy)]
pub(super) enum System<'a> {
    Pintle(&'a Path),
    Etcd(&'a Path),
}

impl System<'_> {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Pintle(_) => "Pintle",
            Self::Etcd(_) => "etcd",
        }
    }
}

fn address(member: usize) -> Ipv4Addr {
    Ipv4Addr::new(198, 18, 0, [1, 2, 3][member])
}

pub(super) struct Group<'a> {
    system: System<'a>,
    /// With etcd, each node's daemon is a member of etcd.
    cluster: Cluster,
    /// No pressure reaches it, or its links to the members.
    _client: Machine,
    api: Api,
}

impl<'a> Group<'a> {
    /// Returns once each member has taken a write.
    pub(super) fn start(system: System<'a>) -> Result<Self> {
        let (System::Pintle(program) | System::Etcd(program)) = system;
        let mut builder = Cluster::builder(program).config("dataPathMemory: 8Mi");
        for (name, host) in MEMBERS.into_iter().zip(1..) {
            builder = builder.server(name, host);
        }
        let mut cluster = builder.prepare()?;
        for node in &cluster.nodes {
            node.machine.set_sync_delay(Duration::ZERO);
        }
        let api = if let System::Pintle(_) = system {
            cluster.start()?;
            cluster.nodes[0].api()?
        } else {
            for (at, node) in cluster.nodes.iter_mut().enumerate() {
                node.daemon = Some(Self::start_etcd(&node.machine, program, at)?);
            }
            Api::plain((address(0), 2379))
        };
        let client = Machine::on(&cluster.lan, "client", [Nic::new(0, 100)])?;
        let group = Self {
            system,
            cluster,
            api: api.within(client.netns()).timeout(REQUEST_TIMEOUT),
            _client: client,
        };
        for member in 0..MEMBERS.len() {
            Wait::default().retry("the first write", || group.client(member).write(1))?;
        }
        Ok(group)
    }

    fn start_etcd(machine: &Machine, program: &Path, at: usize) -> Result<Child> {
        let url = |member, port| format!("http://{}:{port}", address(member));
        let cluster = [0, 1, 2].map(|it| format!("{}={}", MEMBERS[it], url(it, 2380)));
        let mut etcd = machine.command(program);
        etcd.arg("--data-dir").arg(machine.dir().join("data"));
        etcd.args([
            "--name",
            MEMBERS[at],
            "--initial-cluster",
            &cluster.join(","),
        ]);
        for (flag, port) in [
            ("--listen-client-urls", 2379),
            ("--advertise-client-urls", 2379),
            ("--listen-peer-urls", 2380),
            ("--initial-advertise-peer-urls", 2380),
        ] {
            etcd.arg(flag).arg(url(at, port));
        }
        let log = File::create(machine.dir().join("log"))?;
        etcd.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        machine.spawn(&mut etcd).context("failed to start etcd")
    }

    /// To all members.
    pub(super) fn apply(&self, pressure: Pressure) -> Result<PressureGuard> {
        let machines: Vec<_> = self.cluster.nodes.iter().map(|it| &it.machine).collect();
        pressure.apply(&self.cluster.lan, &machines, &[])
    }

    pub(super) fn client(&self, member: usize) -> Client<'_> {
        let port = match self.system {
            System::Pintle(_) => 6443,
            System::Etcd(_) => 2379,
        };
        Client {
            system: self.system,
            api: self.api.at((address(member), port)),
        }
    }

    pub(super) fn kill(&self, member: usize) -> Result<()> {
        Ok(kill(self.cluster.nodes[member].pid()?, Signal::SIGKILL)?)
    }

    /// Whether a member says that it leads.
    pub(super) fn leads(&self, member: usize) -> Result<bool> {
        if let System::Etcd(_) = self.system {
            let status = self.client(member).etcd_status()?;
            return Ok(status["leader"] == status["header"]["member_id"]);
        }
        let (list, own) = (
            self.cluster.nodes[member].instance().members()?,
            address(member),
        );
        Ok(list
            .iter()
            .any(|it| it["leader"] == true && it["address"] == format!("{own}:2380")))
    }

    /// The highest Raft term of the members that respond.
    pub(super) fn term(&self) -> Option<u64> {
        let terms = (0..MEMBERS.len()).flat_map(|member| self.client(member).term());
        terms.max()
    }

    /// Copies the members' logs into a directory.
    pub(super) fn keep_logs(&self, dir: &Path) -> Result<()> {
        self.cluster.save_logs(&dir.join(self.system.name()))
    }
}

/// A client of one member. It keeps its connection until an error.
pub(super) struct Client<'a> {
    system: System<'a>,
    api: Api,
}

impl Client<'_> {
    /// Stores that many incompressible bytes under a new name: in a ConfigMap, or under a key of etcd.
    pub(super) fn write(&mut self, size: usize) -> Result<()> {
        let mut value = vec![0; size];
        fastrand::fill(&mut value);
        let (name, value) = (
            format!("write-{}", fastrand::u64(..)),
            BASE64_STANDARD.encode(value),
        );
        let request = match self.system {
            System::Pintle(_) => Request::post(
                "/api/v1/namespaces/default/configmaps",
                &json!({"metadata": {"name": name}, "binaryData": {"value": value}}),
            ),
            System::Etcd(_) => Request::post(
                "/v3/kv/put",
                &json!({"key": BASE64_STANDARD.encode(name), "value": value}),
            ),
        };
        self.api.call(&request).map(drop)
    }

    fn term(&mut self) -> Result<u64> {
        let term = if let System::Etcd(_) = self.system {
            self.etcd_status()?["raftTerm"].as_str().map(str::parse)
        } else {
            let metrics = self.api.text("/metrics")?;
            let term = metrics
                .lines()
                .find_map(|it| it.strip_prefix("store_term "));
            term.map(str::parse)
        };
        Ok(term.context("the member reports no term")??)
    }

    fn etcd_status(&mut self) -> Result<Value> {
        self.api.create("/v3/maintenance/status", &json!({}))
    }
}

//! Three members of Pintle or of etcd on machines of their own, and their clients.

use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pintle_lab::{Lan, Machine, Nic, Pressure, PressureGuard, SHARED_DISK, Wait};
use serde_json::{Value, json};

use crate::bench::http::{self, Connection, JSON, Request};
use crate::command::output;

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
    daemons: Vec<Child>,
    machines: Vec<Machine>,
    /// No pressure reaches it, or its links to the members.
    client: Machine,
    lan: Lan,
}

impl<'a> Group<'a> {
    /// Returns once each member has taken a write.
    pub(super) fn start(system: System<'a>) -> Result<Self> {
        let lan = Lan::new()?;
        let mut group = Self {
            system,
            daemons: Vec::new(),
            machines: Vec::new(),
            client: Machine::on(&lan, "client", [Nic::new(0, 100)])?,
            lan,
        };
        for (at, name) in MEMBERS.into_iter().enumerate() {
            let machine = Machine::on(&group.lan, name, [Nic::new(0, address(at).octets()[3])])?;
            machine.set_sync_delay(Duration::ZERO);
            group.machines.push(machine);
            let daemon = match system {
                System::Pintle(program) => group.start_pintle(program, at)?,
                System::Etcd(program) => group.start_etcd(program, at)?,
            };
            group.daemons.push(daemon);
        }
        if let System::Pintle(program) = system {
            let first = group.machines[0].pintle(program);
            first.wait_voters(MEMBERS.len())?;
            let identity = http::identity(&first.kubeconfig())?;
            fs::write(group.client.dir().join("admin.pem"), identity)?;
        }
        for member in 0..MEMBERS.len() {
            Wait::default().retry("the first write", || group.client(member).write(1))?;
        }
        Ok(group)
    }

    fn start_pintle(&self, program: &Path, at: usize) -> Result<Child> {
        let (name, bind) = (MEMBERS[at], address(at));
        let config = format!("{SHARED_DISK}nodeName: {name}\nbind: {bind}\ndataPathMemory: 8Mi");
        let server = self.machines[at].pintle(program);
        let mut daemon = server.daemon(&["server"], &config)?;
        if at > 0 {
            let (first, api) = (
                self.machines[0].pintle(program),
                format!("{}:6443", address(0)),
            );
            Wait::default().retry("a join token", || first.invite(&mut daemon, "server", &api))?;
        }
        server.start(daemon)
    }

    fn start_etcd(&self, program: &Path, at: usize) -> Result<Child> {
        let machine = &self.machines[at];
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
        pressure.apply(&self.lan, &self.machines.iter().collect::<Vec<_>>(), &[])
    }

    pub(super) fn client(&self, member: usize) -> Client<'_> {
        Client {
            group: self,
            member,
            connection: None,
        }
    }

    pub(super) fn kill(&self, member: usize) -> Result<()> {
        let pid = Pid::from_raw(self.daemons[member].id().try_into()?);
        Ok(kill(pid, Signal::SIGKILL)?)
    }

    /// Whether a member says that it leads.
    pub(super) fn leads(&self, member: usize) -> Result<bool> {
        let System::Pintle(program) = self.system else {
            let status = self.client(member).etcd_status()?;
            return Ok(status["leader"] == status["header"]["member_id"]);
        };
        let server = self.machines[member].pintle(program);
        let list = output(&mut server.command(&["member", "list", "-o", "json"]))?;
        let (list, own): (Vec<Value>, _) = (serde_json::from_str(&list)?, address(member));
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
        fs::create_dir_all(dir)?;
        for machine in &self.machines {
            let name = format!("{}-{}.log", self.system.name(), machine.name());
            fs::copy(machine.dir().join("log"), dir.join(name))?;
        }
        Ok(())
    }
}

impl Drop for Group<'_> {
    fn drop(&mut self) {
        // Removing a machine kills its processes.
        self.machines.clear();
        for daemon in &mut self.daemons {
            let _reaped = daemon.try_wait();
        }
    }
}

/// A client of one member. It keeps its connection until an error.
pub(super) struct Client<'a> {
    group: &'a Group<'a>,
    member: usize,
    connection: Option<Connection>,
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
        let request = match self.group.system {
            System::Pintle(_) => Request::post(
                "/api/v1/namespaces/default/configmaps",
                &json!({"metadata": {"name": name}, "binaryData": {"value": value}}),
            ),
            System::Etcd(_) => Request::post(
                "/v3/kv/put",
                &json!({"key": BASE64_STANDARD.encode(name), "value": value}),
            ),
        };
        self.call(&request).map(drop)
    }

    fn term(&mut self) -> Result<u64> {
        let term = if let System::Etcd(_) = self.group.system {
            self.etcd_status()?["raftTerm"].as_str().map(str::parse)
        } else {
            let metrics = String::from_utf8(self.call(&Request::get("/metrics", JSON))?)?;
            let term = metrics
                .lines()
                .find_map(|it| it.strip_prefix("store_term "));
            term.map(str::parse)
        };
        Ok(term.context("the member reports no term")??)
    }

    fn etcd_status(&mut self) -> Result<Value> {
        let body = self.call(&Request::post("/v3/maintenance/status", &json!({})))?;
        Ok(serde_json::from_slice(&body)?)
    }

    fn call(&mut self, request: &Request) -> Result<Vec<u8>> {
        let mut connection = self.connection.take().map_or_else(|| self.open(), Ok)?;
        let body = connection.call(request)?;
        self.connection = Some(connection);
        Ok(body)
    }

    fn open(&self) -> Result<Connection> {
        let (machine, host) = (&self.group.client, address(self.member));
        let is_etcd = matches!(self.group.system, System::Etcd(_));
        let port: u16 = if is_etcd { 2379 } else { 6443 };
        // For Pintle, this is much cheaper than starting openssl for a member that is down.
        let stream = machine.netns().run(|| TcpStream::connect((host, port)))?;
        if is_etcd {
            stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
            stream.set_nodelay(true)?;
            return Ok(Connection::plain(stream));
        }
        Connection::start(
            machine.command("openssl"),
            &format!("{host}:{port}"),
            Some(&machine.dir().join("admin.pem")),
            Some(REQUEST_TIMEOUT),
        )
    }
}

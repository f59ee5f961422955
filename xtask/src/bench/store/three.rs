//! Three members of each: puts, and how long nobody takes any after the leader was killed.
//!
//! All run in one network namespace, on addresses of its loopback, at the same time and under the
//! load in turns. The load goes to all members alike. For the fail-over the load generator kills
//! the leader's process while it puts; then the member is started again for the next round. See
//! `tests/bench/fail_over.rs` for what is counted.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use pintle_lab::{Host, Instance, Netns, cgroup};
use serde_json::Value;

use super::server::Server;
use super::{Figure, Load, SECONDS, Step, number, plain};

const MEMBERS: u8 = 3;
/// Leaders that are killed, of each.
const KILLS: usize = 5;
/// How long a member that is back has to catch up before the next leader is killed.
const SETTLE: Duration = Duration::from_secs(2);

const STEPS: [Step; 2] = [
    Step {
        name: "three members, 64 clients put",
        work: "put",
        clients: "64",
        connections: "9",
        amount: SECONDS,
        rate: Some((1.0 / 1.5, 1.0 / 2.5)),
        latency: (None, None),
    },
    Step {
        name: "three members, 1000 clients put",
        work: "put",
        clients: "1000",
        connections: "99",
        amount: SECONDS,
        rate: Some((1.0 / 1.5, 1.0 / 2.5)),
        latency: (None, None),
    },
];

/// Starts both groups and measures.
pub(super) fn measure_three(
    pintle: &Path,
    etcd: &Path,
    load: &Load,
    dir: &Path,
    figures: &mut Vec<Figure>,
) -> Result<()> {
    let space = Netns::new()?;
    for number in 1..=MEMBERS {
        space.ip(&format!("address add {}/32 dev lo", address(number)))?;
    }
    let load = Load {
        program: load.program.clone(),
        space: Some(space.clone()),
    };
    let mut ours = Group::pintle(pintle, &space, &load, &dir.join("pintle-three"))?;
    let mut theirs = Group::etcd(etcd, &space, &load, &dir.join("etcd-three"))?;
    for step in &STEPS {
        let groups = [&ours.all()[..], &theirs.all()[..]];
        step.compare(&load, &groups, figures)?;
    }
    let mut measured = [Vec::new(), Vec::new()];
    for round in 0..KILLS {
        for at in [round % 2, (round + 1) % 2] {
            let group = if at == 0 { &mut ours } else { &mut theirs };
            measured[at].push(group.fail_over(&load)?);
        }
    }
    let of = |at: usize, what: fn(&FailOver) -> f64| measured[at].iter().map(what).collect();
    let name = |what: &str, who: &str| format!("three members, leader killed: {what}, {who}");
    figures.push(Figure {
        aim: Some(300.0),
        must: Some(1000.0),
        ..plain(
            &name("until a put through another member", "Pintle"),
            "ms",
            of(0, |it| it.first),
        )
    });
    let first = name("until a put through another member", "etcd");
    figures.push(plain(&first, "ms", of(1, |it| it.first)));
    for (at, who) in [(0, "Pintle"), (1, "etcd")] {
        let last = name("until puts through both others", who);
        figures.push(plain(&last, "ms", of(at, |it| it.last)));
        let gap = name("longest time without a put", who);
        figures.push(plain(&gap, "ms", of(at, |it| it.gap)));
    }
    Ok(())
}

/// What a killed leader meant, in milliseconds.
struct FailOver {
    /// Until one of the others acknowledged a put that was begun after the kill.
    first: f64,
    /// Until both had.
    last: f64,
    /// The longest time in which no put was acknowledged.
    gap: f64,
}

/// A member's address, which is not of 127.0.0.0/8: a server does not join at such.
fn address(number: u8) -> String {
    format!("198.18.0.{number}")
}

/// Three members of one kind.
struct Group {
    members: Vec<Server>,
    /// The members' own.
    cgroups: Vec<PathBuf>,
}

impl Group {
    fn pintle(pintle: &Path, space: &Netns, load: &Load, dir: &Path) -> Result<Self> {
        let mut group = Self {
            members: Vec::new(),
            cgroups: Vec::new(),
        };
        let mut first = None;
        for number in 1..=MEMBERS {
            let cgroup = cgroup::root()?.join(format!("pintle-bench-{number}"));
            cgroup::remove(&cgroup)?;
            group.cgroups.push(cgroup.clone());
            let host = Host::new(space.clone(), cgroup.join("host"));
            cgroup::create(&host.cgroup)?;
            let instance = Instance::new(pintle, &dir.join(number.to_string()), Some(host));
            let (ip, api) = (address(number), format!("{}:6443", address(1)));
            let server = Server::start_pintle(
                instance.clone(),
                &format!("http://127.0.0.1:1237{number}"),
                &format!("--node-name bench{number} --bind {ip} --node-ip {ip}"),
                first.as_ref().map(|first| (first, &*api)),
            )?;
            group.members.push(server);
            for server in &group.members {
                server.wait(load)?;
            }
            instance.wait_voters(usize::from(number))?;
            first.get_or_insert(instance);
        }
        Ok(group)
    }

    fn etcd(etcd: &Path, space: &Netns, load: &Load, dir: &Path) -> Result<Self> {
        let peer = |number: u8| format!("http://{}:12390", address(number));
        let cluster: Vec<_> = (1..=MEMBERS)
            .map(|number| format!("member{number}={}", peer(number)))
            .collect();
        let cluster = cluster.join(",");
        let mut members = Vec::new();
        for number in 1..=MEMBERS {
            let dir = dir.join(number.to_string());
            let url = format!("http://127.0.0.1:1238{number}");
            let args = [
                ("--name", format!("member{number}")),
                ("--data-dir", dir.join("data").display().to_string()),
                ("--listen-client-urls", url.clone()),
                ("--advertise-client-urls", url.clone()),
                ("--listen-peer-urls", peer(number)),
                ("--initial-advertise-peer-urls", peer(number)),
                ("--initial-cluster", cluster.clone()),
            ];
            let (program, space) = (etcd.to_owned(), space.clone());
            let start = move || {
                let mut etcd = space.command(&program);
                for (flag, value) in &args {
                    etcd.args([*flag, value]);
                }
                etcd
            };
            members.push(Server::start_etcd(&url, start, &dir)?);
        }
        for member in &members {
            member.wait(load)?;
        }
        Ok(Self {
            members,
            cgroups: Vec::new(),
        })
    }

    fn all(&self) -> Vec<&Server> {
        self.members.iter().collect()
    }

    /// Kills the leader under load, and starts it again.
    fn fail_over(&mut self, load: &Load) -> Result<FailOver> {
        let urls: Vec<_> = self.members.iter().map(|it| it.url.as_str()).collect();
        let pids: Vec<_> = self
            .members
            .iter()
            .map(|it| it.child.id().to_string())
            .collect();
        let result = load.measure(&urls.join(","), "fail-over", "64", "9", &pids.join(","))?;
        let killed = result.get("killed").and_then(Value::as_u64);
        let killed = killed.and_then(|at| usize::try_from(at).ok());
        let killed = killed.and_then(|at| self.members.get_mut(at));
        killed.context("no leader was killed")?.restart(load)?;
        std::thread::sleep(SETTLE);
        Ok(FailOver {
            first: number(&result, "first_ms"),
            last: number(&result, "last_ms"),
            gap: number(&result, "gap_ms"),
        })
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        self.members.clear();
        for cgroup in &self.cgroups {
            if let Err(error) = cgroup::remove(cgroup) {
                println!("{error:#}");
            }
        }
    }
}

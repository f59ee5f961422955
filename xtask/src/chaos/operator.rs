//! A seeded operator that follows the manual and `pintle why` amid faults, and declines every prompt that names a loss.
//!
//! It changes which machines are servers and hold volumes, so it has a cluster of its own. Each round ends with the
//! machines in their first roles.

pub(super) mod plan;
mod terminal;

use std::fs;
use std::path::Path;
use std::sync::{Mutex, RwLock};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use fastrand::Rng;
use nix::sys::signal::Signal;
use pintle_lab::Wait;
use serde_json::Value;

use super::client::{NAMES, SERVERS, Site, api_address, items, ready};
use super::cluster::{self, Cluster, Programs};
use super::faults::{self, Active};
use super::invariants::operations::{self, Observed, PODS, UNTOUCHED};
use super::lock;
use super::trial::{StopOnDrop, conclude, repeat};
use plan::{Manner, Procedure, Round};
use terminal::{DECLINED, Terminal};

const CLIENT_PAUSE: Duration = Duration::from_millis(300);
/// The age of a fault that a command meets.
const HEAD_START: Duration = Duration::from_secs(3);
const ADVICE_TIMEOUT: Duration = Duration::from_secs(20);
const PROCEDURE_TIMEOUT: Duration = Duration::from_mins(2);

/// Writes the timeline to `dir`, and after a failure also the logs.
pub(super) fn run(seed: u64, rounds: &[Round], programs: &Programs, dir: &Path) -> Result<()> {
    fs::create_dir_all(dir)?;
    let cluster = Cluster::new(&programs.current)?;
    let (site, observed) = (Site::new(&cluster.lan, seed, dir, true)?, Mutex::default());
    let mut operator = Operator {
        cluster,
        site: &site,
        observed: &observed,
        image: &programs.image,
        kubeconfig: Value::Null,
        desk: 0,
        reports: 0,
        rng: Rng::with_seed(seed),
    };
    let procedures = operator
        .work(rounds)
        .map(|()| format!("{} complete", rounds.len()));
    let verdicts = lock(&observed).verdicts();
    let outcome = conclude(
        &site.timeline,
        [("procedures", procedures)].into_iter().chain(verdicts),
    );
    if outcome.is_err() {
        for node in &operator.cluster.nodes {
            fs::write(
                dir.join(format!("{}.log", node.name())),
                node.instance().log(),
            )?;
        }
        let mut state = operator.open(
            operator.desk,
            "pintle why -A; kubectl get -A -o yaml nodes,pods,pv,events",
        )?;
        fs::write(
            dir.join("state"),
            state
                .finish(Wait::up_to(ADVICE_TIMEOUT).longer_under_load())?
                .1,
        )?;
    }
    outcome
}

struct Operator<'a> {
    cluster: Cluster,
    site: &'a Site,
    observed: &'a Mutex<Observed>,
    image: &'a Path,
    kubeconfig: Value,
    /// The server from which the operator works in this round. Neither the fault nor the procedure concerns it.
    desk: usize,
    /// The reports of `pintle why` that it has read.
    reports: usize,
    rng: Rng,
}

fn patiently() -> Wait {
    Wait::up_to(PROCEDURE_TIMEOUT).longer_under_load()
}

impl Operator<'_> {
    fn work(&mut self, rounds: &[Round]) -> Result<()> {
        let (site, observed, running) = (self.site, self.observed, &RwLock::new(true));
        self.cluster
            .bootstrap(site, self.image, include_str!("operator/workloads.yaml"))?;
        self.kubeconfig = self.cluster.kubeconfig()?;
        patiently().retry("the bystander", || operations::request(observed, site))?;
        thread::scope(|scope| {
            let _stop = StopOnDrop(running);
            scope.spawn(|| {
                repeat(running, CLIENT_PAUSE, || {
                    operations::request(observed, site)
                });
            });
            for pod in 0..PODS.len() {
                scope.spawn(move || {
                    repeat(running, CLIENT_PAUSE, || {
                        operations::append(observed, site, pod)
                    });
                });
            }
            self.settle()?;
            for (number, round) in (1..).zip(rounds) {
                site.timeline
                    .note(format!("operator {number}/{}: {round}", rounds.len()));
                self.round(round)?;
                self.settle()?;
            }
            ensure!(self.reports > 0, "observed no report of `pintle why`");
            Ok(())
        })
    }

    fn round(&mut self, round: &Round) -> Result<()> {
        let (site, timeline) = (self.site, &self.site.timeline);
        let mut active = Active::new(round.fault, self.cluster.leader()?);
        let is_lost = round.procedure == Procedure::GiveUp;
        let holders = [self.holder(0)?, self.holder(1)?];
        while is_lost && holders.contains(&active.victims[0]) {
            active.victims[0] = self.rng.usize(..UNTOUCHED);
        }
        let victim = active.victims[0];
        let (subject, line) = self.choose(round, victim)?;
        self.desk = (0..SERVERS)
            .find(|at| ![victim, subject].contains(at))
            .context("no spare server")?;
        let place = match (round.procedure, round.manner) {
            (Procedure::Reset, _) => subject,
            (_, Manner::OnTheWrongMachine) if subject == victim => UNTOUCHED,
            (_, Manner::OnTheWrongMachine) => subject,
            _ => self.desk,
        };
        let inject = |cluster: &mut Cluster| {
            timeline.note(format!("  the fault hits {}", NAMES[victim]));
            active.inject(cluster, site)
        };
        let mut pressure = None;
        if round.is_fault_first {
            pressure = Some(inject(&mut self.cluster)?);
            thread::sleep(HEAD_START);
        }
        let mut terminals = vec![self.open(place, &line)?];
        if round.manner == Manner::Twice {
            terminals.push(self.open(place, &line)?);
        }
        thread::sleep(round.delay);
        if round.manner == Manner::Interrupted {
            terminals[0].interrupt()?;
        }
        let pressure = pressure.map_or_else(|| inject(&mut self.cluster), Ok)?;
        if round.procedure == Procedure::CancelMove {
            terminals.push(self.open(self.desk, &cancellation(&line))?);
        }
        thread::sleep(round.fault.duration);
        self.follow_advice(is_lost.then_some(NAMES[victim]))?;
        // Two servers that a command has rightly left do not survive a later fault.
        if round.is_fault_first {
            operations::expect_quorum(self.observed, site);
        }
        drop(pressure);
        if is_lost {
            self.cluster.nodes[victim].machine.power_on()?;
        } else {
            active.heal(&mut self.cluster, Path::new(""))?;
        }
        timeline.note("  healed");
        operations::expect_quorum(self.observed, site);
        for terminal in terminals {
            self.close(terminal, patiently())?;
        }
        self.complete(round.procedure, subject, &line)
    }

    /// The machine of a pod of the StatefulSet.
    fn holder(&self, pod: usize) -> Result<usize> {
        let path = format!("/api/v1/namespaces/default/pods/db-{pod}");
        Wait::default().retry(&path, || {
            let pod = self.site.client(self.desk).get(&path)?;
            let holder = NAMES.iter().position(|it| pod["spec"]["nodeName"] == *it);
            holder.context("it has no node")
        })
    }

    /// The machine that a round concerns, and its first command.
    fn choose(&mut self, round: &Round, victim: usize) -> Result<(usize, String)> {
        let pod = self.rng.usize(..PODS.len());
        let holder = self.holder(pod)?;
        let mut any = |count: usize, except: usize| (except + self.rng.usize(1..count)) % count;
        let subject = match round.procedure {
            Procedure::MoveVolume | Procedure::CancelMove => any(UNTOUCHED, holder),
            Procedure::Retire | Procedure::Drain => holder,
            Procedure::Reset if round.manner == Manner::OnTheWrongMachine && holder != victim => {
                holder
            }
            Procedure::Reset => any(UNTOUCHED, victim),
            Procedure::Demote | Procedure::RemoveMember => self.rng.usize(..SERVERS),
            Procedure::Promote => SERVERS,
            Procedure::GiveUp => victim,
        };
        let name = NAMES[subject];
        let line = match round.procedure {
            Procedure::MoveVolume | Procedure::CancelMove => {
                format!("pintle volume move data-db-{pod} --to {name}")
            }
            Procedure::Retire => format!("confirm pintle node retire {name}"),
            Procedure::GiveUp => format!("confirm pintle node retire {name} --timeout 20s"),
            Procedure::Reset => "confirm pintle reset".to_owned(),
            Procedure::Demote => format!("pintle node demote {name}"),
            Procedure::Promote => format!("pintle node promote {name}"),
            Procedure::Drain => format!("kubectl drain {name} --ignore-daemonsets"),
            Procedure::RemoveMember => {
                let members = cluster::members(&self.cluster.nodes[self.desk])?;
                let member =
                    cluster::member(&members, subject).context("the server is no member")?;
                format!("confirm pintle member remove {}", member["id"])
            }
        };
        Ok((subject, line))
    }

    /// Repeats the first command in the right place, and takes the procedure's further steps.
    fn complete(&mut self, procedure: Procedure, subject: usize, line: &str) -> Result<()> {
        let (desk, name) = (self.desk, NAMES[subject]);
        let next = match procedure {
            Procedure::CancelMove => return self.require(desk, &cancellation(line)),
            Procedure::MoveVolume => return self.require(desk, line),
            Procedure::RemoveMember => {
                self.cluster.nodes[subject].stop(Signal::SIGKILL)?;
                return faults::replace(&mut self.cluster, subject, desk);
            }
            Procedure::Reset if self.insist(subject, line)? => return self.join(subject),
            Procedure::Reset => return Ok(()),
            Procedure::GiveUp => {
                self.require(subject, "confirm pintle reset")?;
                return self.join(subject);
            }
            Procedure::Retire => {
                self.require(desk, line)?;
                self.require(subject, "confirm pintle reset")?;
                return self.join(subject);
            }
            Procedure::Demote => format!("pintle node promote {name}"),
            Procedure::Promote => format!("pintle node demote {name}"),
            Procedure::Drain => format!("kubectl uncordon {name}"),
        };
        self.require(desk, line)?;
        self.require(desk, &next)
    }

    /// Joins a machine that was reset, under its old name.
    fn join(&mut self, at: usize) -> Result<()> {
        self.cluster.nodes[at].stop(Signal::SIGKILL)?;
        faults::remove_member(&self.cluster, at, self.desk)?;
        self.require(
            self.desk,
            &format!("kubectl delete node {} --ignore-not-found", NAMES[at]),
        )?;
        self.cluster.start(at, Some(self.desk))?;
        cluster::wait_ready(&mut self.cluster.nodes[at])?;
        self.cluster.nodes[at].import(&[self.image])
    }

    fn follow_advice(&mut self, off: Option<&str>) -> Result<()> {
        let mut followed = Vec::new();
        let node = off.map(|it| format!("node/{it}"));
        for subject in ["-A", "statefulset/db"].into_iter().chain(node.as_deref()) {
            let mut why = self.open(
                self.desk,
                &format!("pintle why {subject} -o json 2>/dev/null"),
            )?;
            // Without a quorum there may be no report.
            let report: Value = serde_json::from_str(
                &why.finish(Wait::up_to(ADVICE_TIMEOUT).longer_under_load())?
                    .1,
            )
            .unwrap_or_default();
            self.reports += usize::from(report.is_object());
            let codes: Vec<_> = items(&report["causes"])
                .iter()
                .filter_map(|it| it["code"].as_str())
                .collect();
            self.site
                .timeline
                .note(format!("  why {subject}: {} {codes:?}", report["verdict"]));
            for line in terminal::advice(&report, off) {
                if !followed.iter().any(|it| it == line) {
                    followed.push(line.to_owned());
                    self.close(
                        self.open(self.desk, &format!("confirm {line}"))?,
                        Wait::up_to(ADVICE_TIMEOUT).longer_under_load(),
                    )?;
                }
            }
        }
        Ok(())
    }

    /// Waits until the cluster is as it began, and every volume has been read back.
    fn settle(&mut self) -> Result<()> {
        let (site, began) = (self.site, self.site.timeline.now());
        patiently().retry("the cluster to settle", || {
            let nodes = site.client(self.desk).list("/api/v1/nodes")?;
            ensure!(
                nodes.iter().filter_map(ready).count() == NAMES.len(),
                "a node is not Ready"
            );
            let members = cluster::members(&self.cluster.nodes[self.desk])?;
            ensure!(
                members.len() == SERVERS && members.iter().all(|it| it["voter"] == true),
                "the members are {members:?}"
            );
            ensure!(
                lock(self.observed).is_read_since(began),
                "a pod of the StatefulSet does not respond"
            );
            self.cluster
                .nodes
                .iter()
                .try_for_each(|it| cluster::pintle(it, &["status"]).map(drop))
        })?;
        site.timeline.note("  settled");
        Ok(())
    }

    fn open(&self, at: usize, line: &str) -> Result<Terminal> {
        let mut kubeconfig = self.kubeconfig.clone();
        let server = kubeconfig.pointer_mut("/clusters/0/cluster/server");
        *server.context("the cluster did not start")? =
            format!("https://{}", api_address(self.desk)).into();
        Terminal::open(&self.cluster.nodes[at], &kubeconfig, line)
    }

    fn close(&self, mut terminal: Terminal, wait: Wait) -> Result<(Option<i32>, String)> {
        let (code, output) = terminal.finish(wait)?;
        let end = code.map_or_else(|| "killed".to_owned(), |it| format!("exit {it}"));
        let last = output.lines().last().unwrap_or_default();
        self.site
            .timeline
            .note(format!("  {} ({end}) {last}", terminal.title));
        Ok((code, output))
    }

    /// Repeats a command while the cluster recovers. Returns false if the operator declines it.
    fn insist(&self, at: usize, line: &str) -> Result<bool> {
        patiently().every(HEAD_START).retry(line, || {
            match self.close(self.open(at, line)?, patiently())? {
                (Some(0), _) => Ok(true),
                (Some(DECLINED), _) => Ok(false),
                (_, output) => bail!(output),
            }
        })
    }

    /// The same for a command that has no reason to name a loss once the cluster has recovered.
    fn require(&self, at: usize, line: &str) -> Result<()> {
        Wait::default().every(HEAD_START).retry(line, || {
            self.insist(at, line)?
                .then_some(())
                .context("it names a loss")
        })
    }
}

fn cancellation(move_line: &str) -> String {
    format!(
        "{} --cancel",
        move_line.split(" --to").next().unwrap_or_default()
    )
}

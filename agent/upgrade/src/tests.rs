//! The roll against machines in memory, in virtual time, and the verification of files.

use std::cell::{Cell, RefCell};
use std::fs;
use std::time::Duration;

use pintle_proto::admin::{Machine, SurveyResponse, UpgradeState};
use pintle_util::error::chain;
use tokio::time::{Instant, sleep, timeout};

use crate::error::Error::{Refused, Transient};
use crate::error::{HostError, Result, ensure};
use crate::release::{Binary, verify};
use crate::roll::{Cluster, Roll};
use crate::staged::build::{self, Build};
use crate::staged::protocol::{Phase, Record, Report, Request};

/// Names that start with `s` are servers. A binary's checksum is its version.
struct Node {
    name: &'static str,
    installed: Build,
    record: Option<Record>,
    down_until: Instant,
    fault: &'static str,
}

impl Node {
    fn new(name: &'static str) -> Self {
        let mut installed = Build::own("").unwrap();
        (installed.version, installed.arch) = ("0.3.0".to_owned(), "x86_64".to_owned());
        Self {
            name,
            installed,
            record: None,
            down_until: Instant::now(),
            fault: "",
        }
    }

    fn is_down(&self) -> bool {
        self.fault == "offline" || Instant::now() < self.down_until
    }

    fn report(&self) -> Report {
        let record = self.record.as_ref();
        let active = record.filter(|it| matches!(it.phase, Phase::Healthy | Phase::Installed));
        let build = active.map_or(&self.installed, |it| &it.to).clone();
        Report {
            sha256: build.version.clone(),
            build,
            is_watched: active.is_some(),
            problem: (self.fault == "unhealthy").then(|| "store: stalled".to_owned()),
            record: record.cloned(),
        }
    }

    /// Returns whether it restarts.
    fn handle(&mut self, request: &Request) -> Result<bool> {
        let was_watched = self.report().is_watched;
        match (request, &mut self.record) {
            (Request::Stage { sha256, .. }, record) => {
                ensure(self.fault != "full", Refused("not enough space".to_owned()))?;
                let mut to = self.installed.clone();
                to.version.clone_from(sha256);
                *record = Some(Record {
                    phase: Phase::Staged,
                    installed: "/pintle".into(),
                    from: self.installed.clone(),
                    to,
                    sha256: sha256.clone(),
                    timeout: Duration::ZERO,
                    tolerated: Vec::new(),
                });
            }
            (Request::Activate { .. }, Some(record)) if record.phase == Phase::Staged => {
                record.phase = match self.fault {
                    "crashes" => Phase::Failed("it exited".to_owned()),
                    _ => Phase::Healthy,
                };
                return Ok(true);
            }
            (Request::CheckInstall, _) => ensure(
                self.fault != "packaged",
                Refused("package manager".to_owned()),
            )?,
            (Request::Install, Some(record)) => {
                (self.installed, record.phase) = (record.to.clone(), Phase::Installed);
            }
            (Request::Clear, record) => {
                *record = None;
                return Ok(was_watched);
            }
            _ => {}
        }
        Ok(false)
    }
}

#[derive(Default)]
struct Fake {
    nodes: RefCell<Vec<Node>>,
    state: RefCell<UpgradeState>,
    restarts: RefCell<Vec<&'static str>>,
    has_snapshot: Cell<bool>,
    is_snapshot_late: Cell<bool>,
    last_line: RefCell<String>,
}

#[tonic::async_trait(?Send)]
impl Cluster for Fake {
    async fn survey(&self) -> Result<SurveyResponse> {
        let machine = |node: &Node| Machine {
            name: node.name.to_owned(),
            server: node.name.starts_with('s'),
            version: node.report().build.version,
        };
        Ok(SurveyResponse {
            machines: self.nodes.borrow().iter().map(machine).collect(),
            absent_servers: Vec::new(),
            state: Some(self.state.borrow().clone()),
        })
    }

    async fn lock(&self, state: Option<UpgradeState>) -> Result<()> {
        sleep(Duration::from_millis(100)).await;
        if let Some(state) = state {
            self.state.replace(state);
        }
        Ok(())
    }

    async fn call(&self, name: &str, request: &Request, _: &str) -> Result<Report> {
        sleep(Duration::from_millis(100)).await;
        let mut nodes = self.nodes.borrow_mut();
        let is_one_restarting = nodes.iter().any(|it| Instant::now() < it.down_until);
        let could_go_back = nodes
            .iter()
            .any(|it| it.report().phase() == Some(&Phase::Healthy));
        let node = nodes.iter_mut().find(|it| it.name == name).unwrap();
        ensure(!node.is_down(), Transient("not connected".to_owned()))?;
        if node.handle(request)? {
            assert!(!is_one_restarting && self.has_snapshot.get());
            assert!(!(self.state.borrow().finalizing && could_go_back));
            self.restarts.borrow_mut().push(node.name);
            node.down_until = Instant::now() + Duration::from_secs(1);
            return Err(Transient("disconnected".to_owned()));
        }
        Ok(node.report())
    }

    async fn snapshot(&self, is_late: bool) -> Result<(), HostError> {
        assert!(self.nodes.borrow().iter().all(|it| !it.report().is_watched));
        self.has_snapshot.set(true);
        self.is_snapshot_late.set(is_late);
        Ok(())
    }

    fn say(&self, line: &str) {
        self.last_line.replace(line.to_owned());
    }

    fn progress(&self, _: &str) {}
}

impl Fake {
    fn new() -> Self {
        let fake = Self::default();
        fake.nodes
            .replace(["s1", "s2", "s3", "w1", "w2"].map(Node::new).into());
        fake
    }

    /// `rollback`, `finalize` or a version, and then the nodes to skip.
    async fn run(&self, command: &str) -> Result<String> {
        let words: Vec<_> = command.split(' ').map(str::to_owned).collect();
        let roll = Roll {
            cluster: self,
            skip: &words[1..],
            timeout: Duration::from_mins(1),
        };
        let binaries = ["x86_64", "aarch64"].map(|arch| Binary {
            path: String::new(),
            arch,
            sha256: words[0].clone(),
            bytes: 1,
        });
        match words[0].as_str() {
            "rollback" => Box::pin(roll.rollback()).await,
            "finalize" => Box::pin(roll.finalize()).await,
            _ => Box::pin(roll.upgrade(&binaries)).await,
        }
    }

    async fn fails(&self, command: &str, message: &str) {
        let error = chain(&self.run(command).await.unwrap_err());
        assert!(error.contains(message), "{error}");
    }

    fn restarted(&self) -> String {
        self.restarts.take().join(" ")
    }

    fn is_idle(&self) -> bool {
        let nodes = self.nodes.borrow();
        self.state.borrow().summary.is_empty() && nodes.iter().all(|it| it.record.is_none())
    }
}

#[tokio::test(start_paused = true)]
async fn a_command_that_is_interrupted_at_any_step_is_finished_by_repeating_it() {
    for step in 0..140 {
        let fake = Fake::new();
        fake.nodes.borrow_mut()[4].installed.arch = "aarch64".to_owned();
        for (command, order) in [
            ("0.4.0", "s1 s2 s3 w1 w2"),
            ("rollback", "w2 w1 s3 s2 s1"),
            ("0.4.0", "s1 s2 s3 w1 w2"),
            ("finalize", "s1 s2 s3 w1 w2"),
        ] {
            let limit = Duration::from_millis(50 + 100 * step);
            if let Ok(outcome) = timeout(limit, fake.run(command)).await {
                outcome.unwrap();
            } else {
                if fake.state.borrow().finalizing {
                    fake.fails("rollback", "too late").await;
                }
                fake.run(command).await.unwrap();
            }
            assert_eq!(fake.restarted(), order, "{command} at {step}");
            assert_eq!(fake.is_idle(), command != "0.4.0");
        }
        fake.fails("rollback", "no upgrade").await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_worker_does_not_replace_the_snapshot_from_before_the_upgrade() {
    let fake = Fake::new();
    fake.run("0.4.0 w1").await.unwrap();
    assert!(!fake.is_snapshot_late.get());
    fake.run("finalize w1").await.unwrap();
    fake.run("0.4.0").await.unwrap();
    assert!(fake.is_snapshot_late.get());
    fake.run("finalize").await.unwrap();
    fake.run("0.4.1").await.unwrap();
    assert!(!fake.is_snapshot_late.get());
}

#[tokio::test(start_paused = true)]
async fn a_refusal_changes_nothing() {
    for (node, fault, command, message) in [
        (1, "offline", "0.4.0", "s2: not connected"),
        (1, "offline", "0.4.0 s2", "invalid --skip"),
        (1, "unhealthy", "0.4.0", "s2: store: stalled"),
        (3, "offline", "0.4.0", "--skip w1"),
        (4, "full", "0.4.0", "w2: not enough space"),
        (4, "riscv64", "0.4.0", "w2: no file is for riscv64"),
        (4, "0.2.0", "0.4.0 w2", "w2: invalid upgrade from 0.2.0"),
        (0, "", "0.5.0", "invalid upgrade"),
    ] {
        let fake = Fake::new();
        match (fault, &mut fake.nodes.borrow_mut()[node]) {
            ("riscv64", node) => node.installed.arch = fault.to_owned(),
            ("0.2.0", node) => node.installed.version = fault.to_owned(),
            (_, node) => node.fault = fault,
        }
        fake.fails(command, message).await;
        assert!(fake.is_idle() && fake.restarted().is_empty(), "{message}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_machine_stops_the_roll_and_can_be_retried() {
    let fake = Fake::new();
    fake.nodes.borrow_mut()[1].fault = "crashes";
    fake.fails("0.4.0", "stopped at s2: went back").await;
    assert!(fake.state.borrow().summary.contains("it exited"));
    fake.fails("finalize", "s2: runs 0.3.0").await;
    fake.fails("0.4.1", "s1: another upgrade").await;
    assert_eq!(fake.restarted(), "s1 s2");
    fake.nodes.borrow_mut()[1].fault = "packaged";
    fake.run("0.4.0").await.unwrap();
    fake.fails("finalize", "s2: package manager").await;
    assert_eq!(fake.restarted(), "s2 s3 w1 w2");
    fake.run("rollback").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_server_that_fails_meanwhile_stops_the_roll() {
    let fake = Fake::new();
    tokio::join!(fake.fails("0.4.0", "server s3 is not healthy"), async {
        sleep(Duration::from_secs(2)).await;
        fake.nodes.borrow_mut()[2].fault = "offline";
    });
    assert_eq!(fake.restarted(), "s1");
}

#[tokio::test(start_paused = true)]
async fn nodes_that_join_or_return_catch_up() {
    let fake = Fake::new();
    fake.nodes.borrow_mut()[3].fault = "offline";
    let (summary, ()) = tokio::join!(fake.run("0.4.0 w1"), async {
        sleep(Duration::from_secs(2)).await;
        fake.nodes.borrow_mut().push(Node::new("w3"));
    });
    assert!(summary.unwrap().contains("except w1"));
    assert_eq!(fake.restarted(), "s1 s2 s3 w2 w3");
    fake.nodes.borrow_mut()[3].fault = "";
    fake.fails("finalize", "w1: runs 0.3.0").await;
    fake.run("0.4.0").await.unwrap();
    assert_eq!(fake.restarted(), "w1");
}

#[tokio::test(start_paused = true)]
async fn a_wait_for_an_offline_worker_is_explained_and_ends_when_it_returns() {
    let fake = Fake::new();
    fake.run("0.4.0").await.unwrap();
    fake.nodes.borrow_mut()[3].fault = "offline";
    let (summary, ()) = tokio::join!(fake.run("finalize"), async {
        sleep(Duration::from_secs(5)).await;
        let line = fake.last_line.take();
        assert!(line.contains("not connected; `--skip w1`"), "{line}");
        fake.nodes.borrow_mut()[3].fault = "";
    });
    summary.unwrap();
}

/// An arm64 ELF header that announces 100 bytes.
fn elf() -> Vec<u8> {
    let mut elf = b"\x7fELF\x02\x01".to_vec();
    elf.resize(100, 0);
    (elf[18], elf[40]) = (183, 100);
    elf
}

#[test]
fn only_a_whole_binary_with_its_checksum_is_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let files = [dir.path().join("pintle")];
    let error = |content: &[u8]| {
        fs::write(&files[0], content).unwrap();
        chain(&verify(&files, &[], None).unwrap_err())
    };
    assert!(error(&elf()).contains("pass --sha256"));
    let sum = build::sha256(&files[0]).unwrap();
    verify(&files, &[sum.to_uppercase()], None).unwrap();
    for sums in [
        format!("0  pintle.deb\n{sum}  pintle\n"),
        format!("\u{feff}{sum} *./pintle\r\n0  x\r\n"),
    ] {
        fs::write(dir.path().join("SHA256SUMS"), sums).unwrap();
        assert_eq!(verify(&files, &[], None).unwrap()[0].arch, "aarch64");
    }
    for at in 0..100 {
        let cause = if at < 64 { "invalid file" } else { "truncated" };
        assert!(error(&elf()[..at]).contains(cause));
        let mut modified = elf();
        modified[at] ^= 0xff;
        error(&modified);
    }
}

#[test]
fn a_key_requires_its_signature_of_the_checksums() {
    const KEY: &str = "RWR0ZXN0LWtleSKupHsjdc18XJAbXLR9BSKoOePjZdDAA5IWIHzJ24Sp";
    const SIGNATURE: &str = "untrusted comment: test
RUR0ZXN0LWtleQs4WtLJLtG6j+28pR65raO9TjL7c5lIoDC9XrehanPYaNwtzwwgU35fj50CmWOb+c8Z3BQ8ERR2GC7CC/LVYwQ=
trusted comment: test
ff62CvmiAoFp1ujUNTX/HjuodM0HXNFcByT5q4/hcXMsxZxB+Fs2CfazUZwfNFJx31g3ffAC3OJfHGSjyK3tDQ==";
    let dir = tempfile::tempdir().unwrap();
    let files = [dir.path().join("pintle")];
    let write = |name, text: &str| fs::write(dir.path().join(name), text).unwrap();
    let accepts = |key: &str| verify(&files, &[], Some(key)).is_ok();
    fs::write(&files[0], elf()).unwrap();
    let sums = format!("{}  pintle\n", build::sha256(&files[0]).unwrap());
    write("SHA256SUMS", &sums);
    assert!(!accepts(KEY));
    write("SHA256SUMS.minisig", SIGNATURE);
    write("key", &format!("untrusted comment: test\r\n{KEY}\r\n"));
    assert!(accepts(KEY) && accepts(dir.path().join("key").to_str().unwrap()));
    assert!(!accepts("") && !accepts(&format!("{}AAAA", &KEY[..52])));
    write("SHA256SUMS", &sums.repeat(2));
    assert!(!accepts(KEY));
}

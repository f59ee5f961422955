//! Developer tasks: `cargo xtask --help`.
//!
//! xtask is the project's only script language. Each task is one module; all of them find
//! what they need through [`target_dir`] and run programs through [`command`].

#![expect(clippy::print_stdout, reason = "a task's output is what people read")]
#![expect(
    clippy::cast_precision_loss,
    reason = "figures for people, far below 2^52"
)]

mod alerts;
mod bench;
mod budget;
mod build;
mod build_ebpf;
mod chaos;
mod cluster;
#[cfg(any(test, feature = "codegen"))]
mod codegen;
mod conformance;
mod demo;
mod dist;
mod fuzz;
mod images;
mod import;
mod interrupt;
mod journey;
mod judge;
mod layout;
mod manual;
mod objects;
mod operators;
mod oracle;
mod peers;
mod preflight;
mod programs;
mod released;
mod scenario;
mod setup;
mod sim;
mod single;
mod static_build;
mod stock;
mod test;
mod tidy;
mod vm;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};
use pintle_lab::command;

#[derive(Parser)]
#[command(
    name = "cargo xtask",
    about = "Builds, runs, tests and measures Pintle"
)]
struct Cli {
    #[command(subcommand)]
    task: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Install what building, the demo and the tests need and this machine lacks
    Setup,
    /// Compile the BPF programs into agent-ebpf/pintle.bpf.o
    BuildEbpf,
    /// Build target/release/pintle with the BPF programs inside
    Build,
    /// Build static binaries, tarballs, packages, SBOMs, the manual and checksums into target/dist/
    Dist(dist::Options),
    /// Sign the release in target/dist/ with the minisign key in the variable `MINISIGN_SECRET_KEY`
    Sign,
    /// Build docs/ with mdBook into target/manual/, and check its links
    Manual,
    /// Check the dependencies against the RustSec advisory database, which is downloaded
    Audit,
    /// Install, build, start a node, apply web.yaml and show it reachable
    Demo {
        /// Use the fully optimised build, which takes longer to compile
        #[arg(long)]
        release: bool,
    },
    /// Install what is missing, lint, and run the tests
    Test(test::Options),
    /// Run Kubernetes' conformance suite on two nodes
    Conformance(conformance::Options),
    /// Run one table of pods on Pintle and on a kubelet with containerd, and compare the results
    Oracle(oracle::Options),
    /// Move a stock cluster to Pintle with `pintle import`, and back
    Import {
        /// A binary built before, instead of a fresh release build
        #[arg(long, value_name = "FILE")]
        pintle: Option<PathBuf>,
        /// Only move the untidy and the generated namespace of each of these seeds
        #[arg(long, value_name = "A..B", value_parser = sim::seeds)]
        seeds: Option<std::ops::Range<u64>>,
        /// Only one of those two namespaces
        #[arg(long, value_enum, requires = "seeds")]
        only: Option<import::Part>,
    },
    /// Play seeded network histories against Pintle and kube-proxy, and compare what the sockets see
    Judge(judge::Options),
    /// Install third-party programs such as Spark, Vault and Ceph, and run each against a new cluster
    Programs(programs::Options),
    /// Boot Debian's kernels in a VM and check limits and the data path there
    Vm {
        /// Only this one
        #[arg(long, value_enum)]
        kernel: Option<vm::Kernel>,
        /// Only the checks that `cargo xtask test` runs
        #[arg(long, conflicts_with_all = ["limits", "saturation", "fencing", "wireguard", "systemd", "arm64"])]
        short: bool,
        /// Only the checks of requests and limits
        #[arg(long, conflicts_with = "systemd")]
        limits: bool,
        /// Only the checks of three servers whose pods saturate the CPUs, memory and disk
        #[arg(long, conflicts_with_all = ["limits", "wireguard", "systemd", "arm64"])]
        saturation: bool,
        /// Only the checks of fencing with softdog
        #[arg(long, conflicts_with_all = ["limits", "saturation", "wireguard", "systemd", "arm64"])]
        fencing: bool,
        /// Test WireGuard between two VMs instead; --kernel is the server's, and the worker has the other
        #[arg(long, conflicts_with_all = ["limits", "systemd", "arm64"])]
        wireguard: bool,
        /// Test the package on a stock Debian 13 instead: these parts, or all
        #[arg(long, value_name = "PART", num_args = 0.., conflicts_with = "kernel")]
        systemd: Option<Vec<vm::Part>>,
        #[command(flatten)]
        options: vm::SystemdOptions,
        /// Test the static arm64 binary instead: on these boards, or all
        #[arg(long, value_name = "BOARD", num_args = 0.., conflicts_with_all = ["kernel", "limits", "systemd"])]
        arm64: Option<Vec<vm::Board>>,
        /// A binary built before, instead of a fresh release build
        #[arg(long, value_name = "FILE")]
        pintle: Option<PathBuf>,
    },
    /// Measure; the table goes to standard output, JSON to target/bench/
    Bench {
        #[command(subcommand)]
        bench: Bench,
    },
    /// A cluster of several machines on this one, each a network namespace
    Cluster {
        #[command(subcommand)]
        cluster: Cluster,
    },
    /// Inject seeded faults into three servers and two workers, and check the cluster's invariants
    Chaos(chaos::Options),
    /// Run the store's simulation from many seeds
    Sim {
        /// From the first to before the last
        #[arg(long, value_name = "A..B", default_value = "0..1000")]
        seeds: String,
        /// How many at once
        #[arg(long, default_value_t = 1)]
        jobs: u64,
    },
    /// Build the demo's images from Debian packages into target/images/
    Images {
        /// Instead, the PostgreSQL image of the drills
        #[arg(long)]
        postgres: bool,
    },
    /// Give the readers of logs, snapshots, messages and requests anything, guided by coverage
    Fuzz {
        /// One target; otherwise each in turn
        target: Option<String>,
        /// For how long each
        #[arg(long, value_name = "N", default_value_t = 60)]
        seconds: u64,
        /// Only try this input, of one target
        #[arg(long, value_name = "FILE", requires = "target")]
        input: Option<PathBuf>,
    },
    /// Record which code a node rarely runs into agent/cmd/layout.ld, so that release builds keep it apart
    Layout {
        /// A binary built before with the variable `PINTLE_LINK_MAP` set to FILE.map
        #[arg(long, value_name = "FILE")]
        pintle: Option<PathBuf>,
    },
    /// Fail if a crate's source or machine code has outgrown xtask/budget.yaml
    Budget(budget::Options),
    /// Build a release for the upgrade tests and print its path
    #[command(hide = true)]
    Released {
        /// Its version
        #[arg(default_value = released::LAST.version)]
        version: String,
    },
    /// What sudo runs for a task that needs root
    #[command(hide = true)]
    AsRoot {
        /// The file with the user's environment
        environment: PathBuf,
        #[arg(last = true)]
        task: Vec<std::ffi::OsString>,
    },
    /// The parent of a task that starts machines or VMs, which removes them if a signal ends the task
    #[command(hide = true)]
    Reaper {
        /// The process that the user started
        parent: i32,
        #[arg(last = true)]
        task: Vec<std::ffi::OsString>,
    },
    /// Check the house rules: arrows between crates, file length, module docs
    Tidy,
    /// Regenerate the gRPC code from proto/proto/*.proto and the field numbers of protobuf bodies
    Codegen,
}

impl Task {
    /// Whether it always does. The demo and the tests ask for root themselves.
    fn needs_root(&self) -> bool {
        match self {
            Self::Bench { bench } => !matches!(bench, Bench::NetLoad(_) | Bench::Store { .. }),
            Self::Vm { systemd, .. } => systemd.is_some(),
            Self::Conformance(_)
            | Self::Oracle(_)
            | Self::Import { .. }
            | Self::Judge(_)
            | Self::Programs(_)
            | Self::Cluster { .. }
            | Self::Chaos(_)
            | Self::Layout { .. } => true,
            _ => false,
        }
    }

    /// Whether it starts machines or VMs that an interruption would leave. The tests get their reaper once they are root,
    /// and the demo's node is meant to stay.
    fn needs_reaper(&self) -> bool {
        match self {
            Self::Bench { bench } => !matches!(bench, Bench::NetLoad(_)),
            Self::Vm { .. } => true,
            _ => self.needs_root(),
        }
    }
}

#[derive(Subcommand)]
enum Cluster {
    /// Build it and print its kubeconfig
    Up {
        /// Machines with a control plane and a node
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=5))]
        servers: u8,
        /// Machines with a node only
        #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(0..=20))]
        agents: u8,
        /// A binary built before, instead of a fresh release build
        #[arg(long, value_name = "FILE")]
        pintle: Option<PathBuf>,
    },
    /// Remove it and everything it left on this machine
    Down,
}

#[derive(Subcommand)]
enum Bench {
    /// The API beside kube-apiserver with etcd 3.5: CPU per write, list and watch event; the idle node
    Api {
        /// A binary built before, instead of a fresh release build
        #[arg(long, value_name = "FILE")]
        pintle: Option<PathBuf>,
        /// 600 pods instead of 10 000, and fewer requests
        #[arg(long)]
        quick: bool,
        /// Instead: a server's memory with 1.2 GB of ConfigMaps, or a tenth of that with --quick
        #[arg(long, conflicts_with = "rounds")]
        config_maps: bool,
        /// Repetitions, each on new servers
        #[arg(long, value_name = "N", default_value_t = 3, default_value_if("quick", "true", "1"), value_parser = clap::value_parser!(u8).range(1..))]
        rounds: u8,
    },
    /// A short set against the last release; fails on a loss beyond the spread
    Compare(bench::compare::Options),
    /// TCP between pods over WireGuard, beside plain WireGuard between the same two VMs
    Wireguard(vm::wireguard::Options),
    /// One round of the data path for `bench compare`
    #[command(hide = true)]
    NetRound { file: PathBuf },
    /// Deployments until their pods are bound, beside the Kubernetes control plane: pods per second, CPU per pod
    Scheduler(bench::api::scheduler::Options),
    /// Pod start, image pull and memory per pod through CRI, beside containerd with runc
    Runtime {
        /// A binary built before, instead of a fresh release build
        #[arg(long, value_name = "FILE")]
        pintle: Option<PathBuf>,
        /// A load generator built before, likewise
        #[arg(long, value_name = "FILE")]
        load: Option<PathBuf>,
        /// Rounds per runtime
        #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
        rounds: u8,
    },
    /// Each feature at a usual size and at ten times that, beside stock Kubernetes or the plain tool
    Features(bench::features::Options),
    /// The store beside etcd 3.5 under the same load: puts, reads, watches, memory, and three
    /// members of each: puts, fail-over
    Store {
        /// A binary built before, instead of a fresh release build
        #[arg(long, value_name = "FILE")]
        pintle: Option<PathBuf>,
        /// A load generator built before, likewise
        #[arg(long, value_name = "FILE")]
        load: Option<PathBuf>,
        /// Keys of 1 KiB that both are filled with in the end; 0 leaves that out
        #[arg(long, value_name = "N", default_value_t = 1_000_000)]
        keys: u64,
        /// What of it is measured
        #[arg(long, value_enum, default_value = "all")]
        part: bench::store::Part,
        /// Repetitions of each load, snapshot and failover
        #[arg(long, value_name = "N", default_value_t = 6, value_parser = clap::value_parser!(u8).range(1..))]
        rounds: u8,
    },
    /// What a thousand nodes cost the control plane: joining, heartbeats, pods, memory
    Fleet {
        /// A binary built before, instead of a fresh release build
        #[arg(long, value_name = "FILE")]
        pintle: Option<PathBuf>,
        /// Hollow nodes built before, likewise
        #[arg(long, value_name = "FILE")]
        fleet: Option<PathBuf>,
        /// How many nodes join
        #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=5000))]
        nodes: u32,
        /// Measure instead what a node's join and leave cost a real agent, among 100, 1 000 and 5 000 nodes
        #[arg(long, conflicts_with_all = ["fleet", "nodes"])]
        agent: bool,
    },
    /// 5 000 hollow nodes and 150 000 pods on three servers, with the leader's death and the deletion of 1 000 nodes
    Scale(bench::scale::Options),
    /// Services, pod traffic, NetworkPolicy and DNS beside kube-proxy on the bridge plugin, with up to 30 000 Services
    Net(bench::net::Options),
    /// The clients and servers that `bench net` runs in pods
    #[command(hide = true, subcommand)]
    NetLoad(bench::net::Load),
    /// What a server keeps after objects of many kinds have come and gone: memory, tasks, host resources and keys
    Churn {
        /// A binary built before, instead of a fresh release build
        #[arg(long, value_name = "FILE")]
        pintle: Option<PathBuf>,
        #[command(flatten)]
        load: bench::churn::Load,
    },
    /// Outage of announced addresses and of a Service's backends when a machine fails, beside keepalived and Kubernetes
    Failover(bench::failover::Options),
    /// Three servers beside three members of etcd 3.5 under slow disks, delay, narrow links and CPU pauses
    Pressure(bench::pressure::Options),
    /// One node beside stock Kubernetes: start, first page, a rollout, and memory, CPU and disk writes when idle
    Journey(bench::journey::Options),
}

/// Root of the workspace.
fn workspace() -> PathBuf {
    let manifest = Path::new(env!("CARGO_MANIFEST_DIR"));
    manifest.parent().unwrap_or(manifest).to_path_buf()
}

/// Cargo's target folder of the workspace.
fn target_dir(workspace: &Path) -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| workspace.join("target"), PathBuf::from)
}

fn main() -> ExitCode {
    match run(Cli::parse().task) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(task: Task) -> Result<()> {
    let workspace = workspace();
    if task.needs_root() {
        preflight::become_root("this task")?;
    }
    if task.needs_reaper() {
        interrupt::guard()?;
    }
    match task {
        Task::Setup => setup::run_test_setup(&workspace),
        Task::Budget(options) => budget::run(&workspace, &options),
        Task::BuildEbpf => build_ebpf::run(&workspace),
        Task::Build => build::run_build(&workspace).map(drop),
        Task::Demo { release } => demo::run_demo(&workspace, release),
        Task::Test(options) => test::run_tests(&workspace, &options),
        Task::Conformance(options) => conformance::run(&workspace, &options),
        Task::Oracle(oracle::Options { pintle, only }) => {
            oracle::run(&workspace, &binary(&workspace, pintle)?, &only)
        }
        Task::Bench {
            bench: Bench::Journey(options),
        } => bench::journey::run(&workspace, options),
        Task::Import {
            pintle,
            seeds,
            only,
        } => {
            let selection = seeds.map(|seeds| (seeds, only));
            import::run(&workspace, &binary(&workspace, pintle)?, selection)
        }
        Task::Judge(options) => judge::run(&workspace, &options),
        Task::Programs(options) => programs::run(&workspace, options),
        Task::Dist(options) => dist::run(&workspace, options),
        Task::Sign => dist::sign_from_environment(&workspace),
        Task::Manual => manual::run(&workspace),
        Task::Audit => test::deny(&workspace, &["advisories"]),
        Task::Vm {
            arm64: Some(boards),
            pintle,
            ..
        } => vm::run_arm64(&workspace, pintle.as_deref(), &boards),
        Task::Vm {
            systemd: Some(parts),
            options,
            pintle,
            ..
        } => vm::run_systemd(&workspace, &binary(&workspace, pintle)?, &parts, &options),
        Task::Vm {
            wireguard: true,
            kernel,
            pintle,
            ..
        } => vm::wireguard::test(&workspace, &binary(&workspace, pintle)?, kernel),
        Task::Bench {
            bench: Bench::Wireguard(options),
        } => vm::wireguard::bench(&workspace, options),
        Task::Vm {
            kernel,
            short,
            limits,
            saturation,
            fencing,
            pintle,
            ..
        } => vm::run_vm(
            &workspace,
            &binary(&workspace, pintle)?,
            kernel,
            if short {
                vm::Checks::Default
            } else if limits {
                vm::Checks::Limits
            } else if saturation {
                vm::Checks::Saturation
            } else if fencing {
                vm::Checks::Fencing
            } else {
                vm::Checks::All
            },
        ),
        Task::Bench {
            bench:
                Bench::Api {
                    pintle,
                    quick,
                    config_maps,
                    rounds,
                },
        } => match binary(&workspace, pintle)? {
            pintle if config_maps => bench::api::config_maps::run(&workspace, &pintle, quick),
            pintle => bench::api::run(&workspace, &pintle, quick, rounds),
        },
        Task::Bench {
            bench: Bench::Compare(options),
        } => bench::compare::run(&workspace, options),
        Task::Bench {
            bench: Bench::NetRound { file },
        } => bench::net::paired::run(&workspace, &file),
        Task::Bench {
            bench: Bench::Scheduler(options),
        } => bench::api::scheduler::run(&workspace, options),
        Task::Bench {
            bench:
                Bench::Runtime {
                    pintle,
                    load,
                    rounds,
                },
        } => bench::runtime::run(&workspace, &binary(&workspace, pintle)?, load, rounds),
        Task::Bench {
            bench: Bench::Features(options),
        } => bench::features::run(&workspace, options),
        Task::Bench {
            bench:
                Bench::Store {
                    pintle,
                    load,
                    keys,
                    part,
                    rounds,
                },
        } => {
            let load = load.map_or_else(|| bench::store::build_load(&workspace), Ok)?;
            let pintle = binary(&workspace, pintle)?;
            bench::store::run_store(&workspace, &pintle, load, keys, part, rounds.into())
        }
        Task::Bench {
            bench: Bench::Net(options),
        } => bench::net::run(&workspace, &options),
        Task::Bench {
            bench: Bench::Scale(options),
        } => bench::scale::run(&workspace, options),
        Task::Bench {
            bench: Bench::NetLoad(load),
        } => load.run(),
        Task::Bench {
            bench: Bench::Churn { pintle, load },
        } => bench::churn::run(&workspace, &binary(&workspace, pintle)?, load),
        Task::Bench {
            bench: Bench::Failover(options),
        } => bench::failover::run(&workspace, options),
        Task::Bench {
            bench: Bench::Pressure(options),
        } => bench::pressure::run(&workspace, options),
        Task::Bench {
            bench:
                Bench::Fleet {
                    pintle,
                    fleet,
                    nodes,
                    agent,
                },
        } => {
            if agent {
                return bench::fleet::agent::run(&workspace, &binary(&workspace, pintle)?);
            }
            let fleet = fleet.map_or_else(|| bench::fleet::build_fleet(&workspace), Ok)?;
            bench::fleet::run_fleet(&workspace, &binary(&workspace, pintle)?, &fleet, nodes)
        }
        Task::Cluster {
            cluster:
                Cluster::Up {
                    servers,
                    agents,
                    pintle,
                },
        } => cluster::up(
            &workspace,
            &binary(&workspace, pintle)?,
            servers,
            agents,
            cluster::Settings::default(),
        ),
        Task::Cluster {
            cluster: Cluster::Down,
        } => cluster::down(&workspace),
        Task::Chaos(options) => chaos::run(&workspace, options),
        Task::Sim { seeds, jobs } => sim::run(&workspace, &sim::seeds(&seeds)?, jobs),
        Task::Images { postgres: true } => {
            images::build_if_missing(&workspace, &images::postgres::RECIPE).map(drop)
        }
        Task::Images { postgres: false } => images::run(&workspace).map(drop),
        Task::Fuzz {
            target,
            seconds,
            input,
        } => fuzz::run(&workspace, target.as_deref(), seconds, input.as_deref()),
        Task::Layout { pintle } => layout::run(&workspace, pintle),
        Task::Released { version } => {
            let release = released::ALL.into_iter().find(|it| it.version == version);
            let Some(release) = release else {
                anyhow::bail!("invalid version {version}: expected that of a release");
            };
            released::binary(&workspace, &release).map(|path| println!("{}", path.display()))
        }
        Task::AsRoot { environment, task } => preflight::root::run(&workspace, &environment, &task),
        Task::Reaper { parent, task } => interrupt::run(&workspace, parent, &task),
        Task::Tidy => tidy::run(&workspace),
        #[cfg(any(test, feature = "codegen"))]
        Task::Codegen => codegen::run(&workspace),
        #[cfg(not(any(test, feature = "codegen")))]
        Task::Codegen => command::run(
            preflight::cargo()
                .args(["run", "--package=xtask", "--features=codegen", "codegen"])
                .current_dir(workspace),
        ),
    }
}

/// The binary that was named, or a fresh release build.
fn binary(workspace: &Path, named: Option<PathBuf>) -> Result<PathBuf> {
    named.map_or_else(|| build::run_build(workspace), Ok)
}

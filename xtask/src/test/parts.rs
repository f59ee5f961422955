//! The parts of `cargo xtask test --full`. Each runs alone, and together they run everything.

use crate::vm;

const PROGRAMS: &str =
    "test(/^(operators|ui|metrics|disks|drill|local_volumes|etcd_faults)::|::differential::/)";
const UPGRADE: &str = "test(/^upgrade::/)";
const PACKAGE: &str = "test(/^install::/)";
const NETWORKS: &str = "test(/^(topologies|judge)::/)";

/// A part of `--full`.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Part {
    /// The lints and the tests of the default run
    Default,
    /// Soaks, kill loops, the other long tests, and `cargo xtask bench churn`
    Long,
    /// Operators, Prometheus, PostgreSQL, the restore drill, Chromium and the comparisons with kube-apiserver
    Programs,
    /// Upgrades from each release, and `pintle upgrade`
    Upgrade,
    /// The traffic matrix over all topologies, some of them in a VM, and 1 000 histories against kube-proxy
    Networks,
    /// A short seed of `cargo xtask chaos`
    Chaos,
    /// One table of pods on Pintle and on a stock node, and the import of a stock cluster
    Oracle,
    /// The static binary's data path, isolation, limits, fencing and saturated servers on both kernels
    Kernels,
    /// WireGuard between two VMs, with a capture of their link
    Wireguard,
    /// The static arm64 binary with 4 and 16 KiB pages, with and without BTF
    Arm64,
    /// A stock Debian 13: reboots, power cuts, SELinux, cgroups, workloads, volumes and the upgrade
    Systemd,
    /// The static binary and the install script; the tests of pods, memory figures and the package's life cycle under systemd
    Package,
    /// The commands of the task pages, the tutorial and the README, on machines with systemd
    Manual,
    /// The demo and the default run on a minimal Debian 12 and 13, without Git or any tool but the prerequisites
    Fresh,
}

impl Part {
    /// The arguments with which nextest selects this part's tests, if it has any.
    pub(super) fn tests(self) -> Option<Vec<String>> {
        let ignored = |filter: &str| {
            Some(vec![
                "--run-ignored=only".to_owned(),
                format!("--filterset={filter}"),
            ])
        };
        match self {
            Self::Default => Some(Vec::new()),
            Self::Long => ignored(&format!(
                "not ({PROGRAMS} | {UPGRADE} | {NETWORKS} | {PACKAGE})"
            )),
            Self::Programs => ignored(PROGRAMS),
            Self::Upgrade => ignored(UPGRADE),
            Self::Networks => ignored(NETWORKS),
            Self::Package => ignored(PACKAGE),
            Self::Chaos
            | Self::Oracle
            | Self::Kernels
            | Self::Wireguard
            | Self::Arm64
            | Self::Systemd
            | Self::Manual
            | Self::Fresh => None,
        }
    }

    /// The part that runs a script of the VM with systemd.
    pub(super) fn of(script: vm::Part) -> Self {
        match script {
            vm::Part::Networks => Self::Networks,
            vm::Part::Rounds
            | vm::Part::Host
            | vm::Part::Selinux
            | vm::Part::NoIpv6
            | vm::Part::Cgroups
            | vm::Part::Workloads
            | vm::Part::Storage
            | vm::Part::Iscsi
            | vm::Part::Upgrade => Self::Systemd,
            vm::Part::Pods | vm::Part::Memory | vm::Part::Package => Self::Package,
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum;

    use super::*;

    #[test]
    fn the_nightly_workflow_runs_every_part() {
        let file = crate::workspace().join(".github/workflows/nightly.yml");
        let workflow = std::fs::read_to_string(file).unwrap();
        let parts = Part::value_variants().iter();
        let values = parts.filter_map(ValueEnum::to_possible_value);
        let names: Vec<_> = values.map(|it| it.get_name().to_owned()).collect();
        let matrix = format!("part: [{}]", names.join(", "));
        assert!(workflow.contains(&matrix), "expected {matrix}");
    }
}

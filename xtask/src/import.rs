//! `cargo xtask import`: moves a stock cluster to Pintle and back, first by `tests/import/run.sh` and then seeded namespaces.

mod trial;
mod untidy;
mod view;

use std::net::Ipv4Addr;
use std::ops::Range;
use std::path::{Path, PathBuf, absolute};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use anyhow::{Context, Result, ensure};
use pintle_lab::{Cluster, Machine, Nic};

use self::trial::{Outcome, Trial};
use crate::stock::{Programs, Stock};
use crate::{command, images, peers, released};

const HELM_VERSION: &str = "4.2.0";
const SEEDS: Range<u64> = 0..8;
/// The namespaces that move at the same time. They mostly wait.
const JOBS: usize = 4;

/// The two clusters, and a machine that reaches both.
struct Site {
    pintle: PathBuf,
    kubectl: PathBuf,
    client: Machine,
    /// The kubeconfigs.
    old: PathBuf,
    new: PathBuf,
    /// The only directory that the old node can write.
    old_dir: PathBuf,
}

fn with_site(
    workspace: &Path,
    pintle: &Path,
    archives: &[PathBuf],
    work: impl FnOnce(&Site) -> Result<()>,
) -> Result<()> {
    let (programs, pintle) = (Programs::install(workspace)?, absolute(pintle)?);
    let builder = Cluster::builder(&pintle).server("n1", 1).worker("n2", 2);
    let new = builder.images(archives).start()?;
    let machine = Machine::on(&new.lan, "old", [Nic::new(0, 10)])?;
    let old = Stock::new(&programs, &[(&machine, Ipv4Addr::new(198, 18, 0, 10))])?;
    let _ends_with_the_machine = old.start(&machine)?;
    old.import(&machine, archives)?;
    old.wait_ready(&machine)?;
    old.deploy_dns(&machine)?;
    work(&Site {
        pintle,
        kubectl: absolute(peers::stock_kubectl(workspace)?)?,
        client: Machine::on(&new.lan, "client", [Nic::new(0, 9)])?,
        old: old.kubeconfig(),
        new: absolute(new.nodes[0].instance().kubeconfig())?,
        old_dir: absolute(machine.dir())?,
    })
}

fn script(workspace: &Path, site: &Site) -> Result<()> {
    let helm = peers::from_conda(workspace, "kubernetes-helm", HELM_VERSION)?.join("helm");
    let mut script = site.client.command("sh");
    script
        .arg(workspace.join("tests/import/run.sh"))
        .current_dir(site.client.dir())
        .env("NO_PROXY", "*")
        .env("PINTLE", &site.pintle)
        .env("HELM", absolute(helm)?)
        .env("KUBECTL", &site.kubectl)
        .env("OLD", &site.old)
        .env("OLD_DIR", &site.old_dir)
        .env("NEW", &site.new);
    command::run(&mut script).context("the import test failed")
}

fn play(site: &Site, seeds: &Range<u64>) -> Result<()> {
    let next = AtomicU64::new(seeds.start);
    let job = || {
        let mine = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        let one = |seed: u64| {
            let trial = Trial::new(site, seed, format!("seed-{seed}"));
            let outcome = trial.play();
            let told = match &outcome {
                Ok(Outcome::Moved) => "moved and undone".to_owned(),
                Ok(Outcome::Refused(reasons)) => format!("refused:\n{reasons}"),
                Err(error) => format!("FAILED: {error:#}"),
            };
            println!("seed {seed} [{}]: {told}", trial.life.leftovers.join(", "));
            outcome.ok()
        };
        let outcomes = mine.take_while(|seed| *seed < seeds.end).map(one);
        outcomes.collect::<Vec<_>>()
    };
    let outcomes: Vec<_> = thread::scope(|scope| {
        let jobs = [(); JOBS].map(|()| scope.spawn(job));
        let ended = jobs.into_iter().map(thread::ScopedJoinHandle::join);
        ended.flat_map(|end| end.unwrap_or(vec![None])).collect()
    });
    let failed = outcomes.iter().filter(|outcome| outcome.is_none()).count();
    let is_moved = |outcome: &&Option<Outcome>| matches!(outcome, Some(Outcome::Moved));
    let (moved, all) = (outcomes.iter().filter(is_moved).count(), outcomes.len());
    println!("{all} seeds: {moved} moved, {failed} failed");
    ensure!(failed == 0, "seeds failed; see above");
    ensure!(
        all < 4 || moved * 2 >= all,
        "fewer than half of the seeds moved"
    );
    Ok(())
}

pub(crate) fn run(workspace: &Path, pintle: &Path, seeds: Option<Range<u64>>) -> Result<()> {
    let busybox = [images::busybox(workspace)?];
    if let Some(seeds) = seeds {
        return with_site(workspace, pintle, &busybox, |site| play(site, &seeds));
    }
    let earlier = released::binary(workspace, &released::LAST)?;
    let postgres = images::build_if_missing(workspace, &images::postgres::RECIPE)?;
    let both = [busybox[0].clone(), postgres];
    with_site(workspace, pintle, &both, |site| script(workspace, site))?;
    with_site(workspace, pintle, &busybox, |site| {
        for (name, is_resumed) in [("resumed", true), ("undone", false)] {
            let trial = Trial::new(site, 0, name.to_owned());
            let ended = trial.take_over(&earlier, is_resumed);
            ended.with_context(|| format!("a move of the last release cannot be {name}"))?;
            println!("a move that the last release began is {name}");
        }
        play(site, &SEEDS)
    })
}

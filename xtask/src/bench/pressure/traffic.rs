//! `bench pressure --traffic`: slowness must fence no node, and fail no more requests than without `trafficFailover`
//! and `fencing`.
//!
//! Each sweep has two clusters side by side, one with both settings and one with neither. All nodes are slow.

use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use pintle_lab::{Machine, Pressure, PressureGuard, Wait, Watchdog};

use super::{Sweep, join};
use crate::bench::web::{NODES, Tools, WORKER, Web};
use crate::bench::{Figure, report};
use crate::objects::items;

/// Longer than it takes to fence a lost node.
const WINDOW: Duration = Duration::from_mins(1);
const INTERVAL: Duration = Duration::from_millis(250);
/// Outlasts four retransmissions in a row, so that chance alone fails hardly any request.
const TIMEOUT: Duration = Duration::from_secs(30);
const LOSS_PERCENT: u8 = 5;

/// `None`: packet loss.
type Step = Option<Pressure>;

fn title(step: Step) -> String {
    step.map_or_else(
        || format!("{LOSS_PERCENT} % packet loss"),
        |it| it.to_string(),
    )
}

struct Cluster<'a> {
    /// Empty if the settings are off.
    watchdogs: Vec<Watchdog>,
    web: Web<'a>,
}

impl<'a> Cluster<'a> {
    fn start(tools: &'a Tools, is_on: bool) -> Result<Self> {
        let mut web = Web::new(tools)?;
        for machine in web.machines() {
            machine.set_sync_delay(Duration::ZERO);
        }
        let watchdogs = web.machines().filter(|_| is_on).map(Machine::watchdog);
        let watchdogs = watchdogs.collect::<Result<Vec<_>>>()?;
        web.start_pintle(|at| {
            let device = watchdogs.get(at).map_or_default(Watchdog::config);
            match at {
                WORKER => device,
                _ => format!("{device}trafficFailover: {is_on}\nfencing: {is_on}"),
            }
        })?;
        Ok(Self { watchdogs, web })
    }

    fn wait_healthy(&self) -> Result<()> {
        self.web.wait_ready()?;
        Wait::up_to(2 * WINDOW).until("armed watchdogs", || {
            self.watchdogs.iter().all(Watchdog::is_running)
        })?;
        Wait::default().retry("a response from each NodePort", || {
            (0..NODES.len())
                .try_for_each(|node| self.web.request(node, [Duration::from_secs(1); 2]))
        })
    }

    /// The requests that failed during a step.
    fn failures(&self, step: Step) -> Result<usize> {
        let lan = &self.web.cluster.lan;
        let guard = if let Some(pressure) = step {
            pressure.apply(lan, &self.web.machines().collect::<Vec<_>>(), &[])?
        } else {
            lan.lose_packets(LOSS_PERCENT)?;
            PressureGuard::default()
        };
        let began = Instant::now();
        let failed = thread::scope(|scope| {
            let mut requests = Vec::new();
            while began.elapsed() < WINDOW {
                let node = requests.len() % NODES.len();
                requests.push(scope.spawn(move || self.web.request(node, [TIMEOUT; 2])));
                thread::sleep(INTERVAL);
            }
            requests
                .into_iter()
                .map(join)
                .filter(Result::is_err)
                .count()
        });
        drop(guard);
        lan.heal()?;
        Ok(failed)
    }

    /// The nodes that were reset or are out of service.
    fn fenced(&self) -> Result<usize> {
        let reset = self.watchdogs.iter().filter(|it| it.resets() > 0).count();
        if reset > 0 {
            return Ok(reset);
        }
        let nodes =
            Wait::default().retry("the nodes", || self.web.api(0)?.list("/api/v1/nodes"))?;
        let taints = nodes.iter().flat_map(|it| items(&it["spec"]["taints"]));
        Ok(taints
            .filter(|it| it["key"] == "node.kubernetes.io/out-of-service")
            .count())
    }
}

fn sweep(tools: &Tools, steps: &[Step], starting: &Mutex<()>) -> Result<Vec<Figure>> {
    let clusters = {
        let _one_at_a_time = starting.lock().unwrap_or_else(PoisonError::into_inner);
        [Cluster::start(tools, true)?, Cluster::start(tools, false)?]
    };
    let mut figures = Vec::new();
    for &step in steps {
        clusters.iter().try_for_each(Cluster::wait_healthy)?;
        let [on, off] = thread::scope(|scope| {
            let threads = clusters
                .each_ref()
                .map(|it| scope.spawn(move || it.failures(step)));
            threads.map(join)
        });
        let (on, off, fenced, title) = (on?, off?, clusters[0].fenced()?, title(step));
        println!(
            "pressure: {title}: {fenced} nodes fenced; {on} requests failed, and {off} without the settings"
        );
        let limited = |name: &str, unit, value: usize, limit: usize| Figure {
            must: Some(limit as f64),
            ..Figure::new(&format!("{title}: {name}"), unit, vec![value as f64])
        };
        figures.push(limited("fenced", "nodes", fenced, 0));
        figures.push(limited("failed", "requests", on, off));
        if fenced > 0 {
            break;
        }
    }
    Ok(figures)
}

/// Runs the steps whose title contains one of `filters`, or all.
pub(super) fn run(
    workspace: &Path,
    pintle: &Path,
    sweeps: &[Sweep],
    filters: &[String],
) -> Result<()> {
    let tools = Tools::new(workspace, pintle)?;
    let steps = |sweep: &Sweep| sweep.steps().0.into_iter().map(Some).collect();
    let mut all: Vec<Vec<Step>> = sweeps.iter().map(steps).collect();
    // The last sweep is the shortest.
    if let Some(last) = all.last_mut() {
        last.push(None);
    }
    for steps in &mut all {
        steps.retain(|step| {
            filters.is_empty() || filters.iter().any(|it| title(*step).contains(it))
        });
    }
    all.retain(|steps| !steps.is_empty());
    ensure!(!all.is_empty(), "no step matches {filters:?}");
    let (tools, starting) = (&tools, &Mutex::new(()));
    let figures = thread::scope(|scope| {
        let threads = all
            .iter()
            .map(|steps| scope.spawn(move || sweep(tools, steps, starting)));
        let threads: Vec<_> = threads.collect();
        threads.into_iter().map(join).collect::<Result<Vec<_>>>()
    })?;
    report(
        workspace,
        "pressure-traffic",
        &figures.into_iter().flatten().collect::<Vec<_>>(),
    )
}

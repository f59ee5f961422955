//! Plays many histories at once in one pair of clusters. They share the waits for the proxies and the agent's restarts.
//!
//! Socket calls never overlap with changes, so their outcomes do not depend on how fast a proxy is.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::addresses::Slot;
use super::case::PINTLE;
use super::clusters::Clusters;
use super::game::Game;
use super::history::{Change, History, Step};
use super::reference::Tools;
use super::trace::Trace;

/// The histories that play at a time. More would make a round so long that UDP flows expire between any two steps.
const PLAYING: usize = 150;
/// The same including idle ones. Each has up to 30 sockets.
const OPEN: usize = 450;
/// While other histories can continue, the agent is killed only in every third round.
const ROUNDS_PER_RESTART: u32 = 3;

/// Receives a trace as soon as it differs, so that an interrupted run keeps its findings.
type Report<'a> = &'a dyn Fn(&Trace) -> Result<()>;

/// Returns a trace for each history, in their order.
pub(super) fn play(
    tools: &Tools,
    config: &str,
    histories: &[History],
    report: Report<'_>,
) -> Result<Vec<Trace>> {
    let mut traces = Vec::new();
    for batch in histories.chunks(Slot::COUNT.into()) {
        let mut clusters = Clusters::start(tools, config)?;
        let played = play_batch(&mut clusters, batch, report);
        clusters.pintle.save_logs(&tools.out)?;
        traces.extend(played?);
    }
    Ok(traces)
}

fn play_batch(
    clusters: &mut Clusters,
    histories: &[History],
    report: Report<'_>,
) -> Result<Vec<Trace>> {
    let mut queue: Vec<_> = (0..).zip(histories).collect();
    // The longest waits begin first.
    queue.sort_by_key(|it| it.1.idle_seconds());
    let (mut games, mut traces) = (Games(Vec::new()), Vec::new());
    let began = Instant::now();
    for round in 1.. {
        let playing = games.iter().filter(|it| !it.is_idle()).count();
        let free = PLAYING.saturating_sub(playing).min(OPEN - games.0.len());
        for (slot, history) in queue.split_off(queue.len().saturating_sub(free)) {
            games.0.push((
                slot,
                Game::new(&clusters.sites, Slot(slot), history.clone())?,
            ));
        }
        if games.0.is_empty() {
            break;
        }
        let has_changed = games.change(clusters)?;
        games.exchange(clusters)?;
        while games.complete(clusters, |it| {
            matches!(it, Step::Burst(_) | Step::Idle(_) | Step::StartAgent)
        })? {
            games.exchange(clusters)?;
        }
        if (!has_changed || round % ROUNDS_PER_RESTART == 0)
            && games.iter().any(|it| it.step() == Some(&Step::KillAgent))
        {
            clusters.kill_agent()?;
            games.complete(clusters, |it| *it == Step::KillAgent)?;
            games.exchange(clusters)?;
            clusters.start_agent()?;
            games.complete(clusters, |it| *it == Step::StartAgent)?;
            games.exchange(clusters)?;
        } else if !has_changed {
            sleep(Duration::from_millis(200));
        }
        for (slot, mut game) in games.0.extract_if(.., |it| it.1.step().is_none()) {
            if !queue.is_empty() {
                game.clean_up(clusters)?;
            }
            if game.trace.differs {
                report(&game.trace)?;
            }
            traces.push((slot, game.trace));
            if traces.len() % 200 == 0 {
                println!(
                    "judge: {} of {} histories in {:.0?}",
                    traces.len(),
                    histories.len(),
                    began.elapsed()
                );
            }
        }
    }
    traces.sort_by_key(|it| it.0);
    Ok(traces.into_iter().map(|it| it.1).collect())
}

/// The open histories, with the numbers of their slots.
struct Games(Vec<(u16, Game)>);

impl Games {
    fn iter(&mut self) -> impl Iterator<Item = &mut Game> {
        self.0.iter_mut().map(|it| &mut it.1)
    }

    /// Applies the changes that histories wait for. Returns whether there were any.
    fn change(&mut self, clusters: &mut Clusters) -> Result<bool> {
        if self.iter().all(|it| it.changes().is_empty()) {
            return Ok(false);
        }

        let mut holders = Vec::new();
        for (host, stack) in &clusters.sites[PINTLE].hosts {
            let sockets: Vec<_> = self
                .0
                .iter()
                .flat_map(|it| it.1.players[PINTLE].connected_udp(*host))
                .collect();
            holders.push(stack.share(&sockets)?);
        }
        let mut pods = Vec::new();
        for (at, game) in self.iter().enumerate() {
            for change in game.changes() {
                game.write(clusters, &change)?;
                if let Change::HostPort(node) = change {
                    pods.push((at, node));
                }
            }
        }
        for (at, node) in &pods {
            self.0[*at].1.create_pod(clusters, *node)?;
        }
        for (at, node) in &pods {
            if let Some(node) = node {
                self.0[*at].1.enter_pod(clusters, *node)?;
            }
        }
        if !pods.is_empty() {
            clusters.wait_for_host_ports()?;
        }
        clusters.synchronize()?;
        for mut holder in holders {
            holder.wait()?;
        }
        for game in self.iter() {
            for _ in game.changes() {
                game.complete(&clusters.sites)?;
            }
        }
        Ok(true)
    }

    /// Plays socket calls until every history is at another kind of step.
    fn exchange(&mut self, clusters: &Clusters) -> Result<()> {
        loop {
            let mut is_in_flight = false;
            for game in self.iter() {
                is_in_flight |= game.advance(&clusters.sites)?;
            }
            if !is_in_flight {
                return Ok(());
            }
            sleep(Duration::from_millis(15));
        }
    }

    /// Completes the current steps of a kind. Returns whether there were any.
    fn complete(&mut self, clusters: &Clusters, is_due: fn(&Step) -> bool) -> Result<bool> {
        let mut has_any = false;
        for game in self.iter() {
            while !game.is_idle() && game.step().is_some_and(is_due) {
                game.complete(&clusters.sites)?;
                has_any = true;
            }
        }
        Ok(has_any)
    }
}

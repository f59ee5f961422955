//! A machine with one of a Service's four backends loses power, in Pintle and in stock Kubernetes.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Result;
use pintle_lab::Wait;

use super::client::{self, CONNECT_TIMEOUT, RESPONSE_TIMEOUT};
use crate::bench::Figure;
use crate::bench::web::{NODES, Tools, WORKER, Web};
use crate::stock::Programs;

const TARGETS_MS: [f64; 2] = [2_000.0, 5_000.0];
/// Long enough for the node's grace period.
const SLICE_TIMEOUT: Duration = Duration::from_mins(2);

pub(super) fn figures(tools: &Tools, stock: &Programs, rounds: u8) -> Result<Vec<Figure>> {
    let mut all = Vec::new();
    for (subject, is_stock, is_leader) in [
        ("backend on a lost worker", false, false),
        ("backend on the lost leader", false, true),
        ("backend on a lost worker, Kubernetes", true, false),
    ] {
        let mut samples = Vec::new();
        for round in 1..=rounds {
            println!("failover: {subject}, round {round}");
            let mut web = Web::new(tools)?;
            if is_stock {
                web.start_stock(stock)?;
            } else {
                web.start_pintle(|_| String::new())?;
            }
            let victim = if is_leader {
                web.cluster.leader()?
            } else {
                WORKER
            };
            samples.push(measure(&web, victim)?);
        }
        for (at, name) in ["last lost connection", "EndpointSlices follow"]
            .iter()
            .enumerate()
        {
            let times = samples.iter().map(|it| it[at].as_secs_f64() * 1000.0);
            all.push(Figure {
                aim: (!is_stock).then_some(TARGETS_MS[at]),
                ..Figure::new(&format!("{subject}: {name}"), "ms", times.collect())
            });
        }
    }
    Ok(all)
}

/// From the power loss to the start of the last lost connection, and to the change of the EndpointSlices.
fn measure(web: &Web<'_>, victim: usize) -> Result<[Duration; 2]> {
    let survivor = usize::from(victim == 0);
    let request = || web.request(survivor, [CONNECT_TIMEOUT, RESPONSE_TIMEOUT]);
    let last_lost = Mutex::new(None);
    let probe = || {
        let began = Instant::now();
        request().inspect_err(|_| {
            let mut last = last_lost.lock().unwrap_or_else(PoisonError::into_inner);
            *last = Some(began).max(*last);
        })
    };
    let (mut cut, mut followed) = (Instant::now(), Duration::ZERO);
    client::observe([&probe], || {
        cut = super::cut_power(&web.cluster, victim)?;
        let wait = Wait::up_to(SLICE_TIMEOUT).every(Duration::from_millis(100));
        wait.until("the EndpointSlices to follow", || {
            web.ready_endpoints(survivor)
                .is_ok_and(|it| it == NODES.len() - 1)
        })?;
        followed = cut.elapsed();
        Ok(())
    })?;
    let last_lost = last_lost
        .into_inner()
        .unwrap_or_else(PoisonError::into_inner);
    Ok([
        last_lost.map_or(Duration::ZERO, |it| it.duration_since(cut)),
        followed,
    ])
}

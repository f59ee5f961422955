//! The BGP router has the right routes. A fault costs no route of another machine, a killed or slow agent keeps its own,
//! and a dead machine loses them. Once the cluster has converged they are exact, and the load-balancer
//! addresses respond.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use pintle_lab::Router;

use super::convergence::State;
use crate::chaos::client::{NAMES, Site, address, name, text};
use crate::chaos::faults::Active;
use crate::chaos::lock;
use crate::chaos::schedule::Kind;

/// The Services of equipment.yaml, by their `externalTrafficPolicy`.
const CLUSTER: Ipv4Addr = Ipv4Addr::new(198, 19, 0, 5);
const LOCAL: Ipv4Addr = Ipv4Addr::new(198, 19, 0, 6);
/// Twice the default hold time.
const EXPIRY: Duration = Duration::from_secs(18);
/// For each address; the router spreads them over the next hops.
const CONNECTIONS: usize = 10;

#[derive(Debug, Default)]
pub(crate) struct Observed {
    /// During faults: the time, a machine, whether it should be a next hop of [`CLUSTER`], and whether it is.
    hops: Vec<(Duration, &'static str, bool, bool)>,
    exact_tables: usize,
    /// What was wrong at the last attempt to converge.
    obstacle: Option<String>,
}

fn next_hops(router: &Router, prefix: &str) -> Result<BTreeSet<&'static str>> {
    let machine = |hop: IpAddr| (0..NAMES.len()).find(|at| hop == address(*at));
    let hops = router.next_hops(prefix)?.into_iter().map(machine);
    Ok(hops
        .map(|it| it.map_or("unknown", |at| NAMES[at]))
        .collect())
}

/// Samples a fault that has been in effect `since` that time.
pub(crate) fn sample_fault(
    observed: &Mutex<Observed>,
    router: &Router,
    active: &Active,
    since: Duration,
    now: Duration,
) -> Result<()> {
    let hops = next_hops(router, &format!("{CLUSTER}/32"))?;
    for (at, name) in NAMES.into_iter().enumerate() {
        let expected = match (active.victims.contains(&at), active.fault.kind) {
            (false, _) | (_, Kind::Kill | Kind::ClockJump) => true,
            _ if active.fault.pressure.is_some() => true,
            (_, Kind::Pause | Kind::PowerLoss) if now > since + EXPIRY => false,
            _ => continue,
        };
        lock(observed)
            .hops
            .push((now, name, expected, hops.contains(name)));
    }
    Ok(())
}

/// Fails until the routes are exact and carry traffic.
pub(crate) fn sample(
    observed: &Mutex<Observed>,
    router: &Router,
    state: &State,
    site: &Site,
) -> Result<()> {
    let outcome = compare(router, state, site);
    let mut observed = lock(observed);
    observed.exact_tables += usize::from(outcome.is_ok());
    observed.obstacle = outcome.as_ref().err().map(|it| format!("{it:#}"));
    outcome
}

fn compare(router: &Router, state: &State, site: &Site) -> Result<()> {
    let with_endpoints = state
        .live_pods("roaming")
        .map(|it| text(&it["spec"]["nodeName"]));
    let mut routes = vec![
        (format!("{CLUSTER}/32"), BTreeSet::from(NAMES)),
        (format!("{LOCAL}/32"), with_endpoints.collect()),
    ];
    for node in &state.nodes {
        routes.push((
            text(&node["spec"]["podCIDR"]).to_owned(),
            [name(node)].into(),
        ));
    }
    for (prefix, expected) in routes {
        let found = next_hops(router, &prefix)?;
        ensure!(
            found == expected,
            "{prefix} is routed via {found:?} instead of {expected:?}"
        );
    }
    for service in [CLUSTER, LOCAL].repeat(CONNECTIONS) {
        let body = site.fetch_at(service, 80, "/cgi-bin/hello")?;
        ensure!(body == "hello", "unexpected response {body:?} of {service}");
    }
    Ok(())
}

pub(super) fn check(observed: &Observed) -> Result<String> {
    if let Some((at, name, _, is_hop)) = observed.hops.iter().find(|it| it.2 != it.3) {
        let fault = if *is_hop { "still had" } else { "had lost" };
        bail!("at {at:.1?} the router {fault} the route via {name}");
    }
    if let Some(obstacle) = &observed.obstacle {
        bail!("{obstacle}");
    }
    let (tables, hops) = (observed.exact_tables, observed.hops.len());
    ensure!(tables > 0, "observed no routing table");
    Ok(format!(
        "{tables} exact tables, {hops} next hops during faults"
    ))
}

#[cfg(test)]
mod tests {
    use super::super::assert_fails;
    use super::*;

    #[test]
    fn a_lost_or_stale_route_fails() {
        let with = |expected, found| {
            check(&Observed {
                hops: vec![(Duration::ZERO, "worker1", expected, found)],
                exact_tables: 1,
                obstacle: None,
            })
        };
        with(false, false).unwrap();
        assert_fails(with(true, false), "had lost the route via worker1");
        assert_fails(with(false, true), "still had");
    }
}

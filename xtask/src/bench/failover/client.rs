//! An open-loop client: requests start at a fixed rate, so one that hangs does not delay the next.

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use pintle_lab::{Api, Machine, Wait};

const INTERVAL: Duration = Duration::from_millis(50);
/// Below TCP's first retransmission, so a dropped SYN is a lost request.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_millis(900);
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Successes in a row that begin and end a measurement.
const STEADY: u32 = 60;
const RECOVERY_TIMEOUT: Duration = Duration::from_mins(2);

/// One request on a new connection.
pub(super) type Probe<'a> = &'a (dyn Fn() -> Result<()> + Sync);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Outcome {
    /// The longest time between two responses.
    pub(super) outage: Duration,
    pub(super) lost: u32,
}

impl Outcome {
    /// From each request's time of success.
    fn of(requests: &[Option<Instant>]) -> Self {
        let mut times: Vec<_> = requests.iter().flatten().copied().collect();
        times.sort();
        let gaps = times.windows(2).map(|pair| pair[1] - pair[0]);
        Self {
            outage: gaps.max().unwrap_or_default(),
            lost: requests.iter().map(|it| u32::from(it.is_none())).sum(),
        }
    }
}

/// One GET from the client's machine.
pub(super) fn get(api: Api, client: &Machine, path: &str) -> Result<()> {
    let api = api.within(client.netns()).connect_timeout(CONNECT_TIMEOUT);
    api.timeout(RESPONSE_TIMEOUT).text(path).map(drop)
}

pub(super) fn get_page(client: &Machine, address: Ipv4Addr) -> Result<()> {
    get(Api::plain((address, 80)), client, "/")
}

/// Runs `fault` between two periods in which all probes succeed.
pub(super) fn observe<const N: usize>(
    probes: [Probe<'_>; N],
    fault: impl FnOnce() -> Result<()>,
) -> Result<[Outcome; N]> {
    let is_over = &AtomicBool::new(false);
    let probes = probes.map(|probe| (probe, AtomicU32::new(0)));
    let steady = |what: &str| {
        for (_, streak) in &probes {
            streak.store(0, Ordering::Relaxed);
        }
        Wait::up_to(RECOVERY_TIMEOUT).until(what, || {
            probes
                .iter()
                .all(|(_, streak)| streak.load(Ordering::Relaxed) >= STEADY)
        })
    };
    thread::scope(|scope| {
        let clients = probes
            .each_ref()
            .map(|(probe, streak)| scope.spawn(move || repeat(*probe, streak, is_over)));
        let result = steady("responses before the fault")
            .and_then(|()| fault())
            .and_then(|()| steady("responses after the fault"));
        is_over.store(true, Ordering::Relaxed);
        result.map(|()| clients.map(|it| it.join().expect("the client does not panic")))
    })
}

fn repeat(probe: Probe<'_>, streak: &AtomicU32, is_over: &AtomicBool) -> Outcome {
    let request = || {
        if probe().is_err() {
            streak.store(0, Ordering::Relaxed);
            return None;
        }
        streak.fetch_add(1, Ordering::Relaxed);
        Some(Instant::now())
    };
    thread::scope(|scope| {
        let mut requests = Vec::new();
        while !is_over.load(Ordering::Relaxed) {
            requests.push(scope.spawn(request));
            thread::sleep(INTERVAL);
        }
        let ends = requests.into_iter().map(|it| it.join().ok().flatten());
        Outcome::of(&ends.collect::<Vec<_>>())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_outage_ends_with_the_earliest_response_of_any_request() {
        let start = Instant::now();
        let at = |seconds| Some(start + Duration::from_secs(seconds));
        let outcome = Outcome::of(&[at(0), at(1), None, at(6), None, at(4)]);
        assert_eq!((outcome.outage.as_secs(), outcome.lost), (3, 2));
    }
}

//! Sends the probes of one path: to the node, over the route in use, over each transport, and at full size.

use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;

use super::echo::{LATE, Probe, Response, SMALL, late_after};
use super::{Mode, Path, Transport, gateway};

/// The sizes that one round of the MTU search tries at once.
const STEPS: u32 = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reply {
    /// With the transport that the peer used.
    Echo(Transport),
    /// The peer ignores ICMP, so its transport and the MTU are unknown.
    Tcp,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Measurement {
    /// From the peer's InternalIP.
    pub(super) node: Option<Reply>,
    /// From its pod gateway.
    pub(super) pods: Option<Reply>,
    /// Whether each transport works in both directions. False in [`Mode::Default`].
    pub(super) direct_works: bool,
    pub(super) vxlan_works: bool,
    pub(super) mtu: Option<u32>,
}

pub(super) async fn measure(path: &Path) -> Measurement {
    // First, so that an ARP request has the node's address as its sender, and passes anti-spoofing filters.
    let probe = Probe {
        source: None,
        destination: IpAddr::V4(path.address),
    };
    let began = Instant::now();
    let node = reach(path, probe, LATE).await;
    // The others wait in proportion, so a slow link does not look like one that drops pod addresses.
    let late = node.map_or(Duration::ZERO, |_| late_after(began.elapsed()));
    let probe = Probe {
        source: Some(gateway(path.own_pods)),
        destination: gateway(path.pods),
    };
    let (pods, direct_works, vxlan_works) = tokio::join!(
        reach(path, probe, late),
        works(path, Transport::Direct, late),
        works(path, Transport::Vxlan, late)
    );
    let mtu = match pods {
        Some(Reply::Echo(_)) => {
            let carries = |size| probe.carries(size, late);
            find_mtu(path.link_mtu, path.choice.mtu, carries).await
        }
        _ => None,
    };
    Measurement {
        node,
        pods,
        direct_works,
        vxlan_works,
        mtu,
    }
}

async fn reach(path: &Path, probe: Probe, late: Duration) -> Option<Reply> {
    let response = probe.reach(late).await;
    let response = response.inspect_err(|error| tracing::debug!(?probe, %error, "a probe failed"));
    Some(match response.ok()? {
        Response::Echo(index) if path.overlay == Some(index) => Reply::Echo(Transport::Vxlan),
        Response::Echo(_) => Reply::Echo(Transport::Direct),
        Response::Tcp => Reply::Tcp,
    })
}

async fn works(path: &Path, transport: Transport, late: Duration) -> bool {
    if path.choice.mode == Mode::Default || !path.is_on_link {
        return false;
    }
    let probe = Probe {
        source: Some(transport.probe_address(path.own_pods)),
        destination: transport.probe_address(path.pods),
    };
    reach(path, probe, late)
        .await
        .is_some_and(|reply| reply == Reply::Tcp || reply == Reply::Echo(transport))
}

/// The largest size up to `limit` that the path carries. `None` if the results disagree, as under random loss.
async fn find_mtu<F: Future<Output = bool>>(
    limit: u32,
    known: Option<u32>,
    carries: impl Fn(u32) -> F,
) -> Option<u32> {
    if carries(limit).await {
        return Some(limit);
    }
    if let Some(known) = known.filter(|known| *known < limit)
        && !carries(known + 1).await
        && carries(known).await
    {
        return Some(known);
    }
    let (mut passes, mut fails) = (SMALL, limit);
    while passes + 1 < fails {
        let step = (fails - passes).div_ceil(STEPS);
        let sizes: Vec<u32> = (passes + step..fails)
            .step_by(step as usize)
            .chain([limit])
            .collect();
        let probes: Vec<F> = sizes.iter().copied().map(&carries).collect();
        let results = join_all(probes).await;
        passes = results
            .iter()
            .rposition(|passed| *passed)
            .map_or(passes, |last| sizes[last]);
        fails = fails.min(passes + step);
    }
    let is_confirmed = passes == limit
        || (carries(passes).await && !carries(passes + 1).await && carries(passes).await);
    is_confirmed.then_some(passes)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::ready;

    use super::*;

    #[tokio::test]
    async fn the_search_finds_every_mtu() {
        for mtu in (500..=9_000).step_by(17) {
            for known in [None, Some(1_400), Some(mtu)] {
                assert_eq!(
                    find_mtu(9_000, known, |size| ready(size <= mtu)).await,
                    Some(mtu)
                );
            }
        }
    }

    #[tokio::test]
    async fn an_outage_of_any_length_is_not_taken_for_a_small_mtu() {
        for length in 1..100 {
            let sent = Cell::new(0);
            let mtu = find_mtu(1_500, None, |_| {
                ready(sent.replace(sent.get() + 1) >= length)
            })
            .await;
            assert!(matches!(mtu, None | Some(1_500)), "{length}: {mtu:?}");
        }
    }
}

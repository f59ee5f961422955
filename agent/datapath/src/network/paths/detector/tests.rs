//! The detector under loss, delay and flapping, in virtual time.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

/// A detector on a simulated network.
struct Simulation {
    detector: Detector,
    in_flight: Vec<(Instant, Attempt, Outcome)>,
    probes: usize,
    /// The outcome of a probe without a reply.
    silence: Outcome,
}

const STEP: Duration = Duration::from_millis(10);

fn pod(node: u16) -> IpAddr {
    let [high, low] = node.to_be_bytes();
    [10, high, low, 5].into()
}

impl Simulation {
    /// Node 0 of so many, which has verified all that respond.
    async fn of(nodes: u16, round_trip: impl Fn(IpAddr) -> Option<u64>) -> Self {
        let peer = |node| {
            let probe = Probe {
                source: None,
                destination: pod(node),
            };
            let peer = Peer {
                targets: vec![(IpNet::new(pod(node), 24).unwrap().trunc(), probe)],
                is_watched: false,
            };
            (format!("n{node:04}"), peer)
        };
        let mut detector = Detector::new("n0000".to_owned(), Instant::now());
        detector.set_peers(Changes::complete((1..nodes).map(peer)), Instant::now());
        let mut this = Self {
            detector,
            in_flight: Vec::new(),
            probes: 0,
            silence: Outcome::Silent,
        };
        this.run(20_000, None, round_trip).await;
        this
    }

    /// Runs with unanswered traffic to an address. Returns the milliseconds at which the verdict changed.
    async fn run(
        &mut self,
        milliseconds: u128,
        traffic: Option<IpAddr>,
        round_trip: impl Fn(IpAddr) -> Option<u64>,
    ) -> Vec<u128> {
        let (began, mut changes) = (Instant::now(), Vec::new());
        while began.elapsed().as_millis() < milliseconds {
            let (now, before) = (Instant::now(), self.detector.unreachable());
            if let Some(address) = traffic {
                self.detector.hint(address, Hint::Unanswered, now);
            }
            while let Some((_, cidr)) = self.detector.next().filter(|it| it.0 <= now) {
                let attempt = self.detector.start(cidr, now).unwrap();
                let limit = attempt.interval * u32::from(ATTEMPTS);
                let took = round_trip(attempt.probe.destination).map(Duration::from_millis);
                let took = took.filter(|it| *it < limit);
                let outcome = took.map_or(self.silence, |took| {
                    let waited = took.as_millis() / attempt.interval.as_millis();
                    let waited = waited.try_into().unwrap();
                    Outcome::Replied(Reply { lost: 0, waited })
                });
                self.in_flight
                    .push((now + took.unwrap_or(limit), attempt, outcome));
                self.probes += 1;
            }
            for (_, attempt, outcome) in self.in_flight.extract_if(.., |it| it.0 <= now) {
                self.detector
                    .finish(attempt, outcome, (now, Timestamp::UNIX_EPOCH));
            }
            if self.detector.unreachable() != before {
                changes.push(began.elapsed().as_millis());
            }
            tokio::time::advance(STEP).await;
        }
        changes
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_node_probes_as_much_in_a_large_cluster_and_traffic_finds_any_dead_peer() {
    for nodes in [5, 200] {
        let mut cluster = Simulation::of(nodes, |_| Some(0)).await;
        cluster.probes = 0;
        cluster.run(10_000, None, |_| Some(0)).await;
        assert_eq!(cluster.probes, 10 * WATCHED);

        let dead = pod(nodes - 1);
        let changes = cluster.run(3_000, Some(dead), |it| (it != dead).then_some(0));
        assert!(matches!(changes.await[..], [1_300..1_400]));
        assert!(cluster.detector.unreachable().contains(dead));
        assert_eq!(cluster.detector.report(), Report::default());
    }
}

#[tokio::test(start_paused = true)]
async fn the_watch_moves_past_dead_neighbours_and_reports_them() {
    let mut cluster = Simulation::of(20, |_| Some(0)).await;
    let dead = [1, 2, 3, 4].map(pod);
    cluster
        .run(6_000, None, |it| (!dead.contains(&it)).then_some(0))
        .await;
    let report = cluster.detector.report();
    assert!(report.0.keys().eq(["n0001", "n0002", "n0003", "n0004"]));
}

#[tokio::test(start_paused = true)]
async fn a_slow_peer_and_one_that_filters_probes_are_not_unreachable() {
    let filtered = pod(2);
    let network = |took| move |it| (it != filtered).then_some(took);
    let mut cluster = Simulation::of(3, network(0)).await;
    for took in [1_000, 2_500, 6_000, 0] {
        let changes = cluster.run(20_000, Some(filtered), network(took)).await;
        assert!(changes.is_empty(), "{took} ms: {changes:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_sudden_delay_beyond_the_timeout_is_learnt_once() {
    let mut cluster = Simulation::of(2, |_| Some(0)).await;
    let changes = cluster.run(60_000, Some(pod(1)), |_| Some(3_000)).await;
    assert_eq!(changes.len(), 2, "{changes:?}");
}

#[tokio::test(start_paused = true)]
async fn each_relapse_doubles_the_hold_until_the_peer_is_stable() {
    let mut cluster = Simulation::of(2, |_| Some(0)).await;
    let mut holds = Vec::new();
    for stable in [20_000, 20_000, 20_000, 150_000, 20_000] {
        let mut lost = Vec::new();
        while lost.is_empty() {
            lost = cluster.run(STEP.as_millis(), Some(pod(1)), |_| None).await;
        }
        holds.push(cluster.run(stable, None, |_| Some(0)).await[0] / 1_000);
    }
    assert_eq!(holds, [1, 2, 4, 8, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_verdict_expires_while_this_node_cannot_probe() {
    let mut cluster = Simulation::of(2, |_| Some(0)).await;
    cluster.run(4_000, None, |_| None).await;
    let (detector, began) = (&mut cluster.detector, Instant::now());
    let mut attempt = cluster.in_flight.pop().unwrap().1;
    let mut now = began;
    while !detector.finish(attempt, Outcome::Void, (now, Timestamp::UNIX_EPOCH)) {
        assert!(detector.unreachable().contains(pod(1)) && now < began + MAX_VOID);
        let cidr;
        (now, cidr) = detector.next().unwrap();
        attempt = detector.start(cidr, now).unwrap();
    }
    assert_eq!(now - began, MAX_VOID);
    assert_eq!(detector.unreachable(), Unreachable::default());

    cluster.run(35_000, None, |_| None).await;
    assert!(cluster.detector.unreachable().contains(pod(1)));
}

#[tokio::test(start_paused = true)]
async fn a_fault_of_this_node_changes_no_verdict() {
    let mut detector = Simulation::of(2, |_| Some(0)).await.detector;
    for _ in 0..10 {
        let (now, cidr) = detector.next().unwrap();
        let attempt = detector.start(cidr, now).unwrap();
        detector.finish(attempt, Outcome::Void, (now, Timestamp::UNIX_EPOCH));
    }
    assert_eq!(detector.unreachable(), Unreachable::default());
}

/// Computes from all peers and targets what the detector keeps in indexes.
fn check_indexes(detector: &Detector, peers: &BTreeMap<String, Peer>, seed: u64) {
    let mut ring = Vec::from_iter(peers);
    ring.sort_by_key(|(name, _)| **name < detector.own);
    let (mut owners, mut watched, mut up) = (BTreeMap::new(), Vec::new(), 0);
    for (name, peer) in ring {
        for (cidr, _) in &peer.targets {
            owners.entry(cidr).or_insert(name);
        }
        let mut states = peer
            .targets
            .iter()
            .map(|it| (it.0, detector.targets[&it.0].state));
        if let Some((cidr, state)) = states.find(|it| it.1 != State::Unverified)
            && (up < WATCHED || peer.is_watched)
        {
            up += usize::from(state == State::Up);
            watched.push((name.as_str(), cidr));
        }
    }
    let targets = || detector.targets.iter();
    assert!(
        targets().map(|(cidr, it)| (cidr, &it.node)).eq(owners),
        "seed {seed}"
    );
    assert_eq!(detector.watched(), watched, "seed {seed}");
    let down = targets().filter(|(_, it)| matches!(it.state, State::Down { .. }));
    assert!(
        down.map(|(cidr, it)| (cidr, &it.node)).eq(&detector.down.0),
        "seed {seed}"
    );
    let starts = targets().filter_map(|(cidr, it)| {
        let (due, is_urgent) = it.due?;
        Some((
            due.max(detector.classes[usize::from(is_urgent)].0),
            due,
            *cidr,
        ))
    });
    assert_eq!(
        detector.next(),
        starts.min().map(|it| (it.0, it.2)),
        "seed {seed}"
    );
}

#[test]
fn the_indexes_equal_a_scan_while_peers_join_leave_fail_and_share_addresses() {
    for seed in 0..20 {
        let (mut random, mut now) = (StdRng::seed_from_u64(seed), Instant::now());
        let (mut detector, mut peers) = (Detector::new("n5-own".to_owned(), now), BTreeMap::new());
        for _ in 0..400 {
            now += Duration::from_millis(100);
            if random.random_ratio(1, 4) {
                let name = format!("n{}", random.random_range(0..10));
                let targets = [0, 20].map(|first| {
                    let destination = pod(first + random.random_range(0..12));
                    (
                        IpNet::from(destination),
                        Probe {
                            source: None,
                            destination,
                        },
                    )
                });
                let peer = Peer {
                    targets: targets.into(),
                    is_watched: random.random_ratio(1, 5),
                };
                let peer = random.random_ratio(3, 4).then_some(peer);
                peers.remove(&name);
                peers.extend(peer.clone().map(|it| (name.clone(), it)));
                detector.set_peers(Changes::partial([(name, peer)]), now);
            } else if let Some((_, cidr)) = detector.next() {
                let attempt = detector.start(cidr, now).unwrap();
                detector.hint(pod(random.random_range(0..32)), Hint::Unanswered, now);
                check_indexes(&detector, &peers, seed);
                let outcome = if random.random_ratio(1, 4) {
                    Outcome::Silent
                } else {
                    Outcome::Replied(Reply { lost: 0, waited: 0 })
                };
                detector.finish(attempt, outcome, (now, Timestamp::UNIX_EPOCH));
            }
            check_indexes(&detector, &peers, seed);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_filters_probes_is_down_only_for_a_while_after_unanswered_traffic() {
    let mut cluster = Simulation::of(2, |_| Some(0)).await;
    cluster.silence = Outcome::Filtered;
    assert!(cluster.run(5_000, None, |_| None).await.is_empty());
    cluster.silence = Outcome::Silent;
    assert!(cluster.run(60_000, None, |_| None).await.is_empty());
    assert_eq!(cluster.run(4_000, Some(pod(1)), |_| None).await.len(), 1);
    assert_eq!(cluster.run(90_000, None, |_| None).await.len(), 1);
    assert!(!cluster.detector.unreachable().contains(pod(1)));

    // Once the filter is gone, silence counts again.
    cluster.run(5_000, None, |_| Some(0)).await;
    assert_eq!(cluster.run(60_000, None, |_| None).await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_pods_of_a_responding_node_are_down_only_after_unanswered_traffic() {
    let mut cluster = Simulation::of(2, |_| Some(0)).await;
    cluster.silence = Outcome::HostOnly;
    assert!(cluster.run(60_000, None, |_| None).await.is_empty());
    assert_eq!(cluster.run(2_000, Some(pod(1)), |_| None).await.len(), 1);
    assert!(cluster.run(90_000, None, |_| None).await.is_empty());
}

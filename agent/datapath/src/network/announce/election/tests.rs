//! The election on a simulated link, with a client's neighbour cache and a stranger that replays frames.

use std::collections::VecDeque;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

/// The unit of time is one round.
const GRACE: u64 = 100;

#[derive(Default)]
struct Machine {
    agent: Option<Election>,
    own: Candidacy,
    leases: BTreeMap<Address, Lease>,
    heartbeat: u64,
    inbox: Vec<Message>,
    is_paused: bool,
    /// Frames pass only within a segment. The client is in segment 0.
    segment: u8,
}

#[derive(Default)]
struct Link {
    machines: Vec<Machine>,
    addresses: Vec<Address>,
    now: u64,
    random: u64,
    loss_percent: u64,
    /// Agents start their rounds at the same instant.
    is_lockstep: bool,
    replays: usize,
    wire: VecDeque<(u8, u64, Message)>,
    recorded: Vec<Message>,
    cache: BTreeMap<Address, usize>,
    claims: usize,
}

impl Link {
    fn new(seed: u64, machines: usize, addresses: u64) -> Self {
        let addresses = (0..addresses).map(|it| [1, it]).collect();
        let mut link = Self {
            random: seed,
            addresses,
            ..Self::default()
        };
        for node in 0..machines {
            let mac = node as u64 + 1;
            let own = Candidacy {
                ifindex: 1,
                mac,
                priority: BEST,
                may_claim: true,
                has_witness: machines > 2,
                grace: GRACE,
                drain: 1,
                ..Candidacy::default()
            };
            link.machines.push(Machine {
                own,
                ..Machine::default()
            });
            link.start(node);
        }
        link.run(40);
        link
    }

    fn random(&mut self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.random.hash(&mut hasher);
        self.random = hasher.finish();
        self.random
    }

    fn start(&mut self, node: usize) {
        let seed = self.random();
        let machine = &mut self.machines[node];
        machine.agent = Some(Election::new(seed, machine.leases.clone()));
        machine.is_paused = false;
    }

    fn power_off(&mut self, node: usize) {
        self.machines[node].agent = None;
        self.machines[node].leases.clear();
    }

    /// The driver's part.
    fn wake(&mut self, node: usize, ticks: bool) {
        let machine = &mut self.machines[node];
        let Some(agent) = machine.agent.as_mut().filter(|_| !machine.is_paused) else {
            return;
        };
        for address in self
            .addresses
            .iter()
            .filter(|it| !machine.leases.contains_key(*it))
        {
            agent.revoked(*address);
        }
        agent.set(&self.addresses.iter().map(|it| (*it, machine.own)).collect());
        for message in machine.inbox.drain(..) {
            agent.receive(1, &message);
        }
        if ticks {
            agent.tick(self.now);
            machine.heartbeat = self.now;
        }
        for action in agent.take_actions() {
            match action {
                Action::Claim(address, lease) => {
                    assert_ne!(machine.own.priority, 0);
                    self.claims += 1;
                    machine.leases.insert(address, lease);
                }
                Action::Update(address, lease) => {
                    _ = machine.leases.entry(address).and_modify(|it| *it = lease);
                }
                Action::Release(address) => _ = machine.leases.remove(&address),
                Action::Announce(address) if machine.segment == 0 => {
                    _ = self.cache.insert(address, node);
                }
                Action::Announce(_) => {}
                Action::Send { to, message, .. } => {
                    self.wire.push_back((machine.segment, to, message));
                }
            }
        }
    }

    /// The data path's part, until the link is quiet.
    fn deliver(&mut self) {
        while !self.wire.is_empty() {
            for (segment, to, message) in take(&mut self.wire) {
                self.recorded.push(message);
                for node in 0..self.machines.len() {
                    let is_lost = self.random() % 100 < self.loss_percent;
                    let machine = &mut self.machines[node];
                    if is_lost
                        || machine.segment != segment
                        || ![BROADCAST, machine.own.mac].contains(&to)
                    {
                        continue;
                    }
                    match (message.kind, machine.leases.get(&message.address())) {
                        (QUERY, Some(lease)) => {
                            let mut reply = message;
                            lease.reply(&mut reply, self.now - machine.heartbeat);
                            self.wire.push_back((segment, message.sender, reply));
                        }
                        (REVOKE, Some(lease)) if lease.tenure == message.tenure => {
                            _ = machine.leases.remove(&message.address());
                        }
                        (REPLY | NOTICE, _) => machine.inbox.push(message),
                        _ => {}
                    }
                }
            }
            for node in 0..self.machines.len() {
                if !self.machines[node].inbox.is_empty() {
                    self.wake(node, false);
                }
            }
        }
    }

    fn run(&mut self, rounds: u64) {
        for _ in 0..rounds {
            self.now += 1;
            for node in 0..self.machines.len() {
                self.wake(node, true);
                if !self.is_lockstep {
                    self.deliver();
                }
            }
            for _ in 0..self.replays {
                let at = usize::try_from(self.random()).unwrap() % self.recorded.len();
                self.wire.push_back((0, BROADCAST, self.recorded[at]));
            }
            self.deliver();
        }
    }

    fn holders(&self, address: Address) -> Vec<usize> {
        let nodes = 0..self.machines.len();
        nodes
            .filter(|node| self.machines[*node].leases.contains_key(&address))
            .collect()
    }

    /// The only holder of the first address, to which the client sends.
    fn holder(&self) -> usize {
        let holder = self.cache[&self.addresses[0]];
        assert_eq!(self.holders(self.addresses[0]), [holder]);
        holder
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn after_any_faults_one_best_node_holds_each_address_and_keeps_it(
        seed: u64,
        machines in 2..5_usize,
        faults in prop::collection::vec((0..9_u8, 0..5_usize, 0..16_u16, 0..25_u64), 0..16),
    ) {
        let mut link = Link::new(seed, machines, 4);
        link.replays = 2;
        for (fault, node, value, rounds) in faults {
            let node = node % machines;
            let machine = &mut link.machines[node];
            match fault {
                0 => link.power_off(node),
                1 => link.start(node),
                2 => machine.agent = None,
                3 => machine.is_paused ^= true,
                4 => machine.segment ^= 1,
                5 => machine.own.priority = value | ELIGIBLE,
                6 => machine.own.priority = 0,
                7 => link.is_lockstep ^= true,
                _ => link.loss_percent = u64::from(value) * 5,
            }
            link.run(rounds);
        }
        link.loss_percent = 0;
        for machine in &mut link.machines {
            machine.segment = 0;
        }
        link.machines[0].own.priority |= ELIGIBLE;
        link.start(0);
        link.run(GRACE + 40);
        let priority = |it: &Machine| it.agent.as_ref().filter(|_| !it.is_paused).map(|_| it.own.priority);
        let best = link.machines.iter().filter_map(priority).max();
        // The stranger has also recorded revocations that were lost. Delivering one late is a delay, not a replay.
        link.recorded.retain(|it| it.kind != REVOKE || link.machines.iter().all(|machine| {
            machine.leases.get(&it.address()).is_none_or(|lease| lease.tenure != it.tenure)
        }));
        link.run(30);
        let claims = link.claims;
        link.run(30);
        prop_assert_eq!(link.claims, claims);
        for address in &link.addresses {
            let holders = link.holders(*address);
            prop_assert_eq!(holders.len(), 1);
            prop_assert_eq!(priority(&link.machines[holders[0]]), best);
            prop_assert_eq!(link.cache[address], holders[0]);
        }
    }

    #[test]
    fn replays_do_not_delay_a_failover(seed: u64) {
        let mut link = Link::new(seed, 3, 1);
        link.replays = 50;
        let first = link.holder();
        link.power_off(first);
        link.run(u64::from(MISSES + SKEW) + 1);
        prop_assert_ne!(link.holder(), first);
    }
}

#[test]
fn many_addresses_cost_few_frames_and_fail_over_together() {
    let mut link = Link::new(1, 3, 150);
    assert!(link.machines.iter().all(|it| it.leases.len() > 15));
    link.recorded.clear();
    link.run(1);
    assert!(link.recorded.len() <= 3 * 3 * SAMPLE * 2);
    assert!(
        link.machines
            .iter()
            .all(|it| !it.agent.as_ref().unwrap().is_busy())
    );
    link.power_off(0);
    link.run(u64::from(MISSES + SKEW) + 2);
    assert!(link.addresses.iter().all(|it| link.holders(*it).len() == 1));
}

#[test]
fn restarts_pauses_and_loss_move_nothing() {
    let mut link = Link::new(2, 3, 1);
    link.loss_percent = 10;
    for node in 0..3 {
        link.machines[node].agent = None;
        link.run(GRACE - 2);
        link.start(node);
        link.run(20);
        link.machines[node].is_paused = true;
        link.run(GRACE - 2);
        link.machines[node].is_paused = false;
    }
    link.run(40);
    assert_eq!(link.claims, 1);
}

#[test]
fn a_node_without_an_agent_holds_an_address_until_there_is_a_rival() {
    let mut link = Link::new(3, 2, 1);
    let first = link.holder();
    link.machines[1 - first].own.priority = 0;
    link.machines[first].agent = None;
    link.run(3 * GRACE);
    assert_eq!(link.holder(), first);
    link.machines[1 - first].own.priority = ELIGIBLE;
    link.run(10);
    assert_eq!(link.holder(), 1 - first);
}

#[test]
fn a_returning_node_gives_up_an_address_that_has_moved() {
    // With three nodes, one of which is off, no witness confirms the claim.
    for (machines, running, rounds) in [(2, 2, 40), (3, 3, 20), (3, 2, PROBATION + 20)] {
        let mut link = Link::new(4, machines, 1);
        let first = link.holder();
        if running < machines {
            link.power_off((first + 1) % machines);
        }
        link.machines[first].segment = 1;
        link.run(rounds);
        link.machines[first].segment = 0;
        link.run(2);
        assert_ne!(link.holder(), first);
    }
}

#[test]
fn a_node_that_was_cut_off_takes_no_address_from_the_others() {
    for rounds in 15..45 {
        let mut link = Link::new(rounds, 3, 12);
        link.machines[0].segment = 1;
        link.run(rounds);
        assert_eq!(link.machines[0].leases.len(), 12);
        link.machines[0].segment = 0;
        link.run(20);
        assert_eq!(link.machines[0].leases.len(), 0, "after {rounds} rounds");
        for address in &link.addresses {
            assert_eq!(link.holders(*address), [link.cache[address]]);
        }
    }
}

#[test]
fn a_handover_leaves_no_gap_and_names_the_predecessor() {
    for priority in [0, BEST & !SCHEDULABLE, BEST & !CURRENT, BEST & !SERVING] {
        let mut link = Link::new(5, 3, 1);
        let first = link.holder();
        link.machines[first].own.priority = priority;
        for _ in 0..DOUBTS + SKEW + 2 {
            link.run(1);
            link.holder();
        }
        let lease = link.machines[link.holder()].leases[&link.addresses[0]];
        assert_eq!(
            (lease.predecessor, link.claims),
            (link.machines[first].own.mac, 2)
        );
    }
}

#[test]
fn the_first_node_to_reconnect_takes_nothing_over() {
    let mut link = Link::new(6, 2, 1);
    let first = link.holder();
    link.machines[first].own.priority = BEST & !CURRENT;
    link.machines[1 - first].own.unsure = CURRENT;
    link.run(40);
    assert_eq!(link.holder(), first);
}

#[test]
#[expect(deprecated, reason = "the standard library's only SipHash-2-4")]
fn the_tag_is_siphash_of_every_other_field() {
    use pintle_ebpf_abi::Entry as _;
    use pintle_ebpf_abi::announce::Voter;

    let bytes: Vec<u8> = (1..=56).collect();
    let voter = Voter {
        key_0: 7,
        key_1: u64::MAX - 9,
        ..Voter::default()
    };
    let mut reference = std::hash::SipHasher::new_with_keys(voter.key_0, voter.key_1);
    reference.write(&bytes[..48]);
    assert_eq!(
        voter.tag(&Message::from_slice(&bytes).unwrap()),
        reference.finish()
    );
}

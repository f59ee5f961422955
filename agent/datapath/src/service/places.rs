//! Tables of places, each of which leads to an endpoint of a Service: who draws a place, or hashes to one,
//! has an endpoint.
//!
//! Pure. Two kinds, for [`table`](super::table) to put in the maps:
//!
//! - hashed: nodes that know the same endpoints have the same table, and when one endpoint goes, hardly
//!   anybody else's place changes hands. The table of Maglev (Eisenbud et al., "Maglev: A Fast and Reliable
//!   Software Network Load Balancer", NSDI 2016, 3.4).
//! - in turns: endpoints that weigh more have more places, evenly spread.

use std::net::IpAddr;

use pintle_ebpf_abi::{Backend, mix};

use super::aliases::AliasBook;

/// Places of a hashed table: a prime, so that every endpoint's steps lead to all of them. With a hundred
/// endpoints some 0.7 % of the others' places change when one of them goes.
const HASHED: usize = 49_139;
/// The most places of the other kind.
const MOST: usize = HASHED;
const FREE: u16 = u16::MAX;

/// What a table follows from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Arrangement {
    pub(super) is_hashed: bool,
    /// The endpoint in each slot, and its weight.
    pub(super) slots: Vec<(Backend, u8)>,
}

impl Arrangement {
    /// The slot that each place leads to.
    pub(super) fn places(&self, aliases: &AliasBook) -> Vec<u16> {
        if self.is_hashed {
            self.hashed(aliases)
        } else {
            self.in_turns()
        }
    }

    /// The number of places.
    pub(super) fn len(&self) -> usize {
        if self.is_hashed {
            HASHED
        } else {
            self.turns().iter().map(|turns| usize::from(*turns)).sum()
        }
    }

    fn hashed(&self, aliases: &AliasBook) -> Vec<u16> {
        let name = |backend: &Backend| name_of(aliases.address(backend.address), backend.port);
        let mut takers: Vec<Taker> = (0..FREE)
            .zip(&self.slots)
            .map(|(slot, (backend, weight))| Taker::new(slot, name(backend), *weight))
            .collect();
        // Slots differ between nodes, and the order of turns must not.
        takers.sort_unstable_by_key(|taker| taker.name);
        let heaviest = takers.iter().map(|taker| taker.weight).max();
        let heaviest = heaviest.unwrap_or_default().max(1);
        let mut places = vec![FREE; HASHED];
        let mut left = if takers.is_empty() { 0 } else { places.len() };
        while left > 0 {
            for taker in &mut takers {
                // Who weighs half as much has every other turn.
                taker.credit += taker.weight;
                if taker.credit < heaviest || left == 0 {
                    continue;
                }
                taker.credit -= heaviest;
                while places[taker.next] != FREE {
                    taker.step_on();
                }
                places[taker.next] = taker.slot;
                left -= 1;
            }
        }
        places
    }

    /// How often each slot has its turn.
    fn turns(&self) -> Vec<u16> {
        let weights = self.slots.iter().map(|(_, weight)| u16::from(*weight));
        let divisor = weights.clone().fold(0, greatest_common_divisor).max(1);
        let turns = weights.map(|weight| weight / divisor);
        let total: usize = turns.clone().map(usize::from).sum();
        // Too many endpoints for weights as fine as these.
        let coarser = u16::try_from(total / MOST + 1).unwrap_or(u16::MAX);
        turns.map(|turns| (turns / coarser).max(1)).collect()
    }

    fn in_turns(&self) -> Vec<u16> {
        let mut order: Vec<(u64, u16)> = Vec::new();
        for (slot, turns) in (0..FREE).zip(self.turns()) {
            // The middle of each of the equal parts of the whole that it has a turn in.
            let middle = |turn: u16| (u64::from(turn) * 2 + 1) * (1 << 32) / u64::from(turns);
            order.extend((0..turns).map(|turn| (middle(turn), slot)));
        }
        order.sort_unstable();
        order.into_iter().map(|(_, slot)| slot).collect()
    }
}

fn greatest_common_divisor(a: u16, b: u16) -> u16 {
    if b == 0 {
        a
    } else {
        greatest_common_divisor(b, a % b)
    }
}

/// What all nodes call an endpoint, whatever number each of them has given its address of IPv6. The port is as it is on
/// the wire.
fn name_of(address: IpAddr, port: u16) -> u64 {
    let port = u64::from(u16::from_be(port));
    match address {
        IpAddr::V4(address) => (u64::from(u32::from(address)) << 16) | port,
        IpAddr::V6(address) => {
            let segments = address.segments().into_iter();
            segments.fold(port, |name, segment| mix(name ^ u64::from(segment)))
        }
    }
}

/// An endpoint that takes places of a hashed table, each time the next free one on its own way through it.
struct Taker {
    name: u64,
    slot: u16,
    weight: u32,
    credit: u32,
    start: usize,
    /// Steps it has made.
    steps: usize,
    /// How far it is from the start by them.
    distance: usize,
    /// What the next one adds to that, and by how much that grows with each.
    stride: usize,
    growth: usize,
    next: usize,
}

impl Taker {
    fn new(slot: u16, name: u64, weight: u8) -> Self {
        let hash = mix(name);
        let half = |hash: u64| usize::try_from(hash & 0xffff_ffff).unwrap_or_default();
        let start = half(hash >> 32) % HASHED;
        let stride = 1 + half(hash) % (HASHED - 1);
        Self {
            name,
            slot,
            weight: weight.into(),
            credit: 0,
            start,
            steps: 0,
            distance: 0,
            stride,
            growth: sum(stride, stride),
            next: start,
        }
    }

    /// Squares, and from the middle on what they lack of the whole, are each place once, as the number of
    /// places is a prime with a rest of 3 by 4. With steps of one length, as the paper has them, some
    /// endpoints walk in each other's tracks, and any that goes moves twice as many places of others.
    fn step_on(&mut self) {
        self.steps += 1;
        // A square is the sum of as many odd numbers.
        self.distance = sum(self.distance, self.stride);
        self.stride = sum(self.stride, self.growth);
        let distance = if self.steps <= HASHED / 2 {
            self.distance
        } else {
            HASHED - self.distance
        };
        self.next = sum(self.start, distance);
    }
}

/// Of places, which begin again after the last one.
fn sum(place: usize, distance: usize) -> usize {
    let sum = place + distance;
    if sum < HASHED { sum } else { sum - HASHED }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::net::Ipv6Addr;

    use proptest::prelude::*;

    use super::*;

    fn backend(number: u32) -> Backend {
        let [_, a, b, c] = number.to_be_bytes();
        Backend {
            address: u32::from_ne_bytes([10, a, b, c]),
            port: 80_u16.to_be(),
            flags: 0,
        }
    }

    /// The endpoint of each place.
    fn owners(arrangement: &Arrangement) -> Vec<Backend> {
        let places = arrangement.places(&AliasBook::default());
        assert_eq!(places.len(), arrangement.len());
        let slot = |place: &u16| arrangement.slots[usize::from(*place)].0;
        places.iter().map(slot).collect()
    }

    fn shares(owners: &[Backend]) -> HashMap<Backend, usize> {
        let mut shares = HashMap::new();
        for owner in owners {
            *shares.entry(*owner).or_default() += 1;
        }
        shares
    }

    fn hashed(slots: Vec<(Backend, u8)>) -> Arrangement {
        Arrangement {
            is_hashed: true,
            slots,
        }
    }

    /// How many places change hands between the others when an endpoint goes.
    fn moved(all: Vec<(Backend, u8)>, gone: usize) -> usize {
        let mut rest = all.clone();
        let (gone, _) = rest.swap_remove(gone);
        let (before, after) = (owners(&hashed(all)), owners(&hashed(rest)));
        let places = before.iter().zip(&after);
        places
            .filter(|(before, after)| **before != gone && before != after)
            .count()
    }

    #[test]
    fn steps_lead_to_squares_and_back() {
        let mut taker = Taker::new(0, 7, 1);
        let (start, step) = (taker.start, taker.stride);
        for steps in 1..HASHED {
            taker.step_on();
            let square = steps * steps % HASHED;
            let distance = if steps <= HASHED / 2 {
                square
            } else {
                HASHED - square
            };
            assert_eq!(taker.next, (start + step * distance) % HASHED);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        /// Whichever of a hundred endpoints goes: all have had the same share, within one place, and of the
        /// others' places about one in a hundred and fifty changes hands.
        #[test]
        fn few_places_change_hands_when_an_endpoint_goes(first in 0_u32..1 << 20, gone in 0_usize..100) {
            let all: Vec<_> = (first..first + 100).map(|number| (backend(number), 1)).collect();
            let shares = shares(&owners(&hashed(all.clone())));
            let (least, most) = (shares.values().min().unwrap(), shares.values().max().unwrap());
            prop_assert!(shares.len() == 100 && most - least <= 1);
            let moved = moved(all, gone);
            prop_assert!(moved * 100 <= HASHED, "{moved} places changed hands");
        }

        /// Whatever slots the endpoints are in, and whatever they weigh.
        #[test]
        fn nodes_agree_on_a_table(
            mut slots in prop::collection::vec((0_u32..1 << 24, 1_u8..=100), 1..40),
            turn in 0_usize..40,
        ) {
            slots.sort_unstable();
            slots.dedup_by_key(|(number, _)| *number);
            let mut slots: Vec<_> = slots.into_iter().map(|(number, weight)| (backend(number), weight)).collect();
            let here = owners(&hashed(slots.clone()));
            let turn = turn % slots.len();
            slots.rotate_left(turn);
            prop_assert_eq!(&owners(&hashed(slots.clone())), &here);
            let total: usize = slots.iter().map(|(_, weight)| usize::from(*weight)).sum();
            let shares = shares(&here);
            // Nobody lacks more than a place. What the others' parts of a turn leave over is shared by weight.
            let left_over = slots.len();
            for (backend, weight) in slots {
                let part = |places: usize| places * usize::from(weight) / total;
                let fair = part(HASHED);
                let share = shares.get(&backend).copied().unwrap_or_default();
                let allowed = fair - 1..=fair + 2 + part(left_over);
                prop_assert!(allowed.contains(&share), "{share} places instead of {fair}");
            }
        }

        #[test]
        fn turns_are_as_many_as_weights_say(weights in prop::collection::vec(1_u8..=100, 1..400)) {
            let slots = weights.iter().zip(0..).map(|(weight, number)| (backend(number), *weight));
            let arrangement = Arrangement { is_hashed: false, slots: slots.collect() };
            let owners = owners(&arrangement);
            prop_assert!(owners.len() <= MOST + weights.len());
            prop_assert_eq!(shares(&owners).len(), weights.len());
        }
    }

    /// Each of them has numbers of its own for addresses of IPv6.
    #[test]
    fn nodes_agree_on_a_table_by_ipv6() {
        let owners = |endpoints: &[Ipv6Addr]| -> Vec<Ipv6Addr> {
            let aliases = AliasBook::default();
            let slot = |address: &Ipv6Addr| {
                let backend = Backend {
                    address: aliases.wire((*address).into()),
                    port: 80_u16.to_be(),
                    flags: 0,
                };
                (backend, 1)
            };
            let arrangement = hashed(endpoints.iter().map(slot).collect());
            let places = arrangement.places(&aliases).into_iter();
            places.map(|slot| endpoints[usize::from(slot)]).collect()
        };
        let address = |number| Ipv6Addr::new(0xfd00, 0x244, 0, number, 0, 0, 0, 2);
        let mut endpoints: Vec<Ipv6Addr> = (1..=9).map(address).collect();
        let here = owners(&endpoints);
        endpoints.reverse();
        assert_eq!(here, owners(&endpoints));
    }

    /// An upgrade would move connections that go on.
    #[test]
    fn all_versions_agree_on_a_table_by_ipv4() {
        let slots = (0x00f4_0001..=0x00f4_0003).map(|number| (backend(number), 1));
        let places = hashed(slots.collect()).places(&AliasBook::default());
        assert_eq!(places[..12], [1, 2, 2, 0, 2, 2, 0, 0, 1, 0, 1, 1]);
    }

    /// Among these some have steps that fit each other's.
    #[test]
    fn no_endpoint_walks_in_the_tracks_of_another() {
        let all: Vec<_> = (213_859..213_959)
            .map(|number| (backend(number), 1))
            .collect();
        for gone in [10, 20, 50] {
            let moved = moved(all.clone(), gone);
            assert!(moved * 100 <= HASHED, "{moved} of {gone}");
        }
    }

    #[test]
    fn turns_are_spread() {
        let turns = |weights: &[u8]| {
            let slots = weights.iter().zip(0..);
            let slots = slots.map(|(weight, number)| (backend(number), *weight));
            let arrangement = Arrangement {
                is_hashed: false,
                slots: slots.collect(),
            };
            arrangement.places(&AliasBook::default())
        };
        assert_eq!(turns(&[6, 2]), [0, 0, 1, 0]);
        assert_eq!(turns(&[50, 50, 50]), [0, 1, 2]);
    }
}

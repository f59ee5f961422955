//! No sequence of Services takes a namespace beyond its share.

use pintle_ebpf_abi::{Backend, FrontendKey};
use proptest::prelude::*;

use super::super::desired::{PortId, Sharing, TCP};
use super::*;

const CAPACITY: usize = 256;

fn shares() -> Shares {
    Shares {
        capacity: [CAPACITY; MAPS.len()],
        ..Shares::default()
    }
}

fn port(family: Family, frontends: u32, backends: u32, ranges: u8) -> DesiredPort {
    let frontend = |address| FrontendKey {
        address: 1_000 + address,
        scope: OUTSIDE,
        ..FrontendKey::default()
    };
    let backend = |address| Backend {
        address,
        ..Backend::default()
    };
    let range = |last| (crate::cidr::around([192, 0, 2, last].into(), 32), true);
    DesiredPort {
        id: PortId {
            name: String::new(),
            family,
            protocol: TCP,
            near: false,
            restricted: ranges > 0,
            direct: false,
        },
        frontends: (0..frontends).map(frontend).collect(),
        backends: (0..backends).map(backend).collect(),
        is_elsewhere: false,
        serving: BTreeSet::new(),
        affinity: 0,
        sources: (ranges > 0).then(|| (0..ranges).map(range).collect()),
        sharing: Sharing::default(),
    }
}

fn owner(key: &str) -> Owner {
    Owner::Service(key.to_owned())
}

#[test]
fn each_map_limits_a_namespace() {
    for (name, greedy) in [
        (map::BACKENDS, port(Family::V4, 1, 9, 0)),
        (map::PLACES, port(Family::V4, 1, 2, 0)),
        (map::FRONTENDS, port(Family::V4, 9, 0, 0)),
        (map::SOURCES, port(Family::V4, 1, 0, 9)),
        (map::SOURCES_6, port(Family::V6, 1, 0, 9)),
        (map::ALIASES, port(Family::V6, 1, 9, 0)),
        (map::ADDRESSES, port(Family::V4, 9, 0, 0)),
    ] {
        let mut shares = shares();
        shares.capacity[MAPS.iter().position(|it| *it == name).unwrap()] = 16;
        let mut ports = vec![greedy; 9];
        assert_eq!(shares.fit(&owner("a/s"), &mut ports), Some(name));
        assert!(ports.iter().all(|port| !port.id.restricted), "{name}");
        let mut modest = vec![port(Family::V6, 1, 2, 1)];
        assert_eq!(shares.fit(&owner("b/s"), &mut modest), None);
    }
}

#[test]
fn large_namespaces_leave_entries_for_small_ones_and_the_api() {
    let mut shares = shares();
    let granted = ["default/s", "b/s", "c/s", "default/t", API_SERVICE].map(|key| {
        let mut ports = vec![port(Family::V4, 1, 0, 0); CAPACITY];
        shares.fit(&owner(key), &mut ports);
        ports.len()
    });
    assert_eq!(granted, [128, 96, 4, 0, 4]);
    assert!(shares.take_retries().is_empty());
    shares.fit(&owner("default/s"), &mut Vec::new());
    assert_eq!(shares.take_retries().len(), 4);
}

proptest! {
    #[test]
    fn shares_hold_and_everything_is_given_back(
        steps in prop::collection::vec((0..9_u8, 0..6_usize, 1..40_u32, 0..40_u32, 0..40_u8), 1..20),
    ) {
        let mut shares = shares();
        let numbered = |number: u8| owner(&format!("{}/{number}", number % 3));
        for (number, count, frontends, backends, ranges) in steps {
            let mut ports = vec![port(Family::V6, frontends, backends, ranges); count];
            shares.fit(&numbered(number), &mut ports);
            prop_assert_eq!(shares.fit(&numbered(number), &mut ports), None);
            prop_assert!(shares.namespaces.values().flatten().all(|used| *used <= CAPACITY / 2));
            prop_assert!(shares.total.iter().all(|used| *used <= CAPACITY));
        }
        for number in 0..9 {
            shares.fit(&numbered(number), &mut Vec::new());
        }
        prop_assert_eq!((shares.total, shares.namespaces.len()), (Counts::default(), 0));
    }
}

//! The search against one that tries every set of devices.

use super::*;
use crate::devices::inventory::{Mask, bits};
use crate::test_random::Dice;

const DEVICES: usize = 6;
/// The devices with each value of `numa`.
const NUMA: [Mask; 2] = [0b01_0101, 0b10_1010];

struct Alternative {
    count: usize,
    matching: Mask,
    /// Whether each of two constraints on `numa` covers it.
    tied: [bool; 2],
}

fn is_valid(picks: &[(&Alternative, Mask)]) -> bool {
    let mut used = 0;
    let each = picks.iter().all(|(it, set)| {
        let count = if it.count == 0 {
            bits(it.matching).count()
        } else {
            it.count
        };
        let is_free = used & set == 0;
        used |= set;
        is_free && set & !it.matching == 0 && bits(*set).count() == count
    });
    each && (0..2).all(|constraint| {
        let tied = picks.iter().filter(|it| it.0.tied[constraint]);
        let tied = tied.fold(0, |all, it| all | it.1);
        NUMA.iter().any(|numa| tied & numa == 0)
    })
}

fn is_solvable(requests: &[Vec<Alternative>], picks: &[(&Alternative, Mask)]) -> bool {
    requests.get(picks.len()).is_none_or(|alternatives| {
        alternatives.iter().any(|it| {
            (1..1 << DEVICES).any(|set| {
                let picks = [picks, &[(it, set)]].concat();
                is_valid(&picks) && is_solvable(requests, &picks)
            })
        })
    })
}

#[test]
fn the_search_finds_a_valid_solution_whenever_there_is_one() {
    let mut solved = 0;
    for seed in 0..400 {
        let mut dice = Dice::new(seed);
        let (mut requests, mut specs) = (Vec::new(), Vec::new());
        let mut tied = [(); 2].map(|()| vec!["none".to_owned()]);
        for request in 0..=dice.below(4) {
            let (mut alternatives, mut choices) = (Vec::new(), Vec::new());
            for index in 0..=dice.below(2) {
                let it = Alternative {
                    count: dice.pick(&[0, 1, 1, 1, 2, 2]),
                    matching: 1 + dice.below((1 << DEVICES) - 1) as Mask,
                    tied: [dice.one_in(3), dice.one_in(3)],
                };
                let expression = format!("@index in {:?}", bits(it.matching).collect::<Vec<_>>());
                choices.push(choice(&index.to_string(), it.count, &expression));
                for (names, is_tied) in tied.iter_mut().zip(it.tied) {
                    names.extend(is_tied.then(|| format!("{request}/{index}")));
                }
                alternatives.push(it);
            }
            requests.push(alternatives);
            specs.push(json!({"name": request.to_string(), "firstAvailable": choices}));
        }
        let constraints = tied.map(|it| json!({"requests": it, "matchAttribute": "gpu.io/numa"}));
        let found = Cache::with(&[slice("n", DEVICES)])
            .ask("a", &json!({"requests": specs, "constraints": constraints}));
        assert_eq!(
            found.starts_with("0/"),
            is_solvable(&requests, &[]),
            "seed {seed}: {found}"
        );
        if found.starts_with("0/") {
            let mut picks: Vec<_> = requests.iter().map(|it| (&it[0], 0)).collect();
            for result in found.split(' ') {
                let [request, index, device] =
                    [0, 2, 5].map(|at| usize::from(result.as_bytes()[at] - b'0'));
                picks[request] = (&requests[request][index], picks[request].1 | (1 << device));
            }
            assert!(is_valid(&picks), "seed {seed}: {found}");
            solved += 1;
        }
    }
    assert!((100..380).contains(&solved), "{solved}");
}

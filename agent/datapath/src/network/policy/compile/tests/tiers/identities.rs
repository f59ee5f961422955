//! Rule sets by identity against those by address, after each single write to the maps.

use std::collections::BTreeMap;

use pintle_ebpf_abi::identity::{ANONYMOUS, FIRST, SPAN, directory_of, is_indirect};
use pintle_ebpf_abi::{EVERY_PORT, NO_PORT};

use super::*;
use crate::network::policy::directory::{Directory, Recipes};
use crate::network::policy::table::{self, Op, Table, Wanted};

const ROOM: [usize; 2] = [1_000; 2];

/// What each rule set allows with each address.
type Verdicts = BTreeMap<(u32, IpAddr), Ports>;

#[derive(Default)]
struct Maps {
    table: Table,
    remotes: BTreeMap<(u32, IpNet), u32>,
    ports: BTreeMap<u32, Ports>,
}

impl Maps {
    fn longest(&self, number: u32, address: IpAddr) -> Option<u32> {
        let around = self
            .remotes
            .iter()
            .filter(|((own, range), _)| *own == number && range.contains(&address));
        around
            .max_by_key(|((_, range), _)| range.prefix_len())
            .map(|(_, value)| *value)
    }

    /// As the BPF programs look it up.
    fn allowed(&self, set: u32, address: IpAddr) -> Ports {
        let mut value = self.longest(set, address).unwrap_or(NO_PORT);
        if is_indirect(value) {
            let identity = self
                .longest(directory_of(value), address)
                .unwrap_or(ANONYMOUS);
            value = self
                .longest(value, Ipv4Addr::from_bits(identity).into())
                .unwrap_or(NO_PORT);
        }
        match value {
            EVERY_PORT => Ports::Every,
            id => self.ports.get(&id).cloned().unwrap_or(Ports::NONE),
        }
    }

    /// Asserts that no address has a third verdict for a moment.
    fn write(&mut self, wanted: &Wanted, [before, after]: [&Verdicts; 2]) {
        for phase in 0..3 {
            let ops = match phase {
                0 => self.table.additions(wanted),
                1 => self.table.removals(wanted),
                _ => self.table.unused_ports(),
            };
            for op in ops {
                self.table.commit(&op);
                match op.clone() {
                    Op::PutPorts(id, ports) => drop(self.ports.insert(id, ports)),
                    Op::RemovePorts(id, _) => drop(self.ports.remove(&id)),
                    Op::PutRange {
                        rules,
                        range,
                        ports,
                    } => drop(self.remotes.insert((rules, range), ports)),
                    Op::RemoveRange { rules, range } => drop(self.remotes.remove(&(rules, range))),
                }
                for (key, old) in before {
                    let now = self.allowed(key.0, key.1);
                    assert!(
                        now == *old || now == after[key],
                        "{key:?} allows {now:?} after {op:?}"
                    );
                }
            }
        }
        for (key, new) in after {
            assert_eq!(self.allowed(key.0, key.1), *new, "{key:?}");
        }
    }

    /// Wants nothing of what is there, unless `wanted` has it.
    fn replace(&mut self, mut wanted: Wanted, verdicts: [&Verdicts; 2]) {
        for key in self.remotes.keys() {
            wanted.entry(*key).or_insert(None);
        }
        self.write(&wanted, verdicts);
    }
}

fn verdicts(recipes: &Recipes<'_>, cluster: &Cluster) -> Verdicts {
    let mut all = Verdicts::new();
    for (set, recipe) in recipes {
        for address in ADDRESSES.into_iter().chain([DNS]) {
            let address = address.parse().unwrap();
            all.insert((*set, address), recipe.allowed(cluster, address));
        }
    }
    all
}

/// Asserts that the maps give each address the verdicts of these recipes.
pub(super) fn check_directory(recipes: &Recipes<'_>, cluster: &Cluster) {
    let (_, wanted) = Directory::build(FIRST, cluster, recipes.clone(), ROOM);
    Maps::default().write(&wanted, [&Verdicts::new(), &verdicts(recipes, cluster)]);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn identities_give_each_address_its_verdict_throughout_a_change(model in model(), after in model()) {
        let mut cluster = model.cluster();
        let own = [Direction::Ingress, Direction::Egress].map(|direction| recipe(&cluster, &model.world, direction));
        let recipes: Recipes<'_> = (1..).zip(own.iter().flatten().filter(|recipe| recipe.depends_on_pods())).collect();
        let (mut maps, mut before) = (Maps::default(), verdicts(&recipes, &cluster));

        // As release 0.5.0 leaves them.
        let mut wanted = Wanted::new();
        for (set, recipe) in &recipes {
            wanted.extend(recipe.ranges(&cluster).into_iter().map(|(range, ports)| ((*set, range), Some(table::Value::Ports(ports)))));
        }
        maps.write(&wanted, [&Verdicts::new(), &before]);
        let (mut directory, wanted) = Directory::build(FIRST, &cluster, recipes.clone(), ROOM);
        maps.replace(wanted, [&before; 2]);

        let gone = model.world.pods.iter().enumerate().map(|(at, pod)| PolicyChange::Peer(key("pod", at, pod), None));
        for change in after.world.changes().into_iter().chain([nodes(&after.nodes)]).chain(gone) {
            let mut touched = Touched::default();
            cluster.apply(change, &mut touched);
            touched.addresses.append(&mut touched.nodes);
            let (now, mut wanted) = (verdicts(&recipes, &cluster), Wanted::new());
            for (set, recipe) in &recipes {
                for address in touched.addresses.iter().filter(|address| recipe.names(**address)) {
                    wanted.insert((*set, IpNet::from(*address)), recipe.at(&cluster, *address).map(table::Value::Ports));
                }
            }
            directory.update(&cluster, &touched.addresses, &|set| recipes.get(&set).copied(), &mut wanted);
            if directory.is_outgrown(ROOM) {
                (directory, wanted) = Directory::build(directory.number() + SPAN, &cluster, recipes.clone(), ROOM);
                maps.replace(wanted, [&before, &now]);
            } else {
                maps.write(&wanted, [&before, &now]);
            }
            before = now;
        }
    }
}

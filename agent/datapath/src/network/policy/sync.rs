//! The synchroniser: changes of the cluster in, writes to the maps out.
//!
//! Owns the rule sets of this node's pods. Looks for those that a change concerns and for what it
//! changes there, and writes only that. A rule set that does not fit into the maps, or cannot be written, is
//! suspended: its entries are removed, so it denies everything. That is reported, and retried a while later.

mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use pintle_ebpf_abi::Address6;
use pintle_ebpf_abi::identity::{self, SPAN};
use pintle_util::error;
use pintle_util::sort::CollectTree as _;
use pintle_view::PolicyChange;

use super::capacity::{self, Entries, TOO_MANY};
use super::cluster::{Cluster, Leases, Touched};
use super::compile::{MAX_COMPLEXITY, Ranges, Recipe};
use super::directory::{Directory, Recipes};
use super::ports::{PortRange, Ports};
use super::rules::Direction;
use super::table::{Op, Table, Value, Wanted};
use crate::cidr;
use crate::service::{DataPath, DataPathError, Isolation, Variants};
use writer::Writer;

/// The rule sets that an earlier agent has left, with their ranges if another set can take them over.
type Adopted = Vec<(u32, Option<Ranges>)>;

/// State of the synchroniser's task.
#[derive(Debug)]
pub(crate) struct Synchroniser {
    data_path: DataPath,
    cluster: Cluster,
    /// What the leases have changed since the last `apply`.
    touched: Touched,
    /// Everything there is was told.
    is_complete: bool,
    /// `None` before that.
    table: Option<Table>,
    sets: BTreeMap<u32, RuleSet>,
    /// Has the rule sets that select pods or nodes, and are not suspended. They match by identity.
    directory: Directory,
    /// As the map has them.
    variants: Variants,
    capacity: Entries,
    last_set: u32,
    /// By the pod's uid.
    pods: BTreeMap<String, LocalPod>,
    /// What is not written yet.
    wanted: Wanted,
    unsettled: BTreeSet<String>,
    /// What flows were allowed by may have changed since they were judged.
    is_stale: bool,
}

#[derive(Debug)]
struct RuleSet {
    recipe: Recipe,
    fingerprint: u64,
    /// The selectors and the rule set of each variant.
    variants: Vec<(Vec<Address6>, u32)>,
    /// As last measured. Pods may have come or gone since.
    entries: Entries,
    is_suspended: bool,
}

#[derive(Debug)]
struct LocalPod {
    namespace: String,
    isolation: Isolation,
    /// The variants of its egress rule set.
    variants: Vec<u32>,
}

impl LocalPod {
    fn sets(&self) -> impl Iterator<Item = u32> {
        let own = [self.isolation.ingress, self.isolation.egress];
        own.into_iter().chain(self.variants.iter().copied())
    }
}

impl Synchroniser {
    pub(crate) fn new(data_path: DataPath, pod_cidrs: Vec<IpNet>) -> Self {
        Self {
            data_path,
            cluster: Cluster::new(pod_cidrs),
            touched: Touched::default(),
            capacity: Entries::default(),
            is_complete: false,
            table: None,
            sets: BTreeMap::new(),
            directory: Directory::default(),
            variants: Variants::new(),
            last_set: 0,
            pods: BTreeMap::new(),
            wanted: Wanted::new(),
            unsettled: BTreeSet::new(),
            is_stale: false,
        }
    }

    /// Whether what it was told so far is enforced.
    pub(crate) fn is_synced(&self) -> bool {
        self.table.is_some()
    }

    /// Takes effect with the next [`apply`](Self::apply). Returns whether they have changed.
    pub(crate) fn set_leases(&mut self, leases: &Leases) -> bool {
        self.cluster.set_leases(leases, &mut self.touched)
    }

    /// Takes changes in their order, and returns what is wrong afterwards.
    pub(crate) fn apply(
        &mut self,
        changes: impl IntoIterator<Item = PolicyChange>,
    ) -> Option<String> {
        let mut touched = std::mem::take(&mut self.touched);
        let mut is_retry = true;
        for change in changes {
            is_retry = false;
            self.is_complete |= matches!(change, PolicyChange::Synced);
            self.cluster.apply(change, &mut touched);
        }
        let mut adopted = Vec::new();
        if self.table.is_none() {
            if !self.is_complete {
                return None;
            }
            match self.adopt() {
                Ok(sets) => adopted = sets,
                Err(error) => return Some(error::chain(&error)),
            }
            touched.pods.extend(self.cluster.own_keys().cloned());
        }
        touched.addresses.append(&mut touched.nodes);
        let has_grown = self.update_sets(&touched.addresses);
        self.select(&touched, &mut adopted);
        self.drop_unused(&adopted);
        let has_other_sets = !touched.pods.is_empty() || !touched.gone.is_empty();
        if is_retry || has_grown || has_other_sets {
            self.share(false);
        }
        let mut result = self.write();
        if result.is_err() {
            // Rule sets grow with the pods that they select.
            self.share(true);
            result = self.write();
        }
        if result.is_err() {
            self.suspend_unwritten();
            result = result.and(self.write());
        }
        let error = result.err().map(|error| error::chain(&error));
        let problems: Vec<String> = error.into_iter().chain(self.denials()).collect();
        (!problems.is_empty()).then(|| problems.join("; "))
    }

    /// Suspends and resumes rule sets, so that those in the maps fit.
    fn share(&mut self, is_full: bool) {
        let mut selecting = self.selecting_sets();
        let is_outgrown = is_full || self.directory.is_outgrown(self.directory_room());
        let is_current =
            |directory: &Directory, sets: &BTreeSet<u32>| directory.sets().eq(sets.iter().copied());
        let next = (is_outgrown || !is_current(&self.directory, &selecting))
            .then(|| self.build_directory(&selecting));
        let measured = next.as_ref().map_or(&self.directory, |(next, _)| next);
        let reserved = measured.entries();
        for (id, set) in self
            .sets
            .iter_mut()
            .filter(|(id, _)| selecting.contains(id))
        {
            set.entries = measured.entries_of(*id).unwrap_or(TOO_MANY);
        }
        let admitted = self.admitted(reserved);
        let mut evicted = Vec::new();
        for (id, set) in self
            .sets
            .iter_mut()
            .filter(|(id, _)| !selecting.contains(id))
        {
            if set.is_suspended && admitted.contains(id) {
                set.is_suspended = false;
                for (range, ports) in set.recipe.ranges(&self.cluster) {
                    self.wanted.insert((*id, range), Some(Value::Ports(ports)));
                }
            } else if !set.is_suspended && !admitted.contains(id) {
                evicted.push(*id);
            }
        }
        self.clear(evicted);
        selecting.retain(|id| admitted.contains(id));
        let has_strays = self.selecting_sets().iter().any(|id| {
            !selecting.contains(id) && self.sets.get(id).is_some_and(|set| !set.is_suspended)
        });
        if is_outgrown || has_strays || !is_current(&self.directory, &selecting) {
            let next = next.filter(|(next, _)| is_current(next, &selecting));
            let next = next.unwrap_or_else(|| self.build_directory(&selecting));
            self.replace_directory(next);
        }
    }

    /// The rule sets that belong in the directory.
    fn selecting_sets(&self) -> BTreeSet<u32> {
        let sets = self.sets.iter();
        let sets = sets.filter(|(_, set)| set.recipe.depends_on_pods());
        sets.map(|(id, _)| *id).collect_tree()
    }

    /// The IPv4 and IPv6 addresses that may have an identity. The rest of each map is kept for rules.
    fn directory_room(&self) -> [usize; 2] {
        let [ipv4, ipv6, _] = self.capacity;
        [ipv4 / 8 * 7, ipv6 / 8 * 7]
    }

    fn build_directory(&self, sets: &BTreeSet<u32>) -> (Directory, Wanted) {
        let recipes = sets
            .iter()
            .filter_map(|id| Some((*id, &self.sets.get(id)?.recipe)));
        let recipes: Recipes<'_> = recipes.collect_tree();
        // Numbers are used round-robin, so that no lookup in flight finds another table under the number that it has read.
        let last = self.directory.number().max(identity::FIRST);
        let later = (1..=identity::FIRST / SPAN).map(|step| last + step * SPAN);
        let mut numbers = later.map(|number| identity::FIRST + number % identity::FIRST);
        let is_free = |number: &u32| {
            self.table
                .iter()
                .all(|table| !table.has_any(*number..number + SPAN))
        };
        let number = numbers.find(is_free).unwrap_or(last);
        Directory::build(number, &self.cluster, recipes, self.directory_room())
    }

    /// The rule sets that select pods or nodes and are not in the new directory are suspended.
    fn replace_directory(&mut self, (directory, entries): (Directory, Wanted)) {
        let old = std::mem::replace(&mut self.directory, directory);
        self.clear(old.numbers().chain(self.selecting_sets()));
        self.wanted.extend(entries);
        for id in self.directory.sets() {
            if let Some(set) = self.sets.get_mut(&id) {
                set.is_suspended = false;
            }
        }
    }

    /// The rule sets that fit beside the `reserved` entries.
    fn admitted(&self, reserved: Entries) -> BTreeSet<u32> {
        let mut users: BTreeMap<&str, BTreeMap<u32, Entries>> = BTreeMap::new();
        for (namespace, id, set) in self.uses() {
            users.entry(namespace).or_default().insert(id, set.entries);
        }
        let free = std::array::from_fn(|map| self.capacity[map].saturating_sub(reserved[map]));
        capacity::admit(users, free)
    }

    /// The rule sets of each pod, with its namespace.
    fn uses(&self) -> impl Iterator<Item = (&str, u32, &RuleSet)> {
        let uses = self
            .pods
            .values()
            .flat_map(|pod| pod.sets().map(|id| (&*pod.namespace, id)));
        uses.filter_map(|(namespace, id)| Some((namespace, id, self.sets.get(&id)?)))
    }

    /// An entry that could not be replaced may allow too much. Removing needs neither capacity nor memory.
    fn suspend_unwritten(&mut self) {
        let pending = self
            .table
            .iter_mut()
            .flat_map(|table| table.additions(&self.wanted));
        let sets = pending.filter_map(|op| match op {
            Op::PutRange { rules, .. } => Some(rules),
            _ => None,
        });
        let sets: BTreeSet<u32> = sets.collect_tree();
        let mut in_directory = self.directory.numbers().chain(self.directory.sets());
        let is_incomplete = in_directory.any(|id| sets.contains(&id));
        drop(in_directory);
        if is_incomplete {
            self.replace_directory(self.build_directory(&BTreeSet::new()));
        }
        self.clear(sets);
    }

    /// The namespaces with pods that are denied more than their policies say, and why.
    fn denials(&self) -> BTreeSet<String> {
        let denials = self.uses().filter_map(|(namespace, _, set)| {
            let reason = if set.recipe.is_too_complex {
                format!("their rules combine more than {MAX_COMPLEXITY} pairs of a peer and a port")
            } else if set.is_suspended {
                "their rules do not fit into the BPF maps (see `dataPathMemory`)".to_owned()
            } else {
                return None;
            };
            Some(format!(
                "pods of namespace {namespace} are denied allowed traffic, because {reason}"
            ))
        });
        denials.collect_tree()
    }

    /// Reads what an earlier agent has left. Returns its rule sets, of which those that are wanted
    /// as they are go on.
    fn adopt(&mut self) -> Result<Adopted, DataPathError> {
        let mut ports: BTreeMap<u32, Vec<PortRange>> = BTreeMap::new();
        for (id, prefix) in self.data_path.ports()? {
            ports.entry(id).or_default().push(prefix.into());
        }
        self.capacity = self.data_path.policy_capacity()?;
        let ranges = self.data_path.remotes()?;
        let isolations = self.data_path.isolations()?;
        let in_use = isolations.iter().flat_map(|own| [own.ingress, own.egress]);
        let in_use = in_use.chain(ranges.iter().map(|range| range.rules));
        self.variants = self.data_path.variants()?;
        let in_use = in_use.chain(
            self.variants
                .iter()
                .flat_map(|((rules, _), set)| [*rules, *set]),
        );
        let in_use = in_use.filter(|id| *id < identity::FIRST);
        self.last_set = in_use.max().unwrap_or_default();
        let table = Table::adopt(
            ranges
                .iter()
                .map(|range| (range.rules, range.range, range.ports)),
            ports
                .into_iter()
                .map(|(id, ranges)| (id, Ports::of(ranges))),
        );
        let sets = table.sets().into_iter().collect();
        self.table = Some(table);
        // That one may have ended between its writes and saying so.
        self.is_stale = true;
        Ok(sets)
    }

    /// Looks at addresses whose pods changed, in the sets that there are. Returns whether the directory has grown.
    fn update_sets(&mut self, addresses: &BTreeSet<IpAddr>) -> bool {
        for (id, set) in &self.sets {
            if set.is_suspended || !set.recipe.depends_on_pods() {
                continue;
            }
            for address in addresses {
                if set.recipe.names(*address) {
                    let ports = set.recipe.at(&self.cluster, *address);
                    self.wanted
                        .insert((*id, IpNet::from(*address)), ports.map(Value::Ports));
                }
            }
        }
        let recipe_of = |id| Some(&self.sets.get(&id)?.recipe);
        self.directory
            .update(&self.cluster, addresses, &recipe_of, &mut self.wanted)
            || self.directory.is_outgrown(self.directory_room())
    }

    /// Finds the rule sets of pods whose policies may have changed.
    fn select(&mut self, touched: &Touched, adopted: &mut Adopted) {
        for uid in &touched.gone {
            self.pods.remove(uid);
            self.unsettled.remove(uid);
            self.data_path.forget_isolation(uid);
        }
        for key in &touched.pods {
            let Some(pod) = self.cluster.own(key) else {
                continue;
            };
            let (uid, namespace) = (pod.uid.clone(), pod.namespace.clone());
            let recipes = [Direction::Ingress, Direction::Egress]
                .map(|direction| Recipe::of(&self.cluster, pod, direction));
            let is_strict = recipes.iter().flatten().any(Recipe::is_strict);
            let [ingress, egress] =
                recipes.map(|recipe| recipe.map_or(0, |recipe| self.set(recipe, adopted)));
            let owner = |(_, name)| pintle_ebpf_abi::table::owner(&namespace, name);
            let isolation = Isolation {
                ingress,
                egress,
                is_strict,
                owner: key.split_once('/').map_or(0, owner),
            };
            let variants = self
                .sets
                .get(&egress)
                .into_iter()
                .flat_map(|it| &it.variants);
            let variants = variants.map(|(_, set)| *set).collect();
            let before = self.pods.insert(
                uid.clone(),
                LocalPod {
                    namespace,
                    isolation,
                    variants,
                },
            );
            if before.map(|pod| pod.isolation) != Some(isolation) {
                self.unsettled.insert(uid);
            }
        }
    }

    /// The set that is made by the recipe. A new one is suspended until it is known to fit.
    fn set(&mut self, recipe: Recipe, adopted: &mut Adopted) -> u32 {
        let fingerprint = recipe.fingerprint();
        let is_same = |own: &RuleSet| own.fingerprint == fingerprint && own.recipe == recipe;
        if let Some((id, _)) = self.sets.iter().find(|(_, own)| is_same(own)) {
            return *id;
        }
        let variants = recipe.variants().into_iter();
        let variants = variants
            .map(|(selectors, it)| (selectors, self.set(it, adopted)))
            .collect();
        // The directory measures and writes its own.
        let is_selecting = recipe.depends_on_pods();
        let ranges = (!is_selecting).then(|| recipe.ranges(&self.cluster));
        let present = adopted
            .iter()
            .position(|(_, own)| own.is_some() && *own == ranges);
        let id = if let Some(at) = present {
            adopted.swap_remove(at).0
        } else {
            self.last_set += 1;
            self.last_set
        };
        let set = RuleSet {
            recipe,
            fingerprint,
            variants,
            entries: ranges.as_ref().map_or_default(capacity::entries),
            is_suspended: present.is_none(),
        };
        self.sets.insert(id, set);
        id
    }

    /// Sets that no pod has any more, and those left behind that none has again.
    fn drop_unused(&mut self, adopted: &Adopted) {
        let used: BTreeSet<u32> = self.pods.values().flat_map(LocalPod::sets).collect_tree();
        let mut gone: Vec<u32> = adopted.iter().map(|(id, _)| *id).collect();
        self.sets.retain(|id, _| {
            let is_used = used.contains(id);
            if !is_used {
                gone.push(*id);
            }
            is_used
        });
        self.clear(gone);
    }

    /// Takes rule sets out of the maps. Those that pods still have are then suspended.
    fn clear(&mut self, ids: impl IntoIterator<Item = u32>) {
        for id in ids {
            if let Some(set) = self.sets.get_mut(&id) {
                set.is_suspended = true;
            }
            // What was to be written of it, and what is there.
            for ((rules, _), ports) in self.wanted.range_mut((id, cidr::ALL_V4)..) {
                if *rules != id {
                    break;
                }
                *ports = None;
            }
            for range in self.table.iter().flat_map(|table| table.ranges(id)) {
                self.wanted.insert((id, range), None);
            }
        }
    }

    fn wanted_variants(&self) -> Variants {
        let mut wanted = Variants::new();
        for (id, set) in &self.sets {
            for (selectors, variant) in &set.variants {
                wanted.extend(selectors.iter().map(|it| ((*id, *it), *variant)));
            }
        }
        wanted
    }

    /// Writes the given variants that differ; `None` removes one. A missing variant allows nothing.
    fn write_variants(
        &mut self,
        changes: Vec<((u32, Address6), Option<u32>)>,
    ) -> Result<(), DataPathError> {
        for (key, set) in changes {
            if self.variants.get(&key) != set.as_ref() {
                self.is_stale = true;
                self.data_path.set_variant(key, set)?;
                match set {
                    Some(set) => self.variants.insert(key, set),
                    None => self.variants.remove(&key),
                };
            }
        }
        Ok(())
    }

    fn write(&mut self) -> Result<(), DataPathError> {
        let variants = self.wanted_variants();
        // Before a pod gets their rule set, and the others only after it has left theirs.
        let added = self.write_variants(
            variants
                .iter()
                .map(|(key, set)| (*key, Some(*set)))
                .collect(),
        );
        let Some(table) = &mut self.table else {
            return Ok(());
        };
        let mut writer = Writer {
            data_path: &self.data_path,
            table,
            has_written: false,
        };
        let written = writer.write(&self.wanted, &self.pods, &mut self.unsettled);
        if written.is_ok() {
            self.wanted.clear();
        }
        self.is_stale |= writer.has_written;
        let unused = self.variants.keys().filter(|it| !variants.contains_key(it));
        let removed = self.write_variants(unused.map(|key| (*key, None)).collect());
        if self.is_stale {
            self.data_path.judge_again()?;
            self.is_stale = false;
        }
        written.and(added).and(removed)
    }
}

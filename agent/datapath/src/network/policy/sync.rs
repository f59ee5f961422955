//! The synchroniser: changes of the cluster in, writes to the maps out.
//!
//! Owns the rule sets of this node's pods. Looks for those that a change concerns and for what it
//! changes there, and writes only that. A rule set that does not fit into the maps, or cannot be written, is
//! suspended: its entries are removed, so it denies everything. That is reported, and retried a while later.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use pintle_ebpf_abi::{Address6, NO_PORT};
use pintle_util::error;
use pintle_util::sort::CollectTree as _;
use pintle_view::PolicyChange;

use super::capacity::{self, Entries};
use super::cluster::{Cluster, Touched};
use super::compile::{MAX_COMPLEXITY, Ranges, Recipe};
use super::ports::{PortRange, Ports};
use super::rules::Direction;
use super::table::{Op, Table, Wanted};
use crate::cidr;
use crate::service::{DataPath, DataPathError, Isolation, RemoteRange, Variants};

/// State of the synchroniser's task.
#[derive(Debug)]
pub(crate) struct Synchroniser {
    data_path: DataPath,
    cluster: Cluster,
    /// Everything there is was told.
    is_complete: bool,
    /// `None` before that.
    table: Option<Table>,
    sets: BTreeMap<u32, RuleSet>,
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
            capacity: Entries::default(),
            is_complete: false,
            table: None,
            sets: BTreeMap::new(),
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

    /// Takes changes in their order, and returns what is wrong afterwards.
    pub(crate) fn apply(
        &mut self,
        changes: impl IntoIterator<Item = PolicyChange>,
    ) -> Option<String> {
        let mut touched = Touched::default();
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
        self.update_sets(&touched.addresses);
        self.select(&touched, &mut adopted);
        self.drop_unused(&adopted);
        if is_retry || !touched.pods.is_empty() || !touched.gone.is_empty() {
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
        let mut admitted = self.admitted();
        if is_full || admitted.len() < self.sets.len() {
            for set in self.sets.values_mut() {
                if set.recipe.depends_on_pods() {
                    set.entries = capacity::entries(&set.recipe.ranges(&self.cluster));
                }
            }
            admitted = self.admitted();
        }
        let mut evicted = Vec::new();
        for (id, set) in &mut self.sets {
            if set.is_suspended && admitted.contains(id) {
                set.is_suspended = false;
                for (range, ports) in set.recipe.ranges(&self.cluster) {
                    self.wanted.insert((*id, range), Some(ports));
                }
            } else if !set.is_suspended && !admitted.contains(id) {
                evicted.push(*id);
            }
        }
        self.clear(evicted);
    }

    fn admitted(&self) -> BTreeSet<u32> {
        let mut users: BTreeMap<&str, BTreeMap<u32, Entries>> = BTreeMap::new();
        for (namespace, id, set) in self.uses() {
            users.entry(namespace).or_default().insert(id, set.entries);
        }
        capacity::admit(users, self.capacity)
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
    fn adopt(&mut self) -> Result<Vec<(u32, Ranges)>, DataPathError> {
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

    /// Looks at addresses whose pods changed, in the sets that there are.
    fn update_sets(&mut self, addresses: &BTreeSet<std::net::IpAddr>) {
        for (
            id,
            RuleSet {
                recipe,
                is_suspended,
                ..
            },
        ) in &self.sets
        {
            if *is_suspended || !recipe.depends_on_pods() {
                continue;
            }
            for address in addresses {
                let ports = recipe.at(&self.cluster, *address);
                self.wanted.insert((*id, IpNet::from(*address)), ports);
            }
        }
    }

    /// Finds the rule sets of pods whose policies may have changed.
    fn select(&mut self, touched: &Touched, adopted: &mut Vec<(u32, Ranges)>) {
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
            let name = key.rsplit('/').next().unwrap_or_default();
            let isolation = Isolation {
                ingress,
                egress,
                is_strict,
                owner: pintle_ebpf_abi::table::owner(&namespace, name),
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
    fn set(&mut self, recipe: Recipe, adopted: &mut Vec<(u32, Ranges)>) -> u32 {
        if let Some((id, _)) = self.sets.iter().find(|(_, own)| own.recipe == recipe) {
            return *id;
        }
        let variants = recipe.variants().into_iter();
        let variants = variants
            .map(|(selectors, it)| (selectors, self.set(it, adopted)))
            .collect();
        let ranges = recipe.ranges(&self.cluster);
        let present = adopted.iter().position(|(_, own)| *own == ranges);
        let id = if let Some(at) = present {
            adopted.swap_remove(at).0
        } else {
            self.last_set += 1;
            self.last_set
        };
        let set = RuleSet {
            recipe,
            variants,
            entries: capacity::entries(&ranges),
            is_suspended: present.is_none(),
        };
        self.sets.insert(id, set);
        id
    }

    /// Sets that no pod has any more, and those left behind that none has again.
    fn drop_unused(&mut self, adopted: &[(u32, Ranges)]) {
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

/// Performs what the table plans.
struct Writer<'a> {
    data_path: &'a DataPath,
    table: &'a mut Table,
    /// Something that flows were allowed by may have changed.
    has_written: bool,
}

impl Writer<'_> {
    fn write(
        &mut self,
        wanted: &Wanted,
        pods: &BTreeMap<String, LocalPod>,
        unsettled: &mut BTreeSet<String>,
    ) -> Result<(), DataPathError> {
        let additions = self.table.additions(wanted);
        let mut added = self.perform(additions);
        let isolated = self.isolate(pods, unsettled);
        // No pod refers to any of these now, but for those that could not be given others.
        let removals = self.table.removals(wanted);
        let removed = self.perform(removals);
        let unused = self.table.unused_ports();
        let cleared = self.perform(unused);
        if added.is_err() {
            // There may be room now.
            let additions = self.table.additions(wanted);
            added = self.perform(additions);
        }
        added.and(isolated).and(removed).and(cleared)
    }

    /// Gives pods their rule sets. Those that cannot have them stay unsettled; returns why the first
    /// one cannot.
    fn isolate(
        &mut self,
        pods: &BTreeMap<String, LocalPod>,
        unsettled: &mut BTreeSet<String>,
    ) -> Result<(), DataPathError> {
        let mut result = Ok(());
        unsettled.retain(|uid| {
            let isolation = pods.get(uid).map(|pod| pod.isolation).unwrap_or_default();
            match self.data_path.isolate(uid, isolation) {
                Ok(has_others) => {
                    self.has_written |= has_others;
                    false
                }
                Err(error) => {
                    self.has_written = true;
                    if result.is_ok() {
                        result = Err(error);
                    }
                    true
                }
            }
        });
        result
    }

    /// Performs writes in their order, but for those that would allow more after one that failed.
    /// Returns the first error.
    fn perform(&mut self, ops: Vec<Op>) -> Result<(), DataPathError> {
        let mut result = Ok(());
        let mut missing_ports: BTreeSet<u32> = BTreeSet::new();
        let mut broken_rules: BTreeSet<u32> = BTreeSet::new();
        for mut op in ops {
            // Exceptions come before the range that they are from, and go after it.
            if let Op::PutRange { rules, .. } | Op::RemoveRange { rules, .. } = &op
                && broken_rules.contains(rules)
            {
                continue;
            }
            if let Op::PutRange { ports, .. } = &mut op
                && missing_ports.contains(ports)
            {
                *ports = NO_PORT;
            }
            self.has_written = true;
            if let Err(error) = self.perform_one(&op) {
                match op {
                    Op::PutPorts(id, _) => missing_ports.insert(id),
                    Op::PutRange { rules, .. } | Op::RemoveRange { rules, .. } => {
                        broken_rules.insert(rules)
                    }
                    Op::RemovePorts(..) => false,
                };
                result = result.and(Err(error));
            } else {
                self.table.commit(&op);
            }
        }
        result
    }

    fn perform_one(&self, op: &Op) -> Result<(), DataPathError> {
        match op {
            Op::PutPorts(id, ports) => self.data_path.put_ports(*id, &ports.prefixes()),
            Op::RemovePorts(id, ports) => self.data_path.remove_ports(*id, &ports.prefixes()),
            Op::PutRange {
                rules,
                range,
                ports,
            } => self.data_path.put_remote(&remote(*rules, *range, *ports)),
            Op::RemoveRange { rules, range } => {
                self.data_path.remove_remote(&remote(*rules, *range, 0))
            }
        }
    }
}

fn remote(rules: u32, range: IpNet, ports: u32) -> RemoteRange {
    RemoteRange {
        rules,
        range,
        ports,
    }
}

//! Assigns devices where matching is not enough: partitions overlap, shares add up, and `distinctAttribute` relates pairs.
//!
//! It backtracks over sets of devices, never over their orders, nor over those of equal requests. The meter bounds the rest.

use std::collections::BTreeMap;

use k8s_openapi::api::resource::v1::DeviceAttribute;
use pintle_kube_types::Quantity;
use pintle_util::sort::Order as _;

use super::amounts;
use super::budget::{Exhausted, Meter};
use super::demand::{Choice, Demand};
use super::inventory::Reachable;
use super::survey::{DeviceId, Offer};

/// Something of which devices take amounts.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Account {
    /// The first slice of the pool, and the counter's index.
    Counter(usize, usize),
    Capacity(DeviceId, usize),
}

/// A device for one request. Amounts are by index into [`Balance::left`].
#[derive(PartialEq)]
struct Candidate<'a> {
    device: DeviceId,
    /// An index into [`Balance::users`].
    users: usize,
    is_shared: bool,
    /// Taken by the device's first user.
    counters: Vec<(usize, Quantity)>,
    /// Taken by each user.
    capacity: Vec<(usize, Quantity)>,
    /// Its value for each `distinctAttribute` constraint.
    values: Vec<(usize, &'a DeviceAttribute)>,
}

impl Candidate<'_> {
    fn work(&self) -> usize {
        1 + (self.counters.len() + self.capacity.len()) / 16 + self.values.len()
    }
}

/// What the devices that are picked so far have left.
#[derive(Default)]
struct Balance<'a> {
    accounts: BTreeMap<Account, usize>,
    left: Vec<Quantity>,
    /// By scope, device, and whether the users take nothing of it.
    devices: BTreeMap<(Option<usize>, DeviceId, bool), usize>,
    users: Vec<usize>,
    /// By constraint.
    values: Vec<Vec<&'a DeviceAttribute>>,
}

impl<'a> Balance<'a> {
    fn account(&mut self, account: Account, left: Quantity) -> usize {
        *self.accounts.entry(account).or_insert_with(|| {
            self.left.push(left);
            self.left.len() - 1
        })
    }

    /// `None` if the device lacks an attribute.
    fn candidate(
        &mut self,
        demand: &Demand,
        choice: &Choice,
        slices: &[Reachable<'a>],
        device: DeviceId,
    ) -> Option<Candidate<'a>> {
        let (slice, bit) = (slices[device.0], device.1);
        let value = |id: &usize| Some((*id, slice.slice.attribute(bit, &demand.distinct[*id])?));
        let is_shared = slice.shared & (1 << bit) != 0;
        let key = (choice.scope, device, is_shared && choice.admin_access);
        let mut candidate = Candidate {
            device,
            users: *self.devices.entry(key).or_insert_with(|| {
                self.users.push(0);
                self.users.len() - 1
            }),
            is_shared,
            counters: Vec::new(),
            capacity: Vec::new(),
            values: choice.distinct.iter().map(value).collect::<Option<_>>()?,
        };
        let Some(pool) = slice.pool.filter(|_| !choice.admin_access) else {
            return Some(candidate);
        };
        if slice.held & (1 << bit) == 0 {
            let is_same = |it: &Reachable<'_>| it.pool.is_some_and(|it| std::ptr::eq(it, pool));
            let first = slices.iter().position(is_same)?;
            for (index, taken) in slice.cost(bit) {
                let account = self.account(Account::Counter(first, *index), pool.counters[*index]);
                candidate.counters.push((account, *taken));
            }
        }
        if is_shared {
            let object = slice.device(bit);
            let share = amounts::share(&choice.capacity, &slice.object.spec.driver, object)?;
            let left = amounts::left(object, slice.holding(bit).map(|it| &it.consumed));
            for (index, (taken, left)) in share.into_iter().zip(left).enumerate() {
                let account = self.account(Account::Capacity(device, index), left);
                candidate.capacity.push((account, taken));
            }
        }
        Some(candidate)
    }

    /// What a candidate takes if the device has the users that it has now.
    fn charges<'b>(
        &self,
        it: &'b Candidate<'a>,
    ) -> impl Iterator<Item = &'b (usize, Quantity)> + use<'b> {
        let is_first = self.users[it.users] == 0;
        let counters = if is_first { &it.counters[..] } else { &[] };
        counters.iter().chain(&it.capacity)
    }

    fn allows(&self, it: &Candidate<'a>) -> bool {
        (it.is_shared || self.users[it.users] == 0)
            && self.charges(it).all(|(at, taken)| *taken <= self.left[*at])
            && !(it.values.iter()).any(|(id, value)| self.values[*id].contains(value))
    }

    fn take(&mut self, it: &Candidate<'a>) {
        for (at, taken) in self.charges(it) {
            self.left[*at] = self.left[*at].sub(taken);
        }
        self.users[it.users] += 1;
        for (id, value) in &it.values {
            self.values[*id].push(value);
        }
    }

    /// Undoes the last [`Self::take`].
    fn put_back(&mut self, it: &Candidate<'a>) {
        self.users[it.users] -= 1;
        for (at, taken) in self.charges(it) {
            self.left[*at] = self.left[*at].add(taken);
        }
        for (id, _) in &it.values {
            self.values[*id].pop();
        }
    }

    /// The index of the first of `candidates` that is allowed, if at least `count` are.
    fn first_of(
        &self,
        candidates: &[Candidate<'a>],
        count: usize,
        meter: &mut Meter,
    ) -> Result<Option<usize>, Exhausted> {
        let (mut first, mut found) = (None, 0);
        meter.charge(1)?;
        for (index, candidate) in candidates.iter().enumerate() {
            meter.charge(candidate.work())?;
            if self.allows(candidate) {
                (first, found) = (first.or(Some(index)), found + 1);
                if found >= count {
                    return Ok(first);
                }
            }
        }
        Ok(None)
    }
}

/// Each device of a solution, with the index of its offer.
pub(super) fn pack(
    demand: &Demand,
    offers: &[Offer<'_>],
    slices: &[Reachable<'_>],
    meter: &mut Meter,
) -> Result<Option<Vec<(usize, DeviceId)>>, Exhausted> {
    let mut balance = Balance {
        values: vec![Vec::new(); demand.distinct.len()],
        ..Balance::default()
    };
    let mut candidates = Vec::new();
    for offer in offers {
        let mut own = Vec::new();
        for device in &offer.devices {
            let candidate = balance.candidate(demand, offer.choice, slices, *device);
            let amounts = (candidate.iter()).map(|it| it.counters.len() / 4 + it.capacity.len());
            meter.charge(
                1 + slices.len() / 16 + offer.choice.distinct.len() + amounts.sum::<usize>(),
            )?;
            own.extend(candidate);
        }
        candidates.push(own);
    }
    // The requests with the least freedom go first, and equal ones follow each other.
    let mut order: Vec<usize> = (0..offers.len()).collect();
    order.order_by_key(|it| {
        (
            candidates[*it].len(),
            offers[*it].devices.first(),
            offers[*it].count,
        )
    });
    // For each device to pick: its offer, how many that still needs, and the earlier pick that it must not precede.
    let mut slots: Vec<(usize, usize, Option<usize>)> = Vec::new();
    for offer in order {
        let count = offers[offer].count;
        let follows_twin = slots.last().is_some_and(|(other, ..)| {
            offers[*other].count == count && candidates[*other] == candidates[offer]
        });
        let mut floor = follows_twin.then(|| slots.len() - count);
        for needed in (1..=count).rev() {
            slots.push((offer, needed, floor));
            floor = Some(slots.len() - 1);
        }
    }
    let (mut picks, mut retry_from) = (Vec::<usize>::new(), None);
    while let Some(&(offer, needed, floor)) = slots.get(picks.len()) {
        // Equal requests may share a device. One request gets it once.
        let after = |slot: usize| picks[slot] + usize::from(slots[slot].0 == offer);
        let from = retry_from.take().or(floor.map(after)).unwrap_or(0);
        if let Some(index) = balance.first_of(&candidates[offer][from..], needed, meter)? {
            balance.take(&candidates[offer][from + index]);
            picks.push(from + index);
        } else if let Some(last) = picks.pop() {
            balance.put_back(&candidates[slots[picks.len()].0][last]);
            retry_from = Some(last + 1);
        } else {
            return Ok(None);
        }
    }
    let picked = slots.iter().zip(picks);
    let picked = picked.map(|((offer, ..), pick)| (*offer, candidates[*offer][pick].device));
    Ok(Some(picked.collect()))
}

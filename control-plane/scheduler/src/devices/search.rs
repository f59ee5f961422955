//! Finds devices for a pod's claims on one node, or says why there are none.
//!
//! It backtracks only over alternatives and the values of `matchAttribute`. Devices are assigned by bipartite matching,
//! so nine requests for eight equal devices fail at once, and not after trying 8! orders. For partitions, shared devices
//! and `distinctAttribute` a matching is necessary but not sufficient, and `packing` decides.

use std::collections::BTreeMap;

use k8s_openapi::api::resource::v1::DeviceAttribute;
use pintle_reason as reason;

use super::budget::{Exhausted, Meter};
use super::demand::{Choice, Demand};
use super::inventory::Reachable;
use super::packing;
use super::solution::Solution;
use super::survey::{DeviceId, MAX_DEVICES, Offer, Shortage, offers, rejection, survey};
use crate::framework::Rejection;

const OVERLAP: &str = "the free devices lack the shared counters or the capacity for all requests";

/// As [`solve`], without choosing devices if counting them is enough.
pub(super) fn check(
    demand: &Demand,
    slices: &[Reachable<'_>],
    meter: &mut Meter,
) -> Result<(), Rejection> {
    if let [request] = &demand.requests[..]
        && let [choice] = &request[..]
        && choice.constraints.is_empty()
        && choice.distinct.is_empty()
        && (choice.count == Some(1) || slices.iter().all(|it| it.partitions == 0))
    {
        let surveyed = survey(choice, slices, meter, |_, _| {})?;
        return surveyed.map(drop).map_err(|it| rejection(&[(it, choice)]));
    }
    solve(demand, slices, meter).map(drop)
}

/// The first solution, with alternatives tried in their order.
pub(super) fn solve<'a>(
    demand: &'a Demand,
    slices: &'a [Reachable<'a>],
    meter: &mut Meter,
) -> Result<Solution<'a>, Rejection> {
    let requests = demand.requests.iter().map(|it| offers(it, slices, meter));
    let requests: Vec<_> = requests.collect::<Result<_, _>>()?;
    let mut devices = requests.iter().flatten().flat_map(|it| &it.devices);
    let needs_packing = !demand.distinct.is_empty()
        || devices.any(|(at, bit)| (slices[*at].shared | slices[*at].partitions) & (1 << bit) != 0);
    let mut run = |constrained: bool| -> Result<Solution<'a>, Rejection> {
        let mut search = Search {
            demand,
            slices,
            constrained,
            needs_packing: needs_packing && (constrained || demand.constraints.is_empty()),
            values: vec![None; demand.constraints.len()],
            chosen: Vec::new(),
            owners: BTreeMap::new(),
            devices: Vec::new(),
            stuck_at: 0,
            over_limit: false,
            was_matched: false,
        };
        if !search.extend(&requests, meter)? {
            return Err(Rejection {
                reasons: vec![search.describe(requests[search.stuck_at][0].choice)],
                resolvable: true,
            });
        }
        search.devices.sort_unstable();
        Ok(Solution {
            demand,
            slices,
            choices: search.chosen.iter().map(|it| it.choice).collect(),
            devices: search.devices,
        })
    };
    // Most failures need no look at the constraints, and are not their fault.
    let relaxed = run(false)?;
    if demand.constraints.is_empty() {
        Ok(relaxed)
    } else {
        run(true)
    }
}

/// Who competes for a device: the requests of one [`Choice::scope`] or, if it is shared, only the request itself.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rivals {
    Scope(Option<usize>),
    Request(usize),
}

#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
struct Search<'a> {
    demand: &'a Demand,
    slices: &'a [Reachable<'a>],
    constrained: bool,
    needs_packing: bool,
    /// For each constraint, the value that its devices have.
    values: Vec<Option<&'a DeviceAttribute>>,
    /// For each request so far, narrowed to the devices with those values.
    chosen: Vec<Offer<'a>>,
    /// The request that has a device.
    owners: BTreeMap<(Rivals, DeviceId), usize>,
    /// The solution.
    devices: Vec<(usize, DeviceId)>,
    /// The last request that was reached, and whether it exceeded [`MAX_DEVICES`].
    stuck_at: usize,
    over_limit: bool,
    /// Whether all requests were ever matched with devices.
    was_matched: bool,
}

impl<'a> Search<'a> {
    fn describe(&self, choice: &Choice) -> String {
        let (label, all) = (&choice.label, &self.demand.constraints);
        if self.was_matched {
            let mut names: Vec<_> = self.demand.distinct.iter().map(String::as_str).collect();
            names.dedup();
            names.truncate(MAX_DEVICES);
            let why = if names.is_empty() {
                OVERLAP.to_owned()
            } else {
                format!(
                    "too few free devices differ in distinctAttribute {}",
                    names.join(" and ")
                )
            };
            reason::CANNOT_ALLOCATE.with([label, &why])
        } else if self.constrained {
            let mut names: Vec<_> = choice.constraints.iter().map(|it| &*all[*it]).collect();
            if names.is_empty() {
                names.extend(all.iter().take(MAX_DEVICES).map(String::as_str));
            }
            names.dedup();
            let why = reason::NONE_AGREE.with([&names.join(" and ")]);
            reason::CANNOT_ALLOCATE.with([label, &why])
        } else if self.over_limit {
            Shortage::TooMany.describe(choice)
        } else {
            reason::CANNOT_ALLOCATE.with([label, &reason::NEEDED_BY_OTHERS.text()])
        }
    }

    /// Turns the matching of all requests into a solution, if it allows one.
    fn complete(&mut self, meter: &mut Meter) -> Result<bool, Exhausted> {
        self.was_matched = true;
        if self.needs_packing {
            let packed = packing::pack(self.demand, &self.chosen, self.slices, meter)?;
            return Ok(packed.map(|it| self.devices = it).is_some());
        }
        let owners = self.owners.iter();
        self.devices = owners.map(|((_, it), request)| (*request, *it)).collect();
        Ok(true)
    }

    fn attribute(&self, (at, bit): DeviceId, constraint: usize) -> Option<&'a DeviceAttribute> {
        (self.slices[at].slice).attribute(bit, &self.demand.constraints[constraint])
    }

    /// Whether the device has each of the attributes, with its value if that is settled.
    fn agrees(&self, device: DeviceId, constraints: &[usize]) -> bool {
        constraints.iter().all(|it| {
            let own = self.attribute(device, *it);
            own.is_some() && (self.values[*it].is_none() || self.values[*it] == own)
        })
    }

    /// Satisfies the remaining requests, or else leaves the earlier ones satisfied.
    fn extend(
        &mut self,
        requests: &[Vec<Offer<'a>>],
        meter: &mut Meter,
    ) -> Result<bool, Exhausted> {
        let index = self.chosen.len();
        let Some(offers) = requests.get(index) else {
            return self.complete(meter);
        };
        if index > self.stuck_at {
            (self.stuck_at, self.over_limit) = (index, false);
        }
        for offer in offers {
            let (choice, count) = (offer.choice, offer.count);
            let constraints = if self.constrained {
                &choice.constraints[..]
            } else {
                &[]
            };
            let cost = |devices: usize| 1 + devices / 8 + devices * constraints.len();
            meter.charge(cost(offer.devices.len()))?;
            let siblings = self
                .chosen
                .iter()
                .rev()
                .take_while(|it| it.choice.claim == choice.claim);
            if siblings.map(|it| it.count).sum::<usize>() + count > MAX_DEVICES {
                self.over_limit |= index == self.stuck_at;
                continue;
            }
            let open = constraints.iter().filter(|it| self.values[**it].is_none());
            let open: Vec<usize> = open.copied().collect();
            let mut rest = offer.devices.clone();
            rest.retain(|it| self.agrees(*it, constraints));
            while let Some(&first) = rest.first() {
                meter.charge(cost(rest.len()) + self.owners.len() / 8)?;
                for constraint in &open {
                    self.values[*constraint] = self.attribute(first, *constraint);
                }
                let devices = rest.extract_if(.., |it| self.agrees(*it, &open)).collect();
                self.chosen.push(Offer {
                    choice,
                    count,
                    devices,
                });
                if self.fill(index, meter)? && self.extend(requests, meter)? {
                    return Ok(true);
                }
                self.chosen.pop();
                self.owners.retain(|_, owner| *owner != index);
            }
            for constraint in open {
                self.values[constraint] = None;
            }
        }
        Ok(false)
    }

    fn fill(&mut self, request: usize, meter: &mut Meter) -> Result<bool, Exhausted> {
        for _ in 0..self.chosen[request].count {
            if !self.augment(request, &mut vec![false; self.chosen.len()], meter)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Gives a request one more device: a free one, or one whose owner can get another.
    fn augment(
        &mut self,
        request: usize,
        visited: &mut [bool],
        meter: &mut Meter,
    ) -> Result<bool, Exhausted> {
        visited[request] = true;
        for displace in [false, true] {
            for index in 0..self.chosen[request].devices.len() {
                meter.charge(1)?;
                let offer = &self.chosen[request];
                let (at, bit) = offer.devices[index];
                let rivals = if self.slices[at].shared & (1 << bit) == 0 {
                    Rivals::Scope(offer.choice.scope)
                } else {
                    Rivals::Request(request)
                };
                let key = (rivals, (at, bit));
                let is_available = match self.owners.get(&key) {
                    Some(&owner) => {
                        displace && !visited[owner] && self.augment(owner, visited, meter)?
                    }
                    None => true,
                };
                if is_available {
                    self.owners.insert(key, request);
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

//! Finds devices for a pod's claims on one node, or says why there are none.
//!
//! It backtracks only over alternatives and the values of constrained attributes. Devices are assigned by bipartite
//! matching, so nine requests for eight equal devices fail at once, and not after trying 8! orders.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm};
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceAllocationConfiguration, DeviceAllocationResult, DeviceAttribute,
    DeviceRequestAllocationResult,
};
use pintle_util::reason;

use super::budget::{Exhausted, Meter};
use super::demand::{Choice, Demand};
use super::inventory::{Mask, Slice, bits, obstacle};

/// The API's limit for one claim.
const MAX_DEVICES: usize = 32;

/// The index of a slice, and of the device in it.
type DeviceId = (usize, usize);

/// Why a choice cannot be met, whatever the other requests get.
enum Shortage<'a> {
    NoDevices,
    /// The index of the selector.
    NoMatch(usize),
    Failed(usize, Arc<str>),
    Pool(&'a Slice),
    Unusable(&'static str),
    TooFew {
        needed: usize,
        matching: usize,
        free: usize,
    },
    TooMany,
}

impl Shortage<'_> {
    fn describe(&self, choice: &Choice) -> String {
        let detail = match self {
            Self::NoDevices => reason::NO_DEVICES.with([]),
            Self::NoMatch(index) => choice.blame(*index, "matches no device"),
            Self::Failed(index, error) => choice.blame(*index, &format!("failed: {error}")),
            Self::Pool(slice) => {
                let (driver, fault) = (&slice.object.spec.driver, slice.fault.unwrap_or_default());
                format!("a pool of driver {driver} {fault}")
            }
            Self::Unusable(why) => format!("the matching devices are unusable: {why}"),
            Self::TooFew {
                needed, matching, ..
            } if matching < needed => {
                format!("needs {needed} devices but only {matching} match")
            }
            Self::TooFew { free: 0, .. } => reason::ALL_IN_USE.with([]),
            Self::TooFew {
                needed,
                matching,
                free,
            } => reason::TOO_FEW_FREE.with([needed, free, matching]),
            Self::TooMany => format!("a claim can have at most {MAX_DEVICES} devices"),
        };
        reason::CANNOT_ALLOCATE.with([&choice.label, &detail])
    }
}

impl From<Exhausted> for Vec<String> {
    fn from(error: Exhausted) -> Self {
        vec![error.to_string()]
    }
}

/// How many devices a choice takes. Calls `offer` with those of each slice that it could have.
fn survey<'a>(
    choice: &Choice,
    slices: &[&'a Slice],
    meter: &mut Meter,
    mut offer: impl FnMut(usize, Mask),
) -> Result<Result<usize, Shortage<'a>>, Exhausted> {
    let (mut matching, mut usable, mut free) = (0, 0, 0);
    let (mut last_selector, mut unusable) = (None, None);
    meter.charge(1 + slices.len() * choice.selectors.len().max(1))?;
    for (at, &slice) in slices.iter().enumerate() {
        let mut matched = slice.all;
        for (index, selector) in choice.selectors.iter().enumerate() {
            if matched == 0 {
                break;
            }
            last_selector = last_selector.max(Some(index));
            matched = match slice.select(selector, matched, meter)? {
                Ok(matched) => matched,
                Err(error) => return Ok(Err(Shortage::Failed(index, error))),
            };
        }
        if slice.fault.is_some() && choice.count.is_none() {
            // The slices that are missing may have further matches.
            return Ok(Err(Shortage::Pool(slice)));
        }
        if let Some(bit) = bits(matched & !slice.usable).next() {
            let why = obstacle(&slice.object, slice.device(bit));
            unusable = Some(why.map_or(Shortage::Pool(slice), Shortage::Unusable));
        }
        let held = if choice.admin_access { 0 } else { slice.held };
        let offered = matched & slice.usable & !held;
        matching += matched.count_ones() as usize;
        usable += (matched & slice.usable).count_ones() as usize;
        free += offered.count_ones() as usize;
        offer(at, offered);
    }
    let needed = choice.count.unwrap_or(matching);
    Ok(match unusable {
        _ if needed > MAX_DEVICES => Err(Shortage::TooMany),
        _ if matching == 0 => Err(last_selector.map_or(Shortage::NoDevices, Shortage::NoMatch)),
        Some(why) if usable < needed => Err(why),
        _ if free < needed => Err(Shortage::TooFew {
            needed,
            matching: usable,
            free,
        }),
        _ => Ok(needed),
    })
}

/// A choice for which there are enough devices.
struct Offer<'a> {
    choice: &'a Choice,
    count: usize,
    devices: Vec<DeviceId>,
}

fn offers<'a>(
    choices: &'a [Choice],
    slices: &[&Slice],
    meter: &mut Meter,
) -> Result<Vec<Offer<'a>>, Vec<String>> {
    let (mut offers, mut shortages) = (Vec::new(), Vec::new());
    for choice in choices {
        let mut devices = Vec::new();
        let collect = |at, mask| devices.extend(bits(mask).map(|bit| (at, bit)));
        let surveyed = survey(choice, slices, meter, collect)?;
        meter.charge(devices.len() / 8)?;
        match surveyed {
            Ok(count) => offers.push(Offer {
                choice,
                count,
                devices,
            }),
            Err(shortage) => {
                // A selector's error is no reason to fall back to the next alternative.
                let is_final = matches!(shortage, Shortage::Failed(..));
                shortages.push((shortage, choice));
                if is_final {
                    break;
                }
            }
        }
    }
    if offers.is_empty() {
        return Err(shortages
            .iter()
            .map(|(it, choice)| it.describe(choice))
            .collect());
    }
    Ok(offers)
}

/// As [`solve`], without choosing devices if counting them is enough.
pub(super) fn check(
    demand: &Demand,
    slices: &[&Slice],
    meter: &mut Meter,
) -> Result<(), Vec<String>> {
    if let [request] = &demand.requests[..]
        && let [choice] = &request[..]
        && choice.constraints.is_empty()
    {
        let surveyed = survey(choice, slices, meter, |_, _| {})?;
        return surveyed.map(drop).map_err(|it| vec![it.describe(choice)]);
    }
    solve(demand, slices, meter).map(drop)
}

/// The first solution, with alternatives tried in their order.
pub(super) fn solve<'a>(
    demand: &'a Demand,
    slices: &'a [&'a Slice],
    meter: &mut Meter,
) -> Result<Search<'a>, Vec<String>> {
    let requests = demand.requests.iter().map(|it| offers(it, slices, meter));
    let requests: Vec<_> = requests.collect::<Result<_, _>>()?;
    let mut run = |constrained| -> Result<Search<'a>, Vec<String>> {
        let mut search = Search {
            demand,
            slices,
            constrained,
            values: vec![None; demand.constraints.len()],
            chosen: Vec::new(),
            owners: BTreeMap::new(),
            stuck_at: 0,
            over_limit: false,
        };
        if search.extend(&requests, meter)? {
            return Ok(search);
        }
        Err(vec![search.describe(requests[search.stuck_at][0].choice)])
    };
    // Most failures need no look at the constraints, and are not their fault.
    let relaxed = run(false)?;
    if demand.constraints.is_empty() {
        Ok(relaxed)
    } else {
        run(true)
    }
}

pub(super) struct Search<'a> {
    demand: &'a Demand,
    slices: &'a [&'a Slice],
    constrained: bool,
    /// For each constraint, the value that its devices have.
    values: Vec<Option<&'a DeviceAttribute>>,
    /// For each request so far, narrowed to the devices with those values.
    chosen: Vec<Offer<'a>>,
    /// The request that has a device, by [`Choice::scope`].
    owners: BTreeMap<(Option<usize>, DeviceId), usize>,
    /// The last request that was reached, and whether it exceeded [`MAX_DEVICES`].
    stuck_at: usize,
    over_limit: bool,
}

impl<'a> Search<'a> {
    fn describe(&self, choice: &Choice) -> String {
        let (label, all) = (&choice.label, &self.demand.constraints);
        if self.constrained {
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

    fn attribute(&self, (at, bit): DeviceId, constraint: usize) -> Option<&'a DeviceAttribute> {
        let (slice, name) = (self.slices[at], &self.demand.constraints[constraint]);
        let attributes = slice.device(bit).attributes.as_ref()?;
        let short = || {
            name.strip_prefix(&slice.object.spec.driver)?
                .strip_prefix('/')
        };
        attributes.get(name).or_else(|| attributes.get(short()?))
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
            return Ok(true);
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
                let key = (offer.choice.scope, offer.devices[index]);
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

    pub(super) fn score(&self) -> i64 {
        self.chosen.iter().map(|it| it.choice.score).sum()
    }

    /// The result for one of [`Demand::claims`].
    pub(super) fn allocation(&self, claim: usize, node: &str) -> AllocationResult {
        let mut owned: Vec<_> = (self.owners.iter())
            .filter(|(_, request)| self.chosen[**request].choice.claim == claim)
            .map(|((_, device), request)| (*request, *device))
            .collect();
        owned.sort_unstable();
        let (mut results, mut term, mut is_local) =
            (Vec::new(), NodeSelectorTerm::default(), false);
        for (request, (at, bit)) in owned {
            let (choice, slice) = (self.chosen[request].choice, self.slices[at]);
            let (spec, device) = (&slice.object.spec, slice.device(bit));
            results.push(DeviceRequestAllocationResult {
                request: choice.name.clone(),
                driver: spec.driver.clone(),
                pool: spec.pool.name.clone(),
                device: device.name.clone(),
                admin_access: choice.admin_access.then_some(true),
                ..DeviceRequestAllocationResult::default()
            });
            is_local |=
                spec.node_name.as_deref() == Some(node) || device.binds_to_node == Some(true);
            // The API allows a slice only one term.
            for own in spec
                .node_selector
                .iter()
                .flat_map(|it| &it.node_selector_terms)
            {
                require(
                    &mut term.match_expressions,
                    own.match_expressions.as_deref(),
                );
                require(&mut term.match_fields, own.match_fields.as_deref());
            }
        }
        if is_local {
            term.match_expressions = None;
            term.match_fields = Some(vec![NodeSelectorRequirement {
                key: "metadata.name".to_owned(),
                operator: "In".to_owned(),
                values: Some(vec![node.to_owned()]),
            }]);
        }
        AllocationResult {
            allocation_timestamp: None,
            devices: Some(DeviceAllocationResult {
                config: Some(self.configuration(claim)).filter(|it| !it.is_empty()),
                results: Some(results).filter(|it| !it.is_empty()),
            }),
            node_selector: (term != NodeSelectorTerm::default()).then(|| NodeSelector {
                node_selector_terms: vec![term],
            }),
        }
    }

    /// That of the classes, and then that of the claim, which drivers let take precedence.
    fn configuration(&self, claim: usize) -> Vec<DeviceAllocationConfiguration> {
        let choices = self.chosen.iter().map(|it| it.choice);
        let choices: Vec<_> = choices.filter(|it| it.claim == claim).collect();
        let mut all = Vec::new();
        for (index, choice) in choices.iter().enumerate() {
            let is_alike = |it: &&Choice| Arc::ptr_eq(&it.class, &choice.class);
            if choices[..index].iter().any(is_alike) {
                continue;
            }
            for config in choice.class.spec.config.iter().flatten() {
                let alike = choices.iter().copied().filter(is_alike);
                all.push(DeviceAllocationConfiguration {
                    source: "FromClass".to_owned(),
                    requests: Some(alike.map(|it| it.name.clone()).collect()),
                    opaque: config.opaque.clone(),
                });
            }
        }
        let spec = self.demand.claims[claim].spec.devices.iter();
        for config in spec.flat_map(|it| it.config.iter().flatten()) {
            if choices
                .iter()
                .any(|it| it.is_among(config.requests.as_deref()))
            {
                all.push(DeviceAllocationConfiguration {
                    source: "FromClaim".to_owned(),
                    requests: config.requests.clone(),
                    opaque: config.opaque.clone(),
                });
            }
        }
        all
    }
}

fn require(
    all: &mut Option<Vec<NodeSelectorRequirement>>,
    more: Option<&[NodeSelectorRequirement]>,
) {
    for requirement in more.unwrap_or_default() {
        let all = all.get_or_insert_default();
        if !all.contains(requirement) {
            all.push(requirement.clone());
        }
    }
}

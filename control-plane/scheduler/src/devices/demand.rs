//! The unallocated claims of one pod, with their classes resolved and their selectors compiled.

use std::sync::Arc;

use foldhash::HashMap;
use k8s_openapi::api::resource::v1::{
    DeviceClass, DeviceRequest, DeviceSelector, DeviceSubRequest, DeviceToleration, ResourceClaim,
};
use pintle_cel::device::{Selector, SelectorError};
use pintle_kube_types::Quantity;
use pintle_kube_types::access::prelude::*;
use pintle_reason::{CANNOT_ALLOCATE, CLASS_SELECTOR};
use pintle_util::sort::CollectTree as _;

use super::amounts::Amounts;
use super::budget::{Exhausted, Meter};

/// Of all claims of a pod. The search recurses this deep.
const MAX_REQUESTS: usize = 128;
/// The capacities that a device can have. The API does not limit those of a request.
const MAX_CAPACITIES: usize = 32;
/// The compiled selectors are dropped when their sources exceed this.
const MAX_CACHED_BYTES: usize = 1 << 20;

pub(super) struct Compiled {
    /// Never reused, so that results can be cached by it.
    pub(super) id: u64,
    /// For messages.
    pub(super) source: String,
    /// An older release stored selectors with fewer checks.
    pub(super) program: Result<Selector, SelectorError>,
}

/// A user's text on one line, and short enough for a message.
pub(super) fn excerpt(text: &str) -> String {
    let words = text.split(|c: char| c.is_whitespace() || c.is_control());
    let line = words
        .filter(|it| !it.is_empty())
        .collect::<Vec<_>>()
        .join(" ");
    match line.char_indices().nth(200) {
        Some((end, _)) => format!("{}...", &line[..end]),
        None => line,
    }
}

#[derive(Default)]
pub(super) struct Compiler {
    known: HashMap<String, Arc<Compiled>>,
    bytes: usize,
    last_id: u64,
}

impl Compiler {
    fn compile(&mut self, source: &str, meter: &mut Meter) -> Result<Arc<Compiled>, Exhausted> {
        meter.charge(1 + source.len() / 256)?;
        if let Some(known) = self.known.get(source) {
            return Ok(Arc::clone(known));
        }
        let size = source.len() + 64;
        meter.charge(4 * size)?;
        if self.bytes > MAX_CACHED_BYTES {
            (self.known, self.bytes) = Default::default();
        }
        self.bytes += size;
        self.last_id += 1;
        let compiled = Arc::new(Compiled {
            id: self.last_id,
            source: excerpt(source),
            program: Selector::compile(source),
        });
        self.known.insert(source.to_owned(), Arc::clone(&compiled));
        Ok(compiled)
    }
}

/// An exact request, or one alternative of `firstAvailable`.
#[derive(Clone)]
pub(super) struct Choice {
    /// `REQUEST` or `REQUEST/ALTERNATIVE`.
    pub(super) name: String,
    /// Its claim and request, as messages name them.
    pub(super) label: String,
    /// An index into [`Demand::claims`].
    pub(super) claim: usize,
    pub(super) class: Arc<DeviceClass>,
    /// Those of the class come first.
    pub(super) selectors: Vec<Arc<Compiled>>,
    /// `None` for all matching devices.
    pub(super) count: Option<usize>,
    pub(super) admin_access: bool,
    pub(super) capacity: Amounts,
    pub(super) tolerations: Option<Vec<DeviceToleration>>,
    /// Choices of one scope get distinct devices. A claim with nothing but admin access has its own.
    pub(super) scope: Option<usize>,
    /// Indexes into [`Demand::constraints`].
    pub(super) constraints: Vec<usize>,
    /// Indexes into [`Demand::distinct`].
    pub(super) distinct: Vec<usize>,
    /// Kubernetes' score: 8 for the first alternative, 7 for the second, and 0 for an exact request.
    pub(super) score: i64,
}

impl Choice {
    /// Whether the `requests` of a constraint or configuration include it.
    pub(super) fn is_among(&self, requests: Option<&[String]>) -> bool {
        let (names, parent) = (requests.unwrap_or_default(), self.name.split('/').next());
        names.is_empty()
            || names
                .iter()
                .any(|it| *it == self.name || Some(it.as_str()) == parent)
    }

    /// Says `what` of one of [`Self::selectors`].
    pub(super) fn blame(&self, index: usize, what: &str) -> String {
        let class = self.class.name();
        let what = format!("{what} ({})", self.selectors[index].source);
        match index.checked_sub(class_selectors(&self.class).count()) {
            Some(index) => format!("selector {index} of the request {what}"),
            None => CLASS_SELECTOR.with([&index, &class, &what]),
        }
    }
}

#[derive(Clone, Default)]
pub(super) struct Demand {
    pub(super) claims: Vec<Arc<ResourceClaim>>,
    /// The choices of each request, best first.
    pub(super) requests: Vec<Vec<Choice>>,
    /// The attribute of each `matchAttribute` constraint.
    pub(super) constraints: Vec<String>,
    /// The attribute of each `distinctAttribute` constraint.
    pub(super) distinct: Vec<String>,
}

fn class_selectors(class: &DeviceClass) -> impl Iterator<Item = &DeviceSelector> {
    class.spec.iter().flat_map(|spec| &spec.selectors).flatten()
}

fn has_admin_access(request: &DeviceRequest) -> bool {
    request.exactly.as_ref().and_then(|it| it.admin_access) == Some(true)
}

/// The choices of a request in one form, with their full names.
fn alternatives(request: &DeviceRequest) -> impl Iterator<Item = DeviceSubRequest> {
    let exact = request.exactly.clone().map(|it| DeviceSubRequest {
        name: request.name.clone(),
        allocation_mode: it.allocation_mode,
        capacity: it.capacity,
        count: it.count,
        device_class_name: it.device_class_name,
        selectors: it.selectors,
        tolerations: it.tolerations,
        derived_attributes: it.derived_attributes,
    });
    let listed = request.first_available.iter().flatten();
    exact.into_iter().chain(listed.map(|it| DeviceSubRequest {
        name: format!("{}/{}", request.name, it.name),
        ..it.clone()
    }))
}

fn capacity(request: &DeviceSubRequest) -> Result<Amounts, String> {
    let requests = request
        .capacity
        .iter()
        .flat_map(|it| &it.requests)
        .flatten();
    if requests.clone().count() > MAX_CAPACITIES {
        return Err(format!(
            "no device has more than {MAX_CAPACITIES} capacities"
        ));
    }
    let parsed = requests.map(|(name, amount)| match Quantity::try_from(amount) {
        Ok(amount) if !amount.is_negative() => Ok((name.clone(), amount)),
        _ => Err(format!(
            "the request for capacity {} is negative",
            excerpt(name)
        )),
    });
    parsed.collect_tree()
}

impl Demand {
    /// Adds the claim that the pod calls `name`.
    pub(super) fn add(
        &mut self,
        name: &str,
        claim: &Arc<ResourceClaim>,
        classes: &HashMap<String, Arc<DeviceClass>>,
        compiler: &mut Compiler,
        meter: &mut Meter,
    ) -> Result<(), String> {
        let index = self.claims.len();
        self.claims.push(Arc::clone(claim));
        let Some(spec) = claim.spec.as_ref().and_then(|spec| spec.devices.as_ref()) else {
            return Ok(());
        };
        let label = format!("{name:?}");
        let refusal = |label: &str, why: &str| CANNOT_ALLOCATE.with([&label, &why]);
        let requests = spec.requests.as_deref().unwrap_or_default();
        if self.requests.len() + requests.len() > MAX_REQUESTS {
            let why = format!("the pod has more than {MAX_REQUESTS} requests");
            return Err(refusal(&label, &why));
        }
        // Each with its index, and the requests that it applies to.
        let (mut matching, mut distinct) = (Vec::new(), Vec::new());
        for it in spec.constraints.iter().flatten() {
            for (attribute, own, all) in [
                (&it.match_attribute, &mut matching, &mut self.constraints),
                (&it.distinct_attribute, &mut distinct, &mut self.distinct),
            ] {
                if let Some(attribute) = attribute {
                    own.push((all.len(), it.requests.as_deref()));
                    all.push(attribute.clone());
                }
            }
        }
        let scope = requests.iter().all(has_admin_access).then_some(index);
        for request in requests {
            let mut choices = Vec::new();
            for (position, it) in (0..).zip(alternatives(request)) {
                let label = format!("{label} request {:?}", it.name);
                let capacity = capacity(&it).map_err(|why| refusal(&label, &why))?;
                let class = &it.device_class_name;
                let missing = || refusal(&label, &format!("device class {class} does not exist"));
                let class = classes.get(class).ok_or_else(missing)?;
                let selectors = (class_selectors(class).chain(it.selectors.iter().flatten()))
                    .map(|it| {
                        compiler.compile(it.cel.as_ref().map_or("", |it| &it.expression), meter)
                    })
                    .collect::<Result<_, _>>();
                let count = usize::try_from(it.count.unwrap_or(1)).unwrap_or(usize::MAX);
                let mut choice = Choice {
                    name: it.name,
                    label,
                    claim: index,
                    class: Arc::clone(class),
                    selectors: selectors.map_err(|error| error.to_string())?,
                    count: (it.allocation_mode.as_deref() != Some("All")).then_some(count),
                    admin_access: has_admin_access(request),
                    capacity,
                    tolerations: it.tolerations,
                    scope,
                    constraints: Vec::new(),
                    distinct: Vec::new(),
                    score: if request.exactly.is_some() {
                        0
                    } else {
                        8 - position
                    },
                };
                [choice.constraints, choice.distinct] = [&matching, &distinct].map(|all| {
                    let own = all
                        .iter()
                        .filter(|(_, requests)| choice.is_among(*requests));
                    own.map(|(id, _)| *id).collect()
                });
                choices.push(choice);
            }
            self.requests.push(choices);
        }
        Ok(())
    }
}

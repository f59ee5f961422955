//! Device selectors of dynamic resource allocation: the variable `device`, and the macro `cel.bind`.
//!
//! The environment is that of `k8s.io/dynamic-resource-allocation/cel`.

use std::collections::BTreeMap;
use std::rc::Rc;

use k8s_openapi::api::resource::v1::{Device, DeviceAttribute};

use crate::library::kubernetes;
use crate::meter::Meter;
use crate::types::Kind;
use crate::value::{Map, Res, Text, Val, failed};
use crate::{Bindings, CompileError, Env, EvalError, Program, Type, Value};

/// Why an expression is not a selector, in Kubernetes' words.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SelectorError {
    /// See [`CompileError::Check`].
    #[error("compilation failed: {0}")]
    Check(String),
    /// See [`CompileError::Instantiation`].
    #[error("program instantiation failed: {0}")]
    Instantiation(String),
    /// The result has this type.
    #[error("must evaluate to bool or the unknown type, not {0}")]
    NotBool(String),
}

/// A compiled selector.
#[derive(Debug)]
pub struct Selector(Program);

/// The sizes are the limits of a ResourceSlice.
fn environment() -> Env {
    let map = |key, value| Type::map_of(Type::STRING.with_max(key), value).with_max(32);
    let quantity = Type::of(Kind::Opaque("kubernetes.Quantity"));
    let fields = [
        ("driver", Type::STRING.with_max(63)),
        ("allowMultipleAllocations", Type::BOOL),
        ("attributes", map(63, map(32, Type::DYN.with_max(64)))),
        ("capacity", map(63, map(32, quantity))),
    ];
    let mut env = Env::new().variable("device", Type::object("kubernetes.DRADevice", fields));
    env.for_devices = true;
    env
}

impl Selector {
    /// Parses and type-checks an expression.
    pub fn compile(source: &str) -> Result<Self, SelectorError> {
        let program = environment().compile(source).map_err(|error| match error {
            CompileError::Check(text) => SelectorError::Check(text),
            CompileError::Instantiation(text) => SelectorError::Instantiation(text),
        })?;
        match program.result_type() {
            result if *result == Type::BOOL || result.is_dyn() => Ok(Self(program)),
            result => Err(SelectorError::NotBool(result.to_string())),
        }
    }

    /// The worst-case cost for one device. Kubernetes refuses more than [`crate::PER_CALL_LIMIT`].
    pub fn estimated_cost(&self) -> u64 {
        self.0.estimated_cost()
    }

    /// Whether it selects a device of `driver`. Subtracts the cost from `budget`, also if it fails.
    pub fn matches(
        &self,
        driver: &str,
        device: &Device,
        budget: &mut u64,
    ) -> Result<bool, EvalError> {
        let mut meter = Meter::default();
        let bindings = Bindings::new().bind("device", Value(value(driver, device, &mut meter)));
        *budget = budget.saturating_sub(meter.cost());
        let result = self.0.eval(&bindings, budget)?;
        let found = result.type_name();
        (result.as_bool())
            .ok_or_else(|| failed(format!("invalid result: expected bool, found {found}")))
    }
}

fn text(text: &str) -> Val<'_> {
    Val::Str(Text::Borrowed(text))
}

fn parse<'a>(function: &str, source: &'a str) -> Res<Val<'a>> {
    kubernetes::run(function, &[text(source)], &mut Meter::default())
}

fn attribute(it: &DeviceAttribute) -> Res<Val<'_>> {
    if let Some(version) = &it.version {
        return parse("semver", version);
    }
    let scalar = it.int.map(Val::Int).or(it.bool.map(Val::Bool));
    (scalar.or(it.string.as_deref().map(text))).ok_or_else(|| failed("unsupported attribute value"))
}

/// A name without a domain belongs to the driver's.
fn by_domain<'a>(
    driver: &'a str,
    entries: impl Iterator<Item = (&'a String, Res<Val<'a>>)>,
    meter: &mut Meter,
) -> Res<Val<'a>> {
    let mut domains = BTreeMap::<&str, Map<'a>>::new();
    for (name, value) in entries {
        let (domain, name) = name.split_once('/').unwrap_or((driver, name));
        domains
            .entry(domain)
            .or_default()
            .insert(text(name), value?, meter)?;
    }
    let mut all = Map::default();
    all.has_default = true;
    for (domain, map) in domains {
        all.insert(text(domain), Val::Map(Rc::new(map)), meter)?;
    }
    Ok(Val::Map(Rc::new(all)))
}

fn value<'a>(driver: &'a str, device: &'a Device, meter: &mut Meter) -> Res<Val<'a>> {
    let attributes = device.attributes.iter().flatten();
    let attributes = attributes.map(|(name, it)| (name, attribute(it)));
    let capacity = device.capacity.iter().flatten();
    let capacity = capacity.map(|(name, it)| (name, parse("quantity", &it.value.0)));
    let is_shared = device.allow_multiple_allocations == Some(true);
    let mut map = Map::default();
    for (name, value) in [
        ("driver", text(driver)),
        ("allowMultipleAllocations", Val::Bool(is_shared)),
        ("attributes", by_domain(driver, attributes, meter)?),
        ("capacity", by_domain(driver, capacity, meter)?),
    ] {
        map.insert(text(name), value, meter)?;
    }
    Ok(Val::Map(Rc::new(map)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PER_CALL_LIMIT;

    fn run(source: &str) -> String {
        let device = serde_json::json!({
            "name": "gpu-0",
            "attributes": {
                "model": {"string": "A100"}, "ecc": {"bool": true}, "firmware": {"version": "1.2.3"},
                "pci.io/root": {"int": 4},
            },
            "capacity": {"memory": {"value": "80Gi"}},
        });
        let (device, mut budget) = (serde_json::from_value(device).unwrap(), PER_CALL_LIMIT);
        match Selector::compile(source) {
            Err(error) => error.to_string(),
            Ok(selector) if selector.estimated_cost() > PER_CALL_LIMIT => "too costly".to_owned(),
            Ok(selector) => (selector.matches("gpu.io", &device, &mut budget))
                .map_or_else(|error| error.to_string(), |it| it.to_string()),
        }
    }

    #[test]
    fn selectors_see_a_device_as_in_kubernetes() {
        for source in [
            "device.driver == 'gpu.io' && !device.allowMultipleAllocations",
            "device.attributes['gpu.io'].ecc",
            "device.attributes['pci.io'].root == 4",
            "device.attributes['gpu.io'].model.lowerAscii().matches('^.*a100.*$')",
            "device.attributes['gpu.io'].model != device.attributes['pci.io'].root",
            "device.attributes['gpu.io'].?model.orValue('') in ['A100', 'H100']",
            "device.attributes['gpu.io'].firmware.isGreaterThan(semver('1.0.0'))",
            "device.capacity['gpu.io'].memory.compareTo(quantity('4Gi')) >= 0",
            "device.attributes.exists(domain, domain.contains('pci'))",
            "!has(device.attributes['other.io'].model) && !('other.io' in device.attributes)",
            "size(device.capacity.other) == 0",
            "cel.bind(a, device.attributes['gpu.io'], cel.bind(m, a.model, a.ecc && m.contains('A')))",
            "cel.bind(x, device.attributes['gpu.io'].none, x || true) && cel.bind(y, true, y)",
        ] {
            assert_eq!(run(source), "true", "{source}");
        }
    }

    #[test]
    fn mistakes_are_errors() {
        let nested = "device.attributes.all(x, ".repeat(4) + "true))))";
        for (source, error) in [
            ("device.name == 'x'", "undefined field 'name'"),
            ("device.driver", "the unknown type, not string"),
            (
                "device.attributes['gpu.io'].model",
                "expected bool, found string",
            ),
            (
                "cel.bind(x, device.attributes['x.io'].none, x)",
                "no such key: none",
            ),
            ("cel.bind(1, 2, true)", "undeclared reference"),
            (nested.as_str(), "too costly"),
        ] {
            assert!(run(source).contains(error), "{source}: {}", run(source));
        }
        assert!(Env::new().compile("cel.bind(x, true, x)").is_err());
    }
}

//! Derives a random variant of a manifest: what another manager, or a later revision, might send.

use pintle_kube_types::schema::{Schema, Shape};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use serde_json::{Value, json};

/// A map or list in a manifest.
struct Container<'a> {
    pointer: String,
    schema: Option<&'a Schema>,
}

/// The manifest with up to three edits below its `parts`, which are top-level fields. Its identity stays.
pub(super) fn variant(
    manifest: &Value,
    schema: &Schema,
    parts: &[&str],
    rng: &mut StdRng,
) -> Value {
    let mut variant = manifest.clone();
    for _ in 0..rng.random_range(0..=3) {
        let mut found = Vec::new();
        for part in parts {
            collect(
                &variant[part],
                schema.member(part),
                format!("/{part}"),
                &mut found,
            );
        }
        if let Some(Container { pointer, schema }) = found.choose(rng) {
            edit(variant.pointer_mut(pointer).unwrap(), *schema, rng);
        }
    }
    let name = &manifest["metadata"]["name"];
    variant["metadata"]["name"] = name.clone();
    variant
}

fn collect<'a>(
    value: &Value,
    schema: Option<&'a Schema>,
    pointer: String,
    found: &mut Vec<Container<'a>>,
) {
    match value {
        Value::Object(map) => {
            for (name, value) in map {
                let below = format!("{pointer}/{}", name.replace('~', "~0").replace('/', "~1"));
                collect(value, schema.and_then(|it| it.member(name)), below, found);
            }
        }
        Value::Array(list) => {
            for (index, value) in list.iter().enumerate() {
                collect(
                    value,
                    schema.and_then(Schema::items),
                    format!("{pointer}/{index}"),
                    found,
                );
            }
        }
        _ => return,
    }
    found.push(Container { pointer, schema });
}

fn edit(container: &mut Value, schema: Option<&Schema>, rng: &mut StdRng) {
    match container {
        Value::Array(list) if !list.is_empty() => {
            if rng.random() {
                list.shuffle(rng);
            } else {
                list.remove(rng.random_range(0..list.len()));
            }
        }
        Value::Object(map) => {
            let present: Vec<String> = map
                .keys()
                .filter(|it| *it != "namespace")
                .cloned()
                .collect();
            match (rng.random_range(0..8), present.choose(rng)) {
                (0 | 1, Some(name)) => drop(map.remove(name)),
                (2, Some(name)) => map[name] = Value::Null,
                (3..=5, Some(name)) => map[name] = changed(&map[name]),
                _ => {
                    if let Some((name, value)) = addition(schema, rng) {
                        map.entry(name).or_insert(value);
                    }
                }
            }
        }
        _ => {}
    }
}

fn changed(value: &Value) -> Value {
    match value {
        Value::Object(_) => json!({}),
        Value::Array(_) => json!([]),
        Value::Bool(it) => json!(!it),
        // Longer strings are mostly enum values, names and addresses.
        Value::String(it) if it.len() == 1 || it.starts_with("app:") => json!(format!("{it}2")),
        other => other
            .as_i64()
            .map_or_else(|| other.clone(), |it| json!(it + 1)),
    }
}

/// A key of a map of strings, or a field whose value is an empty map, an empty list or null.
fn addition(schema: Option<&Schema>, rng: &mut StdRng) -> Option<(String, Value)> {
    let fields = match &schema?.shape {
        Shape::Map(values) if values.shape == Shape::String => {
            return Some((format!("k{}", rng.random_range(0..2)), json!("v")));
        }
        Shape::Struct(fields) => fields,
        _ => return None,
    };
    let empty = fields.iter().filter_map(|(name, field)| {
        let value = match field.schema.shape {
            Shape::Struct(_) | Shape::Map(_) => json!({}),
            Shape::List(_) if &**name != "managedFields" => json!([]),
            _ => return None,
        };
        Some((name.to_string(), value))
    });
    let (name, value) = empty.collect::<Vec<_>>().choose(rng)?.clone();
    Some((
        name,
        if rng.random_ratio(1, 4) {
            Value::Null
        } else {
            value
        },
    ))
}

/// The top-level fields that a write to the object itself sets.
pub(super) fn main_parts(manifest: &Value) -> Vec<&str> {
    let names = manifest.as_object().unwrap().keys().map(String::as_str);
    names
        .filter(|it| !matches!(*it, "apiVersion" | "kind" | "status"))
        .collect()
}

/// A generator that depends only on the seed and the case, so that adding an object changes no other's variants.
pub(super) fn generator(seed: u64, case: &str) -> StdRng {
    rand::SeedableRng::seed_from_u64(super::mutation::hash(seed, case))
}

//! Functions of lists and sets, from Kubernetes and from cel-go's extensions.

use std::cmp::Ordering;

use pintle_util::sort::Order as _;

use super::operators::{arithmetic, contains, order};
use super::{Declarations, strings};
use crate::estimate::{LIST_COST, sort_cost, sum};
use crate::meter::{ITEM, Meter};
use crate::value::{Res, Val, failed, no_overload};

pub(crate) const FUNCTIONS: Declarations = &[
    ("isSorted", ".[Ord] -> bool"),
    (
        "sum",
        ".[int] -> int; .[uint] -> uint; .[double] -> double; .[duration] -> duration",
    ),
    ("min max", ".[Ord] -> Ord"),
    (
        "indexOf lastIndexOf",
        ".[A] A -> int; .string string -> int; .string string int -> int",
    ),
    ("slice", ".[A] int int -> [A]"),
    ("flatten", ".[[A]] -> [A]; .[dyn] int -> [dyn]"),
    ("sort", ".[Ord] -> [Ord]"),
    ("reverse distinct", ".[A] -> [A]"),
    ("first last", ".[A] -> ?A"),
    ("unwrapOpt", ".[?A] -> [A]"),
    ("optional.unwrap", "[?A] -> [A]"),
    ("lists.range", "int -> [int]"),
    (
        "sets.contains sets.equivalent sets.intersects",
        "[A] [A] -> bool",
    ),
];

pub(crate) fn run<'a>(name: &str, args: &[Val<'a>], meter: &mut Meter) -> Res<Val<'a>> {
    let (list, rest) = match (name, args) {
        ("indexOf" | "lastIndexOf", [Val::Str(text), rest @ ..]) => {
            meter.charge(text.len() as u64 / 10)?;
            return strings::index_of(name == "lastIndexOf", text, rest);
        }
        ("lists.range", [Val::Int(length)]) => {
            meter.charge(u64::try_from(*length).unwrap_or(0) + LIST_COST + 1)?;
            return Val::list((0..*length).map(Val::Int).collect());
        }
        (_, [list, rest @ ..]) if list.is_list() => (list, rest),
        _ => return Err(no_overload()),
    };
    match (name, rest) {
        ("first" | "last", []) => {
            meter.charge(1)?;
            let at = list
                .length()
                .checked_sub(1)
                .map(|last| if name == "last" { last } else { 0 });
            Val::optional(at.map(|at| list.item(at, meter)).transpose()?)
        }
        ("slice", [Val::Int(start), Val::Int(end)]) => {
            let invalid = |why: &str| failed(format!("cannot slice({start}, {end}), {why}"));
            let range = match (usize::try_from(*start), usize::try_from(*end)) {
                (Ok(start), Ok(end)) if start > end => {
                    return Err(invalid(
                        "start index must be less than or equal to end index",
                    ));
                }
                (Ok(_), Ok(end)) if end > list.length() => {
                    return Err(invalid(&format!("list is length {}", list.length())));
                }
                (Ok(start), Ok(end)) => start..end,
                _ => return Err(invalid("negative indexes not supported")),
            };
            meter.charge(range.len() as u64 + LIST_COST + 1)?;
            Val::list(range.map(|at| list.item(at, meter)).collect::<Res<_>>()?)
        }
        ("sets.contains" | "sets.equivalent" | "sets.intersects", [other]) if other.is_list() => {
            let is_mutual = name == "sets.equivalent";
            meter.charge(
                list.size()
                    .saturating_mul(other.size())
                    .saturating_mul(1 + u64::from(is_mutual))
                    .saturating_add(1),
            )?;
            Ok(Val::Bool(match name {
                "sets.intersects" => any(other, list, true, meter)?,
                _ => {
                    !(any(other, list, false, meter)?
                        || is_mutual && any(list, other, false, meter)?)
                }
            }))
        }
        ("sort", []) => sort_by(list, &list.items(meter)?, meter),
        ("flatten", []) => run(name, &[list.clone(), Val::Int(1)], meter),
        ("flatten", [Val::Int(depth)]) => {
            let depth = u64::try_from(*depth)
                .ok()
                .ok_or_else(|| failed("level must be non-negative"))?;
            meter.charge(sum([list.size().saturating_mul(depth), LIST_COST + 1]))?;
            let mut flat = Vec::new();
            flatten(list, depth, &mut flat, meter)?;
            Val::list(flat)
        }
        _ => of_items(name, list.items(meter)?, rest, meter),
    }
}

/// The functions that read all items.
fn of_items<'a>(
    name: &str,
    mut items: Vec<Val<'a>>,
    rest: &[Val<'a>],
    meter: &mut Meter,
) -> Res<Val<'a>> {
    meter.charge(match name {
        "reverse" => items.len() as u64 + LIST_COST + 1,
        "distinct" => pairwise_cost(&items),
        "unwrapOpt" | "optional.unwrap" => 1,
        _ => sum(items.iter().map(|item| {
            if matches!(item, Val::Str(_) | Val::Bytes(_)) {
                item.size() / 10
            } else {
                1
            }
        })),
    })?;
    match (name, rest) {
        ("isSorted", []) => items
            .windows(2)
            .try_fold(true, |so_far, pair| {
                Ok(so_far && order(&pair[0], &pair[1])?.is_le())
            })
            .map(Val::Bool),
        // The checker adds the zero of the items' type.
        ("sum", [zero]) => {
            let mut items = items.into_iter();
            let first = items.next().unwrap_or_else(|| zero.clone());
            let is_summable = matches!(
                first,
                Val::Int(_) | Val::Uint(_) | Val::Double(_) | Val::Duration(_)
            );
            let first = is_summable.then_some(first).ok_or_else(no_overload)?;
            items.try_fold(first, |total, item| {
                arithmetic("_+_", &[total, item], &mut Meter::default())
            })
        }
        ("min" | "max", []) => {
            let (mut items, better) = (
                items.into_iter(),
                if name == "min" {
                    Ordering::Less
                } else {
                    Ordering::Greater
                },
            );
            let first = items
                .next()
                .ok_or_else(|| failed(format!("{name} called on empty list")))?;
            items.try_fold(first, |best, item| {
                Ok(if order(&item, &best)? == better {
                    item
                } else {
                    best
                })
            })
        }
        ("indexOf" | "lastIndexOf", [wanted]) => {
            for step in 0..items.len() {
                let at = if name == "indexOf" {
                    step
                } else {
                    items.len() - 1 - step
                };
                if items[at].equals(wanted, meter)? {
                    return Ok(Val::count(at));
                }
            }
            Ok(Val::Int(-1))
        }
        ("reverse", []) => {
            items.reverse();
            Val::list(items)
        }
        ("distinct", []) => {
            let mut unique: Vec<Val<'a>> = Vec::new();
            for item in items {
                if !unique.iter().try_fold(false, |seen, earlier| {
                    if seen {
                        Ok(true)
                    } else {
                        item.equals(earlier, meter)
                    }
                })? {
                    unique.push(item);
                }
            }
            Val::list(unique)
        }
        ("unwrapOpt" | "optional.unwrap", []) => {
            let present = items.into_iter().filter_map(|item| match item {
                Val::Optional(value) => value.as_deref().cloned().map(Ok),
                _ => Some(Err(no_overload())),
            });
            Val::list(present.collect::<Res<_>>()?)
        }
        _ => Err(no_overload()),
    }
}

/// Whether any of `items` is in `list` or, if `is_member` is false, any is not.
fn any<'a>(items: &Val<'a>, list: &Val<'a>, is_member: bool, meter: &mut Meter) -> Res<bool> {
    for item in items.items(meter)? {
        if contains(list, &item, meter)? == is_member {
            return Ok(true);
        }
    }
    Ok(false)
}

fn flatten<'a>(list: &Val<'a>, depth: u64, flat: &mut Vec<Val<'a>>, meter: &mut Meter) -> Res<()> {
    for item in list.items(meter)? {
        if depth > 0 && item.is_list() {
            flatten(&item, depth - 1, flat, meter)?;
        } else {
            flat.push(item);
        }
    }
    Ok(())
}

fn pairwise_cost(items: &[Val<'_>]) -> u64 {
    sort_cost(
        items.len() as u64,
        matches!(items.first(), Some(Val::Str(_) | Val::Bytes(_))),
    )
}

/// The items of `list` in the order of their `keys`.
pub(crate) fn sort_by<'a>(list: &Val<'a>, keys: &[Val<'a>], meter: &mut Meter) -> Res<Val<'a>> {
    meter.charge(pairwise_cost(keys))?;
    for key in keys {
        meter.work(4 * (ITEM + key.byte_length()))?;
        if key.type_name() != keys[0].type_name() {
            return Err(failed("list elements must have the same type"));
        }
        // Also refuses NaN, so the order below is total.
        key.compare(key)
            .ok_or_else(|| failed("list elements must be comparable"))?;
    }
    let mut pairs: Vec<_> = keys.iter().zip(list.items(meter)?).collect();
    pairs.order_by(|a, b| a.0.compare(b.0).unwrap_or(Ordering::Equal));
    Val::list(pairs.into_iter().map(|(_, item)| item).collect())
}

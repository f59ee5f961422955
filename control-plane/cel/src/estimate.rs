//! The static cost of calls, as cel-go and Kubernetes estimate it from the sizes of the arguments.
//!
//! Their approximations are kept, also the odd ones: a higher estimate would refuse a CRD that Kubernetes accepts.

use crate::types::{Kind, Type};

pub(crate) const LIST_COST: u64 = 10;
pub(crate) const MAP_COST: u64 = 30;
pub(crate) const STRUCT_COST: u64 = 40;
/// An authorization check: two fit in the limit of one evaluation.
pub(crate) const CHECK_COST: u64 = 350_000;

/// The cost of reading a string.
pub(crate) fn traversal(length: u64) -> u64 {
    length.div_ceil(10)
}

pub(crate) fn regex_cost(text: u64, pattern: u64) -> u64 {
    traversal(text.saturating_add(1)).saturating_mul(pattern.div_ceil(4))
}

pub(crate) fn selector_cost(length: u64) -> u64 {
    sum([
        LIST_COST,
        traversal(length),
        length.div_ceil(2).saturating_mul(LIST_COST + STRUCT_COST),
    ])
}

/// The cost of comparing each item of a list with each other.
pub(crate) fn sort_cost(length: u64, of_strings: bool) -> u64 {
    let pairs = length.saturating_mul(length);
    sum([
        pairs,
        pairs,
        if of_strings { traversal(pairs) } else { 0 },
        LIST_COST + 1,
    ])
}

pub(crate) fn sum(costs: impl IntoIterator<Item = u64>) -> u64 {
    costs.into_iter().fold(0, u64::saturating_add)
}

/// Bounds on the length of a string, list or map.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Size {
    pub(crate) min: u64,
    pub(crate) max: u64,
}

impl Size {
    pub(crate) const UNKNOWN: Self = Self::up_to(u64::MAX);

    pub(crate) const fn up_to(max: u64) -> Self {
        Self { min: 0, max }
    }

    pub(crate) const fn exactly(size: u64) -> Self {
        Self {
            min: size,
            max: size,
        }
    }

    pub(crate) fn union(self, other: Self) -> Self {
        Self {
            min: self.min.min(other.min),
            max: self.max.max(other.max),
        }
    }
}

/// Where in the schema a value comes from.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Path<'e> {
    /// The value was computed. Kubernetes takes any part of such a value for `self`.
    #[default]
    Computed,
    Declared(&'e Type),
    Unknown,
}

impl<'e> Path<'e> {
    pub(crate) fn step(self, root: Self, part: impl FnOnce(&'e Type) -> Option<&'e Type>) -> Self {
        match self {
            Self::Computed => root,
            Self::Declared(whole) => part(whole).map_or(Self::Unknown, Self::Declared),
            Self::Unknown => Self::Unknown,
        }
    }

    pub(crate) fn size(self) -> Option<Size> {
        match self {
            Self::Declared(declared) => Some(Size::up_to(declared.max)),
            _ => None,
        }
    }
}

/// What is known of an expression's cost and value.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Estimate<'e> {
    pub(crate) cost: u64,
    pub(crate) size: Option<Size>,
    pub(crate) path: Path<'e>,
    /// The sizes of the keys and values of a list or map that was built by the expression.
    pub(crate) entries: Option<(Size, Size)>,
    /// The value of an integer literal.
    pub(crate) constant: Option<i64>,
}

impl Estimate<'_> {
    pub(crate) fn new(cost: u64, size: impl Into<Option<Size>>) -> Self {
        Self {
            cost,
            size: size.into(),
            ..Self::default()
        }
    }

    pub(crate) fn bounds(&self) -> Size {
        self.size.unwrap_or(Size::UNKNOWN)
    }

    pub(crate) fn max(&self) -> u64 {
        self.bounds().max
    }

    fn entries_with(&self, other: &Self) -> Option<(Size, Size)> {
        self.entries
            .zip(other.entries)
            .map(|(a, b)| (a.0.union(b.0), a.1.union(b.1)))
    }
}

/// The size that all values of a type have.
pub(crate) fn scalar_size(of: &Type) -> Option<Size> {
    match &of.kind {
        Kind::Bool
        | Kind::Int
        | Kind::Uint
        | Kind::Double
        | Kind::Duration
        | Kind::Timestamp
        | Kind::Date => Some(Size::exactly(1)),
        Kind::Optional(value) => scalar_size(value),
        _ => None,
    }
}

pub(crate) fn is_text(of: &Type) -> bool {
    matches!(of.kind, Kind::String | Kind::Bytes)
}

/// A call that matches one overload. The target of a method is the first argument.
pub(crate) struct Call<'c, 'e> {
    pub(crate) name: &'c str,
    pub(crate) is_method: bool,
    pub(crate) parameters: &'c [Type],
    pub(crate) types: &'c [Type],
    pub(crate) args: &'c [Estimate<'e>],
    pub(crate) root: Path<'e>,
}

impl<'e> Call<'_, 'e> {
    /// The estimate of the call, including its arguments.
    pub(crate) fn estimate(&self) -> Estimate<'e> {
        if let ("_?_:_", [condition, a, b]) = (self.name, self.args) {
            let cost = sum([condition.cost, a.cost.max(b.cost)]);
            return Estimate {
                entries: a.entries_with(b),
                ..Estimate::new(cost, a.bounds().union(b.bounds()))
            };
        }
        let own = self.own();
        Estimate {
            cost: sum(self.args.iter().map(|arg| arg.cost).chain([own.cost])),
            ..own
        }
    }

    fn item_path(&self) -> Path<'e> {
        self.args[0].path.step(self.root, Type::element)
    }

    /// The size of the items of the first argument, if it is known to be a list.
    fn item_size(&self) -> Option<u64> {
        self.types[0].element()?;
        let is_computed = matches!(self.args[0].path, Path::Computed);
        Some(
            self.item_path()
                .size()
                .filter(|_| !is_computed)
                .unwrap_or(Size::UNKNOWN)
                .max,
        )
    }

    fn own(&self) -> Estimate<'e> {
        let arg = |at: usize| self.args.get(at).copied().unwrap_or_default();
        let takes = |at: usize, of: &Type| self.parameters.get(at) == Some(of);
        let constant = |at: usize| {
            arg(at)
                .constant
                .map(|value| u64::try_from(value).unwrap_or(0))
        };
        let cost = |cost: u64| Estimate::new(cost, None);
        let list = |cost: u64, length: u64| {
            Estimate::new(sum([cost, LIST_COST + 1]), Size::exactly(length))
        };
        let (first, second) = (arg(0), arg(1));
        let (a, b) = (first.max(), second.max());
        let of_text = self.parameters.first().is_some_and(is_text);
        let of_list = matches!(
            self.parameters.first(),
            Some(Type {
                kind: Kind::List(_),
                ..
            })
        );
        match self.name {
            "dyn" => Estimate {
                entries: first.entries,
                ..Estimate::new(1, first.size)
            },
            "_[_]" if !matches!(self.parameters[0].kind, Kind::Optional(_)) => Estimate {
                path: self.item_path(),
                ..Estimate::new(1, first.entries.map(|entries| entries.1))
            },
            "_+_" if of_text || of_list => {
                let size = Size {
                    min: sum([first.bounds().min, second.bounds().min]),
                    max: sum([a, b]),
                };
                let cost = if of_list { 1 } else { traversal(size.max) };
                Estimate {
                    entries: first.entries_with(&second),
                    ..Estimate::new(cost, size)
                }
            }
            "_==_"
                if self.types[0] == self.types[1]
                    && let Kind::Opaque(name) = self.types[0].kind =>
            {
                match name {
                    "kubernetes.NamedFormat" => cost(7),
                    "kubernetes.URL" => cost(traversal(second.size.map_or(1, |size| size.max))),
                    _ => cost(1),
                }
            }
            "_==_" | "_!=_" => cost(traversal(a.min(b))),
            "_<_" | "_<=_" | "_>_" | "_>=_" if of_text => cost(traversal(a.min(b))),
            "@in" if matches!(self.parameters[1].kind, Kind::List(_)) => cost(b),
            "bytes" if takes(0, &Type::STRING) => {
                Estimate::new(traversal(a), Size::up_to(a.wrapping_mul(4)))
            }
            "string" if takes(0, &Type::BYTES) => Estimate::new(traversal(a), Size::up_to(a)),
            "strings.quote" => {
                Estimate::new(traversal(a), Size::up_to(a.wrapping_mul(2).wrapping_add(2)))
            }
            "startsWith" | "endsWith" => cost(traversal(b)),
            "contains" => cost(traversal(a).saturating_mul(traversal(b))),
            "matches" if self.is_method => cost(regex_cost(a, b)),
            "find" | "findAll" => Estimate::new(regex_cost(a, b), Size::up_to(a)),
            "url" | "jsonpatch.escapeKey" | "lowerAscii" | "upperAscii" | "substring" | "trim" => {
                Estimate::new(traversal(a), first.bounds())
            }
            "format" | "ip" | "cidr" | "isIP" | "isCIDR" | "quantity" | "isQuantity" | "semver"
            | "isSemver"
                if of_text =>
            {
                cost(traversal(a))
            }
            "ip.isCanonical" => cost(a.div_ceil(5)),
            "replace" => {
                let (shortest, replacement) = (second.bounds().min, arg(2).max());
                let size = match shortest {
                    0 => sum([a.saturating_add(1).saturating_mul(replacement), a]),
                    _ if replacement <= shortest => a,
                    _ => a.div_ceil(shortest).saturating_mul(replacement),
                };
                Estimate::new(a.div_ceil(5), Size::up_to(size))
            }
            "split" => Estimate::new(
                a.div_ceil(5),
                Size::up_to(arg(2).constant.map_or(a, i64::cast_unsigned)),
            ),
            "join" => {
                let separators = self
                    .args
                    .get(1)
                    .map_or(0, |_| b.saturating_mul(a.saturating_sub(1)));
                let size = sum([a.saturating_mul(self.item_size().unwrap_or(0)), separators]);
                Estimate::new(traversal(size), Size::up_to(size))
            }
            "isSorted" | "sum" | "min" | "max" | "indexOf" | "lastIndexOf" => {
                cost(match self.item_size() {
                    Some(size) if self.types[0].element().is_some_and(is_text) => {
                        a.saturating_mul(traversal(size) + 1)
                    }
                    Some(_) => a,
                    None => traversal(a),
                })
            }
            "slice" => {
                let length = constant(2)
                    .unwrap_or(a)
                    .wrapping_sub(constant(1).unwrap_or(0));
                list(length, length)
            }
            "lists.range" => list(
                constant(0).unwrap_or(u64::MAX),
                constant(0).unwrap_or(u64::MAX),
            ),
            "reverse" => list(a, a),
            "flatten" => list(
                a.saturating_mul(
                    self.args
                        .get(1)
                        .map_or(1, |_| constant(1).unwrap_or(u64::MAX)),
                ),
                a,
            ),
            "distinct" | "sort" => {
                let of_strings = self.parameters[0].element().is_some_and(is_text);
                Estimate::new(sort_cost(a, of_strings), Size::exactly(a.saturating_mul(a)))
            }
            "sets.contains" | "sets.intersects" => cost(sum([a.saturating_mul(b), 1])),
            "sets.equivalent" => cost(sum([a.saturating_mul(b).saturating_mul(2), 1])),
            "containsIP" | "containsCIDR" => {
                let parsing = if takes(1, &Type::STRING) {
                    traversal(b)
                } else {
                    0
                };
                cost(parsing + if self.name == "containsIP" { 4 } else { 7 })
            }
            "validate" => cost(traversal(b).saturating_mul(32)),
            "check" => cost(CHECK_COST),
            "fieldSelector" | "labelSelector" => cost(selector_cost(b)),
            _ => cost(1),
        }
    }
}

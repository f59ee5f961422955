//! The table of functions and operators. Each submodule declares its own and implements them.
//!
//! Overloads are separated by `;` and written as `parameters -> result`. A leading `.` makes the first parameter the
//! target of a method. `A` and `B` are type variables, `[T]` is a list, `{K:V}` a map and `?T` an optional. `Ord` stands
//! for each type with an order in turn.

pub(crate) mod authorizer;
pub(crate) mod convert;
pub(crate) mod kubernetes;
pub(crate) mod lists;
pub(crate) mod network;
pub(crate) mod operators;
pub(crate) mod printf;
pub(crate) mod strings;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::LazyLock;

use pintle_kube_types::quantity::Quantity;

use crate::lexer::Literal;
use crate::meter::Meter;
use crate::types::{Kind, Type};
use crate::url::Url;
use crate::value::{Res, Val, no_overload};
use crate::{Check, Decision, EvalError};

/// The most parameters of an overload.
pub(crate) const MAX_ARGS: usize = 4;

const ORDERED: [&str; 8] = [
    "int",
    "uint",
    "double",
    "bool",
    "duration",
    "timestamp",
    "string",
    "bytes",
];
const OPAQUE: [&str; 11] = [
    "kubernetes.URL",
    "net.IP",
    "net.CIDR",
    "kubernetes.Quantity",
    "kubernetes.Semver",
    "kubernetes.NamedFormat",
    "kubernetes.authorization.Authorizer",
    "kubernetes.authorization.PathCheck",
    "kubernetes.authorization.GroupCheck",
    "kubernetes.authorization.ResourceCheck",
    "kubernetes.authorization.Decision",
];

/// A value of a type of Kubernetes' libraries, in the order of [`OPAQUE`].
#[derive(Debug, PartialEq)]
pub(crate) enum Opaque {
    Url(Url),
    Ip(IpAddr),
    Cidr(ipnet::IpNet),
    Quantity(Quantity),
    /// Without build metadata, which does not count in comparisons.
    Semver(semver::Version),
    Format(&'static str),
    Authorizer(Check),
    PathCheck(Check),
    GroupCheck(Check),
    ResourceCheck(Check),
    Decision(Decision),
}

impl Opaque {
    pub(crate) fn type_name(&self) -> &'static str {
        OPAQUE[match self {
            Self::Url(_) => 0,
            Self::Ip(_) => 1,
            Self::Cidr(_) => 2,
            Self::Quantity(_) => 3,
            Self::Semver(_) => 4,
            Self::Format(_) => 5,
            Self::Authorizer(_) => 6,
            Self::PathCheck(_) => 7,
            Self::GroupCheck(_) => 8,
            Self::ResourceCheck(_) => 9,
            Self::Decision(_) => 10,
        }]
    }

    /// The bytes of text within, which a function may copy or compare.
    pub(crate) fn byte_length(&self) -> usize {
        match self {
            Self::Url(url) => url.byte_length(),
            Self::Semver(version) => version.pre.len(),
            Self::Authorizer(c)
            | Self::PathCheck(c)
            | Self::GroupCheck(c)
            | Self::ResourceCheck(c) => {
                let texts = [
                    &c.group,
                    &c.resource,
                    &c.subresource,
                    &c.namespace,
                    &c.name,
                    &c.field_selector,
                    &c.label_selector,
                ];
                texts.into_iter().chain(&c.path).map(String::len).sum()
            }
            _ => 0,
        }
    }
}

/// Takes the function's name and its arguments, the target first, and charges the cost.
pub(crate) type Implementation = for<'a> fn(&str, &[Val<'a>], &mut Meter) -> Res<Val<'a>>;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Run {
    /// Counts all of its work itself.
    Operator(Implementation),
    /// May read its text arguments once without counting that as work.
    Function(Implementation),
    /// The second argument is a regular expression.
    Search,
    /// Needs the authorizer callback.
    Authorize,
}

/// Names, separated by spaces, with their overloads.
pub(crate) type Declarations = &'static [(&'static str, &'static str)];

#[derive(Debug)]
pub(crate) struct Function {
    pub(crate) name: &'static str,
    pub(crate) overloads: Vec<Overload>,
    pub(crate) run: Run,
}

#[derive(Debug)]
pub(crate) struct Overload {
    pub(crate) is_method: bool,
    pub(crate) is_generic: bool,
    pub(crate) parameters: Vec<Type>,
    pub(crate) result: Type,
}

static FUNCTIONS: LazyLock<HashMap<&'static str, Function>> = LazyLock::new(|| {
    let libraries = [
        (operators::OPERATORS, Run::Operator(operators::run)),
        (operators::ARITHMETIC, Run::Operator(operators::arithmetic)),
        (convert::CONVERSIONS, Run::Function(convert::run)),
        (convert::CALENDAR, Run::Function(convert::calendar)),
        (strings::FUNCTIONS, Run::Function(strings::run)),
        (strings::SEARCHES, Run::Search),
        (lists::FUNCTIONS, Run::Function(lists::run)),
        (network::FUNCTIONS, Run::Function(network::run)),
        (kubernetes::FUNCTIONS, Run::Function(kubernetes::run)),
        (authorizer::FUNCTIONS, Run::Function(authorizer::run)),
        (authorizer::CHECK, Run::Authorize),
    ];
    let mut functions = HashMap::new();
    for (declarations, run) in libraries {
        for (names, signatures) in declarations {
            functions.extend(names.split(' ').map(|name| {
                (
                    name,
                    Function {
                        name,
                        overloads: overloads(signatures),
                        run,
                    },
                )
            }));
        }
    }
    functions
});

pub(crate) fn function(name: &str) -> Option<&'static Function> {
    FUNCTIONS.get(name)
}

/// Adds the call to `no such overload`, for the functions for which cel-go does.
pub(crate) fn name_overload(error: EvalError, name: &str, args: &[Val<'_>]) -> EvalError {
    if error != no_overload() || matches!(name, "contains" | "startsWith" | "endsWith") {
        return error;
    }
    let types: Vec<&str> = args.iter().map(Val::type_name).collect();
    EvalError::NoOverload(Some(format!("{name}({})", types.join(", "))))
}

/// The result of a conversion of a constant.
pub(crate) fn constant<'a>(function: &Function, argument: &'a Literal) -> Res<Val<'a>> {
    match function.run {
        Run::Function(run) => run(function.name, &[argument.into()], &mut Meter::default()),

        _ => Err(no_overload()),
    }
}

fn overloads(signatures: &str) -> Vec<Overload> {
    let mut overloads = Vec::new();
    for signature in signatures.split("; ") {
        for ordered in &ORDERED[..if signature.contains("Ord") {
            ORDERED.len()
        } else {
            1
        }] {
            let signature = signature.replace("Ord", ordered);
            let mut parameters: Vec<Type> = signature
                .split([' ', '.'])
                .filter(|word| !matches!(*word, "" | "->"))
                .map(parse_type)
                .collect();
            let result = parameters.pop().unwrap_or(Type::ERROR);
            let is_generic = signature
                .split(|c: char| !c.is_alphabetic())
                .any(|word| word == "A");
            overloads.push(Overload {
                is_method: signature.starts_with('.'),
                is_generic,
                parameters,
                result,
            });
        }
    }
    overloads
}

fn parse_type(text: &str) -> Type {
    let inner = || &text[1..text.len() - 1];
    match text {
        "A" => Type::of(Kind::Var(0)),
        "B" => Type::of(Kind::Var(1)),
        "type(A)" => Type::type_of(parse_type("A")),
        "dyn" => Type::DYN,
        "bool" => Type::BOOL,
        "int" => Type::INT,
        "uint" => Type::UINT,
        "double" => Type::DOUBLE,
        "string" => Type::STRING,
        "bytes" => Type::BYTES,
        "duration" => Type::DURATION,
        "timestamp" => Type::TIMESTAMP,
        _ if text.starts_with('?') => Type::optional(parse_type(&text[1..])),
        _ if text.starts_with('[') => Type::list(parse_type(inner())),
        _ if let Some((key, value)) = inner().split_once(':') => {
            Type::map_of(parse_type(key), parse_type(value))
        }
        _ => OPAQUE
            .into_iter()
            .find(|name| name.ends_with(text))
            .map_or(Type::ERROR, |name| Type::of(Kind::Opaque(name))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_signatures_are_valid() {
        for function in FUNCTIONS.values() {
            for overload in &function.overloads {
                assert!(overload.parameters.len() <= MAX_ARGS, "{}", function.name);
                assert!(
                    !format!("{overload:?}").contains("Error"),
                    "{}",
                    function.name
                );
            }
        }
    }
}

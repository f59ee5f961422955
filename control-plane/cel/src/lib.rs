//! The Common Expression Language as Kubernetes has it: for CRD validation rules, admission policies, match
//! conditions, device selectors and OIDC claim mappings. No I/O.
//!
//! Declare variables in an [`Env`], [`Env::compile`] an expression once, and [`Program::eval`] it with [`Bindings`]
//! and a budget:
//!
//! ```
//! use pintle_cel::{Bindings, Env, Type, Value};
//!
//! let spec = Type::object("selfType", [("replicas", Type::INT)]);
//! let program = Env::new().variable("self", spec.clone()).compile("self.replicas < 5")?;
//! assert_eq!(*program.result_type(), Type::BOOL);
//!
//! let object = serde_json::json!({"replicas": 3});
//! let bindings = Bindings::new().bind("self", Value::typed(&object, &spec));
//! let mut budget = pintle_cel::RUNTIME_BUDGET;
//! assert_eq!(program.eval(&bindings, &mut budget)?.as_bool(), Some(true));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! [`Env`], [`Type`] and [`Program`] are `Send + Sync`. [`Value`] and [`Bindings`] borrow and are not: create and
//! drop them between two `await`s.
//!
//! The `cel` crate, and `kube-cel` on top of it, have no type checker, cost estimate or cost limit, and their
//! evaluator cannot be interrupted. Their parsers are not used either: in 0.15.1 one overflows a 2 MiB stack at 16
//! nested parentheses (dev profile), and the other does so on long operator chains and drops source positions.

// Layer: types, costs and text formats
mod estimate;
pub mod formats;
mod meter;
pub mod pattern;
pub mod re2;
mod types;
mod unify;
mod url;

// Layer: syntax
mod lexer;
mod parser;

// Layer: values and their functions (cyclic)
mod library;
mod value;

// Layer: checking and evaluation
mod check;
pub mod device;
mod eval;
pub mod fuzzing;

#[cfg(test)]
mod tests;

use std::cell::RefCell;

use library::Opaque;
use meter::Meter;
pub use types::{ListType, Type, escape};
use value::{Res, Val};

/// The most that one evaluation of one expression may cost (`PerCallLimit`).
pub const PER_CALL_LIMIT: u64 = 1_000_000;
/// The budget of all rules of one custom resource, or of one policy binding (`RuntimeCELCostBudget`).
pub const RUNTIME_BUDGET: u64 = 10_000_000;
/// The budget of the match conditions of one webhook or policy binding.
pub const MATCH_CONDITIONS_BUDGET: u64 = 2_500_000;

/// The variables that expressions may use. Cheap to create and to clone.
#[derive(Clone, Debug, Default)]
pub struct Env {
    variables: Vec<(&'static str, Type)>,
    patch_types: bool,
    /// Has `cel.bind`, and takes sizes from `device`.
    for_devices: bool,
}

impl Env {
    /// An environment with all of Kubernetes' libraries and no variables.
    pub fn new() -> Self {
        Self::default()
    }

    /// Declares a variable, or replaces its declaration. The name may be qualified: `authorizer.requestResource`.
    #[must_use]
    pub fn variable(mut self, name: &'static str, declared: Type) -> Self {
        self.variables.retain(|(other, _)| *other != name);
        self.variables.push((name, declared));
        self
    }

    /// Declares `variables`, with the given names and their programs' result types. See [`Bindings::variables`].
    #[must_use]
    pub fn variables<'n>(self, declared: impl IntoIterator<Item = (&'n str, Type)>) -> Self {
        self.variable("variables", Type::variables(declared))
    }

    /// Allows `Object{..}`, `Object.spec{..}`, `JSONPatch{..}` and `jsonpatch.escapeKey`, for mutating policies.
    #[must_use]
    pub fn with_patch_types(mut self) -> Self {
        self.patch_types = true;
        self
    }

    /// Parses and type-checks an expression, and estimates its cost.
    pub fn compile(&self, source: &str) -> Result<Program, CompileError> {
        check::compile(self, source)
    }
}

/// Why an expression was refused. The text is cel-go's; callers add Kubernetes' prefix for the variant.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CompileError {
    /// Syntax or types: `ERROR: <input>:1:5: undefined field 'x'`, with the source line. Kubernetes' prefix is
    /// `compilation failed: `.
    #[error("{0}")]
    Check(String),
    /// A constant argument is invalid, such as the pattern of `find`. Kubernetes' prefix is
    /// `program instantiation failed: `.
    #[error("{0}")]
    Instantiation(String),
}

/// A compiled expression.
#[derive(Debug)]
pub struct Program {
    node: eval::Node,
    result: Type,
    references: Vec<&'static str>,
    cost: u64,
}

impl Program {
    /// The type of the result. Compare it with `==`, which ignores sizes: `*program.result_type() == Type::BOOL`.
    pub fn result_type(&self) -> &Type {
        &self.result
    }

    /// Whether the expression uses this declared variable, such as `oldSelf`. One that it does not use need not be
    /// bound.
    pub fn references(&self, variable: &str) -> bool {
        self.references.contains(&variable)
    }

    /// The worst-case cost of one evaluation as Kubernetes estimates it from the declared sizes. Saturates.
    pub fn estimated_cost(&self) -> u64 {
        self.cost
    }

    /// Evaluates the expression and subtracts its cost from `budget`, also if it fails.
    pub fn eval<'a>(
        &'a self,
        bindings: &Bindings<'a>,
        budget: &mut u64,
    ) -> Result<Value<'a>, EvalError> {
        eval::evaluate(self, bindings, budget).map(|value| Value(Ok(value)))
    }
}

/// Why an evaluation has no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EvalError {
    /// The expression failed, with cel-go's text: `no such key: x`, `division by zero`.
    #[error("{0}")]
    Failed(String),
    /// No overload takes these arguments. The field is the call, where cel-go names it.
    #[error("no such overload{}", .0.as_ref().map_or_default(|call| format!(": {call}")))]
    NoOverload(Option<String>),
    /// The evaluation cost more than [`PER_CALL_LIMIT`].
    #[error("operation cancelled: actual cost limit exceeded")]
    CostLimit,
    /// The evaluation cost more than the budget had left, which is now zero.
    #[error(
        "validation failed due to running out of cost budget, no further validation rules will be run"
    )]
    Budget,
    /// The authorizer callback had no decision for this check. Resolve it and evaluate again; the budget is unchanged.
    #[error("an authorization check is pending")]
    Pending(Box<Check>),
}

/// An authorization check that an expression makes with the `authorizer` library.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Check {
    /// The namespace and name given to `serviceAccount()`; `None` for the user of the request.
    pub service_account: Option<(String, String)>,
    /// The argument of `check()`.
    pub verb: String,
    /// The path of a non-resource check. If set, the fields below are empty.
    pub path: Option<String>,
    /// The API group.
    pub group: String,
    /// The resource.
    pub resource: String,
    /// The subresource, or empty.
    pub subresource: String,
    /// The namespace, or empty.
    pub namespace: String,
    /// The object's name, or empty.
    pub name: String,
    /// The field selector, unparsed, or empty.
    pub field_selector: String,
    /// The label selector, unparsed, or empty.
    pub label_selector: String,
}

/// The authorizer's answer to a [`Check`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    /// `allowed()`.
    pub allowed: bool,
    /// `reason()`.
    pub reason: String,
    /// `errored()` and `error()`.
    pub error: Option<String>,
}

/// The values of the declared variables, for any number of evaluations.
#[derive(Default)]
pub struct Bindings<'a> {
    values: Vec<(&'static str, Value<'a>)>,
    variables: Vec<Variable<'a>>,
    decide: Option<Decide<'a>>,
}

type Decide<'a> = &'a dyn Fn(&Check) -> Option<Decision>;

/// A field of `variables`.
struct Variable<'a> {
    name: &'a str,
    program: Result<&'a Program, &'a str>,
    value: RefCell<Option<Res<Val<'a>>>>,
}

impl<'a> Bindings<'a> {
    /// No variables.
    pub fn new() -> Self {
        Self::default()
    }

    /// Binds a variable, or replaces its value. Using an unbound variable fails with `no such attribute(s): NAME`.
    #[must_use]
    pub fn bind(mut self, name: &'static str, value: Value<'a>) -> Self {
        self.values.retain(|(other, _)| *other != name);
        self.values.push((name, value));
        self
    }

    /// Binds `variables`. Each is evaluated with these bindings when it is first used, at most once, and charged to
    /// the budget of that evaluation. One that failed to compile (`Err` with the message) fails when it is used.
    #[must_use]
    pub fn variables(
        mut self,
        programs: impl IntoIterator<Item = (&'a str, Result<&'a Program, &'a str>)>,
    ) -> Self {
        self.variables = programs
            .into_iter()
            .map(|(name, program)| Variable {
                name,
                program,
                value: RefCell::new(None),
            })
            .collect();
        self.bind("variables", Value(Ok(Val::Variables)))
    }

    /// Sets the callback that answers authorization checks. `None` ends the evaluation with [`EvalError::Pending`].
    /// The cost limit allows two checks per expression.
    #[must_use]
    pub fn authorizer(mut self, decide: &'a dyn Fn(&Check) -> Option<Decision>) -> Self {
        self.decide = Some(decide);
        self
    }
}

/// A CEL value. It borrows from JSON and from programs; nothing is converted until an expression reads it.
#[derive(Clone, Debug)]
pub struct Value<'a>(
    /// An error for JSON that does not fit its type; an expression fails when it reads that.
    Res<Val<'a>>,
);

impl<'a> Value<'a> {
    /// `null`.
    pub const NULL: Self = Self(Ok(Val::Null));

    /// JSON without a schema, for a variable declared as [`Type::DYN`]: objects are maps, and whole numbers are `int`.
    pub fn json(json: &'a serde_json::Value) -> Self {
        Self::typed(json, &value::DYN)
    }

    /// JSON seen through a declared type: escaped field names, string formats, `number` as `double`, set and map lists.
    pub fn typed(json: &'a serde_json::Value, declared: &'a Type) -> Self {
        Self(Val::view(json, declared, &mut Meter::default()))
    }

    /// `optional.of(value)` or `optional.none()`, for `optionalOldSelf`.
    pub fn optional(value: Option<Self>) -> Self {
        Self(
            value
                .map(|value| value.0)
                .transpose()
                .and_then(Val::optional),
        )
    }

    /// The value of `authorizer`, declared as [`Type::AUTHORIZER`].
    pub fn authorizer() -> Self {
        Self(Ok(Opaque::Authorizer(Check::default()).into()))
    }

    /// The value of `authorizer.requestResource`, declared as [`Type::RESOURCE_CHECK`]. The verb is ignored.
    pub fn resource_check(check: Check) -> Self {
        Self(Ok(Opaque::ResourceCheck(check).into()))
    }

    /// The value, if it is a `bool`.
    pub fn as_bool(&self) -> Option<bool> {
        if let Ok(Val::Bool(value)) = self.0 {
            Some(value)
        } else {
            None
        }
    }

    /// The value, if it is a `string`.
    pub fn as_str(&self) -> Option<&str> {
        if let Ok(Val::Str(text)) = &self.0 {
            Some(text)
        } else {
            None
        }
    }

    /// Whether the value is `null`.
    pub fn is_null(&self) -> bool {
        matches!(self.0, Ok(Val::Null))
    }

    /// The name of the runtime type: `string`, `list`, `map`, `null_type`, `Object`, `Object.spec`, `JSONPatch`.
    pub fn type_name(&self) -> &str {
        self.0.as_ref().map_or("error", Val::type_name)
    }

    /// The value as JSON. `Object{..}` and `JSONPatch{..}` become objects with the fields that were set, bytes
    /// base64, and timestamps and durations strings. Fails for values without a JSON form, above 64 MB, and if the
    /// name of a nested `Object.x{..}` does not match its path from an enclosing `Object{..}`.
    pub fn to_json(&self) -> Result<serde_json::Value, EvalError> {
        self.0.clone()?.to_json(None, &mut Meter::default())
    }
}

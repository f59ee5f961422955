//! Evaluates the rules of a schema for one write, within one cost budget.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::ops::ControlFlow::{self, Break, Continue};

use pintle_cel::{Bindings, EvalError, Program, RUNTIME_BUDGET};
use pintle_kube_types::FieldError;
use pintle_kube_types::field::ErrorType;
use serde_json::Value;

use super::{Rule, Rules};
use crate::field_path;
use crate::json::Json;
use crate::lists::{OldItems, unchanged};
use crate::node::{Kind, Node};
use crate::report::{At, Errors};

/// The longest result of a `messageExpression` that is used.
const MAX_MESSAGE_BYTES: usize = 5 << 10;

/// A value and its correlated old value.
struct Pair<'a> {
    node: &'a Node,
    new: Json<'a>,
    old: Json<'a>,
    unchanged: OnceCell<bool>,
}

impl Pair<'_> {
    fn is_unchanged(&self) -> bool {
        *self
            .unchanged
            .get_or_init(|| unchanged(self.node, self.new, self.old))
    }
}

/// Where a rule is evaluated.
#[derive(Clone, Copy)]
struct Site<'a> {
    node: &'a Node,
    value: &'a Value,
    at: &'a At<'a>,
    /// The value itself or, if it is not correlated, its nearest ancestor that is.
    nearest: Option<&'a Pair<'a>>,
}

pub(crate) struct Evaluator {
    pub(crate) errors: Errors,
    /// Failed rules that ratcheting lets pass.
    pub(crate) ratcheted: Errors,
    ratchet: bool,
    budget: u64,
}

impl Evaluator {
    pub(crate) fn new(ratchet: bool) -> Self {
        Self {
            errors: Errors::default(),
            ratcheted: Errors::default(),
            ratchet,
            budget: RUNTIME_BUDGET,
        }
    }

    /// Breaks when a cost limit is reached.
    pub(crate) fn run(
        &mut self,
        node: &Node,
        value: Json<'_>,
        old: Option<Json<'_>>,
        at: &At<'_>,
    ) -> ControlFlow<()> {
        self.value(node, value, old, None, at)
    }

    fn value<'a>(
        &mut self,
        node: &'a Node,
        new: Json<'a>,
        old: Option<Json<'a>>,
        ancestor: Option<&Pair<'a>>,
        at: &At<'_>,
    ) -> ControlFlow<()> {
        if !node.contains.rules || new.is_null() {
            return Continue(());
        }
        let old = old.filter(|old| !old.is_null());
        // The old object was converted to this version, so its type says nothing about the past.
        let is_type = matches!(at, At::Field(At::Base(_), "apiVersion" | "kind"));
        let pair = old.filter(|_| self.ratchet).map(|old| Pair {
            node,
            new,
            old,
            unchanged: OnceCell::new(),
        });
        let nearest = pair.as_ref().or(ancestor).filter(|_| !is_type);
        if let Some(rules) = &node.rules {
            self.rules(
                rules,
                Site {
                    node,
                    value: &visible(new),
                    at,
                    nearest,
                },
                old,
            )?;
        }
        for (name, value) in new.as_object().into_iter().flatten() {
            if let Some((child, at)) = node
                .locate(name, at)
                .filter(|(child, _)| child.contains.rules)
            {
                self.value(
                    child,
                    Json::Value(value),
                    old.and_then(|old| old.get(name)),
                    nearest,
                    &at,
                )?;
            }
        }
        if let Some(child) = node.items.as_deref().filter(|child| child.contains.rules) {
            let old_items = OldItems::of(node, old);
            for (index, item) in new.as_array().into_iter().flatten().enumerate() {
                let old = old_items.as_ref().and_then(|old_items| old_items.get(item));
                self.value(child, Json::Value(item), old, nearest, &at.index(index))?;
            }
        }
        Continue(())
    }

    fn rules(&mut self, rules: &Rules, site: Site<'_>, old: Option<Json<'_>>) -> ControlFlow<()> {
        let Some(declared) = rules.declared(site.node) else {
            self.fail(site, "rule compiler initialization error: failed to convert to declType for CEL validation rules");
            return Continue(());
        };
        // Converting a value can take time, as for `format: byte`, so all rules share the result.
        let new = pintle_cel::Value::typed(site.value, &declared.cel);
        let (old_json, old_value) = (OnceCell::new(), OnceCell::new());
        for rule in &rules.list {
            if self.errors.is_full() {
                return Break(());
            }
            let program = match rule.program(declared) {
                Ok(program) => program,
                Err(error) => {
                    self.fail(site, &format!("rule compile error: {error}"));
                    continue;
                }
            };
            let is_transition = program.references("oldSelf");
            if is_transition && old.is_none() && !rule.optional_old_self {
                continue;
            }
            let bindings = |program: &Program| {
                let bindings = Bindings::new().bind("self", new.clone());
                if !program.references("oldSelf") {
                    return bindings;
                }
                let old = old.map(|old| &**old_json.get_or_init(|| visible(old)));
                let typed =
                    |old| old_value.get_or_init(|| pintle_cel::Value::typed(old, &declared.cel));
                match old.map(typed).cloned() {
                    old if rule.optional_old_self => {
                        bindings.bind("oldSelf", pintle_cel::Value::optional(old))
                    }
                    Some(old) => bindings.bind("oldSelf", old),
                    None => bindings,
                }
            };
            // A rule that costs nothing, such as `true`, still takes time.
            let before = self.budget;
            let result = match before {
                0 => Err(EvalError::Budget),
                _ => program
                    .eval(&bindings(program), &mut self.budget)
                    .map(|value| value.as_bool()),
            };
            self.budget = self.budget.min(before.saturating_sub(1));
            match result {
                Ok(Some(true)) => {}
                Ok(_) => {
                    let message =
                        rule.message_program(declared)
                            .and_then(Result::ok)
                            .map(|program| {
                                let value = program.eval(&bindings(program), &mut self.budget)?;
                                Ok(value.as_str().unwrap_or("").trim().to_owned())
                            });
                    self.violation(rule, is_transition, message, site)?;
                }
                Err(error) => self.evaluation_error(rule, &error, site)?,
            }
        }
        Continue(())
    }

    /// Reports an error that is not the rule's verdict. Its value is the schema's type.
    fn fail(&mut self, site: Site<'_>, detail: &str) {
        self.errors.invalid(site.at, site.node.kind.name(), detail);
    }

    fn evaluation_error(
        &mut self,
        rule: &Rule,
        error: &EvalError,
        site: Site<'_>,
    ) -> ControlFlow<()> {
        let label = rule.label();
        let (detail, flow) = match error {
            EvalError::Budget => (error.to_string(), Break(())),
            EvalError::CostLimit => (
                format!(
                    "'{error}': no further validation rules will be run due to call cost exceeds limit for rule: {label}"
                ),
                Break(()),
            ),
            EvalError::NoOverload(_) => (
                format!(
                    "'{error}': call arguments did not match a supported operator, function or macro signature for rule: {label}"
                ),
                Continue(()),
            ),
            _ => (format!("{error} evaluating rule: {label}"), Continue(())),
        };
        self.fail(site, &detail);
        flow
    }

    /// Reports a rule that evaluated to false, given the result of its `messageExpression`.
    fn violation(
        &mut self,
        rule: &Rule,
        is_transition: bool,
        message: Option<Result<String, EvalError>>,
        site: Site<'_>,
    ) -> ControlFlow<()> {
        const STOP: &str = "no further validation rules will be run";
        let exhausted = match &message {
            Some(Err(EvalError::Budget)) => Some(format!(
                "messageExpression evaluation failed due to running out of cost budget, {STOP}"
            )),
            Some(Err(EvalError::CostLimit)) => Some(format!(
                "{STOP} due to call cost exceeds limit for messageExpression: {:?}",
                rule.message_source.as_deref().unwrap_or(""),
            )),
            _ => None,
        };
        // Running out of budget is never ratcheted: the rules that were not evaluated could fail.
        if let Some(detail) = exhausted {
            self.fail(site, &detail);
            return Break(());
        }
        let ratcheted = !is_transition && site.nearest.is_some_and(Pair::is_unchanged);
        let errors = if ratcheted {
            &mut self.ratcheted
        } else {
            &mut self.errors
        };
        errors.add(site.at, |path| {
            let field = rule
                .field_path
                .as_ref()
                .and_then(|field| field_path::resolve(site.node, field, true).ok());
            let path = field.map_or_else(|| path.clone(), |(field, _)| path.child(field.as_str()));
            let is_usable = |text: &String| {
                !text.is_empty() && text.len() <= MAX_MESSAGE_BYTES && !text.contains('\n')
            };
            let detail = message
                .and_then(Result::ok)
                .filter(is_usable)
                .unwrap_or_else(|| {
                    format!(
                        "{}{}",
                        if rule.message.is_empty() {
                            "failed rule: "
                        } else {
                            ""
                        },
                        rule.label()
                    )
                });
            match (rule.reason, site.node.kind) {
                (ErrorType::Required, _) => FieldError::required(&path, detail),
                (ErrorType::Forbidden, _) => FieldError::forbidden(&path, detail),
                (ErrorType::Duplicate, Kind::Object | Kind::Array) => {
                    FieldError::duplicate(&path, site.node.kind.name())
                }
                (ErrorType::Duplicate, _) => FieldError::duplicate(&path, site.value),
                (_, Kind::Object | Kind::Array) => FieldError::invalid_omitted(&path, detail),
                _ => FieldError::invalid(&path, site.value, detail),
            }
        });
        Continue(())
    }
}

/// The value as a rule gets it. A whole object is copied, without the metadata that rules cannot read.
fn visible(value: Json<'_>) -> Cow<'_, Value> {
    let Json::Root(fields) = value else {
        return value.to_value();
    };
    let copy = |name: &str, value: &Value| match value.as_object().filter(|_| name == "metadata") {
        Some(metadata) => {
            let names = metadata
                .iter()
                .filter(|(name, _)| matches!(name.as_str(), "name" | "generateName"));
            names
                .map(|(name, value)| (name.clone(), value.clone()))
                .collect()
        }
        None => value.clone(),
    };
    Cow::Owned(
        fields
            .iter()
            .map(|(name, value)| (name.clone(), copy(name, value)))
            .collect(),
    )
}

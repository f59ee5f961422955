//! The `ValidatingAdmissionPolicy` plugin.

use std::collections::{BTreeMap, BTreeSet};

use pintle_api::admission::{Plugin, Review};
use pintle_api::storage::lister::Lister;
use pintle_cel::RUNTIME_BUDGET;
use pintle_kube_types::lookup::{items, text};
use pintle_kube_types::status::Cause;
use pintle_kube_types::{Object, Reason, Status};
use pintle_macros::async_trait;
use pintle_reason::POLICY_DENIED;
use serde_json::{Value, json};

use super::{Invocation, Policies, Rules, VALIDATING_BINDINGS, VALIDATING_POLICIES, View};
use crate::admission::expression::{
    Activation, Environment, Evaluator, Expression, Failure, Interrupt, Purpose, Session,
};

/// A longer result of a `messageExpression` is not used.
const MAX_MESSAGE_BYTES: usize = 5 * 1024;
/// A longer value of an audit annotation is truncated.
const MAX_ANNOTATION_BYTES: usize = 10 * 1024;
const FAILURE_ANNOTATION: &str = "validation.policy.admission.k8s.io/validation_failure";

struct Validation {
    expression: Expression,
    message_expression: Option<Expression>,
    message: String,
    reason: Reason,
}

struct Validations {
    validations: Vec<Validation>,
    annotations: Vec<(String, Expression)>,
}

impl Rules for Validations {
    fn compile(spec: &Value, environment: &Environment) -> Self {
        let validations = items(&spec["validations"]).iter().map(|validation| {
            let source = text(&validation["expression"]);
            let message_expression = validation["messageExpression"].as_str();
            Validation {
                expression: environment.compile(source, Purpose::Condition),
                message_expression: message_expression
                    .map(|source| environment.compile(source, Purpose::Message)),
                message: match text(&validation["message"]).trim() {
                    "" => format!("failed expression: {}", source.trim()),
                    message => message.to_owned(),
                },
                reason: (validation["reason"].as_str()).map_or(Reason::Invalid, Reason::parse),
            }
        });
        let annotations = items(&spec["auditAnnotations"]).iter().map(|annotation| {
            let source = text(&annotation["valueExpression"]);
            let expression = environment.compile(source, Purpose::AuditAnnotation);
            (text(&annotation["key"]).to_owned(), expression)
        });
        Self {
            validations: validations.collect(),
            annotations: annotations.collect(),
        }
    }

    fn expressions(&self) -> impl Iterator<Item = &Expression> {
        let validations = self.validations.iter().flat_map(|validation| {
            std::iter::once(&validation.expression).chain(&validation.message_expression)
        });
        validations.chain(self.annotations.iter().map(|(_, expression)| expression))
    }
}

/// A validation that is false, or an error.
struct Violation {
    index: usize,
    message: String,
    /// `None` for an error, to which the `failurePolicy` applies.
    reason: Option<Reason>,
}

/// The result of a policy for one parameter object.
#[derive(Default)]
struct Outcome {
    violations: Vec<Violation>,
    /// The value or the error of each audit annotation.
    annotations: Vec<Result<String, String>>,
}

impl Outcome {
    fn error(message: String) -> Self {
        Self {
            violations: vec![Violation {
                index: 0,
                message,
                reason: None,
            }],
            annotations: Vec::new(),
        }
    }
}

impl Validations {
    fn evaluate(
        &self,
        session: &Session<'_>,
        activation: Activation<'_>,
    ) -> Result<Outcome, Interrupt> {
        let out_of_budget = || Ok(Outcome::error(Failure::Budget.to_string()));
        let bindings = session.bind(activation);
        let (mut outcome, mut budget) = (Outcome::default(), RUNTIME_BUDGET);
        for (index, validation) in self.validations.iter().enumerate() {
            let (message, reason) =
                match session.eval(&validation.expression, &bindings, &mut budget)? {
                    Ok(value) if value.as_bool() == Some(true) => continue,
                    Ok(_) => (validation.message.clone(), Some(validation.reason)),
                    Err(Failure::Expression(message)) => (message, None),
                    Err(Failure::Budget) => return out_of_budget(),
                };
            outcome.violations.push(Violation {
                index,
                message,
                reason,
            });
        }
        for violation in &mut outcome.violations {
            let expression = &self.validations[violation.index].message_expression;
            let (Some(expression), Some(_)) = (expression, violation.reason) else {
                continue;
            };
            // Whatever goes wrong here, the validation stays failed, with its static message.
            if let Ok(value) = session.eval(expression, &bindings, &mut budget)?
                && let Some(message) = value.as_str().map(str::trim)
                && (1..=MAX_MESSAGE_BYTES).contains(&message.len())
                && !message.contains('\n')
            {
                message.clone_into(&mut violation.message);
            }
        }
        budget = RUNTIME_BUDGET;
        for (_, expression) in &self.annotations {
            let result = match session.eval(expression, &bindings, &mut budget)? {
                Ok(value) => {
                    let value = value.as_str().unwrap_or_default().trim();
                    Ok(value[..value.floor_char_boundary(MAX_ANNOTATION_BYTES)].to_owned())
                }
                Err(Failure::Expression(message)) => Err(message),
                Err(Failure::Budget) => return out_of_budget(),
            };
            outcome.annotations.push(result);
        }
        Ok(outcome)
    }
}

/// What all policies together make of a request.
#[derive(Default)]
struct Verdict {
    /// The first one; later policies still warn and annotate.
    denial: Option<(String, Reason)>,
    /// The distinct values of each audit annotation.
    annotations: BTreeMap<String, BTreeSet<String>>,
}

impl Verdict {
    fn deny(&mut self, policy: &str, binding: Option<&str>, message: &str, reason: Reason) {
        self.denial.get_or_insert_with(|| {
            let binding = binding.map(|name| format!(" with binding '{name}'"));
            let binding = binding.unwrap_or_default();
            (POLICY_DENIED.with([&policy, &binding, &message]), reason)
        });
    }

    /// Takes the binding's `validationActions`.
    fn add(
        &mut self,
        review: &mut Review<'_>,
        invocation: &Invocation<Validations>,
        outcome: Outcome,
    ) {
        let Invocation {
            policy, binding, ..
        } = invocation;
        for violation in outcome.violations {
            if violation.reason.is_none() && policy.ignores_failures {
                continue;
            }
            let message = &violation.message;
            for action in &binding.actions {
                match action.as_str() {
                    "Warn" => review.warnings.push(format!(
                        "Validation failed for ValidatingAdmissionPolicy '{}' with binding '{}': {message}",
                        policy.name, binding.name,
                    )),
                    "Audit" => {
                        let failure = json!([{
                            "message": message,
                            "policy": policy.name,
                            "binding": binding.name,
                            "expressionIndex": violation.index,
                            "validationActions": binding.actions,
                        }]);
                        review.annotate(FAILURE_ANNOTATION, &failure.to_string());
                    }
                    _ => {
                        let reason = violation.reason.unwrap_or(Reason::Invalid);
                        self.deny(&policy.name, Some(&binding.name), message, reason);
                    }
                }
            }
        }
        for ((key, _), result) in policy.rules.annotations.iter().zip(outcome.annotations) {
            match result {
                Ok(value) if !value.is_empty() => {
                    let key = format!("{}/{key}", policy.name);
                    self.annotations.entry(key).or_default().insert(value);
                }
                Err(message) if !policy.ignores_failures => {
                    self.deny(&policy.name, Some(&binding.name), &message, Reason::Invalid);
                }
                _ => {}
            }
        }
    }

    fn conclude(self, review: &Review<'_>, object: Option<&Object>) -> Result<(), Status> {
        for (key, values) in self.annotations {
            review.annotate(&key, &Vec::from_iter(values).join(", "));
        }
        let Some((message, reason)) = self.denial else {
            return Ok(());
        };
        let mut status = super::forbidden(review, object, &message);
        (status.reason, status.code) = (reason, reason.code());
        status.details.get_or_insert_default().causes.push(Cause {
            message,
            ..Cause::default()
        });
        Err(status)
    }
}

pub(crate) struct ValidatingPolicies(Policies<Validations>);

impl ValidatingPolicies {
    pub(crate) fn new(lister: &Lister) -> Self {
        Self(Policies::new(
            lister,
            VALIDATING_POLICIES,
            VALIDATING_BINDINGS,
        ))
    }
}

#[async_trait]
impl Plugin for ValidatingPolicies {
    fn handles(&self, review: &Review<'_>) -> bool {
        self.0.may_apply(review)
    }

    async fn validate(
        &self,
        review: &mut Review<'_>,
        object: Option<&Object>,
    ) -> Result<(), Status> {
        let (context, attributes) = (review.context, review.attributes);
        let mut evaluator = Evaluator::new(&attributes.user, context.authorizers());
        let (mut verdict, mut cached) = (Verdict::default(), None);
        for selected in self.0.select(review, object).await {
            let invocation = match selected {
                Ok(invocation) => invocation,
                Err(fault) => {
                    let binding = fault.binding.as_deref();
                    verdict.deny(&fault.policy, binding, &fault.message, Reason::Invalid);
                    continue;
                }
            };
            let policy = &*invocation.policy;
            let view = match View::of(&mut cached, &invocation, review, object).await {
                Ok(view) => view,
                Err(_) if policy.ignores_failures => continue,
                Err(error) => {
                    let message = format!("failed to configure binding: {error}");
                    let binding = Some(&*invocation.binding.name);
                    verdict.deny(&policy.name, binding, &message, Reason::Invalid);
                    continue;
                }
            };
            for params in &invocation.params {
                let activation = view.activation(policy, params);
                let outcome = match policy.conditions.evaluate(&mut evaluator, activation).await {
                    Ok(true) => {
                        let run = evaluator.run(|it| policy.rules.evaluate(it, activation));
                        run.await
                    }
                    Ok(false) => continue,
                    Err(message) => Outcome::error(message),
                };
                verdict.add(review, &invocation, outcome);
            }
        }
        verdict.conclude(review, object)
    }
}

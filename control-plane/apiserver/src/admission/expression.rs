//! CEL in admission: match conditions, and the parts that they share with policies.

use std::collections::HashSet;
use std::sync::Arc;

use k8s_openapi::api::admissionregistration::v1::MatchCondition;
use pintle_api::auth::authorize::{Authorizers, aggregate};
use pintle_api::registry::Attributes;
use pintle_cel::MATCH_CONDITIONS_BUDGET;
use pintle_kube_types::validation::required_name;
use pintle_kube_types::{ErrorList, FieldError, Object, Path, names};
use serde_json::Value;

mod environment;
mod evaluator;

pub(crate) use environment::{Environment, Expression, Purpose};
pub(crate) use evaluator::{Activation, Evaluator, Failure, Interrupt, Session};

const MAX_MATCH_CONDITIONS: usize = 64;

/// The request that expressions are evaluated for.
#[derive(Clone, Copy)]
pub(crate) struct Input<'a> {
    /// Has the user, for `authorizer`.
    pub(crate) attributes: &'a Attributes,
    /// Decide the checks of `authorizer`.
    pub(crate) authorizers: &'a Authorizers,
    /// The AdmissionRequest as JSON, without `uid`, `object` and `oldObject`.
    pub(crate) request: &'a Value,
    /// `object`, in the matched version.
    pub(crate) object: Option<&'a Object>,
    /// `oldObject`, in the matched version.
    pub(crate) old: Option<&'a Object>,
}

/// The compiled `matchConditions` of a webhook or policy. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct MatchConditions(Arc<[Expression]>);

impl MatchConditions {
    /// Compiles a webhook's stored conditions. One that does not compile fails when it is evaluated.
    pub(crate) fn compile(conditions: &[MatchCondition]) -> Self {
        let sources = conditions.iter().map(|it| it.expression.as_str());
        Self::compile_in(&Environment::new(false), sources)
    }

    pub(crate) fn compile_in<'s>(
        environment: &Environment,
        sources: impl Iterator<Item = &'s str>,
    ) -> Self {
        let compiled = sources.map(|source| environment.compile(source, Purpose::Condition));
        Self(compiled.collect())
    }

    /// Whether there are none, so that no [`Input`] is needed.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether all conditions hold. A false one wins over errors; an error is Kubernetes' message, and the
    /// caller applies its `failurePolicy`. A long evaluation moves off the async runtime.
    pub(crate) async fn matches(&self, input: Input<'_>) -> Result<bool, String> {
        let copy_if_used = |variable, object: Option<&Object>| {
            let used = self.0.iter().any(|it| it.references(variable));
            object
                .filter(|_| used)
                .map_or(Value::Null, Object::to_value)
        };
        let object = copy_if_used("object", input.object);
        let old = copy_if_used("oldObject", input.old);
        let activation = Activation::new(input.request, &object, &old);
        let mut evaluator = Evaluator::new(&input.attributes.user, input.authorizers);
        self.evaluate(&mut evaluator, activation).await
    }

    pub(crate) async fn evaluate(
        &self,
        evaluator: &mut Evaluator<'_>,
        activation: Activation<'_>,
    ) -> Result<bool, String> {
        if self.is_empty() {
            return Ok(true);
        }
        // Kubernetes passes no namespace to match conditions.
        let activation = Activation {
            namespace: &Value::Null,
            ..activation
        };
        evaluator
            .run(|session| {
                let bindings = session.bind(activation);
                let (mut budget, mut errors) = (MATCH_CONDITIONS_BUDGET, Vec::new());
                for condition in &*self.0 {
                    match session.eval(condition, &bindings, &mut budget)? {
                        Ok(value) if value.as_bool() == Some(false) => return Ok(Ok(false)),
                        Ok(_) => {}
                        Err(Failure::Expression(message)) => errors.push(message),
                        Err(failure @ Failure::Budget) => return Ok(Err(failure.to_string())),
                    }
                }
                Ok(aggregate(errors).map_or(Ok(true), Err))
            })
            .await
    }
}

/// Validates the `matchConditions` of a webhook, which are at `path`.
pub(crate) fn validate_match_conditions(
    errors: &mut ErrorList,
    path: &Path,
    conditions: &[MatchCondition],
) {
    let conditions = conditions.iter().map(|it| (&*it.name, &*it.expression));
    validate_conditions_in(&Environment::new(false), errors, path, conditions);
}

/// Validates match conditions, given as names with expressions.
pub(crate) fn validate_conditions_in<'c>(
    environment: &Environment,
    errors: &mut ErrorList,
    path: &Path,
    conditions: impl ExactSizeIterator<Item = (&'c str, &'c str)>,
) {
    if conditions.len() > MAX_MATCH_CONDITIONS {
        let error = FieldError::too_many(path, conditions.len(), MAX_MATCH_CONDITIONS);
        errors.push(error);
    }
    let mut seen = HashSet::new();
    for (index, (name, source)) in conditions.enumerate() {
        let path = path.index(index);
        let at = path.child("expression");
        match source.trim() {
            "" => errors.push(FieldError::required(&at, "")),
            source => environment.validate(errors, &at, source, Purpose::Condition),
        }
        required_name(errors, &path.child("name"), name, names::qualified_name);
        if !name.is_empty() && !seen.insert(name) {
            errors.push(FieldError::duplicate(&path.child("name"), name));
        }
    }
}

//! The `MutatingAdmissionPolicy` plugin.

use pintle_api::admission::{Plugin, Review};
use pintle_api::storage::lister::Lister;
use pintle_cel::RUNTIME_BUDGET;
use pintle_kube_types::lookup::{items, text};
use pintle_kube_types::status::Cause;
use pintle_kube_types::{Object, Reason, Status};
use pintle_macros::async_trait;
use pintle_reason as reason;
use serde_json::Value;

use super::{
    Fault, Invocation, MUTATING_BINDINGS, MUTATING_POLICIES, Policies, Rules, View, patch,
};
use crate::admission::expression::{
    Activation, Environment, Evaluator, Expression, Interrupt, Purpose, Session,
};

struct Mutation {
    expression: Expression,
    /// `JsonPatch` or `ApplyConfiguration`.
    purpose: Purpose,
}

impl Mutation {
    /// The patch, as JSON.
    fn evaluate(
        &self,
        session: &Session<'_>,
        activation: Activation<'_>,
    ) -> Result<Result<Value, String>, Interrupt> {
        let (bindings, mut budget) = (session.bind(activation), RUNTIME_BUDGET);
        let patch = match session.eval(&self.expression, &bindings, &mut budget)? {
            Ok(value) => value
                .to_json()
                .map_err(|error| format!("type mismatch: {error}")),
            Err(failure) => Err(failure.to_string()),
        };
        Ok(patch)
    }
}

struct Mutations {
    mutations: Vec<Mutation>,
    /// Whether `reinvocationPolicy` is `IfNeeded`.
    reinvokes: bool,
}

impl Rules for Mutations {
    fn compile(spec: &Value, environment: &Environment) -> Self {
        let mutations = items(&spec["mutations"]).iter().map(|mutation| {
            let (field, purpose) = if mutation["patchType"] == "JSONPatch" {
                ("jsonPatch", Purpose::JsonPatch)
            } else {
                ("applyConfiguration", Purpose::ApplyConfiguration)
            };
            Mutation {
                expression: environment.compile(text(&mutation[field]["expression"]), purpose),
                purpose,
            }
        });
        Self {
            mutations: mutations.collect(),
            reinvokes: spec["reinvocationPolicy"] == "IfNeeded",
        }
    }

    fn expressions(&self) -> impl Iterator<Item = &Expression> {
        self.mutations.iter().map(|mutation| &mutation.expression)
    }
}

/// One pass of all policies over an object.
struct Pass<'p, 'a> {
    review: &'p mut Review<'a>,
    object: &'p mut Object,
    evaluator: Evaluator<'a>,
    /// Dropped when the object changes.
    view: Option<View>,
}

impl Pass<'_, '_> {
    /// Applies a policy with one parameter object. Returns the errors; one does not stop later mutations.
    async fn invoke(&mut self, invocation: &Invocation<Mutations>, params: &Value) -> Vec<String> {
        let policy = &*invocation.policy;
        // A binding has one policy, and its parameters are in one namespace.
        let id = format!(
            "policy binding {} {}",
            invocation.binding.name,
            text(&params["metadata"]["name"])
        );
        if self.review.reinvocation.skips(&id) {
            return Vec::new();
        }
        match self.matches(invocation, params).await {
            Ok(true) => {}
            result => return Vec::from_iter(result.err()),
        }
        let mut errors = Vec::new();
        for mutation in &policy.rules.mutations {
            errors.extend(self.apply(invocation, params, mutation).await.err());
        }
        if policy.rules.reinvokes {
            self.review.reinvocation.invoked(&id);
        }
        errors
    }

    async fn matches(
        &mut self,
        invocation: &Invocation<Mutations>,
        params: &Value,
    ) -> Result<bool, String> {
        let policy = &*invocation.policy;
        let view = View::of(&mut self.view, invocation, self.review, Some(self.object)).await;
        let activation = view.map_err(|it| it.message)?.activation(policy, params);
        let conditions = &policy.conditions;
        conditions.evaluate(&mut self.evaluator, activation).await
    }

    async fn apply(
        &mut self,
        invocation: &Invocation<Mutations>,
        params: &Value,
        mutation: &Mutation,
    ) -> Result<(), String> {
        let view = View::of(&mut self.view, invocation, self.review, Some(self.object)).await;
        let view = view.map_err(|error| error.message)?;
        let activation = view.activation(&invocation.policy, params);
        let run = self.evaluator.run(|it| mutation.evaluate(it, activation));
        let patch = run.await?;
        let matched = &invocation.matched;
        let schema = match &self.review.attributes.subresource {
            Some(name) => (matched.resource.subresource(name)).and_then(|it| it.schema.as_ref()),
            None => Some(&matched.resource.schema),
        };
        let patched = match mutation.purpose {
            Purpose::JsonPatch => patch::json(&view.object, &patch, schema),
            _ => patch::apply_configuration(&view.object, patch, schema),
        };
        let patched = patched.map_err(|error| error.to_string())?;
        if patched != view.object {
            self.view = None;
            let replaced = matched.replace(self.review, self.object, patched).await;
            replaced.map_err(|error| error.message)?;
        }
        Ok(())
    }
}

pub(crate) struct MutatingPolicies(Policies<Mutations>);

impl MutatingPolicies {
    pub(crate) fn new(lister: &Lister) -> Self {
        Self(Policies::new(lister, MUTATING_POLICIES, MUTATING_BINDINGS))
    }
}

#[async_trait]
impl Plugin for MutatingPolicies {
    fn handles(&self, review: &Review<'_>) -> bool {
        self.0.may_apply(review)
    }

    async fn mutate(&self, review: &mut Review<'_>, object: &mut Object) -> Result<(), Status> {
        let selected = self.0.select(review, Some(object)).await;
        let (context, attributes) = (review.context, review.attributes);
        let mut pass = Pass {
            review,
            object,
            evaluator: Evaluator::new(&attributes.user, context.authorizers()),
            view: None,
        };
        let mut failures = Vec::new();
        for selected in selected {
            let invocation = match selected {
                Ok(invocation) => invocation,
                Err(fault) => {
                    failures.push((Reason::Forbidden, fault));
                    continue;
                }
            };
            for params in &invocation.params {
                let errors = pass.invoke(&invocation, params).await;
                if invocation.policy.ignores_failures {
                    continue;
                }
                failures.extend(errors.into_iter().map(|message| {
                    let fault = Fault {
                        policy: invocation.policy.name.clone(),
                        binding: Some(invocation.binding.name.clone()),
                        message,
                    };
                    (Reason::Invalid, fault)
                }));
            }
        }
        let Some((reason, first)) = failures.first() else {
            return Ok(());
        };
        // The code stays 403 whatever the reason, as in Kubernetes.
        let mut status = super::forbidden(review, Some(object), "");
        (status.reason, status.message) = (*reason, denial(first));
        let causes = failures.iter().map(|(_, fault)| Cause {
            message: denial(fault),
            ..Cause::default()
        });
        status.details.get_or_insert_default().causes.extend(causes);
        Err(status)
    }
}

fn denial(fault: &Fault) -> String {
    let Fault {
        policy, message, ..
    } = fault;
    match &fault.binding {
        Some(binding) => reason::MUTATION_DENIED.with([policy, binding, message]),
        None => reason::MUTATION_INVALID.with([policy, message]),
    }
}

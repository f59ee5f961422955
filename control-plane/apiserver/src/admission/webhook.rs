//! The MutatingAdmissionWebhook and ValidatingAdmissionWebhook plugins.
//!
//! Webhooks run in the order of their configurations' names: mutating ones in sequence, validating ones in parallel.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use k8s_openapi::api::admissionregistration::v1::MatchCondition;
use pintle_api::admission::configurations::Configurations;
use pintle_api::admission::matching::{self, Match, Matcher};
use pintle_api::admission::{Plugin, Review, request};
use pintle_api::audit;
use pintle_api::outbound::{Client, Outbound};
use pintle_api::request::warnings;
use pintle_api::storage::lister::Lister;
use pintle_kube_types::lookup::{at, items, text};
use pintle_kube_types::patch::json::apply_json_patch;
use pintle_kube_types::{Object, Status, names};
use pintle_macros::async_trait;
use pintle_reason::WEBHOOK_FAILED;
use serde_json::{Value, json};

use super::expression::{Input, MatchConditions};

mod metrics;
mod protocol;

pub(crate) use metrics::Metrics;
use metrics::{Outcome, Series};
use protocol::Verdict;

/// The supported versions of `AdmissionReview`.
pub(crate) const REVIEW_VERSIONS: [&str; 2] = ["v1", "v1beta1"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Mutating,
    Validating,
}

/// The webhooks of one phase.
pub(crate) struct Webhooks {
    phase: Phase,
    configurations: Configurations<Vec<Webhook>>,
}

struct Webhook {
    configuration: String,
    name: String,
    phase: Phase,
    series: Arc<Series>,
    matcher: Matcher,
    conditions: MatchConditions,
    client: Client,
    /// The `apiVersion` of the `AdmissionReview`.
    api_version: String,
    timeout: Duration,
    fails_open: bool,
    reinvocable: bool,
}

/// A request in the version that a webhook asked for.
struct View {
    matched: Match,
    request: Value,
    object: Option<Object>,
    old: Option<Object>,
}

/// The `matchConditions` of a webhook in JSON.
pub(crate) fn match_conditions(webhook: &Value) -> Vec<MatchCondition> {
    let conditions = items(&webhook["matchConditions"]).iter();
    conditions
        .map(|condition| MatchCondition {
            name: text(&condition["name"]).to_owned(),
            expression: text(&condition["expression"]).to_owned(),
        })
        .collect()
}

impl Webhook {
    fn compile(
        configuration: &Object,
        webhook: &Value,
        phase: Phase,
        outbound: &Outbound,
        metrics: &Metrics,
    ) -> Self {
        let mut versions = items(&webhook["admissionReviewVersions"]).iter().map(text);
        let version = versions.find(|version| REVIEW_VERSIONS.contains(version));
        Self {
            configuration: configuration.name().unwrap_or_default().to_owned(),
            name: text(&webhook["name"]).to_owned(),
            phase,
            series: metrics.series(text(&webhook["name"]), phase),
            matcher: Matcher::webhook(webhook),
            conditions: MatchConditions::compile(&match_conditions(webhook)),
            client: outbound.webhook(&webhook["clientConfig"]),
            api_version: format!("admission.k8s.io/{}", version.unwrap_or("v1")),
            timeout: Duration::from_secs(webhook["timeoutSeconds"].as_u64().unwrap_or(10)),
            fails_open: webhook["failurePolicy"] == "Ignore",
            reinvocable: webhook["reinvocationPolicy"] == "IfNeeded",
        }
    }

    /// The request as this webhook sees it, if the webhook applies. `views` caches them by version.
    async fn select(
        &self,
        review: &Review<'_>,
        object: Option<&Object>,
        views: &mut Vec<Arc<View>>,
    ) -> Result<Option<Arc<View>>, Status> {
        let Some(matched) = self.matcher.matches(review, object).await? else {
            return Ok(None);
        };
        let is_same = |view: &&Arc<View>| Arc::ptr_eq(&view.matched.resource, &matched.resource);
        let view = if let Some(view) = views.iter().find(is_same) {
            view.clone()
        } else {
            let view = Arc::new(View {
                request: request::attributes(review, &matched, object),
                object: match object {
                    Some(object) => Some(matched.object(review, object).await?),
                    None => None,
                },
                old: matched.old_object(review).await?,
                matched,
            });
            views.push(view.clone());
            view
        };
        if self.conditions.is_empty() {
            return Ok(Some(view));
        }
        let input = Input {
            attributes: review.attributes,
            authorizers: review.context.authorizers(),
            request: &view.request,
            object: view.object.as_ref(),
            old: view.old.as_ref(),
        };
        match self.conditions.matches(input).await {
            Ok(holds) => Ok(holds.then_some(view)),
            Err(error) if self.fails_open => {
                tracing::warn!(
                    webhook = self.name,
                    error,
                    "failed to evaluate match conditions; skipping"
                );
                Ok(None)
            }
            Err(error) => Err(Status::forbidden(
                &review.attributes.resource.group_resource(),
                review.name(object),
                format!(
                    "{error} (in the match conditions of webhook {:?})",
                    self.name
                ),
            )),
        }
    }

    /// Applies a patch to the object, and returns whether that changed it.
    async fn apply(
        &self,
        review: &mut Review<'_>,
        view: &View,
        object: Option<&mut Object>,
        patch: &[u8],
    ) -> Result<bool, Status> {
        let name = &self.name;
        let (Some(object), Some(shown)) = (object, &view.object) else {
            return Err(Status::internal_error(format!(
                "admission webhook {name:?} attempted to modify the object, which is not supported for this operation"
            )));
        };
        let failed = |why: &str| {
            let why = why.trim_start_matches("Internal error occurred: ");
            Status::internal_error(format!(
                "failed to apply the patch of admission webhook {name:?}: {why}"
            ))
        };
        let patched = apply_json_patch(&shown.to_value(), patch);
        let patched = patched.map_err(|error| {
            let cause = std::error::Error::source(&error).unwrap_or(&error);
            failed(&cause.to_string())
        })?;
        let changed = view.matched.replace(review, object, patched).await;
        changed.map_err(|status| failed(&status.message))
    }
}

impl Webhooks {
    pub(crate) fn new(phase: Phase, lister: &Lister, outbound: Outbound, metrics: Metrics) -> Self {
        let plural = match phase {
            Phase::Mutating => "mutatingwebhookconfigurations",
            Phase::Validating => "validatingwebhookconfigurations",
        };
        let compile = move |configuration: &Object| {
            let webhooks = items(at(configuration, "/webhooks")).iter();
            webhooks
                .map(|webhook| Webhook::compile(configuration, webhook, phase, &outbound, &metrics))
                .collect()
        };
        Self {
            phase,
            configurations: Configurations::new(lister, plural, compile),
        }
    }

    async fn run_mutating(
        &self,
        review: &mut Review<'_>,
        mut object: Option<&mut Object>,
    ) -> Result<(), Status> {
        let configurations = self.configurations.current();
        let webhooks: Vec<&Webhook> = configurations.iter().flat_map(|it| it.iter()).collect();
        let round = u8::from(review.reinvocation.is_second_pass());
        let mut views = Vec::new();
        for (index, webhook) in webhooks.into_iter().enumerate() {
            let id = format!("webhook/{}/{}", webhook.configuration, webhook.name);
            if review.reinvocation.skips(&id) {
                continue;
            }
            let Some(view) = webhook
                .select(review, object.as_deref(), &mut views)
                .await?
            else {
                continue;
            };
            let position = format!("round_{round}_index_{index}");
            let started = Instant::now();
            let called = self.call(review, webhook, &view, &position).await;
            pintle_api::http::metrics::exclude_wait(started);
            let result = match called {
                Ok(Some(patch)) => {
                    views.clear();
                    let key = format!("patch.webhook.admission.k8s.io/{position}");
                    audit::annotate_content(&key, || {
                        json!({
                            "configuration": webhook.configuration, "webhook": webhook.name,
                            "patch": serde_json::from_slice::<Value>(&patch).ok(), "patchType": "JSONPatch",
                        })
                    });
                    webhook
                        .apply(review, &view, object.as_deref_mut(), &patch)
                        .await
                }
                other => other.map(|_| false),
            };
            let note = json!({
                "configuration": webhook.configuration, "webhook": webhook.name,
                "mutated": matches!(result, Ok(true)),
            });
            let key = format!("mutation.webhook.admission.k8s.io/{position}");
            review.annotate(&key, &note.to_string());
            result?;
            if webhook.reinvocable {
                review.reinvocation.invoked(&id);
            }
        }
        Ok(())
    }

    async fn run_validating(
        &self,
        review: &Review<'_>,
        object: Option<&Object>,
    ) -> Result<(), Status> {
        let configurations = self.configurations.current();
        let (mut selected, mut views) = (Vec::new(), Vec::new());
        for configuration in configurations.iter() {
            for webhook in configuration.iter() {
                if let Some(view) = webhook.select(review, object, &mut views).await? {
                    let position = format!("round_0_index_{}", selected.len());
                    selected.push((webhook, view, position));
                }
            }
        }
        let mut calls = Vec::new();
        for (webhook, view, position) in &selected {
            calls.push(self.call(review, webhook, view, position));
        }
        // The calls count as one wait, whichever ends first.
        let started = Instant::now();
        let results = join_all(calls).await;
        pintle_api::http::metrics::exclude_wait(started);
        results.into_iter().try_for_each(|result| result.map(drop))
    }

    /// Calls a webhook and applies its failure policy. `position` ends the keys of its audit annotations.
    async fn call(
        &self,
        review: &Review<'_>,
        webhook: &Webhook,
        view: &View,
        position: &str,
    ) -> Result<Option<Vec<u8>>, Status> {
        let (name, started) = (&webhook.name, Instant::now());
        let result = Box::pin(protocol::call(webhook, view)).await;
        let outcome = match &result {
            Ok(verdict) => (verdict.result.as_ref().err())
                .map_or(Outcome::Allowed, |status| Outcome::Denied(status.code)),
            Err(_) if webhook.fails_open => Outcome::FailedOpen,
            Err(_) => Outcome::FailedClosed,
        };
        webhook
            .series
            .observe(review.operation, outcome, started.elapsed());
        match result {
            Ok(Verdict {
                result,
                warnings: sent,
                annotations,
            }) => {
                warnings::add(sent);
                for (key, value) in annotations {
                    let key = format!("{name}/{key}");
                    if names::qualified_name(&key).is_empty() {
                        review.annotate(&key, &value);
                    }
                }
                result
            }
            Err(error) if webhook.fails_open => {
                tracing::warn!(webhook = name, %error, "failed to call a webhook; failing open");
                let phase = match self.phase {
                    Phase::Mutating => "mutation",
                    Phase::Validating => "validating",
                };
                let key = format!("failed-open.{phase}.webhook.admission.k8s.io/{position}");
                review.annotate(&key, name);
                Ok(None)
            }
            Err(error) => Err(Status::internal_error(WEBHOOK_FAILED.with([&name, &error]))),
        }
    }
}

#[async_trait]
impl Plugin for Webhooks {
    fn handles(&self, review: &Review<'_>) -> bool {
        !self.configurations.current().is_empty() && !matching::is_exempt(review)
    }

    async fn mutate(&self, review: &mut Review<'_>, object: &mut Object) -> Result<(), Status> {
        match self.phase {
            Phase::Mutating => self.run_mutating(review, Some(object)).await,
            Phase::Validating => Ok(()),
        }
    }

    async fn mutate_delete(&self, review: &mut Review<'_>) -> Result<(), Status> {
        match self.phase {
            Phase::Mutating => self.run_mutating(review, None).await,
            Phase::Validating => Ok(()),
        }
    }

    async fn validate(
        &self,
        review: &mut Review<'_>,
        object: Option<&Object>,
    ) -> Result<(), Status> {
        match self.phase {
            Phase::Mutating => Ok(()),
            Phase::Validating => self.run_validating(review, object).await,
        }
    }
}

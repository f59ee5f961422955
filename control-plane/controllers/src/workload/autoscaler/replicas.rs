//! The replica count that one metric proposes, with the arithmetic of Kubernetes' `replica_calculator.go`. Pure.

#![expect(
    clippy::cast_possible_truncation,
    clippy::cast_precision_loss,
    reason = "ratios are floats in Kubernetes too, and a cast from a float saturates"
)]

use std::collections::HashMap;
use std::fmt::Write as _;
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::autoscaling::v2::{
    ContainerResourceMetricStatus, ExternalMetricStatus, HPAScalingRules,
    HorizontalPodAutoscalerSpec, MetricIdentifier, MetricStatus, MetricTarget, MetricValueStatus,
    ObjectMetricStatus, PodsMetricStatus, ResourceMetricStatus,
};
use k8s_openapi::api::core::v1::ResourceRequirements;
use k8s_openapi::apimachinery::pkg::api::resource;
use pintle_client::PodView;
use pintle_kube_codec::Codec as _;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::quantity::Format;
use pintle_kube_types::{Quantity, resource_list};
use pintle_reason as reason;

use super::metrics::{ReadError, Sample, Source};
use crate::runtime::pods;

/// For this long after a pod's start, its CPU usage counts only if it was ready throughout the sample.
const CPU_INITIALIZATION: SignedDuration = SignedDuration::from_mins(5);
/// A pod whose readiness last changed this soon after its start, to false, has never been ready.
const INITIAL_READINESS_DELAY: SignedDuration = SignedDuration::from_secs(30);

/// How far the ratio of usage to target may be from 1 without a change.
#[derive(Debug, Clone, Copy)]
pub(super) struct Tolerance {
    up: f64,
    down: f64,
}

impl Tolerance {
    pub(super) fn of(spec: &HorizontalPodAutoscalerSpec) -> Self {
        let of = |rules: Option<&HPAScalingRules>| {
            let given = rules.and_then(|rules| milli(rules.tolerance.as_ref()));
            given.map_or(0.1, |it| it as f64 / 1000.0)
        };
        let behavior = spec.behavior.as_ref();
        Self {
            up: of(behavior.and_then(|it| it.scale_up.as_ref())),
            down: of(behavior.and_then(|it| it.scale_down.as_ref())),
        }
    }

    fn covers(self, ratio: f64) -> bool {
        (1.0 - self.down..=1.0 + self.up).contains(&ratio)
    }
}

/// The scaled object and its pods.
pub(super) struct Workload<'a> {
    pub(super) namespace: &'a str,
    pub(super) pods: &'a [Arc<PodView>],
    pub(super) replicas: i32,
    pub(super) status_replicas: i32,
    pub(super) tolerance: Tolerance,
    pub(super) now: Timestamp,
}

/// What one metric asks for.
#[derive(Debug)]
pub(super) struct Proposal {
    pub(super) replicas: i32,
    /// The metric, as conditions and Events name it.
    pub(super) metric: String,
    pub(super) status: MetricStatus,
}

/// Why one metric asks for nothing.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) reason: &'static str,
    pub(super) message: String,
    /// What precedes the message in the summary of all metrics.
    pub(super) context: String,
}

/// The messages are Kubernetes'.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("unable to get {0}{1}")]
    Read(String, ReadError),
    #[error("no pods returned by selector while calculating replica count")]
    NoPods,
    #[error("unable to calculate ready pods: {}", Error::NoPods)]
    NoPodsToCount,
    #[error("did not receive metrics for targeted pods (pods might be unready)")]
    NoReadyPods,
    #[error("no metrics returned matched known pods")]
    NoMatch,
    #[error("{}", reason::NO_REQUEST.with([.resource, .container, .pod]))]
    NoRequest {
        resource: String,
        container: String,
        pod: String,
    },
    #[error("missing pod-level request for {resource} in Pod {pod}")]
    NoPodRequest { resource: String, pod: String },
    #[error("container {container} not found in Pod {pod}")]
    NoContainer { container: String, pod: String },
    #[error(
        "invalid object metric source: neither a value target nor an average value target was set"
    )]
    NoTarget,
}

type Reading = Result<Vec<Sample>, ReadError>;
type Outcome = Result<(i32, MetricValueStatus), Error>;
/// Thousandths, by pod name.
type ByPod<'a> = HashMap<&'a str, i64>;

impl Workload<'_> {
    pub(super) fn propose(
        &self,
        source: &Source<'_>,
        reading: Reading,
    ) -> Result<Proposal, Failure> {
        let samples = |what: String| reading.map_err(|error| Error::Read(what, error));
        let failure = |reason, context: String| {
            move |error: Error| Failure {
                reason,
                message: error.to_string(),
                context,
            }
        };
        let mut status = MetricStatus::default();
        let (type_, replicas, metric) = match *source {
            Source::Resource {
                name,
                container,
                target,
            } => {
                let (type_, reason, noun) = match container {
                    None => ("Resource", "FailedGetResourceMetric", "resource"),
                    Some(_) => (
                        "ContainerResource",
                        "FailedGetContainerResourceMetric",
                        "container resource",
                    ),
                };
                let (measure, metric) = match target.average_value {
                    Some(_) => ("usage", format!("{name} resource")),
                    None => (
                        "utilization",
                        format!("{name} {noun} utilization (percentage of request)"),
                    ),
                };
                let (replicas, current) = samples(format!("metrics for resource {name}: "))
                    .and_then(|it| self.of_pods(&it, target, name, container))
                    .map_err(|error| Failure {
                        reason,
                        message: format!("failed to get {name} {measure}: {error}"),
                        context: match container {
                            None => format!("failed to get {name} resource metric value"),
                            Some(it) => format!("failed to get {it} container metric value"),
                        },
                    })?;
                let name = name.to_owned();
                if let Some(container) = container.map(str::to_owned) {
                    status.container_resource = Some(ContainerResourceMetricStatus {
                        container,
                        current,
                        name,
                    });
                } else {
                    status.resource = Some(ResourceMetricStatus { current, name });
                }
                (type_, replicas, metric)
            }
            Source::Pods(source) => {
                let (metric, name) = (source.metric.clone(), &source.metric.name);
                let context = "failed to get pods metric value".to_owned();
                let (replicas, current) = samples(format!("metric {name}: "))
                    .and_then(|it| self.of_pods(&it, &source.target, "", None))
                    .map_err(failure("FailedGetPodsMetric", context))?;
                status.pods = Some(PodsMetricStatus { current, metric });
                ("Pods", replicas, format!("pods metric {name}"))
            }
            Source::Object(source) => {
                let (object, name) = (&source.described_object, &source.metric.name);
                let (kind, namespace) = (&object.kind, self.namespace);
                let is_average = source.target.type_ == "AverageValue";
                let mut context = "failed to get object metric value".to_owned();
                let metric = if is_average {
                    context = format!("{context}: failed to get {name} object metric");
                    external_name(&source.metric)
                } else {
                    format!("{kind} metric {name}")
                };
                let what = format!("metric {name}: {kind} on {namespace} {}/", object.name);
                let (replicas, current) = samples(what)
                    .and_then(|it| match &*source.target.type_ {
                        "Utilization" => Err(Error::NoTarget),
                        _ => self.of_total(&it, &source.target, is_average),
                    })
                    .map_err(failure("FailedGetObjectMetric", context))?;
                status.object = Some(ObjectMetricStatus {
                    current,
                    described_object: object.clone(),
                    metric: source.metric.clone(),
                });
                ("Object", replicas, metric)
            }
            Source::External(source) => {
                let (metric, name) = (source.metric.clone(), &source.metric.name);
                let is_average = source.target.average_value.is_some();
                let inner = if is_average {
                    format!("{name} external metric")
                } else {
                    format!("external metric {name}")
                };
                let context =
                    format!("failed to get {name} external metric value: failed to get {inner}");
                let (namespace, selector) = (self.namespace, go_selector(&metric));
                let what = format!("external metric {namespace}/{name}/{selector}: ");
                let (replicas, current) = samples(what)
                    .and_then(|it| self.of_total(&it, &source.target, is_average))
                    .map_err(failure("FailedGetExternalMetric", context))?;
                status.external = Some(ExternalMetricStatus { current, metric });
                ("External", replicas, external_name(&source.metric))
            }
        };
        type_.clone_into(&mut status.type_);
        Ok(Proposal {
            replicas,
            metric,
            status,
        })
    }

    /// For a metric with a sample for each pod. `resource` is empty for a custom metric.
    fn of_pods(
        &self,
        samples: &[Sample],
        target: &MetricTarget,
        resource: &str,
        container: Option<&str>,
    ) -> Outcome {
        if self.pods.is_empty() {
            return Err(Error::NoPods);
        }
        let mut samples: HashMap<&str, &Sample> =
            samples.iter().map(|it| (&*it.name, it)).collect();
        let (mut ready, mut unready, mut missing) = (0_usize, Vec::new(), Vec::new());
        for pod in self.pods {
            let (name, phase) = (pod.name(), pods::phase(pod));
            let is_starting = |sample: &&Sample| resource == "cpu" && self.is_starting(pod, sample);
            if pod.is_deleting() || phase == "Failed" {
                samples.remove(name);
            } else if phase == "Pending" || samples.get(name).is_some_and(is_starting) {
                samples.remove(name);
                unready.push(name);
            } else if samples.contains_key(name) {
                ready += 1;
            } else {
                missing.push(name);
            }
        }
        if samples.is_empty() {
            return Err(Error::NoReadyPods);
        }
        let mut values: ByPod<'_> = samples.iter().map(|(name, it)| (*name, it.value)).collect();
        let goal = if let Some(average) = milli(target.average_value.as_ref()) {
            Goal::Average(average)
        } else {
            let requests = self
                .pods
                .iter()
                .map(|pod| request(pod, resource, container).map(|it| (pod.name(), it)));
            let percentage = target.average_utilization.unwrap_or(1);
            Goal::Utilization(percentage, requests.collect::<Result<_, _>>()?)
        };
        let (ratio, average, utilization) = goal.measure(&values)?;
        let current = MetricValueStatus {
            average_utilization: utilization,
            average_value: Some(quantity(average, resource == "memory")),
            value: None,
        };
        if missing.is_empty() && (unready.is_empty() || ratio <= 1.0) {
            return Ok((self.unless_tolerated(ratio, ratio * ready as f64), current));
        }
        // Pods without a sample are assumed to use whatever makes the change smaller.
        if ratio > 1.0 {
            values.extend(missing.iter().chain(&unready).map(|name| (*name, 0)));
        } else if ratio < 1.0 {
            values.extend(missing.iter().map(|name| (*name, goal.full_usage(name))));
        }
        let (damped, ..) = goal.measure(&values)?;
        let replicas = self.unless_tolerated(damped, damped * values.len() as f64);
        let reverses = (damped < 1.0 && (ratio > 1.0 || replicas > self.replicas))
            || (damped > 1.0 && (ratio < 1.0 || replicas < self.replicas));
        Ok((if reverses { self.replicas } else { replicas }, current))
    }

    /// For a metric that describes no single pod.
    fn of_total(&self, samples: &[Sample], target: &MetricTarget, is_average: bool) -> Outcome {
        let total = samples
            .iter()
            .map(|it| it.value)
            .fold(0, i64::saturating_add);
        let mut current = MetricValueStatus::default();
        if is_average {
            let target = milli(target.average_value.as_ref()).ok_or(Error::NoTarget)? as f64;
            let (total, running) = (total as f64, self.status_replicas);
            let average = (total / f64::from(running.max(1))).ceil();
            current.average_value = Some(quantity(average as i64, false));
            if self.tolerance.covers(total / (target * f64::from(running))) {
                return Ok((running, current));
            }
            return Ok(((total / target).ceil() as i32, current));
        }
        let ratio = total as f64 / milli(target.value.as_ref()).ok_or(Error::NoTarget)? as f64;
        current.value = Some(quantity(total, false));
        if self.replicas == 0 {
            return Ok((ratio.ceil() as i32, current));
        }
        if self.pods.is_empty() && !self.tolerance.covers(ratio) {
            return Err(Error::NoPodsToCount);
        }
        let is_ready = |pod: &&Arc<PodView>| pods::phase(pod) == "Running" && pod.is_ready();
        let ready = self.pods.iter().filter(is_ready).count();
        let replicas = self.unless_tolerated(ratio, ratio * ready as f64);
        // Unlike in Kubernetes, a target with work to do does not return to zero while its pods start.
        Ok((replicas.max((total > 0).into()), current))
    }

    fn unless_tolerated(&self, ratio: f64, replicas: f64) -> i32 {
        if self.tolerance.covers(ratio) {
            self.replicas
        } else {
            replicas.ceil() as i32
        }
    }

    /// Whether a CPU sample may include the pod's start-up.
    fn is_starting(&self, pod: &PodView, sample: &Sample) -> bool {
        let started = pod.status.as_ref().and_then(|it| it.start_time.as_ref());
        let (Some(started), Some(ready)) = (started, pod.condition("Ready")) else {
            return true;
        };
        let changed = ready.last_transition_time.as_ref();
        let changed = changed.map_or(Timestamp::UNIX_EPOCH, |time| time.0);
        let is_unready = ready.status == "False";
        if self.now.duration_since(started.0) < CPU_INITIALIZATION {
            // The time of the change is rounded down to a second, in which a container often starts and becomes ready.
            is_unready || sample.since.duration_since(changed) < SignedDuration::from_secs(1)
        } else {
            is_unready && changed.duration_since(started.0) < INITIAL_READINESS_DELAY
        }
    }
}

/// The target of a metric with a sample for each pod.
enum Goal<'a> {
    Average(i64),
    /// A percentage of the pods' requests.
    Utilization(i32, ByPod<'a>),
}

impl Goal<'_> {
    /// The ratio of usage to target, the average usage and the utilization. `values` is not empty.
    fn measure(&self, values: &ByPod<'_>) -> Result<(f64, i64, Option<i32>), Error> {
        let (mut usage, mut requested, mut count) = (0_i128, 0_i128, 0_i128);
        for (pod, value) in values {
            if let Self::Utilization(_, requests) = self {
                let Some(request) = requests.get(pod) else {
                    continue;
                };
                requested += i128::from(*request);
            }
            usage += i128::from(*value);
            count += 1;
        }
        let average = usage.checked_div(count).ok_or(Error::NoMatch)? as i64;
        match self {
            Self::Average(target) => Ok((average as f64 / *target as f64, average, None)),
            Self::Utilization(target, _) => {
                let percentage = (usage * 100).checked_div(requested).ok_or(Error::NoMatch)?;
                let percentage = percentage.clamp(i32::MIN.into(), i32::MAX.into()) as i32;
                let ratio = f64::from(percentage) / f64::from(*target);
                Ok((ratio, average, Some(percentage)))
            }
        }
    }

    /// The usage that is assumed of a pod without a sample before scaling down.
    fn full_usage(&self, pod: &str) -> i64 {
        match self {
            Self::Average(target) => *target,
            Self::Utilization(target, requests) => {
                let request = requests.get(pod).copied().unwrap_or(0);
                request.saturating_mul((*target).max(100).into()) / 100
            }
        }
    }
}

/// The request of one container, or of the pod: its own, or else the sum over its containers and sidecars.
fn request(pod: &PodView, resource: &str, container: Option<&str>) -> Result<i64, Error> {
    let name = || pod.name().to_owned();
    let spec = pod.spec.as_ref().ok_or(Error::NoMatch)?;
    let own = spec
        .resources
        .iter()
        .flat_map(|it| it.requests.iter().flatten());
    if container.is_none() && own.count() > 0 {
        let whole = serde_json::Value::from_json(&pod.json()).unwrap_or_default();
        let total = resource_list::pod_requests(&whole["spec"]);
        let request = total.get(resource).map(Quantity::milli_value);
        return request.ok_or_else(|| Error::NoPodRequest {
            resource: resource.to_owned(),
            pod: name(),
        });
    }
    let of = |it: &ResourceRequirements| milli(it.requests.as_ref()?.get(resource));

    let mut total = None;
    for it in spec.lasting_containers() {
        if container.is_none_or(|name| name == it.name) {
            let request = it.resources.as_ref().and_then(of);
            let request = request.ok_or_else(|| Error::NoRequest {
                resource: resource.to_owned(),
                container: it.name.clone(),
                pod: name(),
            })?;
            total = Some(request.saturating_add(total.unwrap_or(0)));
        }
    }
    total.ok_or_else(|| Error::NoContainer {
        container: container.unwrap_or_default().to_owned(),
        pod: name(),
    })
}

fn milli(quantity: Option<&resource::Quantity>) -> Option<i64> {
    Some(Quantity::try_from(quantity?).ok()?.milli_value())
}

fn quantity(milli: i64, is_binary: bool) -> resource::Quantity {
    if !is_binary {
        return Quantity::from_milli(milli).into();
    }
    let whole = Quantity::from_units(milli / 1000, Format::BinarySi);
    whole.add(&Quantity::from_milli(milli % 1000)).into()
}

fn external_name(metric: &MetricIdentifier) -> String {
    format!("external metric {}({})", metric.name, go_selector(metric))
}

/// A metric's selector as Go prints it.
fn go_selector(metric: &MetricIdentifier) -> String {
    let Some(selector) = &metric.selector else {
        return "nil".to_owned();
    };
    let (mut labels, mut expressions) = (String::new(), String::new());
    for (key, value) in selector.match_labels.iter().flatten() {
        write!(labels, "{key}: {value},").ok();
    }
    for it in selector.match_expressions.iter().flatten() {
        let (key, operator) = (&it.key, &it.operator);
        let values = it.values.as_deref().unwrap_or_default().join(" ");
        let fields = format!("Key:{key},Operator:{operator},Values:[{values}],");
        write!(expressions, "LabelSelectorRequirement{{{fields}}},").ok();
    }
    format!(
        "&LabelSelector{{MatchLabels:map[string]string{{{labels}}},\
         MatchExpressions:[]LabelSelectorRequirement{{{expressions}}},}}"
    )
}

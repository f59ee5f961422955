//! `metrics.k8s.io`: the NodeMetrics and PodMetrics kinds, as metrics-server serves them.
//!
//! Nothing is stored. A request selects Nodes or Pods from the watch cache and asks only their nodes
//! ([`reports`]). A user's APIService for a version takes precedence, because the aggregator routes first.

mod reports;
mod schema;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use pintle_api::aggregator::METRICS;
use pintle_api::registry::strategy::Plain;
use pintle_api::registry::{Attributes, Context, Handler, Resource};
use pintle_api::storage::hub::Entry;
use pintle_api::storage::key;
use pintle_api::storage::watch::Filter;
use pintle_api::table::format::{name, object_list, object_text, text};
use pintle_api::table::{Column, NAME, Printer, column, no_conditions};
use pintle_kube_types::access::is_terminal;
use pintle_kube_types::time::format_time;
use pintle_kube_types::{Object, Quantity, Status};
use pintle_macros::async_trait;
use pintle_util::duration;
use pintle_util::sort::CollectTree as _;
use serde_json::{Value, json};

use self::reports::{Figures, Report, Reports};

pub(crate) const GROUP: &str = METRICS;

/// NodeMetrics and PodMetrics in `v1` and then in `v1beta1`. All share the nodes' reports.
pub(crate) fn resources() -> [Resource; 4] {
    let reports = Arc::<Reports>::default();
    [
        Resource::of::<schema::NodeMetrics<false>>(Plain, &TABLE),
        Resource::of::<schema::PodMetrics<false>>(Plain, &TABLE),
        Resource::of::<schema::NodeMetrics<true>>(Plain, &TABLE),
        Resource::of::<schema::PodMetrics<true>>(Plain, &TABLE),
    ]
    .map(|resource| resource.served_by(&["get", "list"], Metrics(reports.clone())))
}

struct Metrics(Arc<Reports>);

/// A Node or a Pod.
struct Subject {
    entry: Arc<Entry>,
    node: String,
    labels: Value,
}

#[async_trait]
impl Handler for Metrics {
    async fn select(
        &self,
        context: &dyn Context,
        attributes: &Attributes,
        filter: &Filter,
    ) -> Result<Vec<Object>, Status> {
        let source = source(context, attributes).await?;
        let below = filter.scope.get(filter.prefix..).unwrap_or_default();
        let mut filter = filter.clone();
        filter.prefix = source.prefix.len();
        filter.scope = format!("{}{below}", source.prefix);
        filter.selectable = source.fields.clone();
        let cache = context.storage().hub().resource(&source.prefix);
        let mut entries = cache.snapshot(&filter.scope).entries;
        entries.retain(|entry| filter.matches(entry));
        Ok(self.measure(context, attributes, &source, entries).await)
    }

    async fn get(&self, context: &dyn Context, attributes: &Attributes) -> Result<Object, Status> {
        let (source, name) = (source(context, attributes).await?, attributes.name()?);
        let key = key::scope(&source.prefix, attributes.namespace.as_deref()) + name;
        let cache = context.storage().hub().resource(&source.prefix);
        let mut entries = cache.snapshot(&key).entries;
        entries.retain(|entry| entry.store_key() == key.as_bytes());
        let missing = if entries.is_empty() {
            &source
        } else {
            &attributes.resource
        };
        let mut found = self.measure(context, attributes, &source, entries).await;
        found
            .pop()
            .ok_or_else(|| Status::not_found(&missing.group_resource(), name))
    }
}

/// The core resource of the same name, once its watch cache is current.
async fn source(context: &dyn Context, attributes: &Attributes) -> Result<Arc<Resource>, Status> {
    context.storage().catch_up().await?;
    let registry = context.registry();
    registry.find("", "v1", &attributes.resource.plural)
}

impl Metrics {
    /// The metrics of those objects that have any.
    async fn measure(
        &self,
        context: &dyn Context,
        attributes: &Attributes,
        source: &Resource,
        entries: Vec<Arc<Entry>>,
    ) -> Vec<Object> {
        let subjects = entries.into_iter();
        let subjects: Vec<_> = subjects.filter_map(|it| subject(source, it)).collect();
        let nodes: BTreeSet<_> = subjects.iter().map(|it| it.node.clone()).collect_tree();
        let reports = self.0.get(context.config(), nodes).await;
        let now = context.storage().now();
        let (version, mut objects) = (attributes.resource.api_version(), Vec::new());
        for subject in subjects {
            let report = reports.get(&subject.node);
            objects.extend(report.and_then(|report| object(subject, &report.page, &version, now)));
            tokio::task::coop::consume_budget().await;
        }
        objects
    }
}

/// `None` for a pod that is not on a node, or has terminated.
fn subject(source: &Resource, entry: Arc<Entry>) -> Option<Subject> {
    let selectable = entry.selectable(&source.fields);
    let field = |name: &str| selectable.field(name).unwrap_or_default();
    let node = if source.namespaced {
        field("spec.nodeName")
    } else {
        entry.object_key()
    };
    if node.is_empty() || is_terminal(field("status.phase")) {
        return None;
    }
    let (node, labels) = (node.to_owned(), selectable.labels().collect());
    Some(Subject {
        entry,
        node,
        labels,
    })
}

fn object(subject: Subject, report: &Report, api_version: &str, now: Timestamp) -> Option<Object> {
    let key = subject.entry.object_key();
    let (mut object, oldest) = if let Some((namespace, name)) = key.split_once('/') {
        let containers = report.pods.get(key)?;
        let container = |(name, figures)| json!({"name": name, "usage": usage(figures)});
        let object = json!({
            "kind": "PodMetrics",
            "metadata": {"name": name, "namespace": namespace},
            "containers": containers.iter().map(container).collect::<Value>(),
        });
        // The autoscaler checks that the window begins after the pod became ready.
        (
            object,
            containers.values().max_by_key(|it| it.window_nanos)?,
        )
    } else {
        let node = report.node.as_ref()?;
        let object =
            json!({"kind": "NodeMetrics", "metadata": {"name": key}, "usage": usage(node)});
        (object, node)
    };
    let timestamp = Timestamp::from_nanosecond(oldest.timestamp_nanos.into()).ok()?;
    object["apiVersion"] = api_version.into();
    object["timestamp"] = format_time(timestamp).into();
    object["window"] = duration::go(Duration::from_nanos(oldest.window_nanos)).into();
    object["metadata"]["creationTimestamp"] = format_time(now).into();
    if subject.labels.as_object().is_some_and(|it| !it.is_empty()) {
        object["metadata"]["labels"] = subject.labels;
    }
    Object::from_value(object)
}

fn usage(figures: &Figures) -> Value {
    let canonical = |text: String| Quantity::parse(&text).map_or(text, |it| it.to_string());
    json!({
        "cpu": canonical(format!("{}n", figures.nano_cores)),
        "memory": canonical(format!("{}Ki", figures.working_set_bytes.div_ceil(1024))),
    })
}

const fn formatted(
    name: &'static str,
    format: &'static str,
    about: &'static str,
) -> Column<'static> {
    Column {
        format,
        ..column(name, "string", about)
    }
}

static TABLE: Printer = Printer {
    columns: &[
        NAME.column,
        formatted("cpu", "quantity", "Average CPU usage in the window."),
        formatted("memory", "quantity", "Working set."),
        formatted(
            "Window",
            "duration",
            "Time over which CPU usage is averaged.",
        ),
    ],
    cells: |object, _| {
        let total = |pointer: &str| {
            let containers = object_list(object, "/containers").iter();
            let all = containers.map(|container| text(container, pointer));
            let all = all.chain([object_text(object, pointer)]);
            let all = all.filter_map(|amount| Quantity::parse(amount).ok());
            Value::from(all.fold(Quantity::ZERO, |sum, it| sum.add(&it)).to_string())
        };
        vec![
            name(object),
            total("/usage/cpu"),
            total("/usage/memory"),
            object_text(object, "/window").into(),
        ]
    },
    conditions: no_conditions,
};

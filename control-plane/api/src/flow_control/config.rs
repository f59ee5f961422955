//! FlowSchemas and PriorityLevelConfigurations in the form that classifies requests.

use std::sync::Arc;

use ::http::HeaderValue;
use pintle_kube_types::Object;
use pintle_kube_types::lookup::{at, items, text};
use pintle_util::sort::Order as _;
use serde_json::Value;

use super::defaults::{self, CATCH_ALL};
use super::metrics::Stats;
use super::pacer::Lane;
use super::queue_set::{Limits, Overflow};
use crate::access::Access;
use crate::auth::{SERVICE_ACCOUNT_PREFIX, UserInfo};

/// Kubernetes' `--max-requests-inflight` plus `--max-mutating-requests-inflight`.
const SERVER_SEATS: u32 = 600;
/// The most seats of one request.
const MAX_WIDTH: u32 = 10;

#[derive(Default)]
pub(super) struct Config {
    /// In the order in which they are matched.
    pub(super) schemas: Vec<Arc<Schema>>,
    pub(super) levels: Vec<Arc<Level>>,
}

pub(super) struct Level {
    pub(super) name: Arc<str>,
    pub(super) uid: HeaderValue,
    pub(super) limits: Limits,
    pub(super) max_width: u32,
    pub(super) lane: Arc<Lane>,
}

pub(super) struct Schema {
    pub(super) name: String,
    pub(super) uid: HeaderValue,
    pub(super) level: Arc<Level>,
    pub(super) stats: Arc<Stats>,
    precedence: u32,
    distinguisher: Distinguisher,
    rules: Vec<Rule>,
}

enum Distinguisher {
    None,
    User,
    Namespace,
}

struct Rule {
    subjects: Vec<Subject>,
    resources: Vec<ResourceRule>,
    /// Verbs and URLs.
    paths: Vec<(Names, Names)>,
}

enum Subject {
    Anyone,
    User(String),
    Group(String),
    /// All service accounts of a namespace.
    Prefix(String),
}

struct ResourceRule {
    verbs: Names,
    groups: Names,
    resources: Names,
    namespaces: Names,
    cluster_scope: bool,
}

/// `None` for `*`.
struct Names(Option<Vec<String>>);

impl Config {
    /// Stands in for missing mandatory objects, and leaves out schemas whose level is missing.
    pub(super) fn new(schemas: &[Object], levels: &[Object], previous: &Self) -> Self {
        let mandatory = (defaults::mandatory_schemas(), defaults::mandatory_levels());
        let levels = with_missing(levels, &mandatory.1);
        let shares =
            |level: &Object| u64::from(number(&section(level)["nominalConcurrencyShares"]));
        let total = levels.iter().map(|level| shares(level)).sum::<u64>().max(1);
        let levels = levels.iter().map(|level| {
            let nominal = (u64::from(SERVER_SEATS) * shares(level)).div_ceil(total);
            Arc::new(Level::new(level, nominal))
        });
        let levels: Vec<_> = levels.collect();
        let schemas = with_missing(schemas, &mandatory.0).into_iter();
        let schemas = schemas.filter_map(|schema| {
            let name = text(at(schema, "/spec/priorityLevelConfiguration/name"));
            let level = levels.iter().find(|level| &*level.name == name)?;
            Some(Arc::new(Schema::new(schema, level.clone(), previous)))
        });
        let mut schemas: Vec<_> = schemas.collect();
        schemas.order_by(|a, b| (a.precedence, &a.name).cmp(&(b.precedence, &b.name)));
        Self { schemas, levels }
    }

    /// The first schema that matches. A user in neither of the two built-in groups falls to `catch-all` too.
    pub(super) fn classify(&self, access: &Access<'_>) -> Option<&Arc<Schema>> {
        let matches = |schema: &&Arc<Schema>| schema.rules.iter().any(|rule| rule.matches(access));
        let matched = self.schemas.iter().find(matches);
        matched.or_else(|| self.schemas.iter().find(|schema| schema.name == CATCH_ALL))
    }
}

fn with_missing<'a>(stored: &'a [Object], mandatory: &'a [Object]) -> Vec<&'a Object> {
    let is_missing = |object: &&Object| stored.iter().all(|it| it.name() != object.name());
    let missing = mandatory.iter().filter(is_missing);
    stored.iter().chain(missing).collect()
}

/// The part of a level's spec that its type selects.
fn section(level: &Object) -> &Value {
    match text(at(level, "/spec/type")) {
        "Exempt" => at(level, "/spec/exempt"),
        _ => at(level, "/spec/limited"),
    }
}

fn number(value: &Value) -> u32 {
    let number = value.as_u64().and_then(|number| number.try_into().ok());
    number.unwrap_or(0)
}

fn uid(object: &Object) -> HeaderValue {
    let uid = HeaderValue::from_str(object.uid().unwrap_or_default());
    uid.unwrap_or(HeaderValue::from_static(""))
}

impl Level {
    fn new(object: &Object, nominal: u64) -> Self {
        let spec = section(object);
        let seats =
            |seats: u64| u32::try_from(seats).map_or(SERVER_SEATS, |it| it.min(SERVER_SEATS));
        let percent = |value: &Value| seats((nominal * u64::from(number(value)) + 50) / 100);
        let (nominal, queuing) = (seats(nominal), &spec["limitResponse"]["queuing"]);
        let hand_size = number(&queuing["handSize"]).max(1);
        let overflow = match text(&spec["limitResponse"]["type"]) {
            "" => Overflow::Exempt,
            "Queue" => Overflow::Queue {
                queues: number(&queuing["queues"]),
                hand_size,
                length_limit: number(&queuing["queueLengthLimit"]) as usize,
            },
            _ => Overflow::Reject,
        };
        let borrowable = Some(&spec["borrowingLimitPercent"]).filter(|it| !it.is_null());
        let max_width = (nominal * 15).div_ceil(100).min(nominal / hand_size);
        Self {
            name: object.name().unwrap_or_default().into(),
            uid: uid(object),
            limits: Limits {
                nominal,
                lendable: percent(&spec["lendablePercent"]),
                borrowable: borrowable.map_or(SERVER_SEATS, percent),
                overflow,
            },
            max_width: max_width.clamp(1, MAX_WIDTH),
            lane: Lane::new(nominal),
        }
    }
}

impl Schema {
    fn new(object: &Object, level: Arc<Level>, previous: &Config) -> Self {
        let (name, spec) = (object.name().unwrap_or_default(), at(object, "/spec"));
        let mut known = previous.schemas.iter();
        let known = known.find(|it| it.name == name && it.level.name == level.name);
        Self {
            name: name.to_owned(),
            uid: uid(object),
            stats: known.map_or_default(|it| it.stats.clone()),
            level,
            precedence: number(&spec["matchingPrecedence"]),
            distinguisher: match text(&spec["distinguisherMethod"]["type"]) {
                "ByUser" => Distinguisher::User,
                "ByNamespace" => Distinguisher::Namespace,
                _ => Distinguisher::None,
            },
            rules: items(&spec["rules"]).iter().map(Rule::new).collect(),
        }
    }

    /// What tells this schema's flows apart.
    pub(super) fn distinguisher<'a>(&self, access: &Access<'a>) -> &'a str {
        match self.distinguisher {
            Distinguisher::None => "",
            Distinguisher::User => &access.user.name,
            Distinguisher::Namespace => access.namespace.unwrap_or_default(),
        }
    }
}

impl Rule {
    fn new(rule: &Value) -> Self {
        let resource = |rule: &Value| ResourceRule {
            verbs: Names::new(&rule["verbs"]),
            groups: Names::new(&rule["apiGroups"]),
            resources: Names::new(&rule["resources"]),
            namespaces: Names::new(&rule["namespaces"]),
            cluster_scope: rule["clusterScope"] == true,
        };
        let path = |rule: &Value| {
            (
                Names::new(&rule["verbs"]),
                Names::new(&rule["nonResourceURLs"]),
            )
        };
        Self {
            subjects: items(&rule["subjects"]).iter().map(Subject::new).collect(),
            resources: items(&rule["resourceRules"]).iter().map(resource).collect(),
            paths: items(&rule["nonResourceRules"]).iter().map(path).collect(),
        }
    }

    fn matches(&self, access: &Access<'_>) -> bool {
        self.subjects.iter().any(|it| it.matches(access.user))
            && match access.path {
                None => self.resources.iter().any(|rule| rule.matches(access)),
                Some(path) => self.paths.iter().any(|(verbs, urls)| {
                    verbs.contains(access.verb) && urls.any(|url| covers(url, path))
                }),
            }
    }
}

/// A URL covers itself and what is below it, with or without a final `/*`.
fn covers(url: &str, path: &str) -> bool {
    let prefix = url.strip_suffix('*').unwrap_or(url);
    let rest = path.strip_prefix(prefix);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/') || prefix.ends_with('/'))
}

impl Subject {
    fn new(subject: &Value) -> Self {
        let of = |field: &str| text(&subject[field]["name"]);
        let namespace = text(&subject["serviceAccount"]["namespace"]);
        let prefix = format!("{SERVICE_ACCOUNT_PREFIX}{namespace}:");
        match text(&subject["kind"]) {
            "User" | "Group" if of("user") == "*" || of("group") == "*" => Self::Anyone,
            "User" => Self::User(of("user").to_owned()),
            "Group" => Self::Group(of("group").to_owned()),
            _ if of("serviceAccount") == "*" => Self::Prefix(prefix),
            _ => Self::User(prefix + of("serviceAccount")),
        }
    }

    fn matches(&self, user: &UserInfo) -> bool {
        match self {
            Self::Anyone => true,
            Self::User(name) => user.name == *name,
            Self::Group(name) => user.in_group(name),
            Self::Prefix(prefix) => user.name.starts_with(prefix),
        }
    }
}

impl ResourceRule {
    fn matches(&self, access: &Access<'_>) -> bool {
        let is_resource = |name: &str| match name.split_once('/') {
            Some((resource, sub)) => resource == access.resource && access.subresource == Some(sub),
            None => name == access.resource && access.subresource.is_none(),
        };
        self.verbs.contains(access.verb)
            && self.groups.contains(access.group)
            && self.resources.any(is_resource)
            && (access.namespace).map_or(self.cluster_scope, |it| self.namespaces.contains(it))
    }
}

impl Names {
    fn new(list: &Value) -> Self {
        let names: Vec<_> = items(list).iter().map(|it| text(it).to_owned()).collect();
        Self((names != ["*"]).then_some(names))
    }

    fn any(&self, matches: impl Fn(&str) -> bool) -> bool {
        (self.0.as_ref()).is_none_or(|names| names.iter().any(|name| matches(name)))
    }

    fn contains(&self, name: &str) -> bool {
        self.any(|known| known == name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config() -> Config {
        let (schemas, levels) = (defaults::suggested_schemas(), defaults::suggested_levels());
        Config::new(&schemas, &levels, &Config::default())
    }

    #[test]
    fn the_default_levels_have_the_seats_of_kubernetes() {
        let config = config();
        let seats = config.levels.iter().map(|level| {
            let Limits {
                nominal, lendable, ..
            } = level.limits;
            format!(
                "{} {nominal} {} {}",
                level.name,
                nominal - lendable,
                level.max_width
            )
        });
        assert_eq!(
            seats.collect::<Vec<_>>(),
            [
                "leader-election 25 25 4",
                "node-high 98 73 10",
                "system 74 50 10",
                "workload-high 98 49 10",
                "workload-low 245 24 10",
                "global-default 49 24 8",
                "exempt 0 0 1",
                "catch-all 13 13 2",
            ]
        );
    }

    #[test]
    fn requests_are_classified_by_the_first_matching_schema() {
        let config = config();
        let (admin, node) = (UserInfo::apiserver(), UserInfo::node("n"));
        let (controller, scheduler) = (UserInfo::controller("c"), UserInfo::scheduler());
        let operator = UserInfo::new(
            "system:serviceaccount:kube-system-2:o",
            &["system:serviceaccounts"],
        );
        let (jane, stranger) = (
            UserInfo::new("jane", &["system:authenticated"]),
            UserInfo::default(),
        );
        let lease = |user, verb| Access {
            namespace: Some("a"),
            ..Access::resource(user, verb, "coordination.k8s.io", "leases")
        };
        let of_node = |subresource| Access {
            subresource,
            ..Access::resource(&node, "patch", "", "nodes")
        };
        for (access, expected) in [
            (lease(&admin, "get"), "exempt/"),
            (
                lease(&controller, "update"),
                "system-leader-election/system:serviceaccount:kube-system:c",
            ),
            (lease(&controller, "list"), "kube-system-service-accounts/a"),
            (
                Access::resource(&scheduler, "get", "coordination.k8s.io", "leases"),
                "kube-scheduler/",
            ),
            (
                lease(&operator, "get"),
                "service-accounts/system:serviceaccount:kube-system-2:o",
            ),
            (of_node(Some("status")), "system-node-high/system:node:n"),
            (of_node(Some("proxy")), "system-nodes/system:node:n"),
            (Access::path(&jane, "get", "/readyz/ping"), "probes/"),
            (
                Access::path(&jane, "get", "/readyzz"),
                "global-default/jane",
            ),
            (lease(&stranger, "get"), "catch-all/"),
        ] {
            let schema = config.classify(&access).unwrap();
            assert_eq!(
                format!("{}/{}", schema.name, schema.distinguisher(&access)),
                expected
            );
        }
    }
}

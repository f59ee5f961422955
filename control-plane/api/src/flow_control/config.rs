//! FlowSchemas and PriorityLevelConfigurations in the form that classifies requests.

use std::sync::Arc;

use ::http::HeaderValue;
use k8s_openapi::api::flowcontrol::v1::{
    self as api, FlowSchema, PriorityLevelConfiguration, PriorityLevelConfigurationSpec,
};
use pintle_kube_codec::Codec;
use pintle_kube_types::Object;
use pintle_kube_types::access::prelude::*;
use pintle_util::sort::Order as _;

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
        let levels: Vec<PriorityLevelConfiguration> =
            with_missing(levels, &defaults::mandatory_levels());
        let shares =
            |level: &PriorityLevelConfiguration| u64::from(Shares::of(&level.spec).nominal);
        let total = levels.iter().map(shares).sum::<u64>().max(1);
        let levels = levels.iter().map(|level| {
            let nominal = (u64::from(SERVER_SEATS) * shares(level)).div_ceil(total);
            Arc::new(Level::new(level, nominal))
        });
        let levels: Vec<_> = levels.collect();
        let schemas: Vec<FlowSchema> = with_missing(schemas, &defaults::mandatory_schemas());
        let schemas = schemas.iter().filter_map(|schema| {
            let name = &schema.spec.priority_level_configuration.name;
            let level = levels.iter().find(|level| *level.name == **name)?;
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

fn with_missing<T: Codec>(stored: &[Object], mandatory: &[Object]) -> Vec<T> {
    let is_missing = |object: &&Object| stored.iter().all(|it| it.name() != object.name());
    let missing = mandatory.iter().filter(is_missing);
    let typed = |object: &Object| {
        let (kind, name) = (object.kind(), object.name());
        T::from_json_map(&object.0)
            .inspect_err(|error| tracing::warn!(kind, name, %error, "flow control ignores an object that does not decode"))
            .ok()
    };
    stored.iter().chain(missing).filter_map(typed).collect()
}

/// What both types of level have.
struct Shares {
    nominal: u32,
    lendable_percent: u32,
}

impl Shares {
    /// Validation allows only the section that the level's type selects.
    fn of(spec: &PriorityLevelConfigurationSpec) -> Self {
        let (nominal, lendable) = match (&spec.limited, &spec.exempt) {
            (Some(limited), _) => (limited.nominal_concurrency_shares, limited.lendable_percent),
            (None, Some(exempt)) => (exempt.nominal_concurrency_shares, exempt.lendable_percent),
            (None, None) => (None, None),
        };
        Self {
            nominal: number(nominal),
            lendable_percent: number(lendable),
        }
    }
}

fn number(value: Option<i32>) -> u32 {
    value.and_then(|number| number.try_into().ok()).unwrap_or(0)
}

fn header(uid: &str) -> HeaderValue {
    HeaderValue::from_str(uid).unwrap_or(HeaderValue::from_static(""))
}

impl Level {
    fn new(object: &PriorityLevelConfiguration, nominal: u64) -> Self {
        let limited = object.spec.limited.as_ref();
        let seats =
            |seats: u64| u32::try_from(seats).map_or(SERVER_SEATS, |it| it.min(SERVER_SEATS));
        let percent = |value: u32| seats((nominal * u64::from(value) + 50) / 100);
        let nominal = seats(nominal);
        let queuing = limited.and_then(|limited| limited.limit_response.queuing.clone());
        let queuing = queuing.unwrap_or_default();
        let hand_size = number(queuing.hand_size).max(1);
        let overflow = match limited.map(|limited| limited.limit_response.type_.as_str()) {
            None => Overflow::Exempt,
            Some("Queue") => Overflow::Queue {
                queues: number(queuing.queues),
                hand_size,
                length_limit: number(queuing.queue_length_limit) as usize,
            },
            Some(_) => Overflow::Reject,
        };
        let borrowable = match limited.and_then(|limited| limited.borrowing_limit_percent) {
            None => SERVER_SEATS,
            limit => percent(number(limit)),
        };
        let max_width = (nominal * 15).div_ceil(100).min(nominal / hand_size);
        Self {
            name: object.name().into(),
            uid: header(object.uid()),
            limits: Limits {
                nominal,
                lendable: percent(Shares::of(&object.spec).lendable_percent),
                borrowable,
                overflow,
            },
            max_width: max_width.clamp(1, MAX_WIDTH),
            lane: Lane::new(nominal),
        }
    }
}

impl Schema {
    fn new(object: &FlowSchema, level: Arc<Level>, previous: &Config) -> Self {
        let (name, spec) = (object.name(), &object.spec);
        let mut known = previous.schemas.iter();
        let known = known.find(|it| it.name == name && it.level.name == level.name);
        let method = spec.distinguisher_method.as_ref();
        Self {
            name: name.to_owned(),
            uid: header(object.uid()),
            stats: known.map_or_default(|it| it.stats.clone()),
            level,
            precedence: number(spec.matching_precedence),
            distinguisher: match method.map(|method| method.type_.as_str()) {
                Some("ByUser") => Distinguisher::User,
                Some("ByNamespace") => Distinguisher::Namespace,
                _ => Distinguisher::None,
            },
            rules: spec.rules.or_zero().iter().map(Rule::new).collect(),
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
    fn new(rule: &api::PolicyRulesWithSubjects) -> Self {
        let resource = |rule: &api::ResourcePolicyRule| ResourceRule {
            verbs: Names::new(&rule.verbs),
            groups: Names::new(&rule.api_groups),
            resources: Names::new(&rule.resources),
            namespaces: Names::new(rule.namespaces.or_zero()),
            cluster_scope: rule.cluster_scope == Some(true),
        };
        let path = |rule: &api::NonResourcePolicyRule| {
            (Names::new(&rule.verbs), Names::new(&rule.non_resource_urls))
        };
        Self {
            subjects: rule.subjects.iter().filter_map(Subject::new).collect(),
            resources: rule.resource_rules.or_zero().iter().map(resource).collect(),
            paths: rule.non_resource_rules.or_zero().iter().map(path).collect(),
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
    /// Validation allows only the member that the subject's kind selects.
    fn new(subject: &api::Subject) -> Option<Self> {
        let user = subject.user.as_ref().map(|user| user.name.as_str());
        let group = subject.group.as_ref().map(|group| group.name.as_str());
        Some(match (user, group) {
            (Some("*"), _) | (_, Some("*")) => Self::Anyone,
            (Some(user), _) => Self::User(user.to_owned()),
            (_, Some(group)) => Self::Group(group.to_owned()),
            (None, None) => {
                let account = subject.service_account.as_ref()?;
                let prefix = format!("{SERVICE_ACCOUNT_PREFIX}{}:", account.namespace);
                match account.name.as_str() {
                    "*" => Self::Prefix(prefix),
                    name => Self::User(prefix + name),
                }
            }
        })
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
    fn new(names: &[String]) -> Self {
        Self((names != ["*"]).then(|| names.to_vec()))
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

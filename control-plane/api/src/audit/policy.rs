//! The `audit.k8s.io/v1` Policy: the first rule that matches a request sets its level.

use std::io;
use std::path::{Path as FilePath, PathBuf};

use pintle_kube_types::validation::invalid_each;
use pintle_kube_types::{ErrorList, FieldError, Path, names};
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer, Serialize};

use crate::access::Access;

pub(super) const API_VERSION: &str = "audit.k8s.io/v1";

/// How much of a request is logged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Level {
    None,
    Metadata,
    Request,
    RequestResponse,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Stage {
    RequestReceived,
    ResponseStarted,
    ResponseComplete,
    Panic,
}

/// A validated audit policy.
#[derive(Debug, Clone)]
pub struct Policy(Document);

/// The policy file is not usable.
#[derive(Debug, thiserror::Error)]
pub enum PolicyError {
    /// It cannot be read.
    #[error("failed to read {}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The system's reason.
        source: io::Error,
    },
    /// Its content is wrong.
    #[error("invalid audit policy {}: {reason}", path.display())]
    Invalid {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Document {
    api_version: String,
    kind: String,
    #[serde(default, rename = "metadata")]
    _metadata: IgnoredAny,
    #[serde(default, deserialize_with = "list")]
    rules: Vec<Rule>,
    #[serde(default, deserialize_with = "list")]
    omit_stages: Vec<Stage>,
    omit_managed_fields: Option<bool>,
}

/// An empty list matches everything.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Rule {
    level: Level,
    #[serde(default, deserialize_with = "list")]
    users: Vec<String>,
    #[serde(default, deserialize_with = "list")]
    user_groups: Vec<String>,
    #[serde(default, deserialize_with = "list")]
    verbs: Vec<String>,
    #[serde(default, deserialize_with = "list")]
    resources: Vec<GroupResources>,
    #[serde(default, deserialize_with = "list")]
    namespaces: Vec<String>,
    #[serde(default, deserialize_with = "list", rename = "nonResourceURLs")]
    non_resource_urls: Vec<String>,
    #[serde(default, deserialize_with = "list")]
    omit_stages: Vec<Stage>,
    omit_managed_fields: Option<bool>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct GroupResources {
    group: Option<String>,
    #[serde(default, deserialize_with = "list")]
    resources: Vec<String>,
    #[serde(default, deserialize_with = "list")]
    resource_names: Vec<String>,
}

/// As in Go, a key without a value is an empty list.
fn list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(yaml: D) -> Result<Vec<T>, D::Error> {
    Option::deserialize(yaml).map(Option::unwrap_or_default)
}

/// What the policy says about one request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Treatment {
    pub(super) level: Level,
    pub(super) omit_managed_fields: bool,
    /// One bit per [`Stage`].
    omitted: u8,
}

impl Treatment {
    pub(super) fn logs(self, stage: Stage) -> bool {
        self.omitted & (1 << stage as u8) == 0
    }
}

impl Policy {
    /// Reads a policy in YAML or JSON. Unlike kube-apiserver, refuses unknown fields: a misspelt one
    /// would widen its rule.
    pub fn load(path: &FilePath) -> Result<Self, PolicyError> {
        let path = path.to_owned();
        match pintle_util::text::read(&path) {
            Ok(text) => Self::parse(&text).map_err(|reason| PolicyError::Invalid { path, reason }),
            Err(source) => Err(PolicyError::Read { path, source }),
        }
    }

    /// Parses and validates a Policy in YAML.
    pub fn parse(text: &str) -> Result<Self, String> {
        let document: Document =
            pintle_yaml::from_str(text).map_err(|error| error.with_excerpt(None))?;
        if document.api_version != API_VERSION || document.kind != "Policy" {
            return Err(format!("expected apiVersion {API_VERSION} and kind Policy"));
        }
        if document.rules.is_empty() {
            return Err("expected at least one rule".to_owned());
        }
        let mut errors = ErrorList::new();
        for (index, rule) in document.rules.iter().enumerate() {
            rule.validate(&Path::new("rules").index(index), &mut errors);
        }
        let errors: Vec<_> = errors.iter().map(ToString::to_string).collect();
        if errors.is_empty() {
            Ok(Self(document))
        } else {
            Err(errors.join("; "))
        }
    }

    /// `None` if the request is not logged.
    pub(super) fn evaluate(&self, access: &Access<'_>) -> Option<Treatment> {
        let policy = &self.0;
        let rule = policy.rules.iter().find(|rule| rule.matches(access))?;
        let omitted = rule.omit_stages.iter().chain(&policy.omit_stages);
        let omit_managed_fields = rule.omit_managed_fields.or(policy.omit_managed_fields);
        (rule.level != Level::None).then(|| Treatment {
            level: rule.level,
            omit_managed_fields: omit_managed_fields.unwrap_or(false),
            omitted: omitted.fold(0, |bits, stage| bits | (1 << *stage as u8)),
        })
    }
}

fn any_or_empty<T>(list: &[T], matches: impl Fn(&T) -> bool) -> bool {
    list.is_empty() || list.iter().any(matches)
}

impl Rule {
    fn is_for_resources(&self) -> bool {
        !(self.resources.is_empty() && self.namespaces.is_empty())
    }

    fn validate(&self, path: &Path, errors: &mut ErrorList) {
        let urls = path.child("nonResourceURLs");
        for (index, url) in self.non_resource_urls.iter().enumerate() {
            let detail = if url != "*" && !url.starts_with('/') {
                "non-resource URL rules must begin with a '/' character"
            } else if url.strip_suffix('*').unwrap_or(url).contains('*') {
                "non-resource URL wildcards '*' must be the final character of the rule"
            } else {
                continue;
            };
            errors.push(FieldError::invalid(&urls.index(index), url, detail));
        }
        if self.is_for_resources() && !self.non_resource_urls.is_empty() {
            let detail = "rules cannot apply to both regular resources and non-resource URLs";
            errors.push(FieldError::invalid(&urls, &self.non_resource_urls, detail));
        }
        for (index, entry) in self.resources.iter().enumerate() {
            let (path, group) = (path.child("resources").index(index), entry.group());
            if !matches!(group, "" | "*") {
                let faults = names::dns1123_subdomain(group);
                invalid_each(errors, &path.child("group"), group, faults);
            }
            if entry.resources.is_empty() && !entry.resource_names.is_empty() {
                errors.push(FieldError::invalid(
                    &path.child("resourceNames"),
                    &entry.resource_names,
                    "using resourceNames requires at least one resource",
                ));
            }
        }
    }

    fn matches(&self, access: &Access<'_>) -> bool {
        let namespace = access.namespace.unwrap_or_default();
        any_or_empty(&self.users, |name| *name == access.user.name)
            && any_or_empty(&self.user_groups, |group| access.user.in_group(group))
            && any_or_empty(&self.verbs, |verb| verb == access.verb)
            && match access.path {
                Some(path) => {
                    !self.is_for_resources()
                        && any_or_empty(&self.non_resource_urls, |url| {
                            let prefix = url.strip_suffix('*');
                            prefix.map_or(url == path, |prefix| path.starts_with(prefix))
                        })
                }
                None => {
                    self.non_resource_urls.is_empty()
                        && any_or_empty(&self.namespaces, |name| name == namespace)
                        && any_or_empty(&self.resources, |entry| entry.matches(access))
                }
            }
    }
}

impl GroupResources {
    fn group(&self) -> &str {
        self.group.as_deref().unwrap_or_default()
    }

    fn matches(&self, access: &Access<'_>) -> bool {
        let resource = |pattern: &String| match pattern.split_once('/') {
            None => pattern == "*" || (pattern == access.resource && access.subresource.is_none()),
            Some((resource, "*")) => resource == access.resource,
            Some((resource, subresource)) => {
                (resource == "*" || resource == access.resource)
                    && access.subresource == Some(subresource)
            }
        };
        let name = access.name.unwrap_or_default();
        (self.group() == "*" || self.group() == access.group)
            && any_or_empty(&self.resources, resource)
            && any_or_empty(&self.resource_names, |known| known == name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::UserInfo;

    fn parse(rules: &str) -> Result<Policy, String> {
        Policy::parse(&format!(
            "apiVersion: {API_VERSION}\nkind: Policy\nrules: [{rules}]\n"
        ))
    }

    #[test]
    fn a_rule_matches_when_all_of_its_lists_do() {
        let user = UserInfo::new("jane", &["dev"]);
        let pod = Access {
            namespace: Some("a"),
            name: Some("p"),
            ..Access::resource(&user, "get", "", "pods")
        };
        let log = Access {
            subresource: Some("log"),
            ..pod
        };
        let roles = Access::resource(&user, "list", "rbac.authorization.k8s.io", "clusterroles");
        let requests = [pod, log, roles, Access::path(&user, "get", "/healthz/ping")];
        for (rule, expected) in [
            ("users: []", "1111"),
            ("users: [joe]", "0000"),
            ("users: [jane], userGroups: [ops]", "0000"),
            ("userGroups: [ops, dev], verbs: [get]", "1101"),
            ("namespaces: [a]", "1100"),
            ("namespaces: ['']", "0010"),
            ("resources: [{group: ''}]", "1100"),
            ("resources: [{group: '*'}]", "1110"),
            ("resources: [{resources: [pods]}]", "1000"),
            ("resources: [{resources: ['*']}]", "1100"),
            ("resources: [{resources: [pods/log]}]", "0100"),
            ("resources: [{resources: ['*/log']}]", "0100"),
            ("resources: [{resources: ['pods/*']}]", "1100"),
            (
                "resources: [{resources: [pods], resourceNames: [p]}]",
                "1000",
            ),
            (
                "resources: [{resources: [pods], resourceNames: [q]}]",
                "0000",
            ),
            ("nonResourceURLs: ['/healthz*']", "0001"),
            ("nonResourceURLs: [/healthz]", "0000"),
            ("nonResourceURLs: ['*']", "0001"),
        ] {
            let policy = parse(&format!("{{level: Metadata, {rule}}}")).unwrap();
            let found = requests.map(|it| {
                if policy.evaluate(&it).is_some() {
                    "1"
                } else {
                    "0"
                }
            });
            assert_eq!(found.concat(), expected, "{rule}");
        }
    }

    #[test]
    fn the_first_rule_decides_and_inherits_from_the_policy() {
        let text = "\u{feff}---\r\napiVersion: audit.k8s.io/v1\r\nkind: Policy\r\nmetadata:\r\n  name: p\r\n\
            omitStages: [Panic]\r\nomitManagedFields: true\r\nrules:\r\n- level: None\r\n  verbs: [get]\r\n\
            - level: Request\r\n  verbs: [list]\r\n  omitStages: [RequestReceived]\r\n  omitManagedFields: false\r\n\
            - level: Metadata\r\n  users:\r\n";
        let (policy, user) = (Policy::parse(text).unwrap(), UserInfo::default());
        let of = |verb| policy.evaluate(&Access::resource(&user, verb, "", "pods"));
        assert!(of("get").is_none());
        let (list, watch) = (of("list").unwrap(), of("watch").unwrap());
        assert_eq!((list.level, watch.level), (Level::Request, Level::Metadata));
        assert!(!list.omit_managed_fields && watch.omit_managed_fields);
        assert!(!list.logs(Stage::Panic) && !list.logs(Stage::RequestReceived));
        assert!(list.logs(Stage::ResponseComplete) && watch.logs(Stage::RequestReceived));
    }

    #[test]
    fn an_invalid_policy_is_refused_with_the_reason() {
        for (rules, expected) in [
            ("", "at least one rule"),
            ("{users: [a]}", "level"),
            ("{level: All}", "All"),
            ("{level: None, user: [a]}", "user"),
            ("{level: None, omitStages: [Early]}", "Early"),
            (
                "{level: None, nonResourceURLs: [a]}",
                "rules[0].nonResourceURLs[0]",
            ),
            (
                "{level: None, nonResourceURLs: ['/*/a']}",
                "final character",
            ),
            (
                "{level: None, nonResourceURLs: [/a], namespaces: [a]}",
                "both",
            ),
            (
                "{level: None, resources: [{group: apps/v1}]}",
                "resources[0].group",
            ),
            (
                "{level: None, resources: [{resourceNames: [a]}]}",
                "at least one resource",
            ),
        ] {
            let error = parse(rules).unwrap_err();
            assert!(error.contains(expected), "{rules}: {error}");
        }
        let old = "{apiVersion: audit.k8s.io/v1beta1, kind: Policy, rules: [{level: None}]}";
        assert!(Policy::parse(old).unwrap_err().contains(API_VERSION));
        assert!(Policy::parse("").is_err());
    }

    #[test]
    fn any_scalar_is_a_name_and_an_error_quotes_the_file() {
        let comments = "  # a comment\n".repeat(40);
        let policy = parse(&format!("{{level: None, users:\n{comments}  [010, no]}}")).unwrap();
        assert!(
            format!("{policy:?}").contains(r#"["010", "no"]"#),
            "{policy:?}"
        );
        let error = parse("{level: None, level: None}").unwrap_err();
        assert!(error.starts_with("duplicate"), "{error}");
        assert!(error.contains("at line 3, column 23\n"), "{error}");
        assert!(error.contains("rules: [{level"), "{error}");
    }
}

//! Policy rules: whether one allows a request, and what one grants beyond others.

use std::collections::BTreeMap;

use pintle_kube_types::Object;
use serde::Serialize;

use super::{items, strings};
use crate::access::Access;

/// A PolicyRule. It has either resources or non-resource URLs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Rule {
    /// `verbs`.
    pub verbs: Vec<String>,
    /// `apiGroups`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub api_groups: Vec<String>,
    /// `resources`, each `RESOURCE` or `RESOURCE/SUBRESOURCE`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub resources: Vec<String>,
    /// `resourceNames`; empty for all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub resource_names: Vec<String>,
    /// `nonResourceURLs`.
    #[serde(rename = "nonResourceURLs", skip_serializing_if = "Vec::is_empty")]
    pub urls: Vec<String>,
}

impl Rule {
    /// The rules of a Role or ClusterRole.
    pub fn of_role(role: &Object) -> Vec<Self> {
        items(role.0.get("rules"))
            .iter()
            .map(|rule| Self {
                verbs: strings(rule.get("verbs")),
                api_groups: strings(rule.get("apiGroups")),
                resources: strings(rule.get("resources")),
                resource_names: strings(rule.get("resourceNames")),
                urls: strings(rule.get("nonResourceURLs")),
            })
            .collect()
    }

    /// Whether the rule allows a request; `resource` is its `RESOURCE[/SUBRESOURCE]`.
    pub(super) fn allows(&self, access: &Access<'_>, resource: &str) -> bool {
        self.has_verb(access.verb)
            && match access.path {
                Some(path) => self.has_url(path),
                None => {
                    self.has_group(access.group)
                        && self.has_resource(resource)
                        && self.has_name(access.name.unwrap_or_default())
                }
            }
    }

    fn has_verb(&self, verb: &str) -> bool {
        self.verbs.iter().any(|own| own == "*" || own == verb)
    }

    fn has_group(&self, group: &str) -> bool {
        self.api_groups.iter().any(|own| own == "*" || own == group)
    }

    fn has_resource(&self, resource: &str) -> bool {
        let subresource = resource.split_once('/').map(|(_, name)| name);
        self.resources.iter().any(|own| {
            own == "*"
                || own == resource
                || (subresource.is_some() && own.strip_prefix("*/") == subresource)
        })
    }

    fn has_name(&self, name: &str) -> bool {
        self.resource_names.is_empty() || self.resource_names.iter().any(|own| own == name)
    }

    fn has_url(&self, path: &str) -> bool {
        self.urls.iter().any(|own| {
            own == path || (own.ends_with('*') && path.starts_with(own.trim_end_matches('*')))
        })
    }

    /// What this rule grants that none of `held` does.
    ///
    /// A rule grants the product of its lists, which can be huge. Values that the same held rules cover are
    /// therefore checked together.
    pub fn uncovered(&self, held: &[Self]) -> Vec<Self> {
        let held: Vec<&Self> = held.iter().collect();
        let missing_verbs = |held: &[&Self]| -> Vec<String> {
            let verbs = self.verbs.iter();
            verbs
                .filter(|verb| !held.iter().any(|rule| rule.has_verb(verb)))
                .cloned()
                .collect()
        };
        let mut missing = Vec::new();
        for (urls, held) in partition(&self.urls, &held, Self::has_url) {
            missing.push(Self {
                verbs: missing_verbs(&held),
                urls,
                ..Self::default()
            });
        }
        for (api_groups, held) in partition(&self.api_groups, &held, Self::has_group) {
            for (resources, mut held) in partition(&self.resources, &held, Self::has_resource) {
                let by_name = if self.resource_names.is_empty() {
                    held.retain(|rule| rule.resource_names.is_empty());
                    vec![(Vec::new(), held)]
                } else {
                    partition(&self.resource_names, &held, Self::has_name)
                };
                missing.extend(by_name.into_iter().map(|(resource_names, held)| Self {
                    verbs: missing_verbs(&held),
                    api_groups: api_groups.clone(),
                    resources: resources.clone(),
                    resource_names,
                    urls: Vec::new(),
                }));
            }
        }
        missing.retain(|rule| !rule.verbs.is_empty());
        missing
    }
}

/// Groups values by the rules that cover them.
fn partition<'a>(
    values: &[String],
    rules: &[&'a Rule],
    covers: fn(&Rule, &str) -> bool,
) -> Vec<(Vec<String>, Vec<&'a Rule>)> {
    let mut classes: BTreeMap<Vec<usize>, Vec<String>> = BTreeMap::new();
    for value in values {
        let covering = (0..rules.len()).filter(|index| covers(rules[*index], value));
        classes
            .entry(covering.collect())
            .or_default()
            .push(value.clone());
    }
    classes
        .into_iter()
        .map(|(covering, values)| {
            (
                values,
                covering.into_iter().map(|index| rules[index]).collect(),
            )
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;
    use crate::auth::UserInfo;
    use crate::auth::rbac::defaults::parse_rule;

    fn random(rng: &mut StdRng) -> Rule {
        let mut some = |words: &str| -> Vec<String> {
            words
                .split(' ')
                .filter(|_| rng.random_bool(0.5))
                .map(str::to_owned)
                .collect()
        };
        Rule {
            verbs: some("a b *"),
            api_groups: some("a b *"),
            resources: some("a a/s */s *"),
            resource_names: some("a b"),
            urls: some("/a /a/* *"),
        }
    }

    /// The decision on every distinguishable request.
    fn decisions(rules: &[Rule]) -> Vec<bool> {
        let (user, words) = (UserInfo::default(), ["a", "b", "z"]);
        let mut requests = Vec::new();
        for verb in words {
            requests.extend(["/a", "/a/z", "/z"].map(|path| Access::path(&user, verb, path)));
            for group in words {
                for resource in ["a", "a/s", "z/s", "z"] {
                    let access = Access::resource(&user, verb, group, resource);
                    requests.extend(words.map(|name| Access {
                        name: Some(name),
                        ..access
                    }));
                }
            }
        }
        let allowed = |access: &Access<'_>| {
            rules
                .iter()
                .any(|rule| rule.allows(access, access.resource))
        };
        requests.iter().map(allowed).collect()
    }

    #[test]
    fn a_rule_is_covered_exactly_when_it_allows_nothing_new() {
        let mut rng = StdRng::seed_from_u64(1);
        for _ in 0..300 {
            let held: Vec<Rule> = (0..4).map(|_| random(&mut rng)).collect();
            let rule = random(&mut rng);
            let missing = rule.uncovered(&held);
            let with_rule = decisions(&[held.clone(), vec![rule]].concat());
            assert_eq!(missing.is_empty(), with_rule == decisions(&held));
            assert_eq!(decisions(&[held, missing].concat()), with_rule);
        }
    }

    #[test]
    fn a_large_product_is_not_expanded() {
        let words: Vec<String> = (0..2000).map(|number| number.to_string()).collect();
        let rule = parse_rule(&format!("{0} {0} {0} {0}", words.join(",")));
        assert!(rule.uncovered(&[parse_rule("* * *")]).is_empty());
        assert_eq!(rule.uncovered(&[]), [rule]);
    }
}

//! Matches the selectors of typed objects in place, without allocating.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use super::Operator;

/// The labels of an object.
pub type Labels = BTreeMap<String, String>;

pub(crate) fn label<'a>(labels: Option<&'a Labels>, key: &str) -> Option<&'a str> {
    labels?.get(key).map(String::as_str)
}

/// Whether `labels` satisfy `selector`. An empty selector matches everything; an operator that is
/// not known matches nothing.
pub fn matches(selector: &LabelSelector, labels: Option<&Labels>) -> bool {
    (selector.match_labels.iter()).all(|wanted| contains_all(wanted, labels))
        && selector.match_expressions.iter().flatten().all(|it| {
            Operator::named(&it.operator, it.values.as_deref().unwrap_or_default())
                .is_some_and(|operator| operator.matches(label(labels, &it.key)))
        })
}

/// Whether a selector has no requirement at all.
pub fn is_empty(selector: &LabelSelector) -> bool {
    selector
        .match_labels
        .as_ref()
        .is_none_or(BTreeMap::is_empty)
        && selector
            .match_expressions
            .as_ref()
            .is_none_or(Vec::is_empty)
}

/// Whether `labels` hold every pair of a service-style selector.
pub fn contains_all(selector: &Labels, labels: Option<&Labels>) -> bool {
    selector
        .iter()
        .all(|(key, value)| labels.and_then(|labels| labels.get(key)) == Some(value))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelectorRequirement;

    use super::*;

    fn labels(pairs: &[(&str, &str)]) -> Labels {
        pairs
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
            .collect()
    }

    fn expression(key: &str, operator: &str, values: &[&str]) -> LabelSelector {
        LabelSelector {
            match_expressions: Some(vec![LabelSelectorRequirement {
                key: key.into(),
                operator: operator.into(),
                values: Some(values.iter().map(|value| (*value).to_owned()).collect()),
            }]),
            match_labels: None,
        }
    }

    #[test]
    fn operators() {
        let pod = labels(&[("app", "web"), ("tier", "front")]);
        let pod = Some(&pod);
        assert!(matches(&LabelSelector::default(), pod));
        assert!(matches(&expression("app", "In", &["web", "api"]), pod));
        assert!(!matches(&expression("app", "NotIn", &["web"]), pod));
        assert!(matches(&expression("zone", "NotIn", &["web"]), pod));
        assert!(matches(&expression("tier", "Exists", &[]), pod));
        assert!(matches(&expression("zone", "DoesNotExist", &[]), pod));
        assert!(!matches(&expression("zone", "Exists", &[]), None));
        assert!(!matches(&expression("app", "Like", &["web"]), pod));
    }

    #[test]
    fn service_selectors() {
        let pod = labels(&[("app", "web"), ("tier", "front")]);
        assert!(contains_all(&labels(&[("app", "web")]), Some(&pod)));
        assert!(!contains_all(&labels(&[("app", "api")]), Some(&pod)));
        assert!(!contains_all(&labels(&[("app", "web")]), None));
    }
}

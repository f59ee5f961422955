//! The downward API and `$(NAME)` references, for volumes and environment variables alike. Pure.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::net::IpAddr;
use std::sync::LazyLock;

use k8s_openapi::api::core::v1::{Container, ObjectFieldSelector, Pod, ResourceFieldSelector};
use pintle_host::budget::{Budget, Exceeded};
use pintle_kube_types::access::prelude::*;
use pintle_view::resources;
use regex::Regex;

/// Why a reference has no value.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum DownwardError {
    /// A field path that means nothing here.
    #[error("unsupported fieldPath: {0}")]
    FieldPath(String),
    /// A `resourceFieldRef` names a container that the pod lacks.
    #[error("container {0} not found")]
    NoContainer(String),
    /// A resource that means nothing here.
    #[error("unsupported container resource: {0}")]
    Resource(String),
}

/// What the downward API can tell about a pod besides its spec.
#[derive(Clone, Debug, Default)]
pub struct Downward {
    /// Addresses of the pod.
    pub pod_ips: Vec<IpAddr>,
    /// Addresses of the node.
    pub host_ips: Vec<IpAddr>,
    /// The node's resources.
    pub node: resources::NodeResources,
}

/// A field of the pod, as text (fieldpath.go and kubelet_pods.go).
pub fn field_value(
    pod: &Pod,
    field: &ObjectFieldSelector,
    downward: &Downward,
) -> Result<String, DownwardError> {
    let meta = &pod.metadata;
    let spec = pod.spec.as_ref();
    let path = field.field_path.as_str();
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    let addresses = |list: &[IpAddr]| {
        list.iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(",")
    };
    let first = |list: &[IpAddr]| list.first().map_or_default(ToString::to_string);
    if let Some((list, key)) = subscript(path) {
        let map = match list {
            "metadata.labels" => &meta.labels,
            "metadata.annotations" => &meta.annotations,
            _ => return Err(DownwardError::FieldPath(path.to_owned())),
        };
        return Ok(map
            .as_ref()
            .and_then(|map| map.get(key))
            .cloned()
            .unwrap_or_default());
    }
    Ok(match path {
        "metadata.name" => text(&meta.name),
        "metadata.namespace" => text(&meta.namespace),
        "metadata.uid" => text(&meta.uid),
        "metadata.labels" => lines(meta.labels.as_ref()),
        "metadata.annotations" => lines(meta.annotations.as_ref()),
        "spec.nodeName" | "spec.host" => spec
            .and_then(|spec| spec.node_name.clone())
            .unwrap_or_default(),
        "spec.serviceAccountName" => spec
            .and_then(|spec| spec.service_account_name.clone())
            .unwrap_or_default(),
        "status.hostIP" => first(&downward.host_ips),
        "status.hostIPs" => addresses(&downward.host_ips),
        "status.podIP" => first(&downward.pod_ips),
        "status.podIPs" => addresses(&downward.pod_ips),
        _ => return Err(DownwardError::FieldPath(path.to_owned())),
    })
}

/// `metadata.labels['key']`.
fn subscript(path: &str) -> Option<(&str, &str)> {
    let (list, rest) = path.split_once("['")?;
    Some((list, rest.strip_suffix("']")?))
}

/// Labels or annotations in a file: `key="escaped value"` per line.
fn lines(map: Option<&BTreeMap<String, String>>) -> String {
    map.into_iter()
        .flatten()
        .map(|(key, value)| format!("{key}={}", quote(value)))
        .collect::<Vec<_>>()
        .join("\n")
}

/// Go's `strconv.Quote`, which `fieldpath.FormatMap` applies and readers of the file undo.
fn quote(text: &str) -> String {
    let escape = |letter: char| match letter {
        '"' | '\\' | '\t' | '\n' | '\r' => letter.escape_default().to_string(),
        ' '..='~' => letter.to_string(),
        '\x07' => "\\a".to_owned(),
        '\x08' => "\\b".to_owned(),
        '\x0b' => "\\v".to_owned(),
        '\x0c' => "\\f".to_owned(),
        _ if letter.is_ascii() => format!("\\x{:02x}", u32::from(letter)),
        _ if is_printable(letter) => letter.to_string(),
        _ if letter <= '\u{ffff}' => format!("\\u{:04x}", u32::from(letter)),
        _ => format!("\\U{:08x}", u32::from(letter)),
    };
    format!("\"{}\"", text.chars().map(escape).collect::<String>())
}

/// Go's `unicode.IsPrint`, outside ASCII.
fn is_printable(letter: char) -> bool {
    static PRINTABLE: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"[\pL\pM\pN\pP\pS]").expect("the pattern is valid"));
    PRINTABLE.is_match(letter.encode_utf8(&mut [0; 4]))
}

/// A request or limit of a container, in units of the divisor, rounded up.
pub fn resource_value(
    pod: &Pod,
    own: &Container,
    field: &ResourceFieldSelector,
    downward: &Downward,
) -> Result<String, DownwardError> {
    let container = match field.container_name.as_deref() {
        None | Some("") => own,
        Some(name) if name == own.name => own,
        Some(name) => (pod.all_containers().find(|it| it.name == name))
            .ok_or_else(|| DownwardError::NoContainer(name.to_owned()))?,
    };
    let plan = resources::plan(pod, &downward.node);
    let value = plan.downward(container, &field.resource, field.divisor.as_ref());
    let value = value.ok_or_else(|| DownwardError::Resource(field.resource.clone()))?;
    Ok(value.to_string())
}

/// Replaces `$(NAME)` where NAME is known; `$$` is a dollar (third_party/forked/golang/expansion).
pub fn expand<'a>(
    text: &str,
    budget: &mut Budget,
    lookup: impl Fn(&str) -> Option<&'a OsStr>,
) -> Result<OsString, Exceeded> {
    let mut result = OsString::with_capacity(text.len());
    let mut push = |part: &OsStr| budget.spend(part.len()).map(|()| result.push(part));
    // Searching this end for `)` again at each `$(` would be quadratic.
    let unclosed = text.rsplit(')').next().unwrap_or_default().len();
    let mut rest = text;
    while let Some((literal, after)) = rest.split_once('$') {
        push(literal.as_ref())?;
        let inner = after.strip_prefix('(').filter(|it| it.len() > unclosed);
        if let Some((name, after)) = inner.and_then(|inner| inner.split_once(')')) {
            match lookup(name) {
                Some(value) => push(value)?,
                None => push(format!("$({name})").as_ref())?,
            }
            rest = after;
        } else {
            push("$".as_ref())?;
            rest = after.strip_prefix('$').unwrap_or(after);
        }
    }
    push(rest.as_ref())?;
    Ok(result)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn expand<'a>(text: &str, lookup: impl Fn(&str) -> Option<&'a str>) -> String {
        let lookup = |name: &str| lookup(name).map(OsStr::new);
        let expanded = super::expand(text, &mut Budget::new("text", 1 << 20), lookup);
        expanded.unwrap().into_string().unwrap()
    }

    #[test]
    fn expansion_rules() {
        let values = [("A", "1"), ("B", "two")];
        let look = |name: &str| {
            values
                .iter()
                .find(|(known, _)| *known == name)
                .map(|(_, value)| *value)
        };
        for (text, expected) in [
            ("$(A)", "1"),
            ("x$(A)y$(B)", "x1ytwo"),
            ("$$(A)", "$(A)"),
            ("$$$(A)", "$1"),
            ("$(C)", "$(C)"),
            ("$A", "$A"),
            ("$(A", "$(A"),
            ("$()$(A)$($$", "$()1$($"),
            ("$", "$"),
            ("cost: $$5", "cost: $5"),
        ] {
            assert_eq!(expand(text, look), expected, "{text}");
        }
    }

    proptest! {
        #[test]
        fn text_without_dollars_stays(text in "[^$]*") {
            prop_assert_eq!(expand(&text, |_| None), text);
        }

        #[test]
        fn expansion_never_panics(text in ".*") {
            let _ = expand(&text, |_| Some("v"));
        }
    }

    #[test]
    fn annotations_are_quoted_as_in_go() {
        let printable = "it's ü e\u{301} 日本 🙂";
        for (value, expected) in [
            (printable, printable),
            ("\"\\\t\r\n", r#"\"\\\t\r\n"#),
            ("\0\x07\x08\x0b\x0c\x1b\x7f", r"\x00\a\b\v\f\x1b\x7f"),
            ("\u{a0}\u{200d}\u{e0001}", r"\u00a0\u200d\U000e0001"),
        ] {
            let map = BTreeMap::from([("k".to_owned(), value.to_owned())]);
            assert_eq!(lines(Some(&map)), format!("k=\"{expected}\""));
        }
    }
}

//! The setting `nodeTaints`, in the syntax of the kubelet's `--register-with-taints`.

use k8s_openapi::api::core::v1::{Node, Taint};
use pintle_kube_types::names;
use serde::Deserialize;

const EFFECTS: [&str; 3] = ["NoSchedule", "PreferNoSchedule", "NoExecute"];

/// The taints with which the Node is created. NodeRestriction forbids a node to change them later.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(try_from = "Vec<String>")]
pub struct NodeTaints(pub Vec<Taint>);

/// A taint with which the API would refuse the Node.
#[derive(Debug, thiserror::Error)]
#[error("invalid taint {text:?} in nodeTaints: {reason}")]
pub struct InvalidTaint {
    text: String,
    reason: String,
}

impl TryFrom<Vec<String>> for NodeTaints {
    type Error = InvalidTaint;

    fn try_from(texts: Vec<String>) -> Result<Self, InvalidTaint> {
        let mut taints: Vec<Taint> = Vec::new();
        for text in texts {
            let reason = match parse(&text) {
                Ok(taint) if taints.iter().any(|it| is_same(it, &taint)) => {
                    "expected each pair of key and effect once".to_owned()
                }
                Ok(taint) => {
                    taints.push(taint);
                    continue;
                }
                Err(reason) => reason,
            };
            return Err(InvalidTaint { text, reason });
        }
        Ok(Self(taints))
    }
}

impl NodeTaints {
    /// The keys of those that `node` lacks.
    pub(super) fn missing_from(&self, node: &Node) -> Vec<&str> {
        let present = || node.spec.iter().flat_map(|it| &it.taints).flatten();
        let missing = (self.0.iter()).filter(|taint| !present().any(|it| is_same(it, taint)));
        missing.map(|it| it.key.as_str()).collect()
    }
}

fn is_same(one: &Taint, other: &Taint) -> bool {
    one.key == other.key && one.effect == other.effect
}

fn parse(text: &str) -> Result<Taint, String> {
    let Some((pair, effect)) = text.split_once(':').filter(|it| EFFECTS.contains(&it.1)) else {
        let effects = EFFECTS.join(", ");
        return Err(format!("expected KEY[=VALUE]:EFFECT with one of {effects}"));
    };
    let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
    if let Some(error) = names::qualified_name(key).first() {
        return Err(format!("its key: {error}"));
    }
    if let Some(error) = names::label_value(value).first() {
        return Err(format!("its value: {error}"));
    }
    Ok(Taint {
        key: key.to_owned(),
        value: (!value.is_empty()).then(|| value.to_owned()),
        effect: effect.to_owned(),
        time_added: None,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_taints_that_the_api_accepts_are_parsed() {
        let parse = |list: &str| {
            NodeTaints::try_from(list.split(' ').map(str::to_owned).collect::<Vec<_>>())
        };
        let taints = parse("a=b:NoSchedule a:NoExecute example.com/c=:PreferNoSchedule").unwrap();
        let expected = json!([
            {"key": "a", "value": "b", "effect": "NoSchedule"},
            {"key": "a", "effect": "NoExecute"},
            {"key": "example.com/c", "effect": "PreferNoSchedule"},
        ]);
        assert_eq!(json!(taints.0), expected);
        let node = json!({"spec": {"taints": [expected[0], expected[1]]}});
        let node = serde_json::from_value(node).unwrap();
        assert_eq!(taints.missing_from(&node), ["example.com/c"]);
        for (list, expected) in [
            ("a=b", "EFFECT"),
            ("a:noschedule", "EFFECT"),
            ("a:NoSchedule-", "EFFECT"),
            ("a:b:NoSchedule", "EFFECT"),
            (":NoSchedule", "its key"),
            ("a=b=c:NoSchedule", "its value"),
            ("a=b:NoSchedule a=c:NoSchedule", "once"),
        ] {
            let error = parse(list).unwrap_err().to_string();
            assert!(error.contains(expected), "{list}: {error}");
        }
    }
}

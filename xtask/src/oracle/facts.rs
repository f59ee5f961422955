//! What is known of a pod or a Node, as flat keys and values that are the same on every run. Pure.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

/// Values by keys such as `status.containerStatuses.c.ready`, `events.c.Started` and `logs.c.env.HOME`.
#[derive(Clone, Default)]
pub(super) struct Facts(pub(super) BTreeMap<String, String>);

impl Facts {
    /// Adds a JSON value. The items of a list go by their names if they have some, and the list's key has their order.
    pub(super) fn add_json(&mut self, key: &str, value: &Value) {
        match value {
            Value::Null => {}
            Value::Object(fields) => {
                for (name, value) in fields {
                    self.add_json(&format!("{key}.{name}"), value);
                }
            }
            Value::Array(items) => {
                let name = |item: &Value| {
                    ["mountPath", "name", "type"]
                        .iter()
                        .find_map(|it| Some(item[it].as_str()?.to_owned()))
                };
                let names: Option<Vec<_>> = items.iter().map(name).collect();
                self.0.extend(
                    names
                        .as_ref()
                        .map(|names| (key.to_owned(), names.join(" "))),
                );
                for (index, item) in items.iter().enumerate() {
                    let name = names
                        .as_ref()
                        .map_or_else(|| index.to_string(), |names| names[index].clone());
                    self.add_json(&format!("{key}.{name}"), item);
                }
            }
            Value::String(text) => {
                let is_time =
                    key.ends_with("At") || key.ends_with("Time") || key.ends_with("Timestamp");
                let text = if is_time && text.starts_with('2') {
                    "TIME"
                } else {
                    text
                };
                self.0.insert(key.to_owned(), text.to_owned());
            }
            other => drop(self.0.insert(key.to_owned(), other.to_string())),
        }
    }

    /// Adds lines of `NAME: VALUE`.
    pub(super) fn add_lines(&mut self, key: &str, text: &str) {
        for line in text.lines() {
            let (name, value) = line.split_once(':').unwrap_or((line, ""));
            self.0
                .insert(format!("{key}.{}", name.trim()), value.trim().to_owned());
        }
    }

    /// Adds the distinct messages of a list of Events, by container and reason. Their counts depend on timing.
    pub(super) fn add_events(&mut self, list: &Value) {
        let mut all = BTreeMap::<String, BTreeSet<String>>::new();
        for event in list["items"].as_array().into_iter().flatten() {
            let text = |pointer| {
                event
                    .pointer(pointer)
                    .and_then(Value::as_str)
                    .unwrap_or_default()
            };
            let container = text("/involvedObject/fieldPath").split(['{', '}']).nth(1);
            let container = container.map_or_default(|it| format!("{it}."));
            let mut sources = ["/reportingComponent", "/source/component"]
                .into_iter()
                .map(text);
            let source = sources.find(|it| !it.is_empty()).unwrap_or_default();
            let message = format!(
                "{} {source}: {}",
                text("/type"),
                without_ids(text("/message"))
            );
            all.entry(format!("events.{container}{}", text("/reason")))
                .or_default()
                .insert(message);
        }
        let joined =
            |(key, messages): (_, BTreeSet<_>)| (key, Vec::from_iter(messages).join(" | "));
        self.0.extend(all.into_iter().map(joined));
    }

    /// Replaces IDs and digests, and each of these texts with its placeholder.
    pub(super) fn mask(&mut self, texts: &[(&str, &str)]) {
        for value in self.0.values_mut() {
            *value = without_ids(value);
            for (text, placeholder) in texts.iter().filter(|(text, _)| !text.is_empty()) {
                *value = value.replace(text, placeholder);
            }
        }
    }

    /// Whether each `KEY=PATTERN` holds.
    pub(super) fn satisfy(&self, conditions: &str) -> bool {
        conditions.split(' ').all(|condition| {
            let (key, pattern) = condition.split_once('=').unwrap_or((condition, "*"));
            self.0.get(key).is_some_and(|value| matches(pattern, value))
        })
    }
}

fn without_ids(text: &str) -> String {
    let ids = text
        .split(|it: char| !it.is_ascii_hexdigit())
        .filter(|it| it.len() == 64);
    ids.fold(text.to_owned(), |text, id| text.replace(id, "ID"))
}

/// Whether a text matches a pattern, in which `*` stands for any text.
pub(super) fn matches(pattern: &str, text: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('*') else {
        return pattern == text;
    };
    text.strip_prefix(first).is_some_and(|text| {
        let mut suffixes = (0..=text.len()).filter_map(|at| text.get(at..));
        suffixes.any(|suffix| matches(rest, suffix))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn facts_keep_the_order_of_lists_and_lose_times_and_ids() {
        let mut facts = Facts::default();
        let container = |name| json!({"name": name, "id": format!("x://{}", "a".repeat(64)), "startedAt": "2026-01-01T00:00:00Z"});
        facts.add_json(
            "s",
            &json!({"list": [container("z"), container("a")], "ips": ["10.0.0.1"], "none": null}),
        );
        let event = json!({"type": "Normal", "reason": "Started", "message": "ok", "source": {"component": "kubelet"},
            "involvedObject": {"fieldPath": "spec.containers{z}"}});
        facts.add_events(&json!({"items": [event, event]}));
        facts.mask(&[("10.0.0.1", "IP"), ("", "NOTHING")]);
        assert_eq!(facts.0["s.list"], "z a");
        assert_eq!(facts.0["events.z.Started"], "Normal kubelet: ok");
        assert!(facts.satisfy("s.list.z.id=x://ID s.list.a.startedAt=TIME s.ips.0=I*"));
        assert!(!facts.satisfy("s.none=*") && !facts.satisfy("s.ips.0=*I"));
    }
}

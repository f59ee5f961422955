//! The three-way merge of a config file, its previous version and the ClusterConfig. Pure.

use pintle_kube_types::Object;
use pintle_kube_types::cluster_config::Spec;
use pintle_kube_types::lookup::{at, items, text};
use serde::Serialize;
use serde_json::{Map, Value, json};

/// An entry of `status.configFiles`.
#[derive(Clone, PartialEq, Eq, Serialize)]
pub(super) struct File {
    /// A machine that joins again or restores a snapshot has a new ID, so its file is not taken for an edit.
    pub(super) server: String,
    pub(super) node: String,
    /// In canonical form.
    pub(super) settings: Map<String, Value>,
}

impl File {
    pub(super) fn all(config: &Object) -> Vec<Self> {
        let read = |file: &Value| Self {
            server: text(&file["server"]).to_owned(),
            node: text(&file["node"]).to_owned(),
            settings: Spec::from_json(&file["settings"]).to_json(),
        };
        let files = items(at(config, "/status/configFiles"));
        files.iter().map(read).collect()
    }

    /// One message for each setting of the file that is not in effect.
    pub(super) fn differences(&self, config: &Object) -> Vec<String> {
        let (spec, node) = (Spec::of(config).to_json(), &self.node);
        let show = |value: &Value| value.to_string().replace('"', "");
        let settings = self.settings.iter();
        settings
            .filter(|(key, value)| spec.get(*key) != Some(*value))
            .map(|(key, value)| {
                let actual = spec.get(key).map_or_else(|| "unset".to_owned(), show);
                let value = show(value);
                format!("{key} is {actual}, but {value} in the config file of {node}")
            })
            .collect()
    }
}

/// Records `own` among `files`, writes its edits to the spec, and returns the keys that changed.
pub(super) fn import(
    config: &mut Object,
    mut files: Vec<File>,
    own: &File,
    is_given: bool,
) -> Vec<String> {
    let spec = Spec::of(config).to_json();
    let position = files.iter().position(|file| file.server == own.server);
    let previous = position.map(|index| files.remove(index).settings);
    let mut changed = Vec::new();
    for (key, value) in &own.settings {
        let applies = match &previous {
            Some(previous) => previous.get(key) != Some(value),
            // A new server does not override the cluster that it joins.
            None => !spec.contains_key(key),
        };
        if applies && spec.get(key) != Some(value) {
            config.set_path(&["spec", key], value.clone());
            changed.push(key.clone());
        }
    }
    files.push(own.clone());
    // A forgotten `--config` removes nothing.
    for (key, value) in previous.filter(|_| is_given).unwrap_or_default() {
        let has_value = |settings: &Map<String, Value>| settings.get(&key) == Some(&value);
        if !own.settings.contains_key(&key)
            && has_value(&spec)
            && !files.iter().any(|file| has_value(&file.settings))
        {
            config.remove_path(&["spec", &key]);
            changed.push(key);
        }
    }
    config.set_path(&["status", "configFiles"], json!(files));
    changed
}

#[cfg(test)]
mod tests {
    use pintle_kube_types::cluster_config::GRACE;

    use super::*;

    /// A step is `SERVER=VALUE` for a start, where the value `-` is no file, or `api=VALUE`.
    #[test]
    fn the_last_edit_wins() {
        for (steps, expected, disagreeing) in [
            ("a=20s a=30s", "30s", ""),
            ("a=20s a=", "", ""),
            ("a=20s a=-", "20s", ""),
            ("a=20s b=", "20s", ""),
            ("a= b=20s", "20s", ""),
            ("a=20s b=30s b=30s", "20s", "b"),
            ("a=20s b=20s a=30s b=20s", "30s", "b"),
            ("a=20s b=20s a=", "20s", ""),
            ("a=20s b=20s a= b=", "", ""),
            ("a=20s api=40s a=20s", "40s", "a"),
            ("a=20s api= a=20s", "", "a"),
            ("a=20s api=40s a=", "40s", ""),
            ("a=20s api=40s a=30s", "30s", ""),
            ("a=60s api=1m", "1m", ""),
            ("a=60s api=40s a=1m", "40s", "a"),
        ] {
            let mut config = Object::default();
            for step in steps.split(' ') {
                let (server, value) = step.split_once('=').unwrap();
                if server == "api" {
                    config.set_path(&["spec", GRACE], value.into());
                    continue;
                }
                let own = File {
                    server: server.to_owned(),
                    node: server.to_owned(),
                    settings: Spec::from_json(&json!({GRACE: value})).to_json(),
                };
                let files = File::all(&config);
                import(&mut config, files, &own, value != "-");
            }
            assert_eq!(text(&at(&config, "/spec")[GRACE]), expected, "{steps}");
            let files = File::all(&config).into_iter();
            let files = files.filter(|file| !file.differences(&config).is_empty());
            let nodes: String = files.map(|file| file.node).collect();
            assert_eq!(nodes, disagreeing, "{steps}");
        }
    }
}

//! Variables and files that do not reach a container as its author meant.

use std::collections::BTreeMap;

use jiff::Timestamp;
use pintle_kube_types::lookup::{entries, items, text};
use pintle_rest::Resource;
use serde_json::Value;

use super::document::{Document, find, time};
use super::inquiry::{Inquiry, Need};
use super::pod::{controlling_workload, fix};
use super::references::keys;
use super::symptom::Container;
use super::words::{kubectl, some};
use super::{Cause, Code};

const SHELLS: [&str; 5] = ["sh", "ash", "bash", "dash", "zsh"];

/// A container's copy of a ConfigMap, or of one key, which is made once when the container starts.
struct Copied<'a> {
    config_map: &'a str,
    key: Option<&'a str>,
    /// A file mounted with `subPath`, and not a variable.
    is_file: bool,
}

pub(super) async fn check(inquiry: &mut Inquiry<'_>, pod: &Document) -> Vec<Cause> {
    let mut causes = Vec::new();
    for spec in items(&pod["spec"]["containers"]) {
        let container = Container::of(pod, text(&spec["name"]));
        causes.extend(forward_reference(pod, container));
        // A crash loop names this as its likely cause.
        if container.status["state"]["waiting"]["reason"] != "CrashLoopBackOff" {
            causes.extend(shell_syntax(pod, container));
        }
        causes.extend(millibytes(pod, container));
        let mut by_name = BTreeMap::<&str, Vec<Copied>>::new();
        for copy in copies(pod, spec) {
            by_name.entry(copy.config_map).or_default().push(copy);
        }
        for (name, copies) in by_name {
            let found = inquiry
                .get(&Resource::CONFIG_MAP, pod.namespace(), name, Need::Detail)
                .await;
            if let Some(config_map) = found.found() {
                let cause = missing_file(pod, container, &config_map, &copies);
                causes.extend(
                    cause.or_else(|| outdated(inquiry, pod, container, &config_map, &copies)),
                );
            }
        }
    }
    causes
}

fn copies<'a>(pod: &'a Document, container: &'a Value) -> Vec<Copied<'a>> {
    let variable = |source: &'a Value| {
        Some(Copied {
            config_map: source["name"].as_str()?,
            key: source["key"].as_str(),
            is_file: false,
        })
    };
    let file = |mount: &'a Value| {
        let source = &find(&pod["spec"]["volumes"], "name", text(&mount["name"]))["configMap"];
        let path = mount["subPath"].as_str().filter(|it| !it.is_empty())?;
        let key = match items(&source["items"]) {
            [] => path,
            _ => find(&source["items"], "path", path)["key"].as_str()?,
        };
        Some(Copied {
            config_map: source["name"].as_str()?,
            key: Some(key),
            is_file: true,
        })
    };
    let all = items(&container["envFrom"])
        .iter()
        .map(|it| &it["configMapRef"]);
    let all = all.chain(
        items(&container["env"])
            .iter()
            .map(|it| &it["valueFrom"]["configMapKeyRef"]),
    );
    all.filter_map(variable)
        .chain(items(&container["volumeMounts"]).iter().filter_map(file))
        .collect()
}

fn missing_file(
    pod: &Document,
    container: Container<'_>,
    config_map: &Document,
    copies: &[Copied],
) -> Option<Cause> {
    let present = keys(config_map);
    let mut files = copies
        .iter()
        .filter(|it| it.is_file)
        .filter_map(|it| it.key);
    let key = files.find(|key| !present.contains(key))?;
    let summary = format!("ConfigMap {} has no key {key}", config_map.name());
    let cause = Cause::note(Code::ConfigMapKeyMissing, summary)
        .at(config_map.link())
        .fact(format!(
            "container {} mounts it with subPath, and gets an empty directory",
            container.name
        ))
        .fact(format!("its keys: {}", some(present)));
    Some(fix(cause, pod, "Set subPath to one of the keys"))
}

/// A manager's entry in `managedFields` has only the time of its last write. That write may have changed
/// only fields that the container does not use.
fn outdated(
    inquiry: &Inquiry<'_>,
    pod: &Document,
    container: Container<'_>,
    config_map: &Document,
    copies: &[Copied],
) -> Option<Cause> {
    // A pod that runs to completion needs no later settings.
    let started = container
        .running_since()
        .filter(|_| container.must_keep_running(pod))?;
    let is_used = |field: &str| {
        copies.iter().any(|it| {
            it.key
                .is_none_or(|key| field.strip_prefix("f:") == Some(key))
        })
    };
    let write = |entry: &Value| -> Option<Timestamp> {
        let (fields, at) = (
            &entry["fieldsV1"],
            time(&entry["time"]).filter(|at| *at > started)?,
        );
        let mut data = entries(&fields["f:data"]).chain(entries(&fields["f:binaryData"]));
        data.any(|it| it.0 != "." && is_used(it.0)).then_some(at)
    };
    let at = items(&config_map["metadata"]["managedFields"])
        .iter()
        .filter_map(write)
        .max()?;
    let summary = format!(
        "ConfigMap {} was changed after container {} started",
        config_map.name(),
        container.name
    );
    let rule = if copies.iter().any(|it| it.is_file) {
        "a file that is mounted with subPath is never updated"
    } else {
        "environment variables are read only when a container starts"
    };
    let cause = Cause::note(Code::OutdatedSettings, summary)
        .at(config_map.link())
        .fact(format!(
            "it was written {}; {rule}",
            inquiry.ago(&at.to_string().into())
        ));
    Some(match controlling_workload(pod) {
        Some(workload) => cause.step(
            "If its data changed, restart the pods",
            kubectl(&["rollout", "restart", &workload], pod.namespace(), &[]),
        ),
        None => cause.advise("If its data changed, recreate the pod"),
    })
}

/// A memory limit such as `128m`, under which a container runs only on a node that enforces no limits.
fn millibytes(pod: &Document, container: Container<'_>) -> Option<Cause> {
    let limit = text(&container.spec["resources"]["limits"]["memory"]);
    let number: u16 = limit
        .strip_suffix('m')?
        .parse()
        .ok()
        .filter(|_| container.is_running())?;
    let summary = format!(
        "the memory limit of container {} is {limit}, in thousandths of a byte",
        container.name
    );
    let cause = Cause::note(Code::OutOfMemory, summary)
        .fact("it cannot start on a node that enforces limits");
    Some(fix(cause, pod, &format!("Write {number}Mi")))
}

/// `$(NAME)` in a variable that precedes `NAME`.
fn forward_reference(pod: &Document, container: Container<'_>) -> Option<Cause> {
    // `envFrom` may define the name too.
    if !items(&container.spec["envFrom"]).is_empty() {
        return None;
    }
    let variables = items(&container.spec["env"]);
    let mut first = BTreeMap::new();
    for (index, variable) in variables.iter().enumerate() {
        first.entry(text(&variable["name"])).or_insert(index);
    }
    let (user, name) = variables.iter().enumerate().find_map(|(index, variable)| {
        let value = text(&variable["value"]).replace("$$", "");
        let mut names = value
            .split("$(")
            .skip(1)
            .filter_map(|it| first.get_key_value(it.split_once(')')?.0));
        Some((
            text(&variable["name"]),
            *names.find(|(_, position)| **position > index)?.0,
        ))
    })?;
    let summary = format!(
        "$({name}) in variable {user} of container {} is not expanded",
        container.name
    );
    let cause = Cause::note(Code::NotExpanded, summary)
        .fact("a variable can refer only to those before it");
    Some(fix(cause, pod, &format!("Move {name} before {user}")))
}

/// The variable of a `$NAME` in a command that has no shell. Some programs expand it themselves.
pub(super) fn shell_variable(container: &Value) -> Option<&str> {
    let command = items(&container["command"]);
    let words: Vec<&str> = command
        .iter()
        .chain(items(&container["args"]))
        .map(text)
        .collect();
    let is_shell = |word: &&str| {
        word.rsplit('/')
            .next()
            .is_some_and(|name| SHELLS.contains(&name))
    };
    if command.is_empty() || words.iter().any(is_shell) {
        return None;
    }
    let mut used = words
        .into_iter()
        .flat_map(|word| word.split('$').skip(1))
        .filter_map(|rest| {
            rest.trim_start_matches('{')
                .split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
                .next()
        });
    used.find(|name| !name.is_empty() && !find(&container["env"], "name", name).is_null())
}

fn shell_syntax(pod: &Document, container: Container<'_>) -> Option<Cause> {
    let name = shell_variable(container.spec)?;
    let summary = format!(
        "${name} in the command of container {} is not expanded",
        container.name
    );
    let cause = Cause::note(Code::NotExpanded, summary).fact("no shell runs the command");
    Some(fix(cause, pod, &format!("Write $({name})")))
}

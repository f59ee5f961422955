//! The common forms of `kubectl get -o jsonpath` without kubectl, whose start takes 70 ms of CPU time.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use pintle_lab::{Api, Request};
use serde_json::Value;

/// Without it, a wait would poll so often that it cost as much as with kubectl.
const PAUSE: Duration = Duration::from_millis(50);

/// What kubectl would print. Returns `None` for any other form, and if the request fails.
pub fn read(kubeconfig: &Path, objects: &str, template: &str) -> Option<String> {
    let path = api_path(objects)?;
    render(&Value::Null, template)?;
    std::thread::sleep(PAUSE);
    let mut api = api(kubeconfig)?.timeout(Duration::from_secs(5));
    match api.exchange(&Request::get(path.as_str())).ok()? {
        (200, body) => render(&serde_json::from_slice(&body).ok()?, template),
        (404, _) => Some(String::new()),
        _ => None,
    }
}

/// A client of the kubeconfig's server.
pub(super) fn api(kubeconfig: &Path) -> Option<Api> {
    let file = std::fs::read_to_string(kubeconfig).ok()?;
    let (_, rest) = file.split_once("https://")?;
    let server: SocketAddr = rest.split(['"', '\n']).next()?.parse().ok()?;
    Api::new(kubeconfig, server).ok()
}

/// The path of `KIND`, `KIND/NAME` or `KIND` with one selector.
fn api_path(objects: &str) -> Option<String> {
    let (kind, rest) = match objects.split(' ').collect::<Vec<_>>()[..] {
        [word] => {
            let (kind, name) = word.split_at(word.find('/').unwrap_or(word.len()));
            (kind, name.to_owned())
        }
        [kind, "--field-selector", selector] => (kind, format!("?fieldSelector={selector}")),
        [kind, "-l", selector] => (kind, format!("?labelSelector={selector}")),
        _ => return None,
    };
    let (group, kind) = match kind.trim_end_matches('s') {
        "node" => return Some(format!("/api/v1/nodes{rest}")),
        kind @ ("pod" | "service" | "event" | "configmap" | "secret") => ("api", kind),
        "pvc" => ("api", "persistentvolumeclaim"),
        "deployment" => ("apis/apps", "deployment"),
        "job" => ("apis/batch", "job"),
        "pdb" => ("apis/policy", "poddisruptionbudget"),
        _ => return None,
    };
    Some(format!("/{group}/v1/namespaces/default/{kind}s{rest}"))
}

/// Replaces each `{.STEPS}` of a template.
fn render(root: &Value, template: &str) -> Option<String> {
    let parts = template.strip_prefix('{')?.split('{').map(|part| {
        let (steps, literal) = part.strip_prefix('.')?.split_once('}')?;
        Some(evaluate(root, steps)? + literal)
    });
    parts.collect()
}

/// Supports the steps `.NAME`, `[INDEX]`, `[*]` and `[?(@.type=="TYPE")]`, if the results are scalars.
fn evaluate(root: &Value, steps: &str) -> Option<String> {
    let mut values = vec![root];
    for step in steps.replace("?(@.type==\"", "=").split(['.', '[']) {
        let items = values.iter().filter_map(|it| it.as_array()).flatten();
        values = if step == "*]" {
            items.collect()
        } else if let Some(filter) = step.strip_prefix('=') {
            let name = filter.strip_suffix("\")]")?;
            items.filter(|it| it["type"] == name).collect()
        } else if let Some(index) = step.strip_suffix(']') {
            let index: usize = index.parse().ok()?;
            values.iter().filter_map(|it| it.get(index)).collect()
        } else if !step.is_empty() && step.chars().all(char::is_alphanumeric) {
            values.iter().filter_map(|it| it.get(step)).collect()
        } else {
            return None;
        };
    }
    let words = values.into_iter().map(|value| match value {
        Value::String(word) => Some(word.clone()),
        Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
        _ => None,
    });
    Some(words.collect::<Option<Vec<_>>>()?.join(" "))
}

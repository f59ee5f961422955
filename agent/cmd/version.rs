//! `pintle version`: the release, the Kubernetes API version and the commit.

use std::io::{self, Write};

use pintle_control_plane::run::kubernetes_version;
use pintle_upgrade::staged::build::Build;

use crate::flags::Output;

const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// The commit this binary was built from; empty if the build script could not determine it.
pub(crate) const COMMIT: &str = env!("PINTLE_BUILD_COMMIT");

pub(crate) fn commit() -> Option<&'static str> {
    Some(COMMIT).filter(|commit| !commit.is_empty())
}

pub(crate) fn run(output: Output) -> io::Result<()> {
    writeln!(io::stdout(), "{}", render(output, commit()))
}

/// What the command prints by default.
pub(crate) fn text() -> String {
    render(Output::Text, commit()) + "\n"
}

/// The output of `--describe-build`, which the release that upgrades to this one calls.
pub(crate) fn describe() -> anyhow::Result<()> {
    Ok(serde_json::to_writer(io::stdout(), &Build::own(COMMIT)?)?)
}

fn render(output: Output, commit: Option<&str>) -> String {
    match output {
        Output::Text => {
            let commit = commit.unwrap_or("unknown");
            format!("pintle {RELEASE}\nKubernetes API {}\ncommit {commit}", kubernetes_version())
        }
        Output::Json => {
            serde_json::json!({"pintle": RELEASE, "kubernetes": kubernetes_version(), "commit": commit})
                .to_string()
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn commit_is_reported_or_declared_unknown() {
        for (commit, line, field) in [
            (Some("560a92d"), "commit 560a92d", json!("560a92d")),
            (None, "commit unknown", Value::Null),
        ] {
            assert_eq!(render(Output::Text, commit).lines().nth(2), Some(line));
            assert_eq!(
                serde_json::from_str::<Value>(&render(Output::Json, commit)).unwrap(),
                json!({"pintle": RELEASE, "kubernetes": kubernetes_version(), "commit": field})
            );
        }
    }
}

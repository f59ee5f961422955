//! Gives each new ServiceAccount a token Secret, as Kubernetes did before 1.24.
//!
//! The suite is of 1.20 and waits for such a Secret in every test's namespace. Pods do not use it;
//! their tokens are projected.

use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

use anyhow::{Context, Result};
use serde_json::json;

use crate::command::quiet;
use crate::journey::Kubectl;

/// Runs `work`, and provides token Secrets until it returns.
pub(super) fn while_providing<T>(kubectl: &Kubectl, work: impl FnOnce() -> T) -> Result<T> {
    // An explicit timeout, because a watch without one ends after 30 to 60 minutes.
    let mut watch = kubectl
        .command("get --raw /api/v1/serviceaccounts?watch=1&timeoutSeconds=86400")
        .stdout(Stdio::piped())
        .spawn()
        .context("failed to watch ServiceAccounts")?;
    let events = watch.stdout.take().context("kubectl has no output")?;
    std::thread::scope(|scope| {
        scope.spawn(move || {
            for line in BufReader::new(events).lines().map_while(Result::ok) {
                let event: serde_json::Value = serde_json::from_str(&line).unwrap_or_default();
                let [namespace, name] = ["namespace", "name"].map(|field| {
                    let value = event["object"]["metadata"][field].as_str();
                    value.unwrap_or_default().to_owned()
                });
                if event["type"] == "ADDED" && !namespace.starts_with("kube-") {
                    scope.spawn(move || {
                        // The account may be gone already. A test that needed it fails by itself.
                        if let Err(error) = provide(kubectl, &namespace, &name) {
                            println!("conformance: no token for {namespace}/{name}: {error:#}");
                        }
                    });
                }
            }
        });
        let result = work();
        watch.kill().and_then(|()| watch.wait())?;
        Ok(result)
    })
}

fn provide(kubectl: &Kubectl, namespace: &str, account: &str) -> Result<()> {
    let name = format!("{account}-token");
    let secret = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "type": "kubernetes.io/service-account-token",
        "metadata": {"name": name, "annotations": {"kubernetes.io/service-account.name": account}},
    });
    let mut file = tempfile::NamedTempFile::new()?;
    write!(file, "{secret}")?;
    let create = format!("create --raw /api/v1/namespaces/{namespace}/secrets -f");
    quiet(kubectl.command(&create).arg(file.path()))?;
    let patch = format!("-n {namespace} patch serviceaccount {account} --type merge -p");
    quiet(
        kubectl
            .command(&patch)
            .arg(json!({"secrets": [{"name": name}]}).to_string()),
    )
}

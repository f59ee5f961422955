//! `pintle status`: component health, suggested fixes and the node's pods.

use std::io::Write;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::Result;
use pintle_proto::admin::{Check, Health, InjectPanicRequest, StatusRequest, StatusResponse};

use crate::config::{InstanceRecord, Role};
use crate::flags::{Instance, Output};
use crate::{admin, net, node, table};

const TIMEOUT: Duration = Duration::from_secs(20);

/// Prints the status of the instance; an error (and so a non-zero exit) when it
/// does not run or something in it has failed.
pub(crate) async fn run(instance: &Instance, output: Output) -> Result<()> {
    let status = fetch(instance).await?;
    match output {
        Output::Json => json(&status)?,
        Output::Text => text(&status)?,
    }
    verdict(&status.checks)
}

/// An error if a check has failed.
pub(crate) fn verdict(checks: &[Check]) -> Result<()> {
    let failed = checks
        .iter()
        .filter(|check| check.health() == Health::Failed)
        .count();
    anyhow::ensure!(failed == 0, "{failed} of {} checks failed", checks.len());
    Ok(())
}

pub(crate) async fn inject_panic(instance: &Instance, component: String) -> Result<()> {
    let mut client = admin::connect_running(&instance.run_dir).await?;
    let response = client.inject_panic(InjectPanicRequest { component }).await;
    response.map(drop).map_err(admin::refused)
}

async fn fetch(instance: &Instance) -> Result<StatusResponse> {
    // An instance that waits for its state or its address has no socket yet.
    if let Some(holder) = node::holder(&instance.run_dir)
        && let pid = holder.pid.as_raw().cast_unsigned()
        && let Some(check) = crate::waiting::check(&instance.run_dir, pid)
    {
        return Ok(StatusResponse {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            node_name: InstanceRecord::load(instance)
                .unwrap_or_default()
                .map_or_default(|it| it.node_name),
            pid,
            checks: vec![check],
            ..StatusResponse::default()
        });
    }
    let request = async {
        let mut client = admin::connect_running(&instance.run_dir).await?;
        let status = client.status(StatusRequest { members: true }).await;
        status.map_err(admin::refused)
    };
    let Ok(status) = tokio::time::timeout(TIMEOUT, request).await else {
        anyhow::bail!(
            "the instance did not respond within {TIMEOUT:?}; its process is stopped, starved or blocked"
        );
    };
    let mut status = status?.into_inner();
    status.checks.extend(firewall_check(instance));
    Ok(status)
}

/// Evaluated here and on demand: iptables-legacy has no notifications that the agent could follow.
fn firewall_check(instance: &Instance) -> Option<Check> {
    let settings = InstanceRecord::load(instance).ok()??;
    let (dns, api) = pod_destinations(&settings);
    net::firewall(&settings).check(&settings.instance_id(), dns, api)
}

/// What pods connect to on this machine: the cluster DNS and, on a server, the API.
pub(crate) fn pod_destinations(settings: &InstanceRecord) -> (IpAddr, Option<SocketAddr>) {
    let config = settings.stored_control_plane();
    let api = SocketAddr::new(config.advertise_address(), settings.port);
    (
        config.cluster_dns(),
        (settings.role == Role::Server).then_some(api),
    )
}

fn text(status: &StatusResponse) -> Result<()> {
    let mut out = std::io::stdout().lock();
    writeln!(
        out,
        "node        {} (pintle {}, pid {})",
        status.node_name, status.version, status.pid
    )?;
    if !status.api_address.is_empty() {
        writeln!(out, "api         {}", status.api_address)?;
    }
    if !status.kubeconfig.is_empty() {
        writeln!(out, "kubeconfig  {}", status.kubeconfig)?;
    }
    writeln!(out)?;
    drop(out);
    print_checks(&status.checks)?;
    writeln!(std::io::stdout())?;
    let mut rows =
        vec![["NAMESPACE", "POD", "PHASE", "IP", "RESTARTS", "MESSAGE"].map(str::to_owned)];
    for pod in &status.pods {
        let restarts = pod.restarts.to_string();
        let row = [
            &pod.namespace,
            &pod.name,
            &pod.phase,
            &pod.ip,
            &restarts,
            &pod.message,
        ];
        rows.push(row.map(ToOwned::to_owned));
    }
    if rows.len() > 1 {
        table::print(&rows)?;
    } else {
        writeln!(std::io::stdout(), "no pods")?;
    }
    writeln!(std::io::stdout(), "\n{}", verdict_line(&status.checks))?;
    Ok(())
}

/// The worst health of any check, and the checks that have it.
fn verdict_line(checks: &[Check]) -> String {
    let total = checks.len();
    for health in [Health::Failed, Health::Degraded, Health::Unspecified] {
        let worst = checks.iter().filter(|check| check.health() == health);
        let names: Vec<_> = worst.map(|check| label(&check.name)).collect();
        if !names.is_empty() {
            let (word, count, names) = (word(health), names.len(), names.join(", "));
            return format!("verdict: {word} in {count} of {total} checks: {names}");
        }
    }
    format!("verdict: ok in all {total} checks")
}

/// Prints a table of checks, and their hints.
pub(crate) fn print_checks(checks: &[Check]) -> Result<()> {
    let mut rows = vec![["COMPONENT", "CHECK", "HEALTH", "DETAIL"].map(str::to_owned)];
    for check in checks {
        let row = [
            &check.component,
            label(&check.name),
            word(check.health()),
            &check.detail,
        ];
        rows.push(row.map(ToOwned::to_owned));
    }
    table::print(&rows)?;
    let mut out = std::io::stdout().lock();
    for check in checks.iter().filter(|check| !check.hint.is_empty()) {
        writeln!(
            out,
            "hint: {} {}: {}",
            check.component,
            label(&check.name),
            check.hint
        )?;
    }
    Ok(())
}

/// A check and its hint in one line.
pub(crate) fn line(check: &Check) -> String {
    let hint = if check.hint.is_empty() {
        ""
    } else {
        "; hint: "
    };
    let line = format!(
        "{}: {}{hint}{}",
        label(&check.name),
        check.detail,
        check.hint
    );
    line.replace('\n', " ")
}

pub(crate) fn checks_json(checks: &[Check]) -> Vec<serde_json::Value> {
    checks
        .iter()
        .map(|check| {
            serde_json::json!({
                "component": check.component,
                "name": check.name,
                "health": word(check.health()),
                "detail": check.detail,
                "hint": check.hint,
            })
        })
        .collect()
}

fn json(status: &StatusResponse) -> Result<()> {
    let pods: Vec<_> = status
        .pods
        .iter()
        .map(|pod| {
            serde_json::json!({
                "namespace": pod.namespace,
                "name": pod.name,
                "phase": pod.phase,
                "ip": pod.ip,
                "shimPid": pod.shim_pid,
                "restarts": pod.restarts,
                "message": pod.message,
            })
        })
        .collect();
    let components: Vec<_> = status
        .components
        .iter()
        .map(|component| {
            serde_json::json!({
                "id": component.id,
                "policy": component.policy,
                "state": component.state,
                "detail": component.detail,
                "failures": component.failures,
            })
        })
        .collect();
    let value = serde_json::json!({
        "version": status.version,
        "node": status.node_name,
        "kubeconfig": status.kubeconfig,
        "api": status.api_address,
        "pid": status.pid,
        "checks": checks_json(&status.checks),
        "components": components,
        "pods": pods,
    });
    table::print_json(&value)
}

/// A check's name in text output. Scripts select checks by the names in JSON, which stay as released.
fn label(name: &str) -> &str {
    match name {
        "clients outside" => "external traffic",
        "packets" => "tc attachment",
        "compiler" => "bpf jit",
        "room" => "conntrack",
        name => name,
    }
}

fn word(health: Health) -> &'static str {
    match health {
        Health::Ok => "ok",
        Health::Degraded => "degraded",
        Health::Failed => "failed",
        Health::Unspecified => "unknown",
    }
}

#[cfg(test)]
mod tests {
    use pintle_view::health::check;

    use super::*;

    #[test]
    fn the_verdict_names_the_worst_checks() {
        let checks = [
            ("store", Health::Ok),
            ("dns", Health::Ok),
            ("clock", Health::Unspecified),
            ("room", Health::Degraded),
            ("session", Health::Failed),
            ("disk", Health::Failed),
        ]
        .map(|(name, health)| check("node", name, health, String::new(), ""));
        for (count, expected) in [
            (2, "verdict: ok in all 2 checks"),
            (3, "verdict: unknown in 1 of 3 checks: clock"),
            (4, "verdict: degraded in 1 of 4 checks: conntrack"),
            (6, "verdict: failed in 2 of 6 checks: session, disk"),
        ] {
            assert_eq!(verdict_line(&checks[..count]), expected);
        }
    }
}

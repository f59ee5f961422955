//! The parts of a report that come from the API.

use std::path::Path;

use anyhow::{Context, Result};
use pintle_explain::why::{Code, survey};
use pintle_rest::{Api, ApiPath, Client};
use serde_json::Value;

/// The causes whose evidence only Pintle writes. That of others can quote a container's output or command, a webhook or
/// a storage driver.
const WITH_EVIDENCE: &[Code] = &[
    Code::ClaimMissing,
    Code::ConnectionTableFull,
    Code::NoAddress,
    Code::NodeBehind,
    Code::NodeLost,
    Code::NodeNotReady,
    Code::NodePressure,
    Code::NotAnnounced,
    Code::NotScheduled,
    Code::NotServed,
    Code::QuotaExceeded,
    Code::ServerSlow,
    Code::StoreFull,
    Code::Unschedulable,
    Code::WireGuardFailed,
];

/// `KUBECONFIG` is not consulted: it may name another cluster than this machine's.
async fn connect(kubeconfig: Option<&Path>) -> Result<Box<dyn Api>> {
    let file = kubeconfig.context("this machine is not a server; pass --kubeconfig")?;
    Ok(Box::new(Client::connect(&[file.to_owned()], None).await?))
}

/// `pintle why -A` without application logs and suggested commands.
pub(super) async fn why(kubeconfig: Option<&Path>) -> Result<String> {
    let api = connect(kubeconfig).await?;
    let mut report = Box::pin(survey(&*api, "", jiff::Timestamp::now())).await?;
    for root in &mut report.causes {
        root.cause.log.clear();
        root.cause.next.clear();
        if !WITH_EVIDENCE.contains(&root.cause.code) {
            root.cause.evidence.clear();
        }
    }
    Ok(report.to_string())
}

/// The `spec` of the ClusterConfig.
pub(super) async fn settings(kubeconfig: Option<&Path>) -> Result<Value> {
    let path = ApiPath::new("/apis/config.pintle.io/v1alpha1/clusterconfigs/cluster");
    let api = connect(kubeconfig).await?;
    let object: Value = api.json(&path).await?;
    Ok(object["spec"].clone())
}

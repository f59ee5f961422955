//! `pintle secrets`: encryption of Secrets at rest.

use std::io::Write;
use std::path::Path;

use anyhow::{Result, ensure};
use clap::Subcommand;
use pintle_proto::admin::{SecretsAction, SecretsRequest, SecretsResponse};

use crate::admin;
use crate::flags::Output;

#[derive(Clone, Copy, Debug, Subcommand)]
pub(crate) enum SecretsCommand {
    /// Show the key in use and how many Secrets are stored with it
    Status {
        /// Output format
        #[arg(long, short, value_enum, default_value_t = Output::Text)]
        output: Output,
    },
    /// Encrypt all Secrets with a new key, turning encryption on if it is off
    ///
    /// The key is derived from the first key of `secretsKeyFile` or, without that setting, from the
    /// cluster CA's key. Refused unless every server, running or not, can decrypt with it. If the
    /// command is interrupted, the leader finishes its work.
    Rotate,
    /// Turn encryption off and store all Secrets in plain text
    Decrypt,
}

/// Runs a command on the server at `run_dir`.
pub(crate) async fn run(run_dir: &Path, command: SecretsCommand) -> Result<()> {
    let (action, output) = match command {
        SecretsCommand::Status { output } => (SecretsAction::Status, output),
        SecretsCommand::Rotate => (SecretsAction::Rotate, Output::Text),
        SecretsCommand::Decrypt => (SecretsAction::Decrypt, Output::Text),
    };
    let mut client = admin::connect_running(run_dir).await?;
    let request = SecretsRequest {
        action: action.into(),
    };
    let response = client.secrets(request).await.map_err(admin::refused)?;
    let report = response.into_inner();
    let page = match output {
        Output::Text => text(&report),
        Output::Json => json(&report)?,
    };
    writeln!(std::io::stdout(), "{page}")?;
    ensure!(
        action == SecretsAction::Status || report.pending == 0,
        "failed to rewrite {} Secrets; the server's log names them",
        report.pending
    );
    Ok(())
}

fn text(report: &SecretsResponse) -> String {
    let SecretsResponse {
        key,
        root_source,
        root_fingerprint,
        total,
        plain,
        pending,
    } = report;
    let encryption = if key.is_empty() {
        "off".to_owned()
    } else {
        format!("on, key {key}\nroot key    {root_fingerprint} ({root_source})")
    };
    format!(
        "encryption  {encryption}\nsecrets     {total} in all, {plain} in plain text, {pending} still to be rewritten"
    )
}

fn json(report: &SecretsResponse) -> serde_json::Result<String> {
    serde_json::to_string_pretty(&serde_json::json!({
        "enabled": !report.key.is_empty(),
        "key": report.key,
        "rootSource": report.root_source,
        "rootFingerprint": report.root_fingerprint,
        "total": report.total,
        "plain": report.plain,
        "pending": report.pending,
    }))
}

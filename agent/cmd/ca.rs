//! `pintle ca`: rotation of the cluster CA. The leader does the work, and this command only starts and follows it.

use std::io::{IsTerminal as _, Write as _};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::Subcommand;
use pintle_proto::admin::{CaAction, CaRequest, CaResponse, CaStep};
use serde_json::json;

use crate::admin;
use crate::flags::Output;

const POLL: Duration = Duration::from_millis(300);
/// Longer than it takes to notice that a server or node is offline.
const STALL_TIMEOUT: Duration = Duration::from_mins(1);

#[derive(Clone, Copy, Debug, Subcommand)]
pub(crate) enum CaCommand {
    /// Show the CA in use and the machines that a rotation waits for
    Status {
        /// Output format
        #[arg(long, short, value_enum, default_value_t = Output::Text)]
        output: Output,
    },
    /// Replace the CA, which revokes every user certificate and join token
    ///
    /// Pods and nodes keep running, and each server rewrites its admin kubeconfig. If the command is
    /// interrupted, the leader finishes its work. Run it again to finish a rotation that is held.
    Rotate {
        /// Pause before the revocation, so that users can get new kubeconfigs first
        #[arg(long)]
        hold: bool,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

/// Runs a command on the server at `run_dir`.
pub(crate) async fn run(run_dir: &Path, command: CaCommand) -> Result<()> {
    let report = call(run_dir, CaAction::Status).await?;
    let page = match command {
        CaCommand::Status {
            output: Output::Json,
        } => json(&report)?,
        CaCommand::Status {
            output: Output::Text,
        } => {
            let CaResponse {
                generation,
                fingerprint,
                summary,
                ..
            } = &report;
            format!(
                "CA        generation {generation}, sha256:{fingerprint}\nrotation  {summary}{}",
                pending(&report)
            )
        }
        CaCommand::Rotate { hold, yes } => {
            if !yes {
                confirm(&report)?;
            }
            let action = if hold {
                CaAction::Hold
            } else {
                CaAction::Rotate
            };
            outcome(&follow(run_dir, call(run_dir, action).await?).await?)?
        }
    };
    Ok(writeln!(std::io::stdout(), "{page}")?)
}

async fn call(run_dir: &Path, action: CaAction) -> Result<CaResponse> {
    let mut client = admin::connect_running(run_dir).await?;
    let response = client
        .ca(CaRequest {
            action: action.into(),
        })
        .await;
    Ok(response.map_err(admin::refused)?.into_inner())
}

fn confirm(report: &CaResponse) -> Result<()> {
    let what = match report.step() {
        CaStep::Complete | CaStep::Nodes => {
            "a new CA rotation revokes all user certificates, copies of the admin kubeconfig and join tokens"
        }
        _ => {
            "finishing the CA rotation revokes all join tokens, and all user certificates from before its start"
        }
    };
    ensure!(std::io::stdin().is_terminal(), "{what}; confirm with --yes");
    eprint!("{what}. Continue? [y/N] ");
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    ensure!(
        answer.trim().eq_ignore_ascii_case("y"),
        "nothing was changed"
    );
    Ok(())
}

/// Prints the progress until the rotation can go no further.
async fn follow(run_dir: &Path, mut report: CaResponse) -> Result<CaResponse> {
    let (mut shown, mut since) = (String::new(), Instant::now());
    loop {
        let line = match report.step() {
            CaStep::Nodes => format!("{}, {} left", report.summary, report.pending.len()),
            _ => report.summary.clone(),
        };
        if line != shown {
            eprintln!("{line}");
            (shown, since) = (line, Instant::now());
        }
        let is_last = matches!(
            report.step(),
            CaStep::Held | CaStep::Nodes | CaStep::Complete
        );
        if is_last && report.pending.iter().all(|it| !it.obstacle.is_empty()) {
            return Ok(report);
        }
        tokio::time::sleep(POLL).await;
        let next = call(run_dir, CaAction::Status).await;
        if since.elapsed() > STALL_TIMEOUT {
            return next
                .context("failed to follow the rotation, which continues; see `pintle ca status`");
        }
        // An election or a restart of this server only delays the rotation.
        report = next.unwrap_or(report);
    }
}

fn outcome(report: &CaResponse) -> Result<String> {
    let state = match report.step() {
        CaStep::Complete | CaStep::Nodes => {
            "the servers now reject the previous CA's user certificates. Issue new ones with `pintle kubeconfig`, and after a leak check what its holder left behind (docs/ca-rotation.md)"
        }
        CaStep::Held => {
            "issue new certificates with `pintle kubeconfig`, then run `pintle ca rotate` to revoke the previous ones"
        }
        _ => "the previous CA's certificates may still be valid",
    };
    ensure!(
        matches!(report.step(), CaStep::Complete | CaStep::Held),
        "{state}.\nThe rotation is not complete and continues in the background; see `pintle ca status`{}",
        pending(report)
    );
    Ok(format!("{state}{}", pending(report)))
}

/// A line break and a line for each machine.
fn pending(report: &CaResponse) -> String {
    let lines = report.pending.iter().flat_map(|it| {
        let cause = if it.obstacle.is_empty() {
            "no response yet; if that lasts, see its log"
        } else {
            it.obstacle.as_str()
        };
        ["\npending   ", it.name.as_str(), ": ", cause]
    });
    lines.collect()
}

fn json(report: &CaResponse) -> serde_json::Result<String> {
    let pending = report
        .pending
        .iter()
        .map(|it| json!({"name": it.name, "obstacle": it.obstacle}));
    serde_json::to_string_pretty(&json!({
        "generation": report.generation,
        "fingerprint": report.fingerprint,
        "step": report.step().as_str_name().trim_start_matches("CA_STEP_").to_lowercase(),
        "pending": pending.collect::<Vec<_>>(),
    }))
}

//! `pintle token`: the tokens that machines join the cluster with.
//!
//! Only the token itself goes to standard output, so that a script can take it from there.

use std::io::Write;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Result;
use clap::{Subcommand, ValueEnum};
use pintle_proto::admin::{
    CreateTokenRequest, CreateTokenResponse, ListTokensRequest, RevokeTokenRequest, Token,
};

use crate::flags::Output;
use crate::{admin, duration, rebind, table, units};

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a join token; its secret is printed only once
    Create {
        /// Role of the joining machine: a worker node (agent) or an additional server
        #[arg(long, value_enum, default_value_t = TokenRole::Agent)]
        role: TokenRole,
        /// Time until the token expires, such as 30m, 24h or 7d
        #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = duration::parse)]
        ttl: Duration,
        /// Description shown by `pintle token list`
        #[arg(long, value_name = "TEXT", default_value = "")]
        description: String,
        /// Output format
        #[arg(long, short, value_enum, default_value_t = Output::Text)]
        output: Output,
    },
    /// List the tokens, without their secrets
    #[command(visible_alias = "ls")]
    List {
        /// Output format
        #[arg(long, short, value_enum, default_value_t = Output::Text)]
        output: Output,
    },
    /// Revoke tokens; machines that have already joined are unaffected
    #[command(visible_aliases = ["remove", "rm"])]
    Revoke {
        /// Token IDs or full tokens
        #[arg(required = true, value_name = "ID")]
        ids: Vec<String>,
    },
}

/// What a join token is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum TokenRole {
    Agent,
    Server,
}

/// Runs a command on the instance at `run_dir`.
pub(crate) async fn run(run_dir: &Path, command: TokenCommand) -> Result<()> {
    let mut client = admin::connect_running(run_dir).await?;
    match command {
        TokenCommand::Create {
            role,
            ttl,
            description,
            output,
        } => {
            let request = CreateTokenRequest {
                ttl_seconds: ttl.as_secs(),
                role: word(role).to_owned(),
                description,
            };
            let created = client.create_token(request).await.map_err(admin::refused)?;
            created_token(run_dir, &created.into_inner(), role, output)
        }
        TokenCommand::List { output } => {
            let listed = client.list_tokens(ListTokensRequest {}).await;
            let tokens = listed.map_err(admin::refused)?.into_inner().tokens;
            match output {
                Output::Text => text(&tokens),
                Output::Json => json(&tokens),
            }
        }
        TokenCommand::Revoke { ids } => {
            for id in ids {
                let request = RevokeTokenRequest { id: id.clone() };
                client.revoke_token(request).await.map_err(admin::refused)?;
                let id = id.split('.').next().unwrap_or_default();
                writeln!(std::io::stdout(), "revoked {id}")?;
            }
            Ok(())
        }
    }
}

/// The role, and the command that starts such a machine.
fn word(role: TokenRole) -> &'static str {
    match role {
        TokenRole::Agent => "agent",
        TokenRole::Server => "server",
    }
}

fn created_token(
    run_dir: &Path,
    created: &CreateTokenResponse,
    role: TokenRole,
    output: Output,
) -> Result<()> {
    let CreateTokenResponse { token, server, .. } = created;
    match output {
        Output::Text => writeln!(std::io::stdout(), "{token}")?,
        Output::Json => table::print_json(
            &serde_json::json!({"token": token, "server": server, "role": word(role)}),
        )?,
    }
    if created.loopback_only {
        eprintln!(
            "hint: this server listens on {server} only, which no other machine can reach. {}",
            rebind::advice(run_dir)
        );
    } else {
        let line = join_line(role, units::is_booted(), server, token);
        eprintln!("on the new machine, as root:\n  {line}");
    }
    Ok(())
}

/// A command that returns once the new machine is Ready. That machine is assumed to have this one's init system.
fn join_line(role: TokenRole, has_systemd: bool, server: &str, token: &str) -> String {
    let mode = if has_systemd { "--systemd" } else { "--detach" };
    // A shell takes the brackets of an IPv6 address for a pattern.
    let server = pintle_util::terminal::quote(server).unwrap_or_default();
    format!(
        "pintle {} {mode} --join {server} --token {token}",
        word(role)
    )
}

fn text(tokens: &[Token]) -> Result<()> {
    if tokens.is_empty() {
        writeln!(std::io::stdout(), "no tokens")?;
        return Ok(());
    }
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let mut rows = vec![["ID", "ROLE", "EXPIRES IN", "DESCRIPTION"].map(str::to_owned)];
    for token in tokens {
        let left = u64::try_from(token.expires_at_unix)
            .unwrap_or_default()
            .saturating_sub(now.as_secs());
        let left = if token.expired {
            "expired".to_owned()
        } else {
            pintle_util::duration::show(Duration::from_secs(left))
        };
        rows.push([
            token.id.clone(),
            token.role.clone(),
            left,
            token.description.clone(),
        ]);
    }
    table::print(&rows)
}

fn json(tokens: &[Token]) -> Result<()> {
    let tokens: Vec<_> = tokens
        .iter()
        .map(|token| {
            serde_json::json!({
                "id": token.id,
                "role": token.role,
                "expiresAtUnix": token.expires_at_unix,
                "expired": token.expired,
                "description": token.description,
            })
        })
        .collect();
    table::print_json(&tokens)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_join_line_leaves_pintle_running_in_the_background() {
        assert_eq!(
            join_line(TokenRole::Server, true, "192.0.2.1:6443", "t"),
            "pintle server --systemd --join 192.0.2.1:6443 --token t"
        );
        assert_eq!(
            join_line(TokenRole::Agent, false, "[fd00::1]:6443", "t"),
            "pintle agent --detach --join '[fd00::1]:6443' --token t"
        );
    }
}

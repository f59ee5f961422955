//! `pintle member`: the servers of the cluster, as members of the group that keeps its state.

use std::io::Write;

use anyhow::Result;
use clap::Subcommand;
use pintle_proto::admin::{ListMembersRequest, Member, RemoveMemberRequest};

use crate::flags::{Instance, Output};
use crate::{admin, snapshot, table};

#[derive(Debug, Subcommand)]
pub(crate) enum MemberCommand {
    /// List the servers and show the leader
    #[command(alias = "ls")]
    List {
        /// Output format
        #[arg(long, short, value_enum, default_value_t = Output::Text)]
        output: Output,
    },
    /// Remove a server permanently
    ///
    /// Use it for a failed server, or before decommissioning one. Requires quorum. The removed
    /// server is rejected until it runs `pintle reset` and rejoins. Its Node object remains until
    /// `kubectl delete node`.
    #[command(alias = "rm")]
    Remove {
        /// Member ID from `pintle member list`
        #[arg(value_name = "ID")]
        id: u64,
    },
    /// Recover from permanent quorum loss by making this server the only member
    ///
    /// Stop the server first, and choose the survivor with the highest revision: the command prints
    /// the revision before it asks for confirmation. Then start the server as usual. It keeps its
    /// state, and a backup remains in the data directory. Former members are rejected until they
    /// run `pintle reset` and rejoin. Never recover two servers or restart the lost ones with their
    /// old data: either causes split brain.
    Recover {
        /// Skip the confirmation prompt
        #[arg(long, short = 'y')]
        yes: bool,
    },
}

/// Runs a command on the running instance, or on its data while it is stopped.
pub(crate) async fn run(instance: &Instance, command: MemberCommand) -> Result<()> {
    let run_dir = &instance.run_dir;
    match command {
        MemberCommand::List { output } => {
            let mut client = admin::connect_running(run_dir).await?;
            let listed = client.list_members(ListMembersRequest {}).await;
            let members = listed.map_err(admin::refused)?.into_inner().members;
            match output {
                Output::Text => text(&members),
                Output::Json => json(&members),
            }
        }
        MemberCommand::Remove { id } => {
            let mut client = admin::connect_running(run_dir).await?;
            let request = RemoveMemberRequest { id };
            client
                .remove_member(request)
                .await
                .map_err(admin::refused)?;
            writeln!(std::io::stdout(), "removed member {id}")?;
            Ok(())
        }
        MemberCommand::Recover { yes } => snapshot::recover(&instance.data_dir, yes),
    }
}

fn text(members: &[Member]) -> Result<()> {
    let mut rows = vec![["ID", "ADDRESS", "ROLE", "THIS SERVER"].map(str::to_owned)];
    for member in members {
        let role = match (member.leader, member.voter) {
            (true, _) => "leader",
            (false, true) => "voter",
            (false, false) => "learner",
        };
        let address = if member.address.is_empty() {
            "-"
        } else {
            &member.address
        };
        rows.push([
            member.id.to_string(),
            address.to_owned(),
            role.to_owned(),
            if member.self_ { "yes" } else { "" }.to_owned(),
        ]);
    }
    table::print(&rows)
}

fn json(members: &[Member]) -> Result<()> {
    let members: Vec<_> = members
        .iter()
        .map(|member| {
            serde_json::json!({
                "id": member.id,
                "address": member.address,
                "voter": member.voter,
                "leader": member.leader,
                "self": member.self_,
            })
        })
        .collect();
    writeln!(
        std::io::stdout(),
        "{}",
        serde_json::to_string_pretty(&members)?
    )?;
    Ok(())
}

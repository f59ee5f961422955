//! `pintle member rejoin`: a former server gets a new membership under its stored name and addresses.
//!
//! Nothing changes here until the cluster has accepted it. If the command is interrupted, it is run again.

use std::io::Write;
use std::time::SystemTime;

use anyhow::{Context, Result, bail};
use pintle_control_plane::joined::Joined;
use pintle_control_plane::snapshot::Rejoin;

use crate::config::{InstanceRecord, Role};
use crate::flags::Instance;
use crate::join_server::Origin;
use crate::node::RunDir;
use crate::server::{address, stored_control_plane_config};
use crate::{identity, join_server};

pub(super) async fn run(instance: &Instance, server: &str, token: &str) -> Result<()> {
    let token = token.parse().context("--token")?;
    let data_dir = std::path::absolute(&instance.data_dir)?;
    let shown = data_dir.display();
    let Some(mut settings) = InstanceRecord::load(instance)?.filter(|it| it.role == Role::Server)
    else {
        bail!(
            "--data-dir {shown}: this machine was not a server; a new one joins with `pintle server --join`, and a worker with `pintle node promote`"
        );
    };
    if let Some(address) = pintle_control_plane::datastore::address_of(&data_dir)? {
        bail!(
            "--data-dir {shown}: the cluster state is stored in {address}, so this server has no membership to replace"
        );
    }
    settings.data_dir.clone_from(&data_dir);
    let rejoin = Rejoin::begin(&data_dir)?;
    // Keeps a service manager from starting the server meanwhile.
    let _run_dir = RunDir::take(&settings.run_dir).await?;
    let config = stored_control_plane_config(&settings);
    let response = join_server::request(
        server,
        &token,
        &config,
        address(&settings),
        Origin::FormerServer,
    )
    .await?;
    let joined = Joined::of(server, &response)?;
    let before = rejoin.finish(&joined, &response, SystemTime::now())?;
    identity::record(instance);
    let mut out = std::io::stdout();
    writeln!(
        out,
        "node {} rejoined as member {}; start the server as usual",
        settings.node_name, joined.member_id
    )?;
    if let Some(before) = before {
        writeln!(
            out,
            "Backup of its previous cluster state: {}",
            before.display()
        )?;
    }
    Ok(())
}

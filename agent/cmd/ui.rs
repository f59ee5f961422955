//! `pintle ui`: serves the web page until it is interrupted.

use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::{Context, Result};
use pintle_ui::{Config, Server};
use pintle_util::terminal;
use tokio::signal::unix::{SignalKind, signal};

use crate::explain::Access;
use crate::flags::Instance;

#[derive(Debug, clap::Args)]
pub(crate) struct Ui {
    /// Port to listen on [default: a free one]
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    port: u16,
    /// Loopback address to listen on
    #[arg(long, value_name = "IP", default_value_t = Ipv4Addr::LOCALHOST.into())]
    address: IpAddr,
    #[command(flatten)]
    access: Access,
}

pub(crate) async fn run(instance: &Instance, ui: Ui) -> Result<()> {
    let mut interrupt = signal(SignalKind::interrupt()).context("failed to handle SIGINT")?;
    let mut terminate = signal(SignalKind::terminate()).context("failed to handle SIGTERM")?;
    tokio::select! {
        result = Box::pin(serve(instance, ui)) => result,
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
    }
}

/// Standard output gets nothing but links, one per line.
async fn serve(instance: &Instance, ui: Ui) -> Result<()> {
    let cluster = ui.access.connect(instance).await?;
    let greeting = format!(
        "Showing {} read-only until Ctrl-C. This link signs one browser in:",
        terminal::line(&cluster.server)
    );
    let config = Config {
        api: cluster.api,
        server: cluster.server,
        context: cluster.context,
        namespace: cluster.namespace,
        select_namespace: ui.access.namespace.is_some(),
    };
    let address = SocketAddr::new(ui.address, ui.port);
    let server = Server::bind(address, config, |link| {
        // The browsers that are signed in keep working when the terminal is gone.
        let _closed = print("A used link was opened again. Here is a new one:", link);
    })
    .await?;
    print(&greeting, server.link())?;
    server.run().await;
    Ok(())
}

fn print(message: &str, link: &str) -> std::io::Result<()> {
    writeln!(std::io::stderr(), "{message}")?;
    writeln!(std::io::stdout(), "{link}")
}

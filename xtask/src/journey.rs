//! A user's first tools: kubectl, and a client of web.yaml's page.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use pintle_lab::{Api, Wait};

use crate::command::output;

/// A kubectl with the cluster it speaks to.
pub(crate) struct Kubectl {
    pub(crate) program: PathBuf,
    pub(crate) kubeconfig: PathBuf,
}

impl Kubectl {
    /// A command with words split at spaces.
    pub(crate) fn command(&self, line: &str) -> Command {
        let mut command = Command::new(&self.program);
        command
            .arg("--kubeconfig")
            .arg(&self.kubeconfig)
            .args(line.split(' '));
        command
    }

    /// Runs to the end and gives standard output.
    pub(crate) fn output(&self, line: &str) -> Result<String> {
        output(&mut self.command(line))
    }
}

/// Fetches `/` over new connections until it answers 200, and gives the page.
pub(crate) fn fetch_until(address: SocketAddr, patience: Duration) -> Result<String> {
    let wait = Wait::up_to(patience).every(Duration::from_millis(1));
    wait.retry(&format!("http://{address}/"), || fetch(address))
}

/// Fetches `/` over one new connection.
pub(crate) fn fetch(address: SocketAddr) -> Result<String> {
    Api::plain(address)
        .timeout(Duration::from_secs(2))
        .text("/")
}

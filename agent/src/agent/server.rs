//! Starts the node's HTTPS port.

use std::sync::Arc;

use super::{Agent, AgentError};
use crate::server::Server;
use crate::supervisor::{Kind, Supervisor};

impl Agent {
    pub(super) fn start_server(&self, supervisor: &Supervisor) -> Result<(), AgentError> {
        let (inner, config) = (&self.inner, &self.inner.config);
        let Some(port) = config.kubelet_port else {
            return Ok(());
        };
        let (session, pages) = (Arc::new(inner.session.clone()), inner.pages.clone());
        let server = Server::bind(port, &config.node_name, &config.ca_pem, session, pages)?;
        let server = Arc::new(server);
        *inner.server.lock() = Arc::downgrade(&server);
        let (serve, shutdown) = (server.run(inner.state.clone()), supervisor.shutdown());
        supervisor.spawn("kubelet port", Kind::Essential, async move {
            shutdown.run_until_cancelled(serve).await;
        });
        Ok(())
    }
}

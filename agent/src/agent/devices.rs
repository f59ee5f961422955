//! Wires the device manager, and the plugin registration that it shares with CSI.

use std::sync::Arc;

use tokio::sync::mpsc;

use super::Agent;
use crate::config::AgentConfig;
use crate::device::DevicesConfig;
use crate::plugin::registration::Registration;
use crate::pod::worker::Message;
use crate::runtime::cdi::Cdi;
use crate::supervisor::{Kind, Supervisor};

pub(super) fn config(config: &AgentConfig) -> DevicesConfig {
    DevicesConfig {
        checkpoint: config.agent_dir().join("devices.json"),
        kubelet_dir: config.kubelet_dir.clone(),
        cdi: Cdi::new(config.cdi_spec_dirs.clone()),
    }
}

impl Agent {
    pub(super) fn start_plugins(
        &self,
        workers: mpsc::UnboundedSender<Message>,
        supervisor: &Supervisor,
    ) {
        let (inner, shutdown) = (&self.inner, supervisor.shutdown());
        let registration = Registration {
            kubelet_dir: inner.config.kubelet_dir.clone(),
            handlers: vec![inner.csi.clone(), Arc::new(inner.devices.clone())],
        };
        let registration = Box::pin(registration.run());
        let devices = Box::pin(inner.devices.clone().run(inner.table.clone(), workers));
        supervisor.spawn("plugins", Kind::Essential, async move {
            tokio::select! {
                () = shutdown.cancelled() => {}
                () = registration => {}
                () = devices => {}
            }
        });
    }
}

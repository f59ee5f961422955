//! Wires the device manager, and the plugin registration that it shares with CSI.

use std::sync::Arc;

use pintle_volumes::csi::Csi;
use pintle_volumes::sockets::registration::Registration;
use tokio::sync::mpsc;

use crate::config::AgentConfig;
use crate::device::{DevicesConfig, DraDrivers};
use crate::pod::{Message, PodTable};
use crate::runtime::cdi::Cdi;
use crate::supervisor::{Kind, Supervisor};

pub(super) fn config(config: &AgentConfig) -> DevicesConfig {
    DevicesConfig {
        checkpoint: config.agent_dir().join("devices.json"),
        kubelet_dir: config.kubelet_dir.clone(),
        cdi: Cdi::new(config.cdi_spec_dirs.clone()),
    }
}

pub(super) fn start_plugins(
    config: &AgentConfig,
    csi: Arc<Csi>,
    drivers: DraDrivers,
    table: PodTable,
    workers: mpsc::UnboundedSender<Message>,
    supervisor: &Supervisor,
) {
    let devices = drivers.devices.clone();
    let registration = Registration {
        kubelet_dir: config.kubelet_dir.clone(),
        handlers: vec![csi, Arc::new(devices.clone()), Arc::new(drivers.clone())],
    };
    let registration = Box::pin(registration.run());
    let devices = Box::pin(devices.run(table, workers));
    supervisor.spawn_cancellable("plugins", Kind::Essential, async move {
        tokio::select! {
            () = registration => {}
            () = devices => {}
            () = Box::pin(drivers.run()) => {}
        }
    });
}

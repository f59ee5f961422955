//! Wires the device manager, and the plugin registration that it shares with CSI.

use std::sync::Arc;

use pintle_supervisor::Supervisor;
use pintle_volumes::csi::Csi;
use pintle_volumes::sockets::registration::{Handler, Registration};
use tokio::sync::mpsc;

use crate::config::AgentConfig;
use crate::device::{DevicesConfig, DraDrivers};
use crate::pod::{Message, PodTable};
use crate::runtime::cdi::Cdi;

pub(super) fn config(config: &AgentConfig) -> DevicesConfig {
    DevicesConfig {
        checkpoint: config.agent_dir().join("devices.json"),
        kubelet_dir: config.kubelet_dir.clone(),
        cdi: Cdi::new(config.settings.cdi_spec_dirs()),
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
    let (devices, kubelet_dir) = (drivers.devices.clone(), config.kubelet_dir.clone());
    let handlers: Vec<Arc<dyn Handler>> =
        vec![csi, Arc::new(devices.clone()), Arc::new(drivers.clone())];
    supervisor
        .component("node/plugin-registration")
        .restart(move || {
            let registration = Registration {
                kubelet_dir: kubelet_dir.clone(),
                handlers: handlers.clone(),
            };
            registration.run()
        });
    let component = supervisor.component("node/devices");
    component.restart(move || devices.clone().run(table.clone(), workers.clone()));
    let component = supervisor.component("node/dra-drivers");
    component.restart(move || drivers.clone().run());
}

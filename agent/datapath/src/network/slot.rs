//! Hands the pod network to its users, once the node's `podCIDR` is known.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use pintle_kube_types::external::Reserved;
use pintle_util::error::chain;
use tokio::sync::watch;

use super::{Attachment, Network, NetworkError, PodNetwork, PodRequest, RequestError};

/// Why a pod has no network.
#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    /// The node has no PodCIDR yet.
    #[error("the node's network is not ready: no PodCIDR is assigned")]
    NotReady,
    /// The pod's annotations make no sense.
    #[error(transparent)]
    Annotation(#[from] RequestError),
    /// The network room could not do it.
    #[error(transparent)]
    Network(#[from] NetworkError),
}

/// How long a pod waits for the node's network before it says that there is none: at a start
/// with pods the PodCIDR comes from the API a moment after the pods were found running.
const NETWORK_PATIENCE: Duration = Duration::from_secs(5);

/// The pod network, once the node's PodCIDR is known. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct NetworkSlot(Arc<watch::Sender<Slot>>, watch::Sender<Reserved>);

#[derive(Debug)]
enum Slot {
    /// Not built yet. An earlier agent may have connected pods that end meanwhile: their
    /// addresses are given back as soon as there is a network to give them back to. So are those of
    /// containers of other runtimes.
    Awaited {
        detached: Vec<String>,
        disconnected: Vec<Attachment>,
    },
    Built(Arc<Network>),
    /// The node has lost the network's `podCIDR`: addresses are released, but none is leased.
    Suspended(Arc<Network>),
}

impl Default for Slot {
    fn default() -> Self {
        Self::Awaited {
            detached: Vec::new(),
            disconnected: Vec::new(),
        }
    }
}

impl Slot {
    fn network(&self) -> Option<&Arc<Network>> {
        match self {
            Self::Awaited { .. } => None,
            Self::Built(network) | Self::Suspended(network) => Some(network),
        }
    }
}

impl NetworkSlot {
    /// The network is built. It starts [suspended](Self::suspend).
    pub(crate) async fn set(&self, network: Network) {
        let network = Arc::new(network);
        let before = self.0.send_replace(Slot::Suspended(network.clone()));
        let Slot::Awaited {
            detached,
            disconnected,
        } = before
        else {
            return;
        };
        for attachment in disconnected {
            if let Err(error) = network.disconnect_container(attachment).await {
                let error = chain(&error);
                tracing::warn!(
                    error,
                    "failed to release a container's address; retrying at the next start"
                );
            }
        }
        for uid in detached {
            if let Err(error) = network.detach(&uid).await {
                let error = chain(&error);
                tracing::warn!(
                    uid,
                    error,
                    "failed to release a pod's address; retrying at the next start"
                );
            }
        }
    }

    /// Stops or resumes connecting pods.
    pub(crate) fn suspend(&self, is_suspended: bool) {
        self.0.send_modify(|slot| match slot.network().cloned() {
            Some(network) if is_suspended => *slot = Slot::Suspended(network),
            Some(network) => *slot = Slot::Built(network),
            None => {}
        });
    }

    /// Empties the slot, and waits for the operations in flight on its network.
    pub(crate) async fn clear(&self) {
        if let Slot::Built(network) | Slot::Suspended(network) =
            self.0.send_replace(Slot::default())
        {
            network.retire().await;
        }
    }

    /// Sets the addresses for which CNI plugins get no port mappings.
    pub(crate) fn set_reserved(&self, reserved: Reserved) {
        self.1.send_replace(reserved);
    }

    /// The network, when it is built.
    pub fn get(&self) -> Option<Arc<Network>> {
        self.0.borrow().network().cloned()
    }

    /// The network; waits a moment for it at a start.
    pub async fn built(&self) -> Result<Arc<Network>, AttachError> {
        let mut changes = self.0.subscribe();
        let built = changes.wait_for(|slot| matches!(slot, Slot::Built(_)));
        match tokio::time::timeout(NETWORK_PATIENCE, built).await {
            Ok(Ok(slot)) => slot.network().cloned().ok_or(AttachError::NotReady),
            Ok(Err(_)) | Err(_) => Err(AttachError::NotReady),
        }
    }

    /// Disconnects a container of another runtime, now or as soon as there is a network.
    pub async fn disconnect(&self, attachment: Attachment) -> Result<(), NetworkError> {
        let mut built = None;
        // One step, as in `detach`.
        self.0.send_if_modified(|slot| {
            match slot {
                Slot::Awaited { disconnected, .. } => disconnected.push(attachment.clone()),
                Slot::Built(network) | Slot::Suspended(network) => built = Some(network.clone()),
            }
            false
        });
        match built {
            None => Ok(()),
            Some(network) => network.disconnect_container(attachment).await,
        }
    }

    /// Connects a sandbox; the same pod gets the same addresses again.
    pub async fn attach(&self, pod: &Pod, netns: &Path) -> Result<PodNetwork, AttachError> {
        let request = PodRequest::of(pod)?.without_reserved(&self.1.borrow());
        let network = self.built().await?;
        Ok(network.attach(request, netns).await?)
    }

    /// Releases a pod's addresses, now or as soon as there is a network.
    pub async fn detach(&self, pod_uid: &str) -> Result<(), AttachError> {
        let mut built = None;
        // One step, so that the network cannot come between the look and the note.
        self.0.send_if_modified(|slot| {
            match slot {
                Slot::Awaited { detached, .. } => detached.push(pod_uid.to_owned()),
                Slot::Built(network) | Slot::Suspended(network) => built = Some(network.clone()),
            }
            false
        });
        match built {
            None => Ok(()),
            Some(network) => Ok(network.detach(pod_uid).await?),
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::network::NetworkConfig;

    /// A pod of an earlier agent ends after the network was reconciled with the pods there are
    /// and before it is handed out.
    #[test]
    fn a_pod_that_ends_before_the_network_is_there_gives_its_address_back() {
        if !pintle_needs::root() {
            return;
        }
        let state = tempfile::tempdir().unwrap();
        let leases = state.path().join("leases");
        std::fs::create_dir_all(&leases).unwrap();
        std::fs::write(leases.join("ends"), "10.244.7.9\n").unwrap();
        std::fs::write(leases.join("stays"), "10.244.7.10\n").unwrap();
        let config = NetworkConfig {
            instance_id: "7e571a9f".to_owned(),
            pod_cidr: "10.244.7.0/24".parse().unwrap(),
            cluster_cidr: "10.244.0.0/16".parse().unwrap(),
            service_cidr: None,
            ipv6: None,
            cluster_dns: None,
            state_dir: state.path().to_owned(),
            mtu: None,
            node_ip: None,
            plugins: None,
        };
        pintle_lab::Netns::bare().unwrap().run(|| {
            // The runtime's threads are born in the same namespace.
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(async {
                let slot = NetworkSlot::default();
                let network = Network::build(config, None).await.unwrap();
                let pods = ["ends".to_owned(), "stays".to_owned()];
                network.reconcile(&pods).await.unwrap();
                slot.detach("ends").await.unwrap();
                slot.set(network).await;
            });
        });
        let left: Vec<_> = std::fs::read_dir(&leases)
            .unwrap()
            .map(|entry| entry.unwrap().file_name())
            .collect();
        assert_eq!(left, ["stays"]);
    }
}

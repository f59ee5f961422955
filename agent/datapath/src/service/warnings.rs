//! Events about Services and pods that this node does not serve in full.

use std::collections::HashMap;
use std::net::SocketAddr;

use pintle_kube_types::external::{self, Usage};
use pintle_reason::NOT_SERVED;
use pintle_view::EventSink;

use super::cluster::{ClusterServices, Owner};
use super::{desired, host_ports, shares};

const REASONS: [&str; 2] = ["AddressReserved", "ServiceLimitExceeded"];
/// Events of each reason per namespace and batch of changes. More would displace the pods' Events from the queue.
const BURST: usize = 32;

/// The message for each of [`REASONS`].
type Messages = [Option<String>; 2];

/// Records an Event when a message appears or changes.
#[derive(Debug, Default)]
pub(super) struct Warnings {
    current: HashMap<Owner, Messages>,
    pending: Vec<(Owner, &'static str, String)>,
}

/// What an owner is refused whatever the size of the maps.
#[derive(Clone, Debug)]
pub(super) struct Refused(Messages);

impl Refused {
    pub(super) fn of(owner: &Owner, cluster: &ClusterServices) -> Self {
        let (ports, excess) = match owner {
            Owner::Pod(key) => (cluster.pod(key).map(|it| host_ports::claim(it).ports), None),
            Owner::Node(_) => (None, None),
            Owner::Service(key) => {
                let service = cluster.proxied_service(key);
                let excess = service.and_then(|service| {
                    if let Err(excess) = Usage::of(service).within(Usage::SERVICE) {
                        return Some(format!(
                            "external addresses are not served: the Service needs {excess}"
                        ));
                    }
                    let limit = desired::endpoint_limit(service.spec.as_ref()?);
                    let exceeds = ["IPv4", "IPv6"].iter().any(|family| {
                        let slices = cluster.proxied_slices(key);
                        let slices = slices.filter(|slice| slice.address_type == *family);
                        let lists = slices.flat_map(|slice| &slice.endpoints);
                        lists.map(Vec::len).sum::<usize>() > limit
                    });
                    exceeds.then(|| format!("at most {limit} endpoints of each port get traffic"))
                });
                (service.map(|it| external::requests(it)), excess)
            }
        };
        let reserved = ports.into_iter().flatten().find_map(|(at, field)| {
            let why = cluster.check(owner, field, &at).err()?;
            let protocol = if at.protocol == external::TCP {
                "TCP"
            } else {
                "UDP"
            };
            Some(NOT_SERVED.with([
                &field,
                &SocketAddr::new(at.address, at.port),
                &protocol,
                &why,
            ]))
        });
        Self([reserved, excess])
    }
}

impl Warnings {
    /// `lacking` is a map of which the owner's namespace has used its share.
    pub(super) fn set(&mut self, owner: &Owner, refused: Refused, lacking: Option<&str>) {
        let Refused([reserved, excess]) = refused;
        let messages = [reserved, excess.or_else(|| lacking.map(shares::message))];
        let before = self.current.remove(owner).unwrap_or_default();
        for ((reason, new), old) in REASONS.into_iter().zip(&messages).zip(&before) {
            if let Some(message) = new.as_ref().filter(|_| new != old) {
                self.pending.push((owner.clone(), reason, message.clone()));
            }
        }
        if messages != Messages::default() {
            self.current.insert(owner.clone(), messages);
        }
    }

    /// Whether an owner exceeds a limit.
    pub(super) fn is_limited(&self, owner: &Owner) -> bool {
        matches!(self.current.get(owner), Some([_, Some(_)]))
    }

    pub(super) fn record(&mut self, cluster: &ClusterServices, events: &EventSink) {
        let pending = std::mem::take(&mut self.pending);
        let mut counts = HashMap::new();
        for (owner, reason, message) in &pending {
            let namespace = external::namespace_of(owner.as_ref());
            let count = counts.entry((namespace, reason)).or_insert(0);
            *count += 1;
            match owner {
                _ if *count > BURST => {}
                Owner::Service(key) => {
                    if let Some(service) = cluster.service(key) {
                        events.warning(&**service, reason, message.clone());
                    }
                }
                // The data path's status reports the shortage.
                Owner::Node(_) => {}
                Owner::Pod(key) => {
                    if let Some(pod) = cluster.pod(key) {
                        events.pod_warning(pod, reason, message.clone());
                    }
                }
            }
        }
    }
}

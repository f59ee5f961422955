//! Shares one [`PodCidrs`] among the routes, the Service data path and NetworkPolicy.

use std::sync::Arc;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use parking_lot::Mutex;

use super::PodCidrs;

/// Keeps the last result until a Node is replaced. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct PodCidrCache {
    cluster: Arc<[IpNet]>,
    last: Arc<Mutex<Resolved>>,
}

/// Nodes are compared by address, which cannot be reused while they are held here.
#[derive(Debug, Default)]
struct Resolved {
    own: Option<Arc<Node>>,
    peers: Vec<Arc<Node>>,
    result: Arc<PodCidrs>,
}

impl PodCidrCache {
    /// For a cluster with these pod CIDRs.
    pub fn new(cluster: Vec<IpNet>) -> Self {
        Self {
            cluster: cluster.into(),
            last: Arc::default(),
        }
    }

    pub(crate) fn has_cluster_cidrs(&self) -> bool {
        !self.cluster.is_empty()
    }

    /// See [`PodCidrs::resolve`].
    pub fn resolve(&self, own: Option<Arc<Node>>, peers: Vec<Arc<Node>>) -> Arc<PodCidrs> {
        let same = |a: &[Arc<Node>], b: &[Arc<Node>]| {
            a.iter().map(Arc::as_ptr).eq(b.iter().map(Arc::as_ptr))
        };
        let mut last = self.last.lock();
        if !same(last.own.as_slice(), own.as_slice()) || !same(&last.peers, &peers) {
            let result = Arc::new(PodCidrs::resolve(&self.cluster, own.as_deref(), &peers));
            *last = Resolved { own, peers, result };
        }
        Arc::clone(&last.result)
    }
}

//! Shares one [`PodCidrs`] among the routes, the probes and the Service data path, each of which reads only what has
//! changed since its last read.

use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use parking_lot::{Mutex, MutexGuard};
use pintle_view::ClusterState;
use pintle_view::journal::{Changes, Cursor, Journal};

use super::{PeerRoute, PodCidrs};
use crate::service::PeerRole;

/// Catches up with the view at each read. Clones share it.
#[derive(Clone, Debug)]
pub struct PeerTable {
    state: ClusterState,
    table: Arc<Mutex<Table>>,
}

#[derive(Debug, Default)]
struct Table {
    cidrs: PodCidrs,
    /// In the view's peers.
    read: Cursor,
    journal: Journal<String>,
    /// As of the last [`PeerTable::publish`].
    published: (Cursor, Site),
}

/// What NAT means to this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Site {
    /// A peer in one of these is reached at its InternalIP.
    pub(crate) subnets: Vec<IpNet>,
    /// If closed links accept VXLAN from ExternalIPs: the CIDRs in which they do not.
    pub(crate) admits_except: Option<Vec<IpNet>>,
}

impl Site {
    /// Removes the ExternalIP of a peer in this site.
    pub(crate) fn localize(&self, route: &mut PeerRoute) {
        let address = IpAddr::V4(route.address);
        if self.subnets.iter().any(|it| it.contains(&address)) {
            route.external = None;
        }
    }

    fn addresses(&self, mut route: PeerRoute) -> Vec<(IpAddr, PeerRole)> {
        self.localize(&mut route);
        let gateway = route.external.map(IpAddr::V4).filter(|address| {
            let except = self.admits_except.as_ref();
            except.is_some_and(|cidrs| !cidrs.iter().any(|it| it.contains(address)))
        });
        let nodes = route.addresses().map(|it| (it, PeerRole::Node));
        let gateway = gateway.map(|it| (it, PeerRole::Gateway));
        nodes.chain(gateway).collect()
    }
}

impl PeerTable {
    /// For the nodes of `state`, in a cluster with these pod CIDRs.
    pub fn new(state: ClusterState, cluster: Vec<IpNet>) -> Self {
        let table = Table {
            cidrs: PodCidrs::new(cluster),
            ..Table::default()
        };
        Self {
            state,
            table: Arc::new(Mutex::new(table)),
        }
    }

    fn current(&self) -> MutexGuard<'_, Table> {
        let mut table = self.table.lock();
        // After a panic, the next read starts over.
        let mut read = std::mem::take(&mut table.read);
        let (own, peers) = (self.state.node(), self.state.peers_since(&mut read));
        for name in table.cidrs.update(own.as_deref(), peers).nodes {
            table.journal.record(name);
        }
        table.read = read;
        table
    }

    /// See [`PodCidrs::conflicts`].
    pub(crate) fn conflicts(&self) -> Vec<String> {
        self.current().cidrs.conflicts()
    }

    /// See [`PodCidrs::routes`]. Moves `cursor` to the end.
    pub(crate) fn routes(&self, cursor: &mut Cursor) -> Vec<PeerRoute> {
        let table = self.current();
        *cursor = table.journal.end();
        table.cidrs.routes()
    }

    /// The routes of the peers that have changed after `cursor`, in any of their fields.
    pub(crate) fn since(&self, cursor: &mut Cursor) -> Changes<String, PeerRoute> {
        let table = self.current();
        let peers = &table.cidrs.peers;
        table.journal.read(cursor, peers, |it| it.route.clone())
    }

    /// Passes `apply` the addresses that differ from those of the last call.
    pub(crate) fn publish(
        &self,
        site: Site,
        apply: impl FnOnce(Changes<String, Vec<(IpAddr, PeerRole)>>),
    ) {
        let table = &mut *self.current();
        let (mut cursor, known) = std::mem::take(&mut table.published);
        if known != site {
            cursor = Cursor::default();
        }
        apply(table.journal.read(&mut cursor, &table.cidrs.peers, |peer| {
            Some(site.addresses(peer.route.clone()?))
        }));
        table.published = (cursor, site);
    }
}

//! What the fencing controller needs to know about the servers.

use std::collections::BTreeSet;

use pintle_controllers::FencingContext;
use pintle_util::sort::CollectTree as _;

use super::ControlPlane;
use crate::{api_servers, upgrade};

impl FencingContext for ControlPlane {
    fn key(&self) -> [u8; 16] {
        self.inner.pki.election_key()
    }

    fn revision(&self) -> u64 {
        self.inner.store.revision()
    }

    fn is_upgrading(&self) -> bool {
        !matches!(upgrade::unfinalized(&self.inner.store), Ok(None))
    }

    fn servers(&self) -> BTreeSet<String> {
        let addresses = self.inner.servers.borrow().clone();
        let registration = |address: &String| api_servers::registration(&self.inner.store, address);
        let others = addresses.iter().filter_map(registration).map(|it| it.node);
        others
            .chain([self.inner.config.node_name.clone()])
            .collect_tree()
    }
}

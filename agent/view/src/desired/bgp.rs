//! The node's share of the BGPNeighbors.

use std::collections::BTreeMap;
use std::sync::Arc;

use pintle_kube_types::bgp::{GROUP_RESOURCE, NodeConfig};
use pintle_proto::node::{Change, Delta};
use tokio::sync::watch;

use crate::ClusterState;

/// Empty while the cluster has no BGPNeighbor.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct BgpState {
    /// Everything but the passwords.
    pub config: Arc<NodeConfig>,
    /// By neighbor. Like all Secrets, they are unknown from a reboot until the next session.
    pub passwords: BTreeMap<String, Vec<u8>>,
}

impl ClusterState {
    /// Follows the BGP configuration.
    pub fn watch_bgp(&self) -> watch::Receiver<BgpState> {
        self.0.lock().bgp.state.subscribe()
    }
}

#[derive(Debug, Default)]
pub(super) struct Bgp {
    state: watch::Sender<BgpState>,
    /// As the server sent it, for the checkpoint.
    encoded: Option<Change>,
}

pub(super) fn is_config(change: &Change) -> bool {
    change.group_resource == GROUP_RESOURCE
}

impl super::Inner {
    /// Applies the configuration in a batch whose settings are applied. Returns whether anything changed.
    pub(super) fn apply_bgp(&mut self, delta: &Delta) -> bool {
        let mut config = Arc::clone(&self.bgp.state.borrow().config);
        match delta.changes.iter().rfind(|it| is_config(it)) {
            None if !delta.snapshot => {}
            Some(change) if !change.object.is_empty() => {
                match serde_json::from_slice(&change.object) {
                    Ok(decoded) => {
                        config = Arc::new(decoded);
                        // A copy, or it would keep the buffer of the whole batch alive.
                        self.bgp.encoded = Some(Change {
                            object: change.object.to_vec().into(),
                            ..change.clone()
                        });
                    }
                    Err(error) => {
                        tracing::error!(%error, "failed to decode the BGP configuration; keeping the previous one");
                    }
                }
            }
            _ => (config, self.bgp.encoded) = (Arc::default(), None),
        }
        let new = BgpState {
            config,
            passwords: self.settings.bgp_passwords.clone(),
        };
        self.bgp
            .state
            .send_if_modified(|old| std::mem::replace(old, new) != *old)
    }
}

impl Bgp {
    pub(super) fn snapshot(&self, changes: &mut Vec<Change>) {
        changes.extend(self.encoded.clone());
    }
}

#[cfg(test)]
mod tests {
    use pintle_kube_types::bgp::SESSION_KEY;
    use pintle_proto::node::Resource;

    use super::*;
    use crate::checkpoint::Checkpoint;

    #[test]
    fn a_restart_keeps_everything_and_a_reboot_loses_only_the_passwords() {
        let dir = tempfile::tempdir().unwrap();
        let (log, key) = (dir.path().join("log"), dir.path().join("key"));
        let start = || {
            let state = ClusterState::new();
            (
                Checkpoint::open(log.clone(), key.clone(), &state).unwrap(),
                state,
            )
        };
        let known = |state: &ClusterState| {
            let bgp = state.watch_bgp().borrow().clone();
            (bgp.config.routes_api, !bgp.passwords.is_empty())
        };
        let (mut checkpoint, state) = start();
        for (resource, group_resource, object) in [
            (
                Resource::Unspecified,
                GROUP_RESOURCE,
                r#"{"routes_api":true}"#,
            ),
            (Resource::Secret, "", r#"{"data":{"tor":"c2VjcmV0"}}"#),
        ] {
            let change = Change {
                resource: resource.into(),
                group_resource: group_resource.to_owned(),
                key: SESSION_KEY.to_owned(),
                object: object.into(),
            };
            let delta = Delta {
                revision: 1,
                changes: vec![change],
                ..Delta::default()
            };
            assert!(state.apply(&delta));
            checkpoint.append(&delta, &state).unwrap();
        }
        assert!(!String::from_utf8_lossy(&std::fs::read(&log).unwrap()).contains("c2VjcmV0"));
        assert_eq!(known(&start().1), (true, true));
        std::fs::remove_file(&key).unwrap();
        assert_eq!(known(&start().1), (true, false));
        state.apply(&Delta {
            snapshot: true,
            ..Delta::default()
        });
        assert_eq!(known(&state), (false, false));
    }
}

//! Reads whose state a data directory holds, without opening or changing that state.

use std::fmt;
use std::io::{self, ErrorKind};
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::config::{INSTANCE_FILE, Role};

/// A role in a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Identity {
    pub(super) role: Role,
    pub(super) cluster_id: String,
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let role = if self.role == Role::Server {
            "server"
        } else {
            "agent"
        };
        write!(f, "{role} (cluster {})", self.cluster_id)
    }
}

pub(super) enum State {
    /// The directory holds nothing of a node.
    Vacant,
    /// It holds parts of a node. A start would create the rest.
    Partial,
    /// The file with the cluster ID is corrupt or newer. Its owner refuses it, and names the remedy.
    Invalid,
    Of(Identity),
}

impl State {
    pub(super) fn read(data_dir: &Path) -> io::Result<Self> {
        let has = |name: &str| data_dir.join(name).try_exists();
        let has_ca = has("control-plane/pki/ca.pem")?;
        let has_store = has("control-plane/state.redb")? || has("control-plane/wal")?;
        // A server that has just joined has no store yet. With an external etcd, the keys come from there.
        for (file, role, is_complete) in [
            ("control-plane/datastore.json", Role::Server, true),
            (
                "control-plane/identity.json",
                Role::Server,
                has_ca && has_store,
            ),
            ("control-plane/joined.json", Role::Server, has_ca),
            ("agent/cluster.json", Role::Agent, true),
        ] {
            let json = match std::fs::read(data_dir.join(file)) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                read => read?,
            };
            let value: serde_json::Value = serde_json::from_slice(&json).unwrap_or_default();
            match value["clusterId"].as_str().map(str::to_owned) {
                None => return Ok(Self::Invalid),
                Some(cluster_id) if is_complete => {
                    return Ok(Self::Of(Identity { role, cluster_id }));
                }
                Some(_) => {}
            }
        }
        let is_partial = has(INSTANCE_FILE)? || has("control-plane")? || has("agent")?;
        Ok(if is_partial {
            Self::Partial
        } else {
            Self::Vacant
        })
    }
}

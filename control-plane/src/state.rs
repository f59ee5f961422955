//! Where the state of this server's cluster lies: with the group of servers, in Pintle's own
//! store, or in an etcd that the servers share.
//!
//! Watches and changes nothing; what there is only with a group is refused here for the other, with
//! what to do instead.

use pintle_datastore::{Datastore, Trouble};
use pintle_proto::admin::Check;
use pintle_session::node_keys::Servers;

use crate::config::Joins;
use crate::datastore::Shared;
use crate::group::Group;
use crate::health::check;
use crate::peers::{NoGroup, PeerError};

/// See the module.
pub(crate) enum State {
    Group(Box<Group>),
    Shared(Shared),
}

/// What to do instead, by what was wanted.
pub(crate) mod instead {
    /// To see or remove members.
    pub(crate) const MEMBERS: &str = "etcd manages the membership; see `etcdctl member list`";
    /// To add a server.
    pub(crate) const JOIN: &str = "to add a server, run `pintle up` with the same --datastore, \
                                   without --join or --token";
    /// To save the cluster.
    pub(crate) const SNAPSHOT: &str = "save it with `etcdctl snapshot save FILE`, which contains \
                                       the cluster's private keys too";
}

impl State {
    /// What the API and the controllers work with.
    pub(crate) fn datastore(&self) -> Datastore {
        match self {
            Self::Group(group) => group.store.clone().into(),
            Self::Shared(shared) => shared.store.clone().into(),
        }
    }

    pub(crate) fn cluster_id(&self) -> &str {
        match self {
            Self::Group(group) => group.store.cluster_id(),
            Self::Shared(shared) => &shared.cluster_id,
        }
    }

    /// Names this server among those of the cluster.
    pub(crate) fn server(&self) -> String {
        match self {
            Self::Group(group) => group.store.member_id().to_string(),
            Self::Shared(shared) => shared.server.clone(),
        }
    }

    /// What decides for whom a node's name is kept.
    pub(crate) fn servers(&self) -> Servers {
        match self {
            Self::Group(group) => Servers::Group(group.store.clone()),
            Self::Shared(shared) => Servers::Etcd(shared.server.clone()),
        }
    }

    /// The group, for what only a group has.
    pub(crate) fn group(&self, way_out: &'static str) -> Result<&Group, NoGroup> {
        match self {
            Self::Group(group) => Ok(group),
            Self::Shared(shared) => Err(NoGroup {
                address: shared.store.address().to_string(),
                way_out,
            }),
        }
    }

    /// See [`Group::add`].
    pub(crate) async fn add_member(&self, address: &str) -> Result<Joins, PeerError> {
        self.group(instead::JOIN)?.add(address).await
    }

    /// What `pintle status` shows of it.
    pub(crate) fn status(&self) -> Check {
        match self {
            Self::Group(group) => group.status(),
            Self::Shared(shared) => {
                let (address, revision) = (shared.store.address(), shared.store.revision());
                let trouble = Datastore::from(shared.store.clone()).trouble();
                let (detail, hint) = match trouble {
                    None => (format!("{address}, revision {revision}"), ""),
                    Some(Trouble::Passing(cause)) => (
                        cause,
                        "check etcd (`etcdctl endpoint health`): the API recovers automatically",
                    ),
                    Some(Trouble::Lasting(cause)) => (cause, "restart `pintle up`"),
                };
                check("control plane", "datastore", hint.is_empty(), detail, hint)
            }
        }
    }

    /// Closes everything.
    pub(crate) async fn close(&self) {
        if let Self::Group(group) = self {
            group.close().await;
        }
        self.datastore().shutdown().await;
    }
}

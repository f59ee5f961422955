//! The objects that a journey is assembled from, and the collections that they are read from.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;
use pintle_kube_types::LabelSelector;
use pintle_rest::{Api, ApiError, ApiPath, Change, Object, Resource, Target};

use super::JourneyError;
use super::item::{Item, Kind};
use super::pod;

static RESOURCES: [(Kind, Resource); 10] = [
    (Kind::Pod, Resource::POD),
    (Kind::Service, Resource::SERVICE),
    (Kind::ControllerRevision, Resource::CONTROLLER_REVISION),
    (Kind::Deployment, Resource::DEPLOYMENT),
    (Kind::ReplicaSet, Resource::REPLICA_SET),
    (
        Kind::ReplicationController,
        Resource::REPLICATION_CONTROLLER,
    ),
    (Kind::StatefulSet, Resource::STATEFUL_SET),
    (Kind::DaemonSet, Resource::DAEMON_SET),
    (Kind::Job, Resource::JOB),
    (Kind::CronJob, Resource::CRON_JOB),
];

impl Kind {
    /// The kind of a resource whose objects have a journey.
    fn of_root(resource: &Resource) -> Option<Self> {
        let is_it = |it: &Resource| it.group == resource.group && it.plural == resource.plural;
        match RESOURCES.iter().find(|(_, it)| is_it(it)) {
            Some((Self::Service | Self::ControllerRevision, _)) => None,
            Some((kind, _)) => Some(*kind),
            None => (!is_built_in(&resource.group)).then_some(Self::Custom),
        }
    }

    /// Whether the journey of this kind needs the objects of another.
    fn needs(self, other: Self) -> bool {
        matches!(
            (self, other),
            (Self::Custom, _)
                | (Self::Deployment, Self::ReplicaSet)
                | (Self::DaemonSet, Self::ControllerRevision)
                | (Self::CronJob, Self::Job)
        ) || (other == Self::Pod && self != Self::Pod)
            || (other == Self::Service && !matches!(self, Self::Job | Self::CronJob))
    }
}

/// Whether a group is the API server's own. Deeper ones below `k8s.io`, such as the Gateway API's, are of CRDs.
fn is_built_in(group: &str) -> bool {
    let name = group.strip_suffix(".k8s.io").unwrap_or(group);
    !name.contains('.')
        || matches!(
            name,
            "rbac.authorization"
                | "flowcontrol.apiserver"
                | "internal.apiserver"
                | "journey.pintle.io"
        )
}

/// What a list or a watch delivers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    Root,
    Related(Kind),
}

/// The object of a journey and those that may be related to it, by UID.
pub(super) struct Snapshot {
    pub(super) target: Target,
    pub(super) root: Item,
    pub(super) items: BTreeMap<String, Item>,
    pub(super) pods: BTreeMap<String, Pod>,
    /// Why the Services are not among the items.
    pub(super) services_unknown: Option<String>,
}

impl Snapshot {
    /// Gets the object itself.
    pub(super) async fn start(api: &dyn Api, target: &Target) -> Result<Self, JourneyError> {
        let kind = Kind::of_root(&target.resource).ok_or_else(|| JourneyError::NotAWorkload {
            kind: target.resource.kind.to_string(),
        })?;
        let object = api.object(&target.path()).await?;
        let mut snapshot = Self {
            target: target.clone(),
            root: Item::new(kind, object.clone())?,
            items: BTreeMap::new(),
            pods: BTreeMap::new(),
            services_unknown: None,
        };
        snapshot.apply(Source::Root, Ok(Change::Applied(object)))?;
        Ok(snapshot)
    }

    /// The collections with the related objects.
    pub(super) fn sources(&self) -> Vec<(Source, ApiPath)> {
        let selector = self.selector().unwrap_or_default();
        let needed = RESOURCES.iter().filter(|it| self.root.kind.needs(it.0));
        needed
            .map(|(kind, resource)| {
                let labels = if *kind == Kind::Service {
                    ""
                } else {
                    &selector
                };
                let path = resource.collection(&self.target.namespace).labels(labels);
                (Source::Related(*kind), path)
            })
            .collect()
    }

    /// The label selector that everything the root controls matches, if that cannot change.
    fn selector(&self) -> Option<String> {
        let typed = self.root.fixed_selector()?;
        Some(LabelSelector::from_typed(Some(typed)).ok()?.to_string())
    }

    /// Takes in what a source delivers.
    pub(super) fn apply(
        &mut self,
        source: Source,
        change: Result<Change, ApiError>,
    ) -> Result<(), JourneyError> {
        let Source::Related(kind) = source else {
            return self.apply_to_root(change?);
        };
        match change {
            Ok(Change::Reset(objects)) => {
                self.items.retain(|_, item| item.kind != kind);
                match kind {
                    Kind::Pod => self.pods.clear(),
                    Kind::Service => self.services_unknown = None,
                    _ => {}
                }
                for object in objects {
                    self.insert(kind, object)?;
                }
            }
            Ok(Change::Applied(object)) => self.insert(kind, object)?,
            Ok(Change::Deleted(object)) => {
                self.items.remove(&object.meta.uid);
                self.pods.remove(&object.meta.uid);
            }
            // All steps but the last can be shown without Services.
            Err(error) if kind == Kind::Service && error.is_forbidden() => {
                self.items.retain(|_, item| item.kind != kind);
                self.services_unknown = Some(error.to_string());
            }
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    fn apply_to_root(&mut self, change: Change) -> Result<(), JourneyError> {
        let object = match change {
            Change::Reset(mut objects) => objects.pop(),
            Change::Applied(object) => Some(object),
            Change::Deleted(_) => None,
        };
        let Some(object) = object.filter(|it| it.meta.uid == self.root.meta.uid) else {
            let target = self.target.to_string();
            return Err(JourneyError::Deleted { target });
        };
        if self.root.kind == Kind::Pod {
            self.insert(Kind::Pod, object.clone())?;
        }
        self.root = Item::new(self.root.kind, object)?;
        Ok(())
    }

    fn insert(&mut self, kind: Kind, object: Object) -> Result<(), ApiError> {
        let uid = object.meta.uid.clone();
        if kind == Kind::Pod {
            self.pods.insert(uid, pod::decode(&object)?);
        } else {
            self.items.insert(uid, Item::new(kind, object)?);
        }
        Ok(())
    }
}

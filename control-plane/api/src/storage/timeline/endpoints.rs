//! Since when each pod has been a ready endpoint of an EndpointSlice.

use std::borrow::Cow;

use pintle_util::sort::Order as _;
use serde::Deserialize;
use uuid::Uuid;

use super::{Step, project};
use crate::storage::hub::Entry;

/// The ready pods of a slice, sorted by UID.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReadyEndpoints(Vec<(Uuid, Step)>);

/// The fields of an EndpointSlice that say which pods are ready, and where.
#[derive(Deserialize)]
pub struct Slice<'a> {
    #[serde(borrow)]
    metadata: Metadata<'a>,
    #[serde(borrow)]
    endpoints: Option<Vec<Endpoint<'a>>>,
}

#[derive(Deserialize)]
struct Metadata<'a> {
    #[serde(default, borrow)]
    labels: Labels<'a>,
}

#[derive(Default, Deserialize)]
struct Labels<'a> {
    #[serde(default, borrow, rename = "kubernetes.io/service-name")]
    service: Cow<'a, str>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Endpoint<'a> {
    #[serde(borrow)]
    addresses: Vec<Text<'a>>,
    conditions: Conditions,
    #[serde(borrow)]
    target_ref: Target<'a>,
}

/// serde borrows a `Cow` only as a field.
#[derive(Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

#[derive(Default, Deserialize)]
struct Conditions {
    ready: Option<bool>,
}

#[derive(Default, Deserialize)]
struct Target<'a> {
    #[serde(default, borrow)]
    uid: Cow<'a, str>,
}

impl Slice<'_> {
    /// The name of the slice's Service.
    pub fn service(&self) -> &str {
        &self.metadata.labels.service
    }

    /// The UID and the address of each ready endpoint that is a pod.
    pub fn ready(&self) -> impl Iterator<Item = (Uuid, &str)> {
        let endpoints = self.endpoints.iter().flatten();
        let ready = endpoints.filter(|it| it.conditions.ready != Some(false));
        ready.filter_map(|it| Some((it.target_ref.uid.parse().ok()?, &*it.addresses.first()?.0)))
    }
}

impl ReadyEndpoints {
    /// Since when a pod has been ready.
    pub fn since(&self, pod: Uuid) -> Step {
        let found = self.0.binary_search_by_key(&pod, |(uid, _)| *uid);
        found.map_or(Step::Pending, |index| self.0[index].1)
    }

    /// The UIDs of the ready pods.
    pub fn pods(&self) -> impl Iterator<Item = Uuid> {
        self.0.iter().map(|(uid, _)| *uid)
    }

    pub(super) fn after(&self, entry: &Entry, commit: Step) -> Option<Self> {
        let value = entry.resident();
        let slice: Slice<'_> = project(&value)?;
        let since = |(uid, _)| {
            let mut since = self.since(uid);
            since.reach(true, commit);
            (uid, since)
        };
        let mut ready: Vec<_> = slice.ready().map(since).collect();
        ready.order();
        ready.shrink_to_fit();
        Some(Self(ready))
    }
}

//! The claims that may be prepared on this node, and their pods. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Container;
use pintle_proto::podresources::{CdiDevice, ClaimResource, DynamicResource};
use pintle_util::sort::{CollectTree as _, Tree as _};
use serde::{Deserialize, Serialize};

use super::{ClaimError, Wanted};

/// What this process knows of a record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum State {
    /// New, or from the checkpoint: a reboot may have undone the preparation.
    #[default]
    Unconfirmed,
    Prepared,
    /// Its last pod has ended, and no other may join.
    Releasing,
}

/// A device as its driver has prepared it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Device {
    pub(super) pool: String,
    pub(super) name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) share_id: Option<String>,
    /// Empty: all of the claim's.
    pub(super) requests: Vec<String>,
    pub(super) cdi_devices: Vec<String>,
}

/// One driver's part of a claim.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) driver: String,
    pub(super) uid: String,
    pub(super) namespace: String,
    pub(super) name: String,
    /// The allocated devices as `POOL/DEVICE`, and whether each is exclusive.
    pub(super) allocated: BTreeMap<String, bool>,
    /// By UID, each with its names for the claim: entries of `spec.resourceClaims`, or an [`extended_entry`].
    pub(super) pods: BTreeMap<String, BTreeSet<String>>,
    /// The driver's last response.
    pub(super) devices: Option<Vec<Device>>,
    #[serde(skip)]
    pub(super) state: State,
    /// Locked during a call.
    #[serde(skip)]
    pub(super) call: Arc<tokio::sync::Mutex<()>>,
}

/// A container's use of a request of the claim for extended resources. No entry of a pod has a slash.
pub(super) fn extended_entry(container: &str, request: &str) -> String {
    format!("{container}/{request}")
}

impl Record {
    fn is(&self, other: &Self) -> bool {
        self.uid == other.uid && self.driver == other.driver
    }

    /// A device of this record for which a pod must wait. A force deletion frees a claim in the API while its pod runs.
    fn conflict(&self, wanted: &Wanted) -> Option<&String> {
        let other = &wanted.record;
        if self.is(other) {
            // Without a common consumer the claim may have been allocated again, with another configuration.
            let is_shared = self.state != State::Releasing
                && self.allocated == other.allocated
                && self.pods.keys().any(|it| wanted.consumers.contains(it));
            return self.allocated.keys().next().filter(|_| !is_shared);
        }
        let is_exclusive = |it: &Self, device: &String| it.allocated.get(device) == Some(&true);
        let mut devices = self.allocated.keys();
        devices.find(|it| {
            self.driver == other.driver && is_exclusive(self, it) && is_exclusive(other, it)
        })
    }

    /// The devices that a container of the pod names.
    pub(super) fn devices_of(&self, pod: &str, container: &Container) -> Vec<&Device> {
        let names = self.pods.get(pod);
        let uses = container
            .resources
            .iter()
            .flat_map(|it| &it.claims)
            .flatten();
        let uses = uses.filter(|it| names.is_some_and(|names| names.contains(&it.name)));
        let extended = names
            .into_iter()
            .flatten()
            .filter_map(|it| it.split_once('/'));
        let extended = extended.filter_map(|(user, it)| (user == container.name).then_some(it));
        let uses = uses.map(|it| it.request.as_deref().unwrap_or_default());
        self.devices_for(&uses.chain(extended).collect_tree())
    }

    /// The devices of these requests. The empty name stands for all.
    pub(super) fn devices_for(&self, requests: &BTreeSet<&str>) -> Vec<&Device> {
        // A driver may report `REQUEST/SUBREQUEST`.
        let is_named = |it: &String| it.split('/').next().is_some_and(|it| requests.contains(it));
        let devices = self.devices.iter().flatten().filter(|it| {
            requests.contains("")
                || (it.requests.is_empty() && !requests.is_empty())
                || it.requests.iter().any(is_named)
        });
        devices.collect()
    }
}

/// The `dra` part of the checkpoint.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::device) struct Records {
    /// The drivers that may have ResourceSlices for this node.
    pub(super) drivers: BTreeSet<String>,
    /// Oldest first, which is the order of locking.
    claims: Vec<Record>,
}

impl Records {
    pub(in crate::device) fn is_empty(&self) -> bool {
        self.drivers.is_empty() && self.claims.is_empty()
    }

    pub(in crate::device) fn pods(&self) -> impl Iterator<Item = &String> {
        self.claims.iter().flat_map(|it| it.pods.keys())
    }

    pub(super) fn of(&self, pod: &str) -> impl Iterator<Item = &Record> {
        self.claims
            .iter()
            .filter(move |it| it.pods.contains_key(pod))
    }

    pub(super) fn drivers_of(&self, pod: &str) -> BTreeSet<String> {
        self.of(pod).map(|it| it.driver.clone()).collect_tree()
    }

    pub(super) fn batch(&self, pod: &str, driver: &str, state: State) -> Vec<Record> {
        let records = self
            .of(pod)
            .filter(|it| it.driver == driver && it.state == state);
        records.cloned().collect()
    }

    /// Whether the pod has records, each with its driver's response.
    pub(super) fn is_prepared(&self, pod: &str) -> bool {
        self.of(pod).next().is_some() && self.of(pod).all(|it| it.devices.is_some())
    }

    /// Adds the pod to all of its claims, or to none.
    pub(super) fn reserve(&mut self, pod: &str, wanted: &[Wanted]) -> Result<(), ClaimError> {
        for claim in wanted {
            for record in &self.claims {
                if let Some(device) = record.conflict(claim) {
                    // The name of a claim in another namespace is not for this pod's Events.
                    let is_visible = record.namespace == claim.record.namespace;
                    let name = if is_visible {
                        &record.name
                    } else {
                        &record.uid
                    };
                    let device = format!("{}/{device}", record.driver);
                    return Err(ClaimError::NotReleased(name.clone(), device));
                }
            }
        }
        for claim in wanted {
            let known = self.claims.iter().position(|it| it.is(&claim.record));
            let index = known.unwrap_or_else(|| {
                self.claims.push(claim.record.clone());
                self.claims.len() - 1
            });
            let names = self.claims[index].pods.entry(pod.to_owned()).or_default();
            names.insert(claim.entry.clone());
        }
        Ok(())
    }

    pub(super) fn set_prepared(&mut self, record: &Record, devices: Vec<Device>) {
        if let Some(record) = self.claims.iter_mut().find(|it| it.is(record)) {
            record.devices = Some(devices);
            if record.state == State::Unconfirmed {
                record.state = State::Prepared;
            }
        }
    }

    /// Removes the pod from the claims that it shares. It keeps the others until they are removed.
    pub(super) fn leave(&mut self, pod: &str) {
        for record in &mut self.claims {
            if record.pods.len() > 1 {
                record.pods.remove(pod);
            } else if record.pods.contains_key(pod) {
                record.state = State::Releasing;
            }
        }
    }

    pub(super) fn remove(&mut self, record: &Record) {
        self.claims.retain(|it| !it.is(record));
    }

    /// The number of claims by driver, and of all under the kubelet's `<any>`.
    pub(super) fn counts(&self) -> BTreeMap<&str, i64> {
        let (mut counts, mut uids) = (BTreeMap::from_items([("<any>", 0)]), BTreeSet::new());
        for record in &self.claims {
            *counts.entry(record.driver.as_str()).or_default() += 1;
            *counts.entry("<any>").or_default() += i64::from(uids.insert(&record.uid));
        }
        counts
    }

    /// A container's claims, for the pod resources API.
    pub(in crate::device) fn describe(
        &self,
        pod: &str,
        container: &Container,
    ) -> Vec<DynamicResource> {
        let mut claims = BTreeMap::new();
        for record in self.of(pod) {
            for device in record.devices_of(pod, container) {
                let claim = claims
                    .entry(&record.name)
                    .or_insert_with(|| DynamicResource {
                        claim_name: record.name.clone(),
                        claim_namespace: record.namespace.clone(),
                        claim_resources: Vec::new(),
                    });
                let names = device.cdi_devices.iter().cloned();
                claim.claim_resources.push(ClaimResource {
                    cdi_devices: names.map(|name| CdiDevice { name }).collect(),
                    driver_name: record.driver.clone(),
                    pool_name: device.pool.clone(),
                    device_name: device.name.clone(),
                    share_id: device.share_id.clone(),
                });
            }
        }
        claims.into_values().collect()
    }
}

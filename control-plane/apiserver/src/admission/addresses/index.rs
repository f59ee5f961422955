//! Running totals of the stored Services or EndpointSlices, so that admission costs the same however many exist.
//!
//! A request first applies the watch cache's pending changes. Each revision of an object is decoded at most once.

use std::collections::{HashMap, HashSet};

use k8s_openapi::api::core::v1::Service;
use pintle_api::storage::hub::{Change, Cursor, Entry};
use pintle_api::storage::lister::Lister;
use pintle_client::object_key;
use pintle_kube_codec::Codec;
use pintle_kube_types::Object;
use pintle_kube_types::external::{Claim, Claims, Field, Queues, Standing, Usage, namespace_of};
use pintle_kube_types::lookup::{at, items};

/// What one object adds to the totals.
#[derive(Default)]
pub(super) struct Record {
    /// The key of the Service that is charged.
    pub(super) service: String,
    pub(super) usage: Usage,
    /// The addresses of a stored Service's load balancer.
    claim: Option<Box<Claim>>,
    /// The ports of a stored Service that another one could ask for.
    standing: Option<Box<Standing>>,
}

impl Record {
    pub(super) fn of(service: &Service) -> Self {
        Self {
            service: object_key(&service.metadata),
            usage: Usage::of(service),
            claim: None,
            standing: None,
        }
    }

    /// Of an EndpointSlice, or of the slices to which an Endpoints object is mirrored.
    pub(super) fn backends(object: &Object) -> Self {
        let count = |list| items(list).len();
        let (service, backends) = if object.kind() == "Endpoints" {
            let subsets = items(at(object, "/subsets")).iter().map(|subset| {
                let addresses = count(&subset["addresses"]) + count(&subset["notReadyAddresses"]);
                addresses * count(&subset["ports"])
            });
            (object.name(), subsets.sum())
        } else {
            let backends = count(at(object, "/endpoints")) * count(at(object, "/ports"));
            (object.label("kubernetes.io/service-name"), backends)
        };
        let namespace = object.namespace().unwrap_or_default();
        Self {
            service: format!("{namespace}/{}", service.unwrap_or_default()),
            usage: Usage {
                backends,
                ..Usage::default()
            },
            claim: None,
            standing: None,
        }
    }
}

pub(super) struct Index {
    cursor: Cursor,
    is_listed: bool,
    decode: fn(&Entry) -> Option<Record>,
    /// With the revision, by the object's key.
    records: HashMap<String, (u64, Record)>,
    /// By namespace, and by the key of a Service.
    totals: HashMap<String, Usage>,
    claims: Claims<String>,
    queues: Queues,
}

impl Index {
    pub(super) fn of_services(lister: &Lister) -> Self {
        Self::new(lister.cache("", "services").cursor(), |entry| {
            let service = Service::from_json(&entry.resident_json()).ok()?;
            let mut claim = Claim::of(&service);
            claim.ports.retain(|_, field| *field == Field::LoadBalancer);
            let standing = Standing::of(&service);
            Some(Record {
                standing: (!standing.is_empty()).then(|| Box::new(standing)),
                claim: (!claim.balancers.is_empty()).then(|| Box::new(claim)),
                ..Record::of(&service)
            })
        })
    }

    pub(super) fn of_slices(lister: &Lister) -> Self {
        let cache = lister.cache("discovery.k8s.io", "endpointslices");
        Self::new(cache.cursor(), |entry| {
            let slice = Object::from_slice(&entry.resident_json()).ok()?;
            Some(Record::backends(&slice))
        })
    }

    fn new(cursor: Cursor, decode: fn(&Entry) -> Option<Record>) -> Self {
        Self {
            cursor,
            is_listed: false,
            decode,
            records: HashMap::new(),
            totals: HashMap::new(),
            claims: Claims::default(),
            queues: Queues::default(),
        }
    }

    /// The addresses of the load balancers.
    pub(super) fn claims(&self) -> &Claims<String> {
        &self.claims
    }

    pub(super) fn queues(&self) -> &Queues {
        &self.queues
    }

    /// Whether an object may change like this; the error is a message for the client.
    pub(super) fn check(&self, before: &Record, after: &Record) -> Result<(), String> {
        let same_service = (before.service == after.service).then_some(before.usage);
        let namespace = namespace_of(&after.service);
        for (scope, key, old, limit) in [
            ("Service", &*after.service, same_service, Usage::SERVICE),
            ("namespace", namespace, Some(before.usage), Usage::NAMESPACE),
        ] {
            let total = self.totals.get(key).copied().unwrap_or_default();
            let needed = total.replace(old.unwrap_or_default(), after.usage);
            let fits = needed.ratcheted(total, limit);
            fits.map_err(|excess| format!("the {scope} needs {excess}"))?;
        }
        Ok(())
    }

    /// Catches up with the watch cache.
    pub(super) fn refresh(&mut self) -> &Self {
        while self.is_listed {
            match self.cursor.take() {
                None => return self,
                Some(Change::Events { events, .. }) => {
                    for event in events {
                        let entry: &Entry = event.entry();
                        self.set(entry.object_key(), (!event.deleted).then_some(entry));
                    }
                }
                Some(_) => self.is_listed = false,
            }
        }
        let entries = self.cursor.snapshot().entries;
        let present: HashSet<&str> = entries.iter().map(|entry| entry.object_key()).collect();
        let keys = self.records.keys();
        let gone = keys.filter(|key| !present.contains(key.as_str()));
        for key in gone.cloned().collect::<Vec<_>>() {
            self.set(&key, None);
        }
        for entry in &entries {
            self.set(entry.object_key(), Some(entry));
        }
        self.is_listed = true;
        self
    }

    fn set(&mut self, key: &str, entry: Option<&Entry>) {
        if self.records.get(key).map(|(revision, _)| *revision) == entry.map(Entry::revision) {
            return;
        }
        if let Some((_, old)) = self.records.remove(key) {
            self.charge(&old.service, old.usage, Usage::default());
            self.claims.change(&old.service, old.claim.as_deref(), None);
            if let Some(standing) = &old.standing {
                self.queues.remove(&old.service, standing);
            }
        }
        // Nodes do not serve an object that cannot be decoded.
        if let Some(entry) = entry
            && let Some(new) = (self.decode)(entry)
        {
            self.charge(&new.service, Usage::default(), new.usage);
            self.claims.change(&new.service, None, new.claim.as_deref());
            if let Some(standing) = &new.standing {
                self.queues.add(&new.service, standing);
            }
            self.records.insert(key.to_owned(), (entry.revision(), new));
        }
    }

    fn charge(&mut self, service: &str, old: Usage, new: Usage) {
        for key in [service, namespace_of(service)] {
            let total = self.totals.remove(key).unwrap_or_default();
            let total = total.replace(old, new);
            if total != Usage::default() {
                self.totals.insert(key.to_owned(), total);
            }
        }
    }
}

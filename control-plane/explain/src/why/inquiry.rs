//! The reads of one question. Each path is requested once, and a failure is recorded as not checked.

use std::collections::HashMap;
use std::sync::Arc;

use jiff::Timestamp;
use pintle_kube_types::lookup::text;
use serde_json::Value;

use super::document::{Document, number, time};
use super::words::{duration, shorten};
use super::{Cause, NotChecked, Severity};
use crate::{Api, ApiError, ApiPath, Object, Resource};

/// Groups of pods and other objects that one question examines.
const BUDGET: usize = 40;

/// Whether the verdict depends on a read, or only the detail of the answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Need {
    Verdict,
    Detail,
}

/// The result of reading one object.
pub(super) enum Lookup {
    Found(Box<Document>),
    Missing,
    NotChecked,
}

impl Lookup {
    pub(super) fn found(self) -> Option<Document> {
        match self {
            Self::Found(document) => Some(*document),
            Self::Missing | Self::NotChecked => None,
        }
    }
}

/// An Event of an object.
#[derive(Clone, Debug)]
pub(super) struct Event {
    pub(super) is_warning: bool,
    pub(super) reason: String,
    pub(super) message: String,
    /// The container that it is about, or empty.
    pub(super) container: String,
    /// Seconds since it last occurred.
    pub(super) age: i64,
    count: i64,
}

impl Event {
    pub(super) fn describe(&self) -> String {
        let (reason, age) = (&self.reason, duration(self.age));
        match self.count {
            ..=1 => format!("Event {reason}, {age} ago: {}", self.message),
            count => format!("Event {reason} (x{count}), {age} ago: {}", self.message),
        }
    }
}

pub(super) struct Inquiry<'a> {
    api: &'a dyn Api,
    now: Timestamp,
    objects: HashMap<String, Result<Object, ApiError>>,
    lists: HashMap<String, Result<Arc<[Object]>, ApiError>>,
    /// The UIDs of the objects that are being explained.
    path: Vec<String>,
    budget: usize,
    not_checked: Vec<NotChecked>,
}

impl<'a> Inquiry<'a> {
    pub(super) fn new(api: &'a dyn Api, now: Timestamp) -> Self {
        Self {
            api,
            now,
            objects: HashMap::new(),
            lists: HashMap::new(),
            path: Vec::new(),
            budget: BUDGET,
            not_checked: Vec::new(),
        }
    }

    pub(super) fn api(&self) -> &'a dyn Api {
        self.api
    }

    pub(super) fn now(&self) -> Timestamp {
        self.now
    }

    pub(super) fn into_not_checked(self) -> Vec<NotChecked> {
        self.not_checked
    }

    /// Seconds since a time; 0 if it is unknown.
    pub(super) fn age(&self, time: Option<Timestamp>) -> i64 {
        time.map_or(0, |time| self.now.as_second() - time.as_second())
    }

    /// The severity of a wait that began at `since`, and is normal for `timeout` seconds.
    pub(super) fn overdue(&self, since: Option<Timestamp>, timeout: i64) -> Severity {
        if since.is_some() && self.age(since) <= timeout {
            Severity::Progressing
        } else {
            Severity::Problem
        }
    }

    /// `3m ago`.
    pub(super) fn ago(&self, value: &Value) -> String {
        match time(value) {
            Some(time) => format!("{} ago", duration(self.age(Some(time)))),
            None => "at an unknown time".to_owned(),
        }
    }

    /// Whether one more object or group of pods may be examined.
    pub(super) fn spend(&mut self) -> bool {
        if self.budget == 0 {
            let reason = format!("one query examines at most {BUDGET} of them");
            self.skip("further objects and groups of pods", &reason, Need::Verdict);
            return false;
        }
        self.budget -= 1;
        true
    }

    /// Whether another object may be examined. If not, that is reported.
    pub(super) fn has_budget(&mut self) -> bool {
        self.budget > 0 || self.spend()
    }

    /// Begins to explain an object, unless it is on the path already.
    pub(super) fn enter(&mut self, object: &Document) -> bool {
        let enters = !self.path.contains(&object.meta.uid) && self.spend();
        if enters {
            self.path.push(object.meta.uid.clone());
        }
        enters
    }

    pub(super) fn leave(&mut self) {
        self.path.pop();
    }

    /// The causes below another object.
    pub(super) async fn follow(&mut self, object: &Document) -> Vec<Cause> {
        super::explain(self, object).await.causes
    }

    /// Records a check that could not be made.
    pub(super) fn skip(&mut self, what: &str, reason: &str, need: Need) {
        let required = need == Need::Verdict;
        match self.not_checked.iter_mut().find(|it| it.what == what) {
            Some(known) => known.required |= required,
            None => self.not_checked.push(NotChecked {
                what: what.to_owned(),
                reason: shorten(reason),
                required,
            }),
        }
    }

    /// The value of a read that succeeded.
    pub(super) fn checked<T>(
        &mut self,
        what: &str,
        result: Result<T, ApiError>,
        need: Need,
    ) -> Option<T> {
        result
            .inspect_err(|error| self.skip(what, &error.to_string(), need))
            .ok()
    }

    pub(super) async fn get(
        &mut self,
        resource: &Resource,
        namespace: &str,
        name: &str,
        need: Need,
    ) -> Lookup {
        let path = resource.object(namespace, name);
        let key = path.to_string();
        let result = if let Some(known) = self.objects.get(&key) {
            known.clone()
        } else {
            let result = self.api.object(&path).await;
            self.objects.insert(key, result.clone());
            result
        };
        if result.as_ref().is_err_and(ApiError::is_not_found) {
            return Lookup::Missing;
        }
        let result = result.and_then(|object| Document::new(resource, &object));
        let what = format!("{}/{name}", resource.kind.to_lowercase());
        let document = self.checked(&what, result, need);
        document.map_or(Lookup::NotChecked, |it| Lookup::Found(Box::new(it)))
    }

    /// A list whose items are not decoded yet.
    pub(super) async fn list(
        &mut self,
        resource: &Resource,
        path: &ApiPath,
        need: Need,
    ) -> Option<Arc<[Object]>> {
        let key = path.to_string();
        let result = if let Some(known) = self.lists.get(&key) {
            known.clone()
        } else {
            let result = self.api.list(path).await.map(|list| list.items.into());
            self.lists.insert(key, result.clone());
            result
        };
        self.checked(&resource.plural, result, need)
    }

    pub(super) fn decode(&mut self, resource: &Resource, object: &Object) -> Option<Document> {
        let result = Document::new(resource, object);
        self.checked(&resource.plural, result, Need::Verdict)
    }

    /// The objects of a namespace (of all, if it is empty) that `wanted` accepts.
    pub(super) async fn select(
        &mut self,
        resource: &Resource,
        namespace: &str,
        need: Need,
        wanted: &(dyn Fn(&Object) -> bool + Sync),
    ) -> Option<Vec<Document>> {
        let path = resource.collection(namespace);
        let all = self.list(resource, &path, need).await?;
        let wanted = all.iter().filter(|object| wanted(object));
        wanted.map(|it| self.decode(resource, it)).collect()
    }

    /// The objects of a namespace, or of all if it is empty.
    pub(super) async fn all(
        &mut self,
        resource: &Resource,
        namespace: &str,
        need: Need,
    ) -> Option<Vec<Document>> {
        self.select(resource, namespace, need, &|_| true).await
    }

    /// The objects that have this owner, the newest first.
    pub(super) async fn owned(&mut self, resource: &Resource, owner: &Document) -> Vec<Document> {
        let is_owned = |object: &Object| object.meta.is_owned_by(&owner.meta.uid);
        let owned = self.select(resource, owner.namespace(), Need::Verdict, &is_owned);
        let mut owned = owned.await.unwrap_or_default();
        owned.sort_by_cached_key(|it| std::cmp::Reverse((it.created(), it.name().to_owned())));
        owned
    }

    /// The Events of this very object, not those of an earlier one with its name; the newest first.
    pub(super) async fn events(&mut self, object: &Document, need: Need) -> Vec<Event> {
        let path = Resource::EVENT
            .collection(object.namespace())
            .field("involvedObject.uid", &object.meta.uid);
        let all = self.list(&Resource::EVENT, &path, need).await;
        let mut events = Vec::new();
        for object in all.as_deref().unwrap_or_default().iter().rev() {
            let Some(event) = self.decode(&Resource::EVENT, object) else {
                continue;
            };
            let last = time(&event["series"]["lastObservedTime"])
                .or_else(|| time(&event["lastTimestamp"]))
                .or_else(|| time(&event["eventTime"]))
                .or_else(|| event.created());
            let message = text(&event["message"]).trim();
            let field = text(&event["involvedObject"]["fieldPath"]);
            events.push(Event {
                is_warning: event["type"] == "Warning",
                reason: text(&event["reason"]).to_owned(),
                message: message
                    .trim_start_matches("(combined from similar events): ")
                    .to_owned(),
                container: super::words::between(field, "{", "}")
                    .unwrap_or_default()
                    .to_owned(),
                age: self.age(last),
                count: number(&event["count"]),
            });
        }
        // Times are whole seconds; within one, a warning counts as the later Event.
        events.sort_by_key(|event| (event.age, !event.is_warning));
        events
    }
}

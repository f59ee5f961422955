//! The audit record of one request, and the calls with which the pipeline adds to it.
//!
//! Outside an audited request, each of those calls is one look at a task-local.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use ::http::request::Parts;
use parking_lot::Mutex;
use pintle_client::user::UserInfo;
use pintle_kube_types::{Object, Status};
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};

use super::Audit;
use super::event::Event;
use super::log::Origin;
use super::policy::{Level, Stage, Treatment};
use crate::access::{Access, Decision};
use crate::clock::rfc3339_micro;
use crate::storage::hub::Entry;
use crate::storage::stored::Stored;

/// A larger list is left out of its event.
const MAX_LIST_BYTES: usize = 8 << 20;
/// How long a request waits for the log's disk.
const CAPACITY_TIMEOUT: Duration = Duration::from_secs(15);
const TRUNCATED: &str = "audit.k8s.io/truncated";
/// The `userAgent` of the controllers, the scheduler and node sessions.
const IN_PROCESS: &str = "pintle/in-process";

tokio::task_local! {
    static CURRENT: Option<Arc<Record>>;
    /// Those of authentication, which precedes the record.
    static EARLY: RefCell<Annotations>;
}

type Annotations = BTreeMap<String, String>;

pub(crate) struct Record {
    audit: Arc<Audit>,
    key: u64,
    treatment: Treatment,
    origin: Origin,
    is_long_running: bool,
    /// `None` after the last stage.
    event: Mutex<Option<Event>>,
}

impl Audit {
    /// Waits until the log can take the events of an HTTP request. A request that it cannot take must not be served.
    pub(crate) async fn admit(&self, access: &Access<'_>) -> Result<(), Status> {
        if !self.log.is_full() || self.policy.evaluate(access).is_none() {
            return Ok(());
        }
        let waited = tokio::time::timeout(CAPACITY_TIMEOUT, self.log.capacity()).await;
        waited.map_err(|_elapsed| {
            Status::service_unavailable("the audit log is written too slowly to take this request")
        })
    }

    fn record(
        self: &Arc<Self>,
        access: &Access<'_>,
        origin: Origin,
        describe: impl FnOnce(&mut Event),
    ) -> Option<Arc<Record>> {
        let treatment = self.policy.evaluate(access)?;
        let mut event = Event::new(access, treatment.level, rfc3339_micro(self.clock.now()));
        describe(&mut event);
        let record = Arc::new(Record {
            audit: self.clone(),
            key: self.next_key(),
            treatment,
            origin,
            is_long_running: access.is_long_running(),
            event: Mutex::new(Some(event)),
        });
        self.open.lock().insert(record.key, Arc::downgrade(&record));
        Some(record)
    }

    /// Begins the record of an authenticated HTTP request, if the policy selects it.
    pub(crate) fn begin(
        self: &Arc<Self>,
        access: &Access<'_>,
        parts: &Parts,
        annotations: Annotations,
    ) -> Option<Arc<Record>> {
        let record = self.record(access, Origin::Client, |event| {
            event.describe(parts);
            event.annotations.extend(annotations);
        })?;
        record.write(Stage::RequestReceived);
        Some(record)
    }

    /// Logs a request that failed authentication. As in Kubernetes, its only stage is `ResponseStarted`.
    pub(crate) fn unauthenticated(
        self: &Arc<Self>,
        access: &Access<'_>,
        parts: &Parts,
        status: &Status,
    ) {
        if let Some(record) = self.record(access, Origin::Client, |event| event.describe(parts)) {
            record.failed(status);
            record.end(Stage::ResponseStarted);
        }
    }

    /// Begins the record of a write by an in-process client, if the policy selects it.
    pub(crate) fn begin_in_process(
        self: &Arc<Self>,
        access: &Access<'_>,
        uri: impl FnOnce() -> String,
    ) -> Option<Arc<Record>> {
        let record = self.record(access, Origin::InProcess, |event| {
            event.request_uri = uri();
            event.audit_id = super::new_id();
            IN_PROCESS.clone_into(&mut event.user_agent);
        })?;
        record.write(Stage::RequestReceived);
        Some(record)
    }
}

impl Record {
    fn edit(&self, change: impl FnOnce(&mut Event)) {
        if let Some(event) = &mut *self.event.lock() {
            change(event);
        }
    }

    fn write(&self, stage: Stage) {
        self.edit(|event| self.write_event(event, stage));
    }

    fn write_event(&self, event: &mut Event, stage: Stage) {
        if self.treatment.logs(stage) {
            event.stage = stage;
            event.stage_timestamp = rfc3339_micro(self.audit.clock.now());
            self.audit.log.push(&*event, self.origin);
        }
    }

    fn end(&self, stage: Stage) {
        let event = self.event.lock().take();
        if let Some(mut event) = event {
            // The client left, so a write may or may not have been committed. The words are Kubernetes'.
            event.response_status.get_or_insert_with(|| {
                json!({"metadata": {}, "status": "Success", "message": "Connection closed early", "code": 200})
            });
            self.write_event(&mut event, stage);
        }
    }

    pub(super) fn complete(&self) {
        self.end(Stage::ResponseComplete);
    }

    /// Records the head of the response; `failure` is its `Status` as JSON.
    pub(crate) fn responded(&self, code: u16, failure: Option<&[u8]>) {
        self.edit(|event| match failure {
            Some(status) => event.fail(status),
            None => event.succeed(code),
        });
        if self.is_long_running {
            self.write(Stage::ResponseStarted);
        }
    }

    pub(crate) fn failed(&self, status: &Status) {
        self.edit(|event| event.fail(&serde_json::to_vec(status).unwrap_or_default()));
    }

    pub(crate) fn panicked(&self, status: &Status) {
        self.failed(status);
        self.end(Stage::Panic);
    }

    pub(crate) fn request_object(&self, object: &Object) {
        self.edit(|event| {
            if let Some(target) = &mut event.object_ref {
                let text = |it: Option<&str>| it.filter(|it| !it.is_empty()).map(str::to_owned);
                target.name = target.name.take().or_else(|| text(object.name()));
                target.uid = text(object.uid());
                target.resource_version = text(object.resource_version());
            }
        });
        self.request_body(|| Some(object.to_value()));
    }

    pub(crate) fn request_body(&self, body: impl FnOnce() -> Option<Value>) {
        if self.treatment.level >= Level::Request
            && let Some(mut body) = body()
        {
            if self.treatment.omit_managed_fields
                && let Some(Value::Object(metadata)) = body.get_mut("metadata")
            {
                metadata.remove("managedFields");
            }
            self.edit(|event| event.request_object = to_raw_value(&body).ok());
        }
    }

    pub(crate) fn response_object(&self, stored: &Stored) {
        self.edit(|event| {
            // A generated name.
            if let Some(target) = event.object_ref.as_mut().filter(|it| it.name.is_none())
                && stored.created()
                && let Ok(object) = stored.object()
            {
                target.name = object.name().map(str::to_owned);
            }
            if self.treatment.level == Level::RequestResponse {
                event.response_object = self.json(stored);
            }
        });
    }

    fn json(&self, stored: &Stored) -> Option<Box<RawValue>> {
        let json = if self.treatment.omit_managed_fields {
            stored.json_unmanaged()
        } else {
            stored.json()
        };
        serde_json::from_slice(&json).ok()
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        self.complete();
        self.audit.open.lock().remove(&self.key);
    }
}

/// Runs `work` as the request that `record` belongs to.
pub(crate) fn scope<F: Future>(
    record: Option<Arc<Record>>,
    work: F,
) -> impl Future<Output = F::Output> {
    CURRENT.scope(record, work)
}

/// Runs authentication, and returns the annotations that it adds.
pub(crate) async fn early<T>(work: impl Future<Output = T> + Unpin) -> (T, Annotations) {
    let collecting = async { (work.await, EARLY.with(RefCell::take)) };
    EARLY.scope(RefCell::default(), collecting).await
}

/// Makes a task part of the current request, which then completes when the task ends.
pub(crate) fn inherit<F: Future>(task: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(current(), task)
}

fn current() -> Option<Arc<Record>> {
    CURRENT.try_with(Clone::clone).ok().flatten()
}

fn edit(change: impl FnOnce(&mut Event)) {
    if let Some(record) = current() {
        record.edit(change);
    }
}

/// Adds an annotation. The first value of a key stays.
pub fn annotate(key: &str, value: impl Display) {
    let early =
        EARLY.try_with(|all| drop(all.borrow_mut().insert(key.to_owned(), value.to_string())));
    early.unwrap_or_default();
    edit(|event| {
        let entry = event.annotations.entry(key.to_owned());
        entry.or_insert_with(|| value.to_string());
    });
}

/// Adds an annotation that quotes the object, unless the level keeps objects out of the log.
pub fn annotate_content<T: Display>(key: &str, value: impl FnOnce() -> T) {
    if current().is_some_and(|record| record.treatment.level >= Level::Request) {
        annotate(key, value());
    }
}

/// Records an authorization that the request depends on. The last one decided its outcome.
pub(crate) fn authorized(decision: &Decision) {
    edit(|event| {
        let (decision, reason) = match decision {
            Decision::Allow(reason) => ("allow", reason),
            Decision::Deny(reason) | Decision::NoOpinion(reason) => ("forbid", reason),
        };
        event.annotations.extend([
            ("authorization.k8s.io/decision".into(), decision.into()),
            ("authorization.k8s.io/reason".into(), reason.clone()),
        ]);
    });
}

/// `constraint` is the verb of a constrained impersonation.
pub(crate) fn impersonated(user: &UserInfo, constraint: Option<String>) {
    edit(|event| {
        event.impersonated_user = Some(user.into());
        event.authentication_metadata = constraint.map(|it| json!({"impersonationConstraint": it}));
    });
}

/// Records the object of a create or update.
pub(crate) fn request_object(object: &Object) {
    if let Some(record) = current() {
        record.request_object(object);
    }
}

/// Records a patch or the options of a delete; `body` is called only if the level asks for it.
pub(crate) fn request_body(body: impl FnOnce() -> Option<Value>) {
    if let Some(record) = current() {
        record.request_body(body);
    }
}

pub(crate) fn response_object(stored: &Stored) {
    if let Some(record) = current() {
        record.response_object(stored);
    }
}

pub(crate) async fn response_list(
    api_version: &str,
    kind: &str,
    metadata: &Value,
    entries: &[Arc<Entry>],
) {
    #[derive(serde::Serialize)]
    #[serde(rename_all = "camelCase")]
    struct List<'a> {
        kind: &'a str,
        api_version: &'a str,
        metadata: &'a Value,
        items: Vec<Option<Box<RawValue>>>,
    }

    let Some(record) = current().filter(|it| it.treatment.level == Level::RequestResponse) else {
        return;
    };
    if entries.iter().map(|it| it.stored_len()).sum::<usize>() > MAX_LIST_BYTES {
        return annotate(TRUNCATED, "true");
    }
    let mut items = Vec::with_capacity(entries.len());
    for entry in entries {
        let Ok(whole) = entry.load().await else {
            return annotate(TRUNCATED, "true");
        };
        items.push(record.json(&whole.resident_stored()));
    }
    let list = List {
        kind,
        api_version,
        metadata,
        items,
    };
    record.edit(|event| event.response_object = to_raw_value(&list).ok());
}

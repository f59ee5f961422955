//! The metrics of kube-apiserver, kube-controller-manager and kube-scheduler.

use std::sync::LazyLock;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

use crate::family::Family;

/// Alerts compare it with one day and with seven.
pub static CLIENT_CERTIFICATE_TTL: Family<Histogram, 0> = Family::new(
    "apiserver_client_certificate_expiration_seconds",
    "Remaining validity of the client certificate of each request",
    [],
    || {
        let hours = [0.0, 0.5, 1.0, 2.0, 6.0, 12.0].map(|it| it * 3600.0);
        let days = [1.0, 2.0, 4.0, 7.0, 30.0, 90.0, 180.0, 360.0].map(|it| it * 86_400.0);
        Histogram::new(hours.into_iter().chain(days))
    },
);

/// A gauge, because in OpenMetrics a counter would collide with `aggregator_unavailable_apiservice`.
pub static API_SERVICE_OUTAGES: Family<Gauge, 2> = Family::new(
    "aggregator_unavailable_apiservice_total",
    "Times that an APIService became unavailable",
    ["name", "reason"],
    Gauge::default,
);

/// Includes the search for victims of preemption.
pub static SCHEDULING_ALGORITHM: Family<Histogram, 0> = Family::new(
    "scheduler_scheduling_algorithm_duration_seconds",
    "Time to choose nodes for a pod or a gang",
    [],
    || Histogram::new(exponential_buckets(0.000_125, 2.0, 18)),
);

/// `result` is `scheduled`, `unschedulable` or `error`.
pub static SCHEDULING_ATTEMPT: Family<Histogram, 2> = Family::new(
    "scheduler_scheduling_attempt_duration_seconds",
    "Duration of an attempt to schedule a pod, with its binding",
    ["profile", "result"],
    || Histogram::new(exponential_buckets(0.001, 2.0, 15)),
);

/// `attempts` ends at `15+`.
pub static POD_SCHEDULING: Family<Histogram, 1> = Family::new(
    "scheduler_pod_scheduling_sli_duration_seconds",
    "Time from the first attempt to schedule a pod until it is bound",
    ["attempts"],
    || Histogram::new(exponential_buckets(0.0025, 2.0, 22)),
);

/// Zero without one.
pub static BACKUP_SUCCESS_TIME: Family<Gauge, 0> = Family::new(
    "pintle_backup_last_success_timestamp_seconds",
    "Time of the cluster's last verified backup",
    [],
    Gauge::default,
);

/// Zero unless backups include volumes.
pub static VOLUME_BACKUP_TIME: Family<Gauge, 0> = Family::new(
    "pintle_backup_oldest_volume_timestamp_seconds",
    "Earliest time among the volumes' last good backups; a volume without one counts from its creation",
    [],
    Gauge::default,
);

/// Without `backup.volumes`, claims count as `unprotected`.
pub static BACKUP_CLAIMS: Family<Gauge, 1> = Family::new(
    "pintle_backup_claims",
    "Claims by their state in the backup ledger",
    ["state"],
    Gauge::default,
);

/// After compression.
pub static BACKUP_SIZE: Family<Gauge, 0> = Family::new(
    "pintle_backup_size_bytes",
    "Stored size of the cluster's last verified backup",
    [],
    Gauge::default,
);

/// Zero without a schedule.
pub static BACKUP_INTERVAL: Family<Gauge, 0> = Family::new(
    "pintle_backup_interval_seconds",
    "Time between scheduled backups",
    [],
    Gauge::default,
);

/// Zero or one.
pub static BACKUP_FAILED: Family<Gauge, 0> = Family::new(
    "pintle_backup_failed",
    "Whether any step of the cluster's last backup failed",
    [],
    Gauge::default,
);

/// Uses of a pod's token after the TTL that it was requested with.
pub static STALE_TOKENS: Family<Counter, 0> = Family::new(
    "serviceaccount_stale_tokens",
    "Uses of a projected service account token that its client failed to reload",
    [],
    Counter::default,
);

/// Uses before that.
pub static VALID_TOKENS: Family<Counter, 0> = Family::new(
    "serviceaccount_valid_tokens",
    "Uses of a projected service account token within its requested TTL",
    [],
    Counter::default,
);

/// `reason` is that of the `Complete` or `Failed` condition.
pub static JOBS_FINISHED: Family<Counter, 3> = Family::new(
    "job_controller_jobs_finished",
    "Jobs that have finished",
    ["completion_mode", "result", "reason"],
    Counter::default,
);

/// `result` is `succeeded` or `failed`.
pub static JOB_PODS_FINISHED: Family<Counter, 2> = Family::new(
    "job_controller_job_pods_finished",
    "Finished pods that the status of a Job counts",
    ["completion_mode", "result"],
    Counter::default,
);

static QUEUE_ADDS: Family<Counter, 1> = Family::new(
    "workqueue_adds",
    "Keys added to a controller's queue",
    ["name"],
    Counter::default,
);

static QUEUE_DEPTH: Family<Gauge, 1> = Family::new(
    "workqueue_depth",
    "Keys waiting in a controller's queue",
    ["name"],
    Gauge::default,
);

static QUEUE_WAIT: Family<Histogram, 1> = Family::new(
    "workqueue_queue_duration_seconds",
    "Time that a key waited in a controller's queue",
    ["name"],
    || Histogram::new([1e-5, 1e-4, 0.001, 0.01, 0.1, 1.0, 10.0, 100.0]),
);

/// As of the last announcement that this server handled.
pub static IMAGE_DIRECTORY_RECORDS: Family<Gauge, 0> = Family::new(
    "pintle_image_directory_records",
    "Images whose locations the servers store",
    [],
    Gauge::default,
);

/// The node retries them.
pub static IMAGE_ANNOUNCEMENTS_REFUSED: Family<Counter, 0> = Family::new(
    "pintle_image_announcements_refused",
    "Announcements of images that exceeded their node's rate limit",
    [],
    Counter::default,
);

static LISTED_OBJECTS: Family<Counter, 0> = Family::new(
    "pintle_informer_listed_objects",
    "Objects that components listed from the server's caches",
    [],
    Counter::default,
);

/// Adds to the objects that were listed from informers, and returns their number before that.
pub fn count_listed(objects: usize) -> u64 {
    static COUNTER: LazyLock<Counter> = LazyLock::new(|| LISTED_OBJECTS.with([]));
    COUNTER.inc_by(objects as u64)
}

/// Adds all of the above.
pub fn register(registry: &mut Registry) {
    CLIENT_CERTIFICATE_TTL.register(registry);
    API_SERVICE_OUTAGES.register(registry);
    SCHEDULING_ALGORITHM.register(registry);
    SCHEDULING_ATTEMPT.register(registry);
    POD_SCHEDULING.register(registry);
    BACKUP_SUCCESS_TIME.register(registry);
    BACKUP_SIZE.register(registry);
    BACKUP_INTERVAL.register(registry);
    BACKUP_FAILED.register(registry);
    VOLUME_BACKUP_TIME.register(registry);
    BACKUP_CLAIMS.register(registry);
    IMAGE_DIRECTORY_RECORDS.register(registry);
    IMAGE_ANNOUNCEMENTS_REFUSED.register(registry);
    LISTED_OBJECTS.register(registry);
    STALE_TOKENS.register(registry);
    VALID_TOKENS.register(registry);
    JOBS_FINISHED.register(registry);
    JOB_PODS_FINISHED.register(registry);
    QUEUE_ADDS.register(registry);
    QUEUE_DEPTH.register(registry);
    QUEUE_WAIT.register(registry);
}

/// The series of one controller's work queue.
#[derive(Debug)]
pub struct QueueMetrics {
    adds: Counter,
    depth: Gauge,
    wait: Histogram,
}

impl QueueMetrics {
    /// Continues the counts of earlier queues with this name.
    pub fn new(name: &'static str) -> Self {
        Self {
            adds: QUEUE_ADDS.with([name]),
            depth: QUEUE_DEPTH.with([name]),
            wait: QUEUE_WAIT.with([name]),
        }
    }

    /// A key was added that was not waiting yet.
    pub fn added(&self) {
        self.adds.inc();
        self.depth.inc();
    }

    /// A worker took a key.
    pub fn taken(&self, waited: Duration) {
        self.depth.dec();
        self.wait.observe(waited.as_secs_f64());
    }

    /// The number of keys that were added so far.
    pub fn adds(&self) -> u64 {
        self.adds.get()
    }

    /// The number of waiting keys.
    pub fn depth(&self) -> i64 {
        self.depth.get()
    }

    /// The waiting keys were discarded.
    pub fn cleared(&self) {
        self.depth.set(0);
    }
}

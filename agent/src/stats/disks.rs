//! The use of the node's disks and their largest users: `/disks`, the checks of `pintle status`, and the metrics.
//!
//! Files are counted on a thread of their own, and only if a request finds that a disk has changed since the last count.

mod places;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use pintle_kube_types::disk_usage::{Amount, Disk, Kind, Report, User};
use pintle_metrics::register_gauges;
use pintle_proto::admin::{Check, Health};
use pintle_util::sort::CollectTree as _;
use pintle_view::health::check;
use pintle_volumes::local::Part;
use prometheus_client::registry::Registry;

pub use places::Places;
use places::{FileSystem, Size};

const CHECK: &str = "disk usage";
/// How long after its start a count is waited for.
const COUNT_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a count is this many times its length.
const PAUSE_FACTOR: u32 = 10;
/// The change of a disk's bytes or inodes that outdates a count. A server's store writes less than this now and then.
const SMALLEST_CHANGE: [u64; 2] = [1 << 20, 100];

/// What a report is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reader {
    /// Waits for a count.
    Person,
    /// Comes again and again, so only a hundredth of a disk is a change for it.
    Scraper,
}

#[derive(Default)]
struct Counts {
    /// Of each path that was asked for; `None` if it is absent or on no disk of the node.
    sizes: HashMap<PathBuf, Option<Size>>,
    /// The bytes and inodes in use when the last count began, by device.
    baselines: HashMap<u64, [u64; 2]>,
    rests_until: Option<Instant>,
    running_since: Option<Instant>,
}

impl Counts {
    fn is_outdated(&self, systems: &[FileSystem], parts: &[Part], reader: Reader) -> bool {
        let has_changed = |system: &FileSystem| {
            let Some(before) = self.baselines.get(&system.device) else {
                return true;
            };
            let mut amounts = [system.disk.bytes, system.disk.inodes]
                .into_iter()
                .enumerate();
            amounts.any(|(index, now)| {
                let share = if reader == Reader::Scraper {
                    now.capacity / 100
                } else {
                    0
                };
                now.used.abs_diff(before[index]) >= SMALLEST_CHANGE[index].max(share)
            })
        };
        systems.iter().any(has_changed)
            || (parts.iter()).any(|part| !self.sizes.contains_key(&part.path))
    }

    fn users(&self, device: u64, parts: &[Part]) -> Vec<User> {
        let mut users = BTreeMap::new();
        for part in parts {
            let size = self.sizes.get(&part.path).copied().flatten();
            if let Some(size) = size.filter(|size| size.device == device) {
                let user = users
                    .entry((part.kind, &part.name))
                    .or_insert_with(|| User {
                        kind: part.kind,
                        name: part.name.clone(),
                        bytes: 0,
                        inodes: 0,
                        size: part.size,
                    });
                user.bytes += size.bytes;
                user.inodes += size.inodes;
            }
        }
        users.into_values().collect()
    }
}

/// Measures the node's disks. Every call blocks. Cheap to clone.
#[derive(Clone)]
pub struct DiskUsage {
    places: Places,
    counts: Arc<(Mutex<Counts>, Condvar)>,
}

impl DiskUsage {
    /// Reads nothing yet.
    pub fn new(places: Places) -> Self {
        Self {
            places,
            counts: Arc::default(),
        }
    }

    /// The page `/disks`.
    pub fn report(&self) -> Report {
        self.report_for(Reader::Person)
    }

    fn report_for(&self, reader: Reader) -> Report {
        let (systems, missing) = self.places.file_systems();
        let parts = self.places.parts();
        let (counts, counted) = &*self.counts;
        let mut counts = counts.lock();
        if counts.running_since.is_none()
            && counts.rests_until.is_none_or(|end| Instant::now() >= end)
            && counts.is_outdated(&systems, &parts, reader)
        {
            self.begin_count(&mut counts, &systems, &parts);
        }
        if let Some(since) = counts.running_since.filter(|_| reader == Reader::Person) {
            let is_running = |counts: &mut Counts| counts.running_since.is_some();
            counted.wait_while_until(&mut counts, is_running, since + COUNT_TIMEOUT);
        }
        let with_users = |system: FileSystem| Disk {
            users: counts.users(system.device, &parts),
            ..system.disk
        };
        Report {
            disks: systems.into_iter().map(with_users).collect(),
            missing,
            volumes: self.places.local.volumes_with_data().ok(),
            is_counting: counts.running_since.is_some(),
        }
    }

    fn begin_count(
        &self,
        counts: &mut MutexGuard<'_, Counts>,
        systems: &[FileSystem],
        parts: &[Part],
    ) {
        let baselines: HashMap<_, _> = (systems.iter())
            .map(|system| {
                (
                    system.device,
                    [system.disk.bytes.used, system.disk.inodes.used],
                )
            })
            .collect();
        let paths: Vec<_> = parts.iter().map(|part| part.path.clone()).collect();
        let (shared, began) = (Arc::clone(&self.counts), Instant::now());
        let count = move || {
            let measure = |path: PathBuf| {
                let size = Size::of(&path, |device| baselines.contains_key(&device));
                (path, size)
            };
            let sizes = paths.into_iter().map(measure).collect();
            *shared.0.lock() = Counts {
                sizes,
                baselines,
                rests_until: Some(Instant::now() + began.elapsed() * PAUSE_FACTOR),
                running_since: None,
            };
            shared.1.notify_all();
        };
        match std::thread::Builder::new()
            .name("disk-usage".to_owned())
            .spawn(count)
        {
            Ok(_detached) => counts.running_since = Some(began),
            Err(error) => tracing::warn!(%error, "failed to start counting the files on the disks"),
        }
    }

    /// One line of `pintle status` for each disk.
    pub fn checks(&self) -> Vec<Check> {
        let report = self.report();
        let present = report.disks.iter().map(|disk| {
            let mut details = vec![format!("{} ({}): {}", disk.name, disk.path, disk.usage())];
            details.extend(disk.largest_users());
            details.extend(
                report
                    .is_counting
                    .then(|| "still counting the files".to_owned()),
            );
            let (health, hint) = if disk.is_nearly_full() {
                let hint =
                    "free space, enlarge the disk, or move a claim away with `pintle volume move`";
                (Health::Degraded, hint)
            } else {
                (Health::Ok, "")
            };
            check("node", CHECK, health, details.join("; "), hint)
        });
        let missing = report.missing.iter().map(|disk| {
            let detail = format!("{} is missing: {}", disk.name, disk.message);
            let hint = "mount the disk; until then, its volumes are neither used nor replaced by empty ones";
            check("node", CHECK, Health::Degraded, detail, hint)
        });
        present.chain(missing).collect()
    }

    /// Adds the series `pintle_disk_*`.
    pub(super) fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("pintle_disk");
        let report = self.report_for(Reader::Scraper);
        let sample = |amount: u64| i64::try_from(amount).unwrap_or(i64::MAX);
        let mut of_disks = |name, help, amount: fn([Amount; 2]) -> u64| {
            let samples = (report.disks.iter())
                .map(|disk| ([&*disk.name], sample(amount([disk.bytes, disk.inodes]))));
            register_gauges(registry, name, help, ["disk"], samples);
        };
        of_disks(
            "capacity_bytes",
            "Space that any user may take",
            |[bytes, _]| bytes.capacity,
        );
        of_disks("used_bytes", "Space in use", |[bytes, _]| bytes.used);
        of_disks("inodes", "Inodes; 0 without a limit", |[_, inodes]| {
            inodes.capacity
        });
        of_disks("inodes_used", "Inodes in use", |[_, inodes]| inodes.used);

        let present = report.disks.iter().map(|disk| (&*disk.name, 0));
        let missing = report.missing.iter().map(|disk| (&*disk.name, 1));
        let states: BTreeMap<_, _> = present.chain(missing).collect_tree();
        let states = states.into_iter().map(|(disk, state)| ([disk], state));
        register_gauges(
            registry,
            "missing",
            "1 while a disk for volumes cannot be used",
            ["disk"],
            states,
        );

        let users = || {
            (report.disks.iter()).flat_map(|disk| disk.users.iter().map(move |user| (disk, user)))
        };
        let kinds =
            users().map(|(disk, user)| ([&*disk.name, user.kind.as_str()], sample(user.bytes)));
        register_gauges(
            registry,
            "files_bytes",
            "Space of Pintle's files",
            ["disk", "kind"],
            kinds,
        );
        let mut of_claims = |name, help, amount: fn(&User) -> Option<u64>| {
            let claims = users().filter(|(_, user)| user.kind == Kind::Claim);
            let samples = claims.filter_map(|(disk, user)| {
                let (namespace, claim) = user.name.split_once('/')?;
                Some(([&*disk.name, namespace, claim], sample(amount(user)?)))
            });
            let labels = ["disk", "namespace", "persistentvolumeclaim"];
            register_gauges(registry, name, help, labels, samples);
        };
        of_claims(
            "claim_used_bytes",
            "Space of a built-in volume's data",
            |user| Some(user.bytes),
        );
        of_claims("claim_size_bytes", "Size of a built-in volume", |user| {
            user.size
        });
    }
}

//! Backups to a directory on a file system that is really full.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;
use pintle_store::Store;

use super::{Fixture, fails};
use crate::job::{Cluster, Outcome, Worker};
use crate::{BackupError, Destination, Kind};

/// What backups leave free of the disk's 24 MiB.
const RESERVE: u64 = (24 << 20) / 100 * 15;
const DAY: i64 = 86_400;

struct Server {
    store: Store,
    events: Mutex<Vec<String>>,
}

impl Cluster for Server {
    fn write_snapshot(&self, time: SystemTime, out: &mut dyn Write) -> io::Result<()> {
        let written = self.store.write_snapshot(time, &[], out);
        written.map(drop).map_err(io::Error::other)
    }

    fn ca_digest(&self) -> String {
        String::new()
    }

    fn warn(&self, reason: &str, message: &str) {
        self.events.lock().push(format!("{reason}: {message}"));
    }
}

/// A destination on `disk` with one backup of `bytes` for each of `days`. The store is on another file system.
fn destination(disk: &Path, days: i64, bytes: usize) -> (Fixture, Vec<String>) {
    let elsewhere = tempfile::tempdir_in(disk.parent().unwrap()).unwrap();
    let mut fixture = Fixture::within(elsewhere, bytes);
    fixture.config.destination = Destination::Directory(disk.to_owned());
    let saved = (1..=days).map(|day| fixture.save(day * DAY).unwrap().name);
    let names = saved.collect();
    (fixture, names)
}

/// Lets another file take all but `free` bytes of `disk`, and returns its path.
fn fill(disk: &Path, free: u64) -> PathBuf {
    let path = disk.join("other");
    let mut file = File::create(&path).unwrap();
    io::copy(&mut io::repeat(1), &mut file).unwrap_err();
    file.set_len(file.metadata().unwrap().len() - free).unwrap();
    path
}

/// One scheduled attempt, and its Events.
fn attempt(fixture: &Fixture) -> (Result<Outcome, BackupError>, Vec<String>) {
    let server = Arc::new(Server {
        store: fixture.store.clone(),
        events: Mutex::default(),
    });
    let (worker, cluster): (_, Arc<dyn Cluster>) = (Worker::default(), server.clone());
    let job = worker.back_up(&fixture.config, &fixture.store, &cluster, Kind::Scheduled);
    let outcome = fixture.runtime.block_on(job);
    let events = server.events.lock().clone();
    (outcome, events)
}

#[test]
fn the_oldest_daily_backup_gives_way_unless_the_operator_chose_the_retention() {
    let name = "tests::full_disk::the_oldest_daily_backup_gives_way_unless_the_operator_chose_the_retention";
    let Some(disk) = pintle_needs::small_disk(name) else {
        return;
    };
    let (mut fixture, names) = destination(&disk, 6, 64 << 10);
    fill(&disk, RESERVE + (32 << 10));
    fixture.config.keep_daily = Some(14);
    let (outcome, events) = attempt(&fixture);
    fails(outcome, "of the file system free");
    assert_eq!(events, [""; 0]);
    assert_eq!(fixture.sequences(), [1, 2, 3, 4, 5, 6]);

    fixture.config.keep_daily = None;
    let (outcome, events) = attempt(&fixture);
    let outcome = outcome.unwrap();
    assert_eq!(outcome.pruned, names[..1]);
    let oldest = &names[0];
    assert_eq!(
        events,
        [format!(
            "BackupDeleted: the destination is full, so {oldest} was deleted"
        )]
    );
    assert_eq!(fixture.sequences(), [2, 3, 4, 5, 6, 7]);
    fixture.open().verify(&outcome.backup).unwrap();
}

#[test]
fn no_backup_is_deleted_in_vain_when_other_files_have_filled_the_disk() {
    let name =
        "tests::full_disk::no_backup_is_deleted_in_vain_when_other_files_have_filled_the_disk";
    let Some(disk) = pintle_needs::small_disk(name) else {
        return;
    };
    // The two backups beyond `keep` exceed the reserve, but not the reserve and a new backup.
    let (fixture, _) = destination(&disk, 4, 2 << 20);
    let other = fill(&disk, 0);
    for _ in 0..3 {
        let (outcome, events) = attempt(&fixture);
        outcome.map(drop).unwrap_err();
        assert_eq!(events, [""; 0]);
        assert_eq!(fixture.sequences(), [1, 2, 3, 4]);
    }

    fs::remove_file(other).unwrap();
    attempt(&fixture).0.unwrap();
    assert_eq!(fixture.sequences(), [1, 2, 3, 4, 5]);
}

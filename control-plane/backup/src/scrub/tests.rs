//! The rotation, and damage in a directory.

use std::fs;
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::digest;

use super::*;
use crate::config::BackupConfig;

const NAME: &str = "a.0123abcd";

fn open(dir: &Path) -> Repository {
    Repository::open(&BackupConfig::local(dir)).unwrap()
}

fn add(dir: &Path, kind: &str, contents: &str) -> (String, PathBuf) {
    let id = hex::encode(digest(&SHA256, contents.as_bytes()));
    let directory = dir.join("backups").join(root("c", NAME)).join(kind);
    fs::create_dir_all(&directory).unwrap();
    let path = directory.join(&id);
    fs::write(&path, contents).unwrap();
    (id, path)
}

#[test]
fn samples_of_the_backup_checks() {
    let samples = pintle_samples::of(BACKUP_CHECKS, "json");
    for record in samples.open(|json| BACKUP_CHECKS.decode::<Record>(json)) {
        assert!(record.since_damage && record.read.len() == 1);
    }
}

#[test]
fn every_pack_is_read_within_twenty_backups_and_seven_days() {
    let pack = |number: u64| File {
        path: format!("{PACKS}00/{number}"),
        id: format!("{number:016x}").repeat(4),
        bytes: (1 + number % 16) << 20,
    };
    let files: Vec<_> = (0..1000).map(pack).collect();
    for (hours, rounds) in [(1, 20), (6, 20), (24, 7), (200, 1)] {
        let (interval, mut record) = (Duration::from_hours(hours), Record::default());
        let step = interval.as_secs().cast_signed() * 1000;
        for round in 0..60 {
            let now = round * step;
            let read = due(&files, &record, Some((now, interval)));
            assert!(round == 0 || hours > 6 || read.len() < 200, "{hours}h");
            (record.read).extend(read.iter().map(|it| (it.key().to_owned(), now)));
            assert_eq!(record.read.len(), files.len());
            let oldest = record.read.values().min().unwrap();
            assert!(now - oldest < rounds * step, "{hours}h, round {round}");
        }
        // The clock has gone back.
        assert_eq!(due(&files, &record, Some((-1, interval))).len(), 1000);
        assert!(due(&files, &record, None).is_empty());
    }
}

#[test]
fn a_missing_file_is_damage_once_no_node_prunes() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let scrub = |it| open(dir).scrub("c", NAME, it, Timestamp::now()).unwrap();
    let [pruned, lost, _] = ["a", "b", "c"].map(|it| add(dir, "data/00", it).1);
    assert!(scrub(Scrub::New).is_empty());
    fs::remove_file(pruned).unwrap();
    assert!(scrub(Scrub::New).is_empty() && scrub(Scrub::Abandoned).is_empty());
    fs::remove_file(lost).unwrap();
    assert_eq!(scrub(Scrub::Abandoned).len(), 1);
    assert!(open(dir).damaged("c").unwrap().contains(NAME));
}

#[test]
fn damage_is_remembered_until_it_is_repaired() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let scrub = |it| open(dir).scrub("c", NAME, it, Timestamp::now()).unwrap();
    let is_marked = || open(dir).damaged("c").unwrap().contains(NAME);
    for _ in 0..2 {
        let ((id, pack), (_, snapshot)) = (add(dir, "data/00", "pack"), add(dir, "snapshots", "s"));
        assert!(scrub(Scrub::New).is_empty() && !is_marked());
        for file in [&pack, &snapshot] {
            fs::write(file, "damaged").unwrap();
        }
        assert!(scrub(Scrub::New).is_empty());

        // A report from elsewhere voids the earlier reads.
        open(dir).mark_damaged("c", NAME).unwrap();
        assert_eq!(scrub(Scrub::New).len(), 2);
        assert_eq!(open(dir).prepare_repair("c", NAME).unwrap(), [id]);
        assert!(!snapshot.exists());
        assert!(scrub(Scrub::Repaired).len() == 1 && is_marked());
        fs::remove_file(pack).unwrap();
        assert!(scrub(Scrub::Sample).is_empty() && is_marked());
        assert!(scrub(Scrub::Repaired).is_empty() && !is_marked());
    }
    fs::write(add(dir, "keys", "key").1, "damaged").unwrap();
    assert!(scrub(Scrub::New).len() == 1 && is_marked());
    let error = open(dir).prepare_repair("c", NAME).unwrap_err();
    assert!(error.to_string().contains("create a new one"), "{error}");
    open(dir).delete_restic("c", NAME).unwrap();
    assert!(!is_marked());
}

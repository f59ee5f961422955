//! Several series, and both kinds of backups, in one directory.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use pintle_proto::admin::Health;

use super::*;
use crate::{Ledger, leftovers, plan};

fn series(id: &str) -> Series {
    id.parse().unwrap()
}

fn files(directory: &Path) -> BTreeSet<PathBuf> {
    let mut found = BTreeSet::new();
    for entry in directory.read_dir().unwrap() {
        match entry.unwrap().path() {
            path if path.is_dir() => found.extend(files(&path)),
            path => found.extend([path]),
        }
    }
    found
}

#[test]
fn each_restore_has_its_own_series() {
    let it = Fixture::new(0);
    let mut seen = BTreeSet::from([Series::of(&it.store).unwrap()]);
    assert!(seen.contains(&Series::default()));
    for _ in 0..2 {
        it.runtime.block_on(Series::begin(&it.store)).unwrap();
        assert!(seen.insert(Series::of(&it.store).unwrap()));
    }
}

#[test]
fn a_series_deletes_no_file_of_another() {
    let it = Fixture::new(0);
    let repository = it.open();
    let all = ["original", "0000000a", "0000000b"].map(series);
    let mut others = BTreeSet::new();
    for own in all {
        for (second, kind) in (0..4).flat_map(|it| [(it, Kind::Scheduled), (it, Kind::Manual)]) {
            let backup = it.save_as(own, kind, second).unwrap();
            repository
                .store_ledger(&backup, &Ledger::default())
                .unwrap();
            repository
                .mark_damaged(&backup.cluster, &backup.name)
                .unwrap();
        }
        let kept = repository.list_series(it.store.cluster_id(), own).unwrap();
        assert_eq!(
            kept.iter().map(|it| it.sequence).collect::<Vec<_>>(),
            [5, 6, 7, 8]
        );
        repository
            .scrub_states(&kept, Timestamp::now(), &mut |_| {})
            .unwrap();
        // A backup that this series is writing.
        let partial = format!(".{}.pintle.zst.age.new", kept[0].name);
        let path = PathBuf::from(repository.location(&kept[0]));
        fs::write(path.with_file_name(partial), "").unwrap();
        let now = files(&it.path("root"));
        assert!(now.is_superset(&others));
        others = now;
    }

    let message = fails(
        repository.find(None, None, Some("latest")),
        "several series",
    );
    for own in all {
        let newest = repository.find(None, Some(own), None).unwrap();
        assert_eq!((newest.series, newest.sequence), (own, 8));
        assert!(message.contains(&format!(
            "{own}: 4 backups, of which the newest is {}",
            newest.name
        )));
        assert_eq!(
            repository.find(None, None, Some(&newest.name)).unwrap(),
            newest
        );
    }
    for backup in repository.list(None).unwrap() {
        if backup.series != all[1] {
            repository.delete(&backup).unwrap();
        }
    }
    assert_eq!(repository.find(None, None, None).unwrap().series, all[1]);
    for file in files(&it.path("root")) {
        let name = file.file_name().unwrap().to_str().unwrap();
        assert!(
            name.contains("-0000000a") || name.starts_with('.'),
            "{name}"
        );
    }
}

#[test]
fn manual_backups_displace_only_each_other_and_have_the_names_of_0_6() {
    let it = Fixture::new(0);
    let save = |kind| it.save_as(Series::default(), kind, 0).unwrap();
    save(Kind::Scheduled);
    let orphan = it.open().location(&save(Kind::Manual));
    fs::remove_file(&orphan).unwrap();
    for _ in 0..5 {
        assert_eq!(save(Kind::Manual).name.split('-').count(), 3);
    }
    assert_eq!(it.sequences(), [1, 5, 6]);
    for _ in 0..2 {
        save(Kind::Scheduled);
    }
    assert_eq!(it.sequences(), [5, 6, 7, 8]);
    assert_eq!(files(&it.path("root")).len(), 4 + 2, "with two markers");
}

#[test]
fn another_series_is_named_and_degrades_the_check_once_retention_would_have_deleted_it() {
    let mut config = BackupConfig::local(Path::new("/"));
    config.keep = 4;
    let (own, at) = (series("0000000a"), |hour: i64| {
        Timestamp::from_second(hour * 3600).unwrap()
    });
    for (interval, ours, now, expected) in [
        (6, &[][..], 900, Health::Ok),
        (6, &[101, 107], 110, Health::Ok),
        (6, &[101, 107], 125, Health::Degraded),
        (0, &[101, 107], 900, Health::Ok),
        (0, &[101, 102, 103, 104], 104, Health::Degraded),
        (6, &[96, 97, 98, 99], 101, Health::Ok),
    ] {
        config.interval = Duration::from_hours(interval);
        let mut backups = vec![Backup::new("c", Series::default(), 1, at(100), 0)];
        backups.extend(
            ours.iter()
                .map(|hour| Backup::new("c", own, 1, at(*hour), 0)),
        );
        let mut check = plan::check(Health::Ok, String::new(), String::new());
        leftovers::report(&mut check, &backups, own, &config, at(now));
        assert_eq!(check.health(), expected, "{ours:?} at {now}");
        assert!(
            check.detail.contains("series original has 1 backups"),
            "{check:?}"
        );
        assert_eq!(
            check.hint.contains("--series original"),
            expected != Health::Ok
        );
        assert_eq!(check.hint.contains("--force"), now == 104);
    }
}

#[test]
fn only_a_later_or_a_silent_series_is_known_not_to_be_live() {
    let mut config = BackupConfig::local(Path::new("/"));
    let at = |hour: i64| Timestamp::from_second(hour * 3600).unwrap();
    let [original, first, second, pruned, weekly] =
        ["original", "0000000a", "0000000b", "0000000c", "0000000d"].map(series);
    let backups = [
        (original, 1, 400),
        (first, 1, 390),
        (second, 1, 395),
        (pruned, 9, 399),
        (weekly, 8, 232),
        (weekly, 9, 400),
    ]
    .map(|(series, sequence, hour)| Backup::new("c", series, sequence, at(hour), 0));
    for (doomed, own, interval, keep, now, expected) in [
        (original, Some(first), 6, 8, 401, true),
        (original, Some(first), 6, 8, 448, true),
        (original, Some(first), 6, 8, 449, false),
        (original, Some(first), 6, 8, 100, true),
        (original, Some(first), 1, 1, 424, true),
        (original, Some(first), 0, 8, 900, true),
        (pruned, Some(original), 6, 8, 401, false),
        (second, Some(first), 6, 8, 401, false),
        (first, Some(second), 6, 8, 401, true),
        (pruned, Some(first), 6, 8, 401, true),
        (weekly, Some(first), 6, 8, 600, true),
        (weekly, Some(first), 6, 8, 737, false),
        (second, None, 6, 8, 401, true),
        (second, None, 6, 8, 449, false),
    ] {
        (config.interval, config.keep) = (Duration::from_hours(interval), keep);
        let is_live = leftovers::may_be_live(&backups, doomed, own, &config, at(now));
        assert_eq!(is_live, expected, "{doomed} from {own:?} at {now}");
    }
}

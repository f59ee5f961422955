//! Formats, keys and retention, in a directory.

use std::os::unix::fs::PermissionsExt;

use super::*;
use crate::Credentials;
use crate::job::Worker;

#[test]
fn pruning_ignores_the_clock_other_clusters_and_foreign_files() {
    let (mut ours, mut other) = (Fixture::new(0), Fixture::new(0));
    ours.config.keep_daily = Some(0);
    ours.config.keep_weekly = Some(0);
    other.config = ours.config.clone();
    other.save(5).unwrap();
    let first = ours.save(4_000_000_000).unwrap();
    let (name, path) = (&first.name, PathBuf::from(ours.open().location(&first)));
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let foreign = [
        ".notes.new",
        "@.pintle.zst",
        "@.pintle.zst.age.keep",
        "@-copy.pintle.zst.age",
    ];
    let foreign = foreign.map(|it| path.with_file_name(it.replace('@', name)));
    let partial = path.with_file_name(format!(".{name}.pintle.zst.age.new"));
    for file in foreign.iter().chain([&partial]) {
        fs::write(file, "").unwrap();
    }
    std::os::unix::fs::symlink("loop", path.with_file_name("loop")).unwrap();
    ours.save(1_000).unwrap();
    let last = ours.save(0).unwrap();
    assert_eq!((ours.sequences(), other.sequences()), (vec![2, 3], vec![1]));
    assert!(foreign.iter().all(|it| it.exists()) && !partial.exists());

    let repository = ours.open();
    fails(repository.find(None, None, None), "--cluster");
    fails(
        repository.find(None, None, Some(name)),
        "no matching backup",
    );
    assert_eq!(
        repository.find(Some(&last.cluster), None, None).unwrap(),
        last
    );
    assert_eq!(repository.find(None, None, Some(&last.name)).unwrap(), last);
}

#[test]
fn an_earlier_days_backup_stays_and_is_found_by_time_or_prefix() {
    let fixture = Fixture::new(0);
    for second in [100, 200, 90_000, 90_100, 90_200] {
        fixture.save(second).unwrap();
    }
    assert_eq!(fixture.sequences(), [2, 4, 5]);
    let repository = fixture.open();
    let until = |second| {
        let found = repository.find_until(None, None, None, Timestamp::from_second(second).ok());
        found.map(|backup| backup.sequence)
    };
    assert_eq!(
        [200, 90_099, 90_100].map(|second| until(second).unwrap()),
        [2, 2, 4]
    );
    fails(until(199), "the oldest is of 1970-01-01T00:03:20Z");
    let named = |name| repository.find(None, None, Some(name));
    assert_eq!(named("000004").unwrap().sequence, 4);
    fails(named("00000"), "the names of 3 backups start with");
    for absent in ["", "000003"] {
        fails(named(absent), "no matching backup");
    }
}

#[test]
fn on_a_full_destination_only_backups_that_a_default_keeps_give_way() {
    for (keep_daily, expected) in [(None, &[2, 3, 4][..]), (Some(14), &[1, 2, 3, 4])] {
        let mut fixture = Fixture::new(0);
        fixture.config.keep_daily = keep_daily;
        let saved = [1, 2, 3, 4].map(|day| fixture.save(day * 86_400).unwrap());
        let prune = |is_full| {
            let repository = fixture.open();
            repository
                .prune_without_new(&saved[0].cluster, Series::default(), is_full)
                .unwrap();
            fixture.sequences()
        };
        assert_eq!(prune(false), [1, 2, 3, 4]);
        assert_eq!(prune(true), expected);
        prune(true);
        assert!(prune(true).ends_with(&[3, 4]));
    }
}

#[test]
fn a_truncated_modified_renamed_or_foreign_file_is_refused() {
    let fixture = Fixture::new(70_000);
    let (backup, repository) = (fixture.save(1).unwrap(), fixture.open());
    let (path, data_dir) = (repository.location(&backup), fixture.path("new/data"));
    let extracted = repository.extract(&backup, &data_dir).unwrap();
    assert_eq!(
        pintle_store::verify_snapshot(&extracted.path())
            .unwrap()
            .keys,
        1
    );
    let good = fs::read(&path).unwrap();
    let plain = noise(70_000);
    assert!(!good.windows(16).any(|it| it == &plain[..16]));
    let other = fs::read(repository.location(&fixture.save(2).unwrap())).unwrap();
    let mut cases = vec![
        other,
        fs::read(extracted.path()).unwrap(),
        [&good[..], b"x"].concat(),
    ];
    // In the header, at its end, at the end of the first chunk, and in the last one.
    for at in [0, 120, 166, 166 + 65_552, good.len() - 1] {
        let mut flipped = good.clone();
        flipped[at] ^= 1;
        cases.extend([flipped, good[..at].to_vec()]);
    }
    for case in cases {
        fs::write(&path, case).unwrap();
        fails(repository.verify(&backup), "truncated, modified");
        fails(
            repository.extract(&backup, &data_dir),
            "truncated, modified",
        );
    }
    assert!(!fixture.path("new").exists());
}

#[test]
fn the_first_key_encrypts_and_every_key_decrypts() {
    let fixture = Fixture::new(0);
    let (before, path) = (fixture.save(1).unwrap(), fixture.path("key"));
    let (old, new) = (fs::read_to_string(&path).unwrap(), Keys::generate());
    fs::write(&path, format!("\u{feff}{new} \r\n\r\n# old\r\n{old}")).unwrap();
    fixture.open().verify(&before).unwrap();
    let after = fixture.save(2).unwrap();
    fs::write(&path, &new).unwrap();
    fixture.open().verify(&after).unwrap();
    fails(fixture.open().verify(&before), "keyFile lacks its key");
    for text in ["", "password", &new[4..]] {
        fs::write(&path, text).unwrap();
        fails(Keys::load(&path), "invalid keyFile");
    }
}

#[test]
fn credentials_are_complete_and_unambiguous() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let load = |text: &str| {
        fs::write(&file, text).unwrap();
        Credentials::load(file.path()).map(|it| [it.key_id, it.secret_key])
    };
    let ini = "[default]\r\naws_access_key_id = a\r\naws_secret_access_key = b=\r\n";
    for text in [
        ini,
        "export AWS_ACCESS_KEY_ID='a'\nAWS_SECRET_ACCESS_KEY=\"b=\"",
    ] {
        assert_eq!(load(text).unwrap(), ["a", "b="]);
    }
    for text in [
        "",
        "AWS_ACCESS_KEY_ID=a",
        &ini.repeat(2),
        &ini.replace("b=", ""),
        &ini.replace("= a", "= \0"),
    ] {
        fails(load(text), "invalid s3.credentialsFile");
    }
}

#[test]
fn local_snapshots_stay_within_their_size_and_a_failure_deletes_nothing() {
    let mut fixture = Fixture::new(50_000);
    fixture.config = BackupConfig::local(fixture.directory.path());
    assert!(fixture.open().list(None).unwrap().is_empty());
    let first = fixture.save(0).unwrap();
    fixture.config.max_size = Some(first.bytes * 7);
    for second in 1..5 {
        fixture.save(second).unwrap();
    }
    assert_eq!(fixture.sequences(), [3, 4, 5]);
    fixture.config.max_size = Some(first.bytes);
    fails(fixture.save(5), "half of backup.maxSize");
    fails(
        fixture.open().save(
            &first.cluster,
            first.series,
            first.kind,
            first.time,
            &mut |_| Ok(()),
        ),
        "not a backup",
    );
    assert_eq!(fixture.sequences(), [3, 4, 5]);
    let files = fixture.path("backups").join(first.cluster).read_dir();
    assert_eq!(files.unwrap().count(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_hung_destination_times_out_and_threads_do_not_pile_up() {
    let directory = tempfile::tempdir().unwrap();
    let (worker, config) = (Worker::default(), BackupConfig::local(directory.path()));
    let (_release, hung) = std::sync::mpsc::channel::<()>();
    fails(
        worker.run(&config, move |_| Ok(hung.recv())).await,
        "no progress for 15 minutes",
    );
    fails(worker.run(&config, |_| Ok(())).await, "still blocked");
}

#[tokio::test(start_paused = true)]
async fn a_backup_runs_for_as_long_as_it_advances() {
    let directory = tempfile::tempdir().unwrap();
    let (worker, config) = (Worker::default(), BackupConfig::local(directory.path()));
    let (share, shared) = std::sync::mpsc::channel();
    let (release, released) = std::sync::mpsc::channel::<()>();
    let work = worker.run(&config, move |repository| {
        share.send(repository.progress.clone()).unwrap();
        Ok(released.recv())
    });
    let trickle = async {
        // The clock stands still while a blocking task runs.
        let progress = tokio::task::spawn_blocking(move || shared.recv().unwrap());
        let progress = progress.await.unwrap();
        for _ in 0..100 {
            tokio::time::sleep(std::time::Duration::from_mins(10)).await;
            progress.advance();
        }
    };
    tokio::select! {
        biased;
        outcome = work => panic!("{outcome:?}"),
        () = trickle => drop(release),
    }
}

#[test]
fn samples_of_a_backup() {
    let directory = tempfile::tempdir().unwrap();
    let (key, runtime) = (directory.path().join("key"), Runtime::new().unwrap());
    fs::write(&key, format!("{}=", "A".repeat(43))).unwrap();
    let store = runtime.block_on(Store::open(StoreConfig {
        data_dir: directory.path().join("data"),
        cluster_id: Some("c1".to_owned()),
        ..StoreConfig::default()
    }));
    let store = store.unwrap();
    let put = store.txn(Txn {
        success: vec![Op::put("key", "value")],
        ..Txn::default()
    });
    runtime.block_on(put).unwrap();
    // The length of the magic number of zstd, and of age up to the salt.
    for (extension, key_file, magic) in [("pintle.zst", None, 4), ("pintle.zst.age", Some(key), 32)]
    {
        let config = BackupConfig {
            key_file,
            ..BackupConfig::local(directory.path())
        };
        let (repository, time) = (Repository::open(&config).unwrap(), Timestamp::UNIX_EPOCH);
        let saved = repository.save("c1", Series::default(), Kind::Scheduled, time, &mut |out| {
            let written = store.write_snapshot(time.into(), &[], out);
            written.map(drop).map_err(std::io::Error::other)
        });
        let backup = saved.unwrap().0;
        let path = repository.location(&backup);
        assert!(path.contains("/backups/c1/000001-19700101T000000Z-"));
        assert!(path.ends_with(extension), "{path}");
        let samples = pintle_samples::of(pintle_util::formats::BACKUP, extension);
        samples.assert_written_as(&fs::read(&path).unwrap(), |it| it[..magic].to_vec());
        for sample in samples.read() {
            fs::write(&path, sample).unwrap();
            repository.verify(&backup).unwrap();
            assert_eq!(repository.scan(&backup, "key").unwrap(), ["value"]);
        }
    }
}

//! A script stands in for restic. `tests/cluster/drill.rs` runs the real one.

use proptest::prelude::*;

use super::*;

fn s3() -> ResticRepository {
    ResticRepository {
        location: "s3:http://127.0.0.1:1/bucket".to_owned(),
        password: "secret-password".to_owned(),
        access_key_id: "id".to_owned(),
        secret_access_key: "secret-key".to_owned(),
        ..ResticRepository::default()
    }
}

fn fake(
    dir: &Path,
    version: &str,
    body: &str,
    repository: ResticRepository,
) -> Result<Restic, ResticError> {
    let script = format!("#!/bin/sh\n[ $1 = version ] && exec echo restic {version}\n{body}\n");
    fs::write(dir.join("script"), script).unwrap();
    // Written by another process: a concurrent fork of this one could keep the file busy.
    let mut install = Command::new("install");
    assert!(
        install
            .args(["script", "restic"])
            .current_dir(dir)
            .status()
            .unwrap()
            .success()
    );
    Restic::with_program(
        dir.join("restic"),
        repository,
        dir.join("scratch"),
        CancellationToken::new(),
    )
}

#[test]
fn restic_needs_explicit_keys_a_shared_directory_and_a_recent_version() {
    let dir = tempfile::tempdir().unwrap();
    let at = |location: String| ResticRepository { location, ..s3() };
    for (version, repository, expected) in [
        (
            "0.18.0",
            ResticRepository {
                access_key_id: String::new(),
                ..s3()
            },
            "an access key",
        ),
        (
            "0.18.0",
            ResticRepository {
                secret_access_key: String::new(),
                ..s3()
            },
            "a secret key",
        ),
        (
            "0.18.0",
            at("rclone:remote".to_owned()),
            "invalid restic repository",
        ),
        (
            "0.18.0",
            at(format!("{}/absent", dir.path().display())),
            "mount the backup directory",
        ),
        ("0.9.6", s3(), "expected 0.17"),
        ("0.16.4", s3(), "restic/releases"),
        ("", s3(), "expected 0.17"),
    ] {
        let error = fake(dir.path(), version, "", repository).err().unwrap();
        assert!(error.to_string().contains(expected), "{error}");
        assert!(!dir.path().join("scratch").exists());
    }
}

#[test]
fn secrets_are_passed_in_an_environment_of_their_own() {
    let dir = tempfile::tempdir().unwrap();
    let restic = fake(dir.path(), "1.0.0-dev", "echo \"$@\"; env", s3()).unwrap();
    let printed = restic
        .run(&mut restic.command(&["init"]), Duration::MAX)
        .unwrap();
    assert!(printed.starts_with("init --quiet\n"));
    assert!(printed.contains("AWS_SECRET_ACCESS_KEY=secret-key\n"));
    assert!(!printed.contains("CARGO_"));
}

#[test]
fn an_incomplete_snapshot_is_a_failure_with_a_short_message() {
    let dir = tempfile::tempdir().unwrap();
    let body = r#"echo '{"snapshot_id":"a"}'; printf 'é\033[2J' >&2; seq 99999 >&2; exit 3"#;
    let restic = fake(dir.path(), "0.17.0", body, s3()).unwrap();
    let error = restic.back_up(dir.path(), "node").unwrap_err().to_string();
    assert!(
        error.starts_with("restic backup failed (exit status: 3): é [2J1 2"),
        "{error}"
    );
    assert!(error.ends_with("99999") && error.len() < 600, "{error}");
}

#[test]
fn no_version_of_restic_removes_an_selinux_label() {
    if !(pintle_needs::root() && pintle_needs::programs(&["perl"])) {
        return;
    }
    let (name, label) = ("security.selinux", b"system_u:object_r:var_lib_t:s0");
    let number = libc::SYS_lremovexattr;
    for (version, status_with_flag) in [("0.17.3", 1), ("0.18.0", 0)] {
        let (dir, target) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        rustix::fs::setxattr(target.path(), name, label, rustix::fs::XattrFlags::empty()).unwrap();
        let body = format!(
            r#"case "$*" in
            stats*) echo '{{"total_size": 0}}';;
            *"--exclude-xattr {name} -- id") touch "$6/restored"; exit {status_with_flag};;
            restore*) touch "$6/restored"; perl -e 'exit syscall({number}, @ARGV)' "$6" {name};;
            esac"#
        );
        let restic = fake(dir.path(), version, &body, s3()).unwrap();
        restic.restore("id", target.path()).unwrap();
        assert!(target.path().join("restored").exists());
        rustix::fs::getxattr(target.path(), name, &mut [0_u8; 64][..]).expect(version);
    }
}

#[test]
fn a_hung_command_is_killed() {
    let dir = tempfile::tempdir().unwrap();
    let restic = fake(dir.path(), "0.18.0", "exec sleep 1000", s3()).unwrap();
    let error = restic
        .run(&mut restic.command(&["init"]), POLL)
        .unwrap_err();
    assert!(error.to_string().contains("timed out"), "{error}");
    restic.cancel.cancel();
    assert!(
        restic
            .check(true)
            .unwrap_err()
            .to_string()
            .contains("cancelled")
    );
}

#[test]
fn an_upload_that_fills_the_disk_leaves_nothing_behind() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("repository");
    for kind in ["data/00", "index"] {
        fs::create_dir_all(root.join(kind)).unwrap();
    }
    let exists = |file: &str| root.join(file).exists();
    for file in ["data/00/old", "data/00/a-tmp-1"] {
        fs::write(root.join(file), "").unwrap();
    }
    let body = r#"[ $1 = backup ] || exit 0; cd "$RESTIC_REPOSITORY"; touch data/00/new index/new
        [ -e full ] && echo "write $RESTIC_REPOSITORY/data/00/b: no space left on device" >&2; exit 1"#;
    let repository = ResticRepository {
        location: root.display().to_string(),
        ..s3()
    };
    let mut restic = fake(dir.path(), "0.18.0", body, repository).unwrap();
    restic.prepare(false).unwrap();
    assert!(!exists("data/00/a-tmp-1"));

    fs::write(root.join("full"), "").unwrap();
    let error = restic.back_up(dir.path(), "node").unwrap_err().to_string();
    assert!(BACKUP_DESTINATION_FULL.parse(&error).is_some(), "{error}");
    assert!(exists("data/00/old") && !exists("data/00/new") && !exists("index/new"));

    // After any other failure, the next backup continues the upload.
    fs::remove_file(root.join("full")).unwrap();
    restic.back_up(dir.path(), "node").unwrap_err();
    assert!(exists("data/00/new"));
    restic.keep_free(u64::MAX);
    assert!(matches!(restic.prepare(false), Err(ResticError::Full(_))));
}

#[test]
fn what_a_repair_has_left_of_a_kept_snapshot_stays() {
    let all: Vec<Snapshot> = serde_json::from_str(
        r#"[{"id": "a", "time": "2020-01-01T00:00:00Z"},
            {"id": "rest", "original": "b", "time": "2021-01-01T00:00:00Z"},
            {"id": "c", "time": "2022-01-01T00:00:00Z"}]"#,
    )
    .unwrap();
    assert_eq!(expired(&all, &["b".into(), "c".into()]), ["a"]);
}

#[test]
fn an_old_snapshot_that_is_kept_holds_no_later_ones() {
    let times = [
        "01T00", "02T00", "09T00", "09T06", "09T12", "09T18", "09T19",
    ];
    let snapshot = |(id, time): (usize, &&str)| Snapshot {
        id: id.to_string(),
        time: Time(format!("2020-01-{time}:00:00Z").parse().unwrap()),
        original: None,
    };
    let all: Vec<_> = times.iter().enumerate().map(snapshot).collect();
    for (kept, expected) in [("035", "12"), ("05", "1"), ("5", "01234")] {
        let kept: Vec<_> = kept.chars().map(String::from).collect();
        assert_eq!(expired(&all, &kept).concat(), expected);
    }
}

#[test]
fn a_repository_on_the_nodes_own_disk_stays_clear_of_the_eviction_threshold() {
    let dir = tempfile::tempdir().unwrap();
    let location = dir.path().display().to_string();
    let repository = ResticRepository { location, ..s3() };
    let mut restic = fake(dir.path(), "0.18.0", "", repository).unwrap();
    restic.spare(Path::new("/proc"), &|_| [u64::MAX, 0]);
    restic.check_space().unwrap();
    restic.spare(dir.path(), &|_| [u64::MAX, 0]);
    assert!(matches!(restic.check_space(), Err(ResticError::Full(_))));
}

#[test]
fn a_directory_of_the_same_name_is_not_the_destination() {
    let dir = tempfile::tempdir().unwrap();
    let location = dir.path().display().to_string();
    let restic = fake(
        dir.path(),
        "0.18.0",
        "",
        ResticRepository { location, ..s3() },
    )
    .unwrap();
    let error = restic.expect_witness("witness-1").unwrap_err();
    assert!(matches!(error, ResticError::OtherDirectory(_)), "{error}");
    fs::write(dir.path().join("witness-1"), "").unwrap();
    for witness in ["witness-1", ""] {
        restic.expect_witness(witness).unwrap();
    }
}

proptest! {
    #[test]
    fn a_kept_snapshot_never_expires_whatever_the_clock_did(history in prop::collection::vec((0..9, any::<bool>()), 0..9)) {
        let snapshot = |(id, (year, _)): (usize, &(i32, bool))| Snapshot {
            id: id.to_string(),
            time: Time(format!("202{year}-01-01T00:00:00.5+02:00").parse().unwrap()),
            original: None,
        };
        let all: Vec<_> = history.iter().enumerate().map(snapshot).collect();
        let kept = (0..all.len()).filter(|id| history[*id].1);
        let kept: Vec<_> = kept.map(|id| id.to_string()).collect();
        let expired = expired(&all, &kept);
        prop_assert!(kept.iter().all(|id| !expired.contains(&id.as_str())));
        prop_assert!(!kept.is_empty() || expired.is_empty());
    }
}

#[test]
fn a_failed_dump_is_damage_only_if_a_check_confirms_it() {
    let dir = tempfile::tempdir().unwrap();
    let refusal = "echo 'Load(<data/1a>, 9, 0) failed: capped'";
    let errors = "echo 'Fatal: repository contains errors'; exit 1";
    for (check, expected) in [
        ("exit 0".to_owned(), Cause::Refused),
        (format!("{refusal}; {errors}"), Cause::Refused),
        (errors.to_owned(), Cause::CheckFailed),
    ] {
        let body = format!("case $1 in dump) {refusal}; exit 1;; check) {check};; esac >&2");
        let restic = fake(dir.path(), "0.18.0", &body, s3()).unwrap();
        assert_eq!(restic.verify("id").unwrap_err().kind(), expected, "{check}");
    }
}

#[test]
fn a_snapshot_with_the_holes_of_an_outline_is_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    let body = format!(
        r#"echo "$@" >{}; echo '{{"snapshot_id":"new","files_unmodified":7}}'"#,
        log.display()
    );
    let restic = fake(dir.path(), "0.17.0", &body, s3()).unwrap();
    let back_up = |hollow| restic.back_up_changes(dir.path(), "node", "old", hollow);
    assert_eq!(back_up(7).unwrap().as_deref(), Some("new"));
    assert_eq!(back_up(8).unwrap(), None);
    assert_eq!(fs::read_to_string(log).unwrap(), "forget --quiet -- new\n");
}

#[test]
fn a_directory_is_as_left_only_without_locks_and_with_the_same_keys() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("repository");
    for kind in ["keys", "locks", "snapshots"] {
        fs::create_dir_all(root.join(kind)).unwrap();
    }
    let write = |name: &str| {
        // Longer than a tick of the clock that file systems use.
        thread::sleep(Duration::from_millis(20));
        fs::write(root.join(name), name).unwrap();
    };
    let location = root.display().to_string();
    let repository = ResticRepository { location, ..s3() };
    let restic = fake(dir.path(), "0.18.0", "", repository).unwrap();
    write("config");
    for changed in ["keys/a", "config", "keys/a"] {
        write(changed);
        assert!(!restic.is_as_left("parent"), "{changed}");
        write("snapshots/parent");
        assert!(restic.is_as_left("parent"), "{changed}");
    }
    assert!(!restic.is_as_left("") && !restic.is_as_left("other"));
    write("locks/a");
    assert!(!restic.is_as_left("parent"));
}

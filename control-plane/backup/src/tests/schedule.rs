//! The plan under elections, outages, wrong clocks and different settings.

use std::time::Duration;

use jiff::Timestamp;

use crate::plan::{Failure, LocalCopy, Plan, Record, Settings, Success};

fn at(hour: i64) -> Timestamp {
    Timestamp::from_second(hour * 3600).unwrap()
}

/// Server 0 leads, and the interval is six hours.
fn plan(targets: [Option<&str>; 3]) -> Plan {
    let records = (0..).zip(targets).map(|(id, target)| {
        let settings = Settings {
            target: target.map(str::to_owned),
            interval: Duration::from_hours(6),
            ..Settings::default()
        };
        (
            id,
            Record {
                node: format!("n{id}"),
                settings,
                ..Record::default()
            },
        )
    });
    Plan {
        own: 0,
        leader: Some(0),
        records: records.collect(),
    }
}

fn succeed(plan: &mut Plan, id: u64, revision: u64, hour: i64) {
    let record = plan.records.get_mut(&id).unwrap();
    let target = record.settings.target.clone();
    record.success = Some(Success {
        revision,
        time: at(hour),
        target,
        ..Success::default()
    });
}

fn due_hours(plan: &Plan, hour: i64) -> Option<u64> {
    plan.due_in(at(hour), "").map(|it| it.as_secs() / 3600)
}

#[track_caller]
fn says(plan: &Plan, hour: i64, expected: &str) {
    let check = plan.check(at(hour));
    let line = format!("{:?}: {}", check.health(), check.detail);
    assert!(line.starts_with(expected), "{line}");
}

#[test]
fn a_new_leader_continues_the_schedule_and_catches_up() {
    let mut plan = plan([Some("/b"); 3]);
    assert_eq!(due_hours(&plan, 0), Some(0));
    says(&plan, 0, "Degraded: none yet");
    succeed(&mut plan, 1, 10, 100);
    assert_eq!(
        [102, 106, 900].map(|it| due_hours(&plan, it)),
        [4, 0, 0].map(Some)
    );
    assert_eq!(plan.due_in(at(102), "another CA"), Some(Duration::ZERO));
    says(&plan, 102, "Ok: last verified 2h ago by n1, in /b");
    says(
        &plan,
        113,
        "Failed: last verified 13h ago by n1, in /b; overdue",
    );
    plan.records.get_mut(&0).unwrap().settings.target = Some("/new".to_owned());
    assert_eq!(due_hours(&plan, 102), Some(0));
}

#[test]
fn manual_backups_do_not_delay_the_schedule() {
    let mut plan = plan([Some("/b"); 3]);
    let manual = |plan: &mut Plan, id, revision, hour| {
        plan.records.get_mut(&id).unwrap().succeed(Success {
            revision,
            time: at(hour),
            target: Some("/b".to_owned()),
            kind: crate::Kind::Manual,
            ..Success::default()
        });
    };
    manual(&mut plan, 0, 9, 99);
    assert_eq!(due_hours(&plan, 99), Some(0));
    succeed(&mut plan, 1, 10, 100);
    for (id, revision) in [(0, 11), (1, 12), (1, 13)] {
        manual(&mut plan, id, revision, 104);
        assert_eq!(due_hours(&plan, 105), Some(1));
    }
    says(&plan, 105, "Ok: last verified 1h ago by n1");
}

#[test]
fn a_wrong_clock_neither_stops_backups_nor_multiplies_them() {
    let mut plan = plan([Some("/b"); 3]);
    succeed(&mut plan, 1, 10, 9_000);
    says(&plan, 100, "Degraded: the last one, by n1, is dated 1971");
    assert_eq!(due_hours(&plan, 100), Some(0));
    succeed(&mut plan, 0, 11, 100);
    says(&plan, 101, "Ok");
    (plan.own, plan.leader) = (1, Some(1));
    assert_eq!(due_hours(&plan, 9_001), Some(5));
}

#[test]
fn a_local_backup_is_ok_only_on_a_majority_and_a_lost_one_is_replaced() {
    let mut plan = plan([None; 3]);
    succeed(&mut plan, 1, 10, 100);
    // The records that 0.4.0 stored name no copies.
    says(&plan, 101, "Ok");
    for record in plan.records.values_mut() {
        record.copy = Some(LocalCopy::default());
    }
    for (server, error, health, due, is_copying) in [
        (1, None, "Degraded", 5, true),
        (0, Some("unreachable"), "Degraded", 0, true),
        (2, Some("full"), "Degraded", 0, false),
        (2, None, "Ok", 5, false),
    ] {
        let (id, error) = (plan.to_copy().unwrap(), error.map(str::to_owned));
        plan.records.get_mut(&server).unwrap().copy = Some(LocalCopy { id, error });
        says(&plan, 101, health);
        assert_eq!(
            (due_hours(&plan, 101), plan.is_copying()),
            (Some(due), is_copying)
        );
    }
    succeed(&mut plan, 1, 11, 101);
    says(&plan, 101, "Degraded");
}

#[test]
fn a_failure_is_shown_until_any_server_succeeds() {
    let mut plan = plan([Some("/b"); 3]);
    plan.records.get_mut(&2).unwrap().failure = Some(Failure {
        revision: 10,
        message: "full".to_owned(),
    });
    says(&plan, 1, "Failed: none yet, in /b; n2: full");
    succeed(&mut plan, 2, 10, 0);
    says(
        &plan,
        1,
        "Degraded: last verified 1h ago by n2, in /b; n2: full",
    );
    succeed(&mut plan, 1, 11, 0);
    says(&plan, 1, "Ok");
}

#[test]
fn exactly_one_server_acts_and_it_has_a_destination_if_any_has() {
    for case in 0..27 {
        let targets =
            [1, 3, 9].map(|digit: usize| [None, Some("/a"), Some("/b")][case / digit % 3]);
        let mut plan = plan(targets);
        let mut acting = vec![0, 1, 2];
        acting.retain(|id| {
            plan.own = *id;
            due_hours(&plan, 0).is_some()
        });
        assert_eq!(acting.len(), 1, "{targets:?}");
        assert_eq!(acting == [0], targets[0].is_some() || case == 0);
        assert_eq!(plan.settings().target.is_some(), case != 0);
        succeed(&mut plan, acting[0], 1, 0);
        says(
            &plan,
            1,
            if targets == [targets[0]; 3] {
                "Ok"
            } else {
                "Degraded"
            },
        );
    }
}

#[test]
fn a_newest_backup_that_no_server_has_saved_is_foreign() {
    let mut plan = plan([Some("/b"); 3]);
    let series = |hours: &[i64]| -> Vec<_> {
        let backup = |(sequence, hour): (u64, &i64)| {
            crate::Backup::new("c", crate::Series::default(), sequence, at(*hour), 0)
        };
        (1..).zip(hours).map(backup).collect()
    };
    let is_foreign = |plan: &Plan, hours: &[i64]| plan.foreign(&series(hours), "").is_some();
    assert!(!is_foreign(&plan, &[90]), "after a restore");
    succeed(&mut plan, 1, 10, 100);
    assert!(!is_foreign(&plan, &[90, 100]));
    assert!(!is_foreign(&plan, &[90]), "ours was deleted");
    assert!(is_foreign(&plan, &[101]), "ours was pruned");
    assert!(is_foreign(&plan, &[100, 50]), "the copy's clock is behind");
    let later = series(&[100, 101]);
    assert_eq!(
        plan.foreign(&later, later[1].id()),
        None,
        "of a former member"
    );
    plan.records.get_mut(&2).unwrap().is_saving = true;
    assert_eq!(plan.foreign(&later, ""), None);
}

#[test]
fn by_default_a_hung_volume_does_not_make_the_state_overdue() {
    let mut config = crate::BackupConfig::local(std::path::Path::new("/"));
    for (minutes, expected) in [(1, 10), (15, 15), (360, 120), (0, 120)] {
        config.interval = Duration::from_mins(minutes);
        assert_eq!(config.volume_timeout(), Duration::from_mins(expected));
        let mut plan = plan([Some("/b"); 3]);
        for record in plan.records.values_mut() {
            record.settings.interval = config.interval;
        }
        succeed(&mut plan, 0, 10, 100);
        let check = plan.check(at(100) + config.interval + config.volume_timeout());
        assert!(check.hint.is_empty(), "{check:?}");
    }
}

#[test]
fn a_backup_that_is_gone_from_the_destination_is_reported_and_replaced() {
    let mut plan = plan([Some("/b"); 3]);
    succeed(&mut plan, 1, 10, 100);
    let record = plan.records.get_mut(&1).unwrap();
    record.success.as_mut().unwrap().is_lost = true;
    says(
        &plan,
        101,
        "Degraded: last verified 1h ago by n1, in /b; that backup is gone",
    );
    assert_eq!(due_hours(&plan, 101), Some(0));
    succeed(&mut plan, 0, 11, 101);
    says(&plan, 101, "Ok");
    assert_eq!(due_hours(&plan, 101), Some(6));
}

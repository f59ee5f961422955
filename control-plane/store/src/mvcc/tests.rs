//! The versioned state against a model that keeps everything in one list.

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;

use super::apply::{Command, validate};
use super::history::PastError;
use super::*;
use crate::disk::RealDisk;
use crate::error::Rejection;
use crate::key_value::{Compare, Op, OpResponse, Txn};
use crate::request::{Reply, Request};
use crate::watch::EventKind;
use crate::watch::hub::HubLimits;

fn machine(dir: &Path) -> Machine {
    written_out_by(dir, None)
}

fn written_out_by(dir: &Path, write_out: Option<WriteOut>) -> Machine {
    let hub = Hub::new(HubLimits {
        ring_events: 0,
        ring_bytes: 0,
        buffer: 16,
    });
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let space = Arc::new(Space::open(Arc::clone(&disk), dir, 0).unwrap());
    let settings = Settings {
        cache_bytes: 1 << 20,
        write_out,
    };
    Machine::open_on(
        disk,
        space,
        &dir.join("state.redb"),
        settings,
        Arc::new(hub),
    )
    .unwrap()
}

/// Every version there ever was: (key, revision) → version, `None` for a tombstone.
#[derive(Debug, Default)]
struct Model {
    revision: Revision,
    compacted: Revision,
    versions: BTreeMap<(Bytes, Revision), Option<KeyValue>>,
}

impl Model {
    fn at(&self, key: &Bytes, revision: Revision) -> Option<&KeyValue> {
        let (_, version) = self
            .versions
            .range((key.clone(), 0)..=(key.clone(), revision))
            .next_back()?;
        version.as_ref()
    }

    fn keys(&self, revision: Revision) -> Vec<&KeyValue> {
        let mut keys: Vec<&Bytes> = self.versions.keys().map(|(key, _)| key).collect();
        keys.dedup();
        keys.into_iter()
            .filter_map(|key| self.at(key, revision))
            .collect()
    }

    fn apply(&mut self, txn: &Txn) -> (bool, Vec<usize>) {
        let holds = txn.compares.iter().all(|compare| {
            let crate::key_value::CompareTarget::ModRevision(given) = compare.target else {
                panic!("not generated")
            };
            self.at(&compare.key, self.revision)
                .map_or(0, |kv| kv.mod_revision)
                == given
        });
        let revision = self.revision + 1;
        let mut changed = false;
        let mut deleted = Vec::new();
        for op in if holds { &txn.success } else { &txn.failure } {
            match op {
                Op::Put { key, value, .. } => {
                    let prev = self.at(key, self.revision).cloned();
                    let kv = KeyValue {
                        key: key.clone(),
                        value: value.clone(),
                        create_revision: prev.as_ref().map_or(revision, |kv| kv.create_revision),
                        mod_revision: revision,
                        version: prev.map_or(0, |kv| kv.version) + 1,
                        lease: 0,
                    };
                    self.versions.insert((key.clone(), revision), Some(kv));
                    changed = true;
                }
                Op::Delete { start, end } => {
                    let gone: Vec<Bytes> = self
                        .keys(revision)
                        .into_iter()
                        .map(|kv| kv.key.clone())
                        .filter(|key| read::contains(start, end, &key[..]))
                        .collect();
                    deleted.push(gone.len());
                    changed |= !gone.is_empty();
                    for key in gone {
                        self.versions.insert((key, revision), None);
                    }
                }
                Op::Update { .. } | Op::Range(_) | Op::Txn(_) => panic!("not generated"),
            }
        }
        if changed {
            self.revision = revision;
        }
        (holds, deleted)
    }
}

#[derive(Debug, Clone)]
enum Step {
    Txn(Txn),
    Compact(u8),
    Checkpoint,
    Flush,
    Reopen,
}

fn key() -> impl Strategy<Value = Bytes> {
    // Some are prefixes of others, and some sort around the end of a prefix.
    prop::sample::select(vec!["a", "a/", "a/1", "a/2", "a0", "b", "b\u{7f}", "c"])
        .prop_map(|key| Bytes::from_static(key.as_bytes()))
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        3 => (key(), prop::collection::vec(any::<u8>(), 0..6)).prop_map(|(key, value)| Op::put(key, value)),
        1 => key().prop_map(Op::delete),
        1 => (key(), key()).prop_map(|(start, end)| Op::Delete { start, end }),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    let compare =
        (key(), 0_u64..20).prop_map(|(key, revision)| Compare::mod_revision(key, revision));
    let txn = (
        prop::collection::vec(compare, 0..2),
        prop::collection::vec(op(), 0..4),
        prop::collection::vec(op(), 0..3),
    )
        .prop_map(|(compares, success, failure)| {
            Step::Txn(Txn {
                compares,
                success,
                failure,
            })
        });
    prop_oneof![
        12 => txn,
        1 => any::<u8>().prop_map(Step::Compact),
        1 => Just(Step::Checkpoint),
        2 => Just(Step::Flush),
        1 => Just(Step::Reopen),
    ]
}

fn check_reads(machine: &Machine, model: &Model) {
    let everything = RangeRequest::prefix("");
    for revision in model.compacted..=model.revision {
        let request = RangeRequest {
            revision: Some(revision),
            ..everything.clone()
        };
        let expected = model.keys(revision);
        let read = machine.range(&request).unwrap();
        assert_eq!(
            read.kvs.iter().collect::<Vec<_>>(),
            expected,
            "at {revision}"
        );
        assert_eq!(
            (read.count, read.revision),
            (expected.len() as u64, model.revision)
        );
        let limited = machine
            .range(&RangeRequest {
                limit: 2,
                ..request.clone()
            })
            .unwrap();
        assert_eq!(limited.kvs, read.kvs[..read.kvs.len().min(2)]);
        assert_eq!((limited.count, limited.more), (read.count, read.count > 2));
        let counted = machine
            .range(&RangeRequest {
                count_only: true,
                ..request.clone()
            })
            .unwrap();
        assert_eq!((counted.count, counted.kvs.len()), (read.count, 0));
        let part = RangeRequest {
            start: "a/".into(),
            end: "b".into(),
            keys_only: true,
            ..request
        };
        let part = machine.range(&part).unwrap();
        let keys = expected
            .iter()
            .map(|kv| &kv.key)
            .filter(|key| read::contains(b"a/", b"b", &key[..]));
        assert!(part.kvs.iter().map(|kv| &kv.key).eq(keys));
        assert!(part.kvs.iter().all(|kv| kv.value.is_empty()));
    }
    for kv in model.keys(model.revision) {
        assert_eq!(machine.get(&kv.key).unwrap().as_ref(), Some(kv));
    }
    if model.compacted > 0 {
        let gone = RangeRequest {
            revision: Some(model.compacted - 1),
            ..everything
        };
        assert!(matches!(
            machine.range(&gone),
            Err(StoreError::Compacted { .. })
        ));
    }
}

fn check_past(machine: &Machine, model: &Model) {
    let mut expected: Vec<_> = model
        .versions
        .iter()
        .filter(|((_, revision), _)| *revision > model.compacted)
        .map(|((key, revision), version)| (*revision, key.clone(), version.clone()))
        .collect();
    expected.sort_by_key(|(revision, key, _)| (*revision, key.clone()));
    let mut seen = Vec::new();
    let mut from = model.compacted + 1;
    while from <= model.revision {
        let stretch = machine.past(from, b"", ALL, 3).unwrap();
        assert!(stretch.next > from);
        for change in stretch.changes {
            for event in &change.events {
                let version = (event.kind == EventKind::Put).then(|| event.kv.clone());
                assert_eq!(
                    event.prev.as_ref(),
                    model.at(&event.kv.key, change.revision - 1)
                );
                seen.push((change.revision, event.kv.key.clone(), version));
            }
        }
        from = stretch.next;
    }
    seen.sort_by_key(|(revision, key, _)| (*revision, key.clone()));
    assert_eq!(seen, expected);
    if model.compacted > 0 {
        let gone = machine.past(model.compacted - 1, b"", ALL, 3);
        assert!(matches!(gone, Err(PastError::Compacted(_))));
    }
}

const ALL: &[u8] = crate::key_value::ALL_KEYS_END;

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]

    #[test]
    fn agrees_with_the_model(steps in prop::collection::vec(step(), 1..40)) {
        let dir = tempfile::tempdir().unwrap();
        let mut machine = machine(dir.path());
        let mut model = Model::default();
        let mut index = 0;
        let mut apply = |machine: &Machine, request: Request| {
            let position = Position { term: 1, index };
            index += 1;
            let command = Command::Requests([request].into());
            machine.apply(vec![(position, command)]).unwrap().remove(0).remove(0)
        };
        for step in steps {
            match step {
                Step::Txn(txn) => {
                    let outcome = apply(&machine, Request::Txn(txn.clone()));
                    if let Err(rejection) = validate(&txn) {
                        prop_assert_eq!(outcome, Err(rejection));
                        continue;
                    }
                    let (succeeded, deleted) = model.apply(&txn);
                    let Ok(Reply::Txn(response)) = outcome else { panic!("{outcome:?}") };
                    prop_assert_eq!((response.succeeded, response.revision), (succeeded, model.revision));
                    let counts: Vec<_> = response.responses.iter().filter_map(|response| match response {
                        OpResponse::Delete { prev } => Some(prev.len()),
                        _ => None,
                    }).collect();
                    prop_assert_eq!(counts, deleted);
                }
                Step::Compact(part) => {
                    let target = model.revision * u64::from(part) / 255;
                    let outcome = apply(&machine, Request::Compact(target));
                    if target > model.compacted {
                        prop_assert_eq!(outcome, Ok(Reply::Done));
                        model.compacted = target;
                        while machine.scrub().unwrap() {}
                    } else if model.compacted > 0 {
                        let refused = matches!(outcome, Err(Rejection::Compacted { .. }));
                        prop_assert!(refused);
                    }
                }
                Step::Checkpoint => machine.checkpoint().unwrap(),
                Step::Flush => machine.flush().unwrap(),
                Step::Reopen => {
                    machine.checkpoint().unwrap();
                    let applied = machine.applied_next();
                    drop(machine);
                    machine = self::machine(dir.path());
                    prop_assert_eq!(machine.applied_next(), applied);
                }
            }
            prop_assert_eq!((machine.revision(), machine.compacted()), (model.revision, model.compacted));
        }
        check_reads(&machine, &model);
        check_past(&machine, &model);
    }
}

/// A crash forgets what came after the checkpoint, all of it and nothing else.
#[test]
fn a_crash_goes_back_to_the_checkpoint() {
    let dir = tempfile::tempdir().unwrap();
    let copy = tempfile::tempdir().unwrap();
    let machine = machine(dir.path());
    let put = |index: u64| {
        let position = Position { term: 1, index };
        let txn = Txn {
            success: vec![Op::put(format!("k{index}"), vec![7; 3000])],
            ..Txn::default()
        };
        let command = Command::Requests([Request::Txn(txn)].into());
        machine.apply(vec![(position, command)]).unwrap();
    };
    (0..20).for_each(put);
    machine.checkpoint().unwrap();
    // More than the cache holds, so that pages are written without a sync.
    (20..1_000).for_each(put);
    // What is in the file now is what a crash leaves, at best.
    std::fs::copy(machine.path(), copy.path().join("state.redb")).unwrap();
    let recovered = self::machine(copy.path());
    assert_eq!((recovered.revision(), recovered.applied_next()), (20, 20));
    assert!(recovered.get(b"k19").unwrap().is_some());
    assert!(recovered.get(b"k20").unwrap().is_none());
}

#[test]
fn a_snapshot_replaces_everything() {
    let (from_dir, to_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (from, to) = (machine(from_dir.path()), machine(to_dir.path()));
    let apply = |machine: &Machine, index: u64, request: Request| {
        let position = Position { term: 1, index };
        machine
            .apply(vec![(position, Command::Requests([request].into()))])
            .unwrap();
    };
    let put = |key: &'static str| {
        Request::Txn(Txn {
            success: vec![Op::put(key, "x")],
            ..Txn::default()
        })
    };
    apply(&to, 0, put("old"));
    for (index, key) in ["a", "b", "a"].into_iter().enumerate() {
        apply(&from, index as u64, put(key));
    }
    apply(
        &from,
        3,
        Request::LeaseGrant {
            id: 9,
            ttl_millis: 1000,
        },
    );
    to.install(&from.flushed().unwrap()).unwrap();
    assert_eq!(
        (to.revision(), to.applied_next(), to.durable_next()),
        (3, 4, 4)
    );
    assert_eq!(to.get(b"old").unwrap(), None);
    assert_eq!(to.get(b"a").unwrap(), from.get(b"a").unwrap());
    assert_eq!(to.past(1, b"", ALL, 10).unwrap().changes.len(), 3);
    assert_eq!(to.leases().lock().len(), 1);
}

fn apply(machine: &Machine, index: u64, requests: Vec<Request>) {
    let position = Position { term: 1, index };
    let command = Command::Requests(requests.into());
    machine.apply(vec![(position, command)]).unwrap();
}

/// However many keys a revision touched, watchers of others get past it.
#[test]
fn the_way_through_a_large_revision_has_an_end() {
    let dir = tempfile::tempdir().unwrap();
    let machine = machine(dir.path());
    let puts = |keys: Vec<String>| {
        Request::Txn(Txn {
            success: keys.into_iter().map(|key| Op::put(key, "x")).collect(),
            ..Txn::default()
        })
    };
    let large = puts((0..200).map(|at| format!("other/{at}")).collect());
    let last = puts(vec!["a".to_owned()]);
    apply(&machine, 0, vec![large.clone(), large, last]);
    for flushed in [false, true] {
        if flushed {
            machine.flush().unwrap();
        }
        let mut from = 1;
        let found = loop {
            let stretch = machine.past(from, b"a", b"", 1).unwrap();
            assert!(stretch.next > from, "it goes on from {from} for ever");
            from = stretch.next;
            if let Some(change) = stretch.changes.first() {
                break change.revision;
            }
        };
        assert_eq!(found, 3);
    }
}

#[test]
fn a_batch_of_past_events_is_bounded_by_size_but_has_whole_revisions() {
    let dir = tempfile::tempdir().unwrap();
    let machine = machine(dir.path());
    let puts = |keys: &str| {
        let put = |key: char| Op::put(key.to_string(), vec![7; 1 << 20]);
        Request::Txn(Txn {
            success: keys.chars().map(put).collect(),
            ..Txn::default()
        })
    };
    // The previous values of `a` and `b` count too.
    let revisions = ["ab", "cdefg", "a", "b", "h"];
    apply(&machine, 0, revisions.map(puts).into());
    for flushed in [false, true] {
        if flushed {
            machine.flush().unwrap();
        }
        let (mut from, mut batches) = (1, Vec::new());
        for _ in 0..3 {
            let stretch = machine.past(from, b"", ALL, 256).unwrap();
            let events = stretch.changes.iter().map(|it| it.events.len());
            batches.push(events.collect::<Vec<_>>());
            from = stretch.next;
        }
        assert_eq!(batches, [vec![2, 5], vec![1, 1], vec![1]]);
        assert_eq!(from, 6);
    }
}

#[test]
fn who_reads_while_a_snapshot_is_installed_gets_to_the_end() {
    let (from_dir, to_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let to = machine(to_dir.path());
    for index in 0..300 {
        let txn = Txn {
            success: vec![Op::put(format!("k{index}"), vec![7; 10_000])],
            ..Txn::default()
        };
        apply(&to, index, vec![Request::Txn(txn)]);
    }
    to.flush().unwrap();
    let begun = to.view().unwrap();
    let empty = machine(from_dir.path());
    empty.checkpoint().unwrap();
    let received = empty.path().to_path_buf();
    drop(empty);
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        // Others begin in the middle of it.
        let reads = scope.spawn(|| {
            while !done.load(Ordering::Acquire) {
                to.get(b"k0").unwrap();
            }
        });
        to.install_received(&received).unwrap();
        done.store(true, Ordering::Release);
        reads.join().unwrap();
    });
    let everything = RangeRequest::prefix("k");
    assert_eq!(begun.range(&everything).unwrap().kvs.len(), 300);
    assert_eq!(to.range(&everything).unwrap().kvs.len(), 0);
}

#[test]
fn compaction_frees_its_space_with_the_next_flush() {
    let dir = tempfile::tempdir().unwrap();
    let machine = machine(dir.path());
    for index in 0..10 {
        let txn = Txn {
            success: vec![Op::put("a", "x")],
            ..Txn::default()
        };
        apply(&machine, index, vec![Request::Txn(txn)]);
    }
    machine.flush().unwrap();
    apply(&machine, 10, vec![Request::Compact(10)]);
    // The keeper may look before the database knows of it.
    while machine.scrub().unwrap() {}
    machine.flush().unwrap();
    assert!(machine.needs_scrub());
    while machine.scrub().unwrap() {}
    let kept = machine.base().unwrap().versions(0).unwrap().count();
    assert_eq!(kept, 1);
}

/// Writes 300 keys in revision 1, deletes them in revision 2, and writes another in revision 3.
fn with_deleted_keys(dir: &Path) -> Machine {
    let machine = machine(dir);
    let keys = || (0..300).map(|it| format!("k{it}"));
    let writes = [
        keys().map(|it| Op::put(it, "x")).collect(),
        keys().map(Op::delete).collect(),
        vec![Op::put("z", "x")],
    ];
    let requests = writes.map(|success| {
        Request::Txn(Txn {
            success,
            ..Txn::default()
        })
    });
    apply(&machine, 0, requests.into());
    machine
}

/// The number of rows that are left after a request, a flush and a scrub.
fn rows_after(machine: &Machine, request: Request) -> usize {
    apply(machine, machine.applied_next(), vec![request]);
    machine.flush().unwrap();
    while machine.scrub().unwrap() {}
    machine.base().unwrap().versions(0).unwrap().count()
}

#[test]
fn the_compacted_revision_frees_its_values_and_keeps_its_deletions() {
    let dir = tempfile::tempdir().unwrap();
    let machine = with_deleted_keys(dir.path());
    assert_eq!(rows_after(&machine, Request::Compact(2)), 301);
    let events = &machine.past(2, b"", ALL, 1).unwrap().changes[0].events;
    let deletions = events.iter().filter(|it| it.kind == EventKind::Delete);
    assert_eq!(deletions.count(), 300);
    assert_eq!(rows_after(&machine, Request::Compact(3)), 1);
}

#[test]
fn held_versions_outlast_a_compaction_until_they_are_released() {
    let dir = tempfile::tempdir().unwrap();
    let machine = with_deleted_keys(dir.path());
    let hold = machine.hold(1);
    assert_eq!(rows_after(&machine, Request::Compact(3)), 601);
    assert_eq!(machine.retained(b"k7", 1).unwrap().unwrap().value, "x");
    drop(hold);
    assert_eq!(rows_after(&machine, Request::Txn(Txn::default())), 1);
    assert_eq!(machine.retained(b"k7", 1).unwrap(), None);
    assert_eq!(machine.retained(b"z", 1).unwrap(), None);
}

#[test]
fn what_is_read_as_a_whole_is_written_out_before_it_is_synced() {
    static WRITTEN: AtomicBool = AtomicBool::new(false);
    let dir = tempfile::tempdir().unwrap();
    let write_out: WriteOut = |file, _rest| {
        WRITTEN.store(file.metadata()?.len() > 0, Ordering::SeqCst);
        Ok(())
    };
    let machine = written_out_by(dir.path(), Some(write_out));
    machine.flushed().unwrap();
    assert!(WRITTEN.load(Ordering::SeqCst));
}

#[test]
fn a_state_of_a_newer_format_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let newer = machine(dir.path());
    let txn = newer.begin_write(Durability::Immediate).unwrap();
    let format = (FORMAT + 1).to_le_bytes();
    txn.open_table(META)
        .unwrap()
        .insert("format", format.as_slice())
        .unwrap();
    txn.commit().unwrap();
    newer.close();
    let refused = Machine::open(newer.path(), 1 << 20, Arc::clone(newer.hub())).unwrap_err();
    let StoreError::FormatTooNew {
        found, supported, ..
    } = refused
    else {
        panic!("{refused}");
    };
    assert_eq!((found, supported), (FORMAT + 1, FORMAT));
}

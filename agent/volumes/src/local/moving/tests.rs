//! The directories of two nodes, after a crash at each step of a move.

use std::fs;

use super::*;
use crate::local::Store;

const NAME: &str = "pvc-1";

struct Disks {
    old: Store,
    new: Store,
    record: Move,
    _root: tempfile::TempDir,
}

const STEPS: [fn(&Disks); 6] = [
    |it| drop(it.old.begin_departure(NAME).unwrap()),
    |it| fs::write(it.new.begin_arrival(NAME).unwrap().join("file"), "rows").unwrap(),
    |it| it.old.seal(NAME, &it.record).unwrap(),
    |it| it.new.complete_arrival(NAME, &it.record).unwrap(),
    |it| it.old.retire(NAME).unwrap(),
    |it| it.new.activate(NAME, &it.record).unwrap(),
];
/// The steps before the switch.
const SWITCH: usize = 4;

impl Disks {
    fn after(steps: usize) -> Self {
        let root = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|it| Store::new(&root.path().join(it)));
        old.prepare(NAME, "shop/db", 1, true).unwrap();
        fs::write(old.data(NAME).join("file"), "rows").unwrap();
        let record = Move {
            id: "1".into(),
            to: "new".into(),
            ..Move::default()
        };
        let this = Self {
            old,
            new,
            record,
            _root: root,
        };
        this.run(0..steps);
        this
    }

    fn run(&self, steps: std::ops::Range<usize>) {
        for step in &STEPS[steps] {
            step(self);
            assert_ne!(self.usable(), [true, true]);
        }
    }

    fn usable(&self) -> [bool; 2] {
        [&self.old, &self.new].map(|it| it.data(NAME).join("file").exists())
    }
}

#[test]
fn a_move_resumes_or_is_undone_after_any_step() {
    for done in 0..=STEPS.len() {
        let disks = Disks::after(done);
        disks.run(if done > SWITCH { SWITCH } else { 0 }..STEPS.len());
        assert_eq!(disks.usable(), [false, true], "{done}");
        assert!(disks.old.root().join(NAME).join("moved/file").exists());
        let is_leftover = [&disks.old, &disks.new].map(|it| it.entry(NAME).unwrap().is_leftover());
        assert_eq!(is_leftover, [true, false]);
    }
    for done in 0..=SWITCH {
        let disks = Disks::after(done);
        assert!(!disks.old.entry(NAME).unwrap().is_leftover());
        for _ in 0..2 {
            disks.old.unseal(NAME).unwrap();
            disks.new.discard_arrival(NAME, &disks.record).unwrap();
        }
        assert_eq!(disks.usable(), [true, false], "{done}");
        assert!(!disks.new.root().join(NAME).exists());
    }
}

#[test]
fn no_pod_gets_either_copy_around_the_switch() {
    let disks = Disks::after(SWITCH);
    for store in [&disks.old, &disks.new] {
        assert!(matches!(
            store.prepare(NAME, "", 1, true),
            Err(StoreError::Moving)
        ));
    }
    // A late request of another move neither deletes nor activates the verified copy.
    disks.new.discard_arrival(NAME, &Move::default()).unwrap();
    disks.new.activate(NAME, &Move::default()).unwrap_err();
    disks.run(SWITCH..STEPS.len());
    Disks::after(SWITCH - 1)
        .new
        .activate(NAME, &disks.record)
        .unwrap_err();
}

#[test]
fn a_cluster_that_forgot_the_move_revives_and_overwrites_nothing() {
    let mut disks = Disks::after(STEPS.len());
    disks.old.unseal(NAME).unwrap();
    disks.new.discard_arrival(NAME, &disks.record).unwrap();
    for refused in [
        disks.old.prepare(NAME, "", 1, true).map(drop),
        disks.old.fill(NAME, |_| Ok(())),
        disks.old.begin_departure(NAME).map(drop),
    ] {
        assert!(
            refused
                .unwrap_err()
                .to_string()
                .contains("--to new --adopt")
        );
    }
    assert!(matches!(
        disks.new.begin_arrival(NAME),
        Err(StoreError::Occupied(_))
    ));
    for _there_and_back in 0..2 {
        assert_eq!(disks.usable(), [false, true]);
        std::mem::swap(&mut disks.old, &mut disks.new);
        disks.run(0..STEPS.len());
    }
}

#[test]
fn a_purge_deletes_old_and_partial_copies_but_never_the_newest_data() {
    for done in 0..=STEPS.len() {
        let disks = Disks::after(done);
        let left = [&disks.old, &disks.new].map(|store| {
            for _repeated in 0..2 {
                store.purge(NAME).unwrap();
            }
            store.root().join(NAME).exists()
        });
        assert_eq!(left, [done <= SWITCH, done == STEPS.len()], "{done}");
    }

    // The volume has returned, which a restored cluster does not know.
    let mut disks = Disks::after(STEPS.len());
    std::mem::swap(&mut disks.old, &mut disks.new);
    disks.run(0..STEPS.len());
    disks.new.purge(NAME).unwrap();
    assert_eq!(disks.usable(), [false, true]);
    assert!(!disks.new.root().join(NAME).join("moved").exists());
}

#[test]
fn a_purge_waits_for_a_disk_that_is_not_mounted() {
    let root = tempfile::tempdir().unwrap();
    fs::create_dir(root.path().join("agent")).unwrap();
    fs::write(root.path().join("agent/volumes-disk"), "").unwrap();
    let purged = Store::new(root.path()).purge(NAME);
    assert!(matches!(purged, Err(StoreError::NoDisk { .. })));
}

#[test]
fn samples_of_a_move() {
    let samples = pintle_samples::of(VOLUME_MOVE, "json");
    for record in samples.open(|json| VOLUME_MOVE.decode::<Move>(json)) {
        assert_eq!((&*record.to, record.phase), ("node2", Phase::Stopping));
    }
}

#[test]
fn a_volume_leaves_a_full_disk_and_its_old_copy_stays_retired() {
    crate::mounted::in_mount_namespace(|root| {
        let small = rustix::mount::MountFlags::empty();
        rustix::mount::mount("tmpfs", root, "tmpfs", small, c"size=64k").unwrap();
        let (store, record) = (Store::new(root), Move::default());
        store.prepare(NAME, "shop/db", 1, true).unwrap();
        store.fill("snapshot-1", |_| Ok(())).unwrap();
        let full = fs::write(store.data(NAME).join("file"), vec![1; 128 << 10]);
        assert_eq!(full.unwrap_err().kind(), std::io::ErrorKind::StorageFull);
        for name in [NAME, "snapshot-1"] {
            store.seal(name, &record).unwrap();
            store.unseal(name).unwrap();
            assert!(store.has_data(name).unwrap());
            for _repeated in 0..2 {
                store.seal(name, &record).unwrap();
            }
            assert!(matches!(store.has_data(name), Err(StoreError::Moving)));
            store.retire(name).unwrap();
            assert!(matches!(
                store.has_data(name),
                Err(StoreError::Moved { .. })
            ));
            assert!(store.entry(name).unwrap().is_leftover());
        }
    });
}

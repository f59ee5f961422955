//! Damage to the kept backups of the state.

use super::*;
use crate::Ledger;

#[test]
fn an_unreadable_status_is_not_an_absent_one() {
    let fixture = Fixture::new(1);
    let key = format!("/pintle/backup/{}", fixture.store.member_id());
    let damage = fixture.store.txn(pintle_store::Txn {
        success: vec![pintle_store::Op::put(key, "[]1")],
        ..Default::default()
    });
    fixture.runtime.block_on(damage).unwrap();
    let backups = crate::Backups::new(fixture.config.clone(), fixture.store.clone(), "a").unwrap();
    assert!(backups.status().detail.ends_with("is unreadable"));
    let backup = fixture.save(1).unwrap();
    super::fails(
        crate::History::of(&fixture.open(), &backup),
        "is unreadable",
    );
}

#[test]
fn a_kept_state_is_read_again_and_its_damage_is_reported_once() {
    let mut it = Fixture::new(10_000);
    it.config.keep = 9;
    let repository = it.open();
    let kept = [1, 2, 3, 4].map(|second| it.save(second).unwrap());
    let scrub = || {
        let mut damaged = Vec::new();
        let report = &mut |backup: &Backup| damaged.push(backup.sequence);
        (it.open().scrub_states(&kept, Timestamp::now(), report)).unwrap();
        damaged
    };
    assert!(scrub().is_empty());
    // In the encryption's header, and in the data.
    for (backup, offset) in kept.iter().zip([60, 5_000]) {
        repository.store_ledger(backup, &Ledger::default()).unwrap();
        let path = repository.location(backup);
        let mut bytes = fs::read(&path).unwrap();
        bytes[offset] ^= 1;
        fs::write(path, bytes).unwrap();
        assert_eq!(scrub(), [backup.sequence]);
        assert_eq!(repository.stored_ledger(backup).unwrap(), None);
        assert!(scrub().is_empty());
    }

    // Neither a backup that was pruned meanwhile nor one of a former key is damaged.
    fs::write(it.path("key"), Keys::generate()).unwrap();
    assert!(scrub().is_empty());
    fs::remove_file(repository.location(&kept[2])).unwrap();
    assert!(scrub().is_empty());
}

//! Recovery of the log: whatever a crash cuts off, and whatever a disk flips.

use std::fs::{self, OpenOptions};

use proptest::prelude::*;

use super::frame::Payload;
use super::*;
use crate::disk::RealDisk;
use crate::disk::faulty::FaultyDisk;

fn entry(index: u64) -> Entry {
    let length = usize::try_from(index * 7 % 40).unwrap();
    Entry {
        position: Position { term: 1, index },
        payload: match index % 5 {
            0 => Payload::Blank,
            1 => Payload::Membership(vec![b'm'; length].into()),
            _ => Payload::Requests(vec![u8::try_from(index % 251).unwrap(); length].into()),
        },
    }
}

fn position(index: u64) -> Position {
    entry(index).position
}

fn all(wal: &Wal) -> Vec<u64> {
    let entries = wal.read(0, u64::MAX, usize::MAX).unwrap();
    for read in &entries {
        assert_eq!(*read, entry(read.position.index));
    }
    entries.iter().map(|entry| entry.position.index).collect()
}

fn reopen(dir: &Path) -> Result<Wal, StoreError> {
    Wal::open(Arc::new(RealDisk), dir, 400, None)
}

/// Of a member whose state has the entries up to `applied`.
fn salvage(dir: &Path, applied: Option<u64>) -> Wal {
    let applied = applied.map(position);
    Wal::open(Arc::new(RealDisk), dir, 400, Some(Salvage { applied })).unwrap()
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    paths.sort();
    paths
}

/// Where the last frame ends; zeros may follow.
fn end(wal: &Wal) -> u64 {
    wal.segments.back().unwrap().bytes
}

/// Entries 0..count, in frames of one to three.
fn fill(wal: &mut Wal, mut from: u64, count: u64) {
    while from < count {
        let until = (from + 1 + from % 3).min(count);
        wal.append((from..until).map(entry).collect()).unwrap();
        wal.sync_target().sync().unwrap();
        from = until;
    }
}

#[test]
fn the_log_continues_in_a_reserve_file_of_random_bytes() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (path, mut noise) = (other.path().join("reserve.0"), vec![0_u8; 1 << 16]);
    rand::fill(&mut noise[..]);
    fs::write(&path, noise).unwrap();
    let mut wal = reopen(dir.path()).unwrap();
    fill(&mut wal, 0, 2);
    wal.use_file(&path).unwrap();
    fill(&mut wal, 2, 3);
    drop(wal);
    assert_eq!(all(&reopen(dir.path()).unwrap()), [0, 1, 2]);
}

/// What another leader put in the place of entries is read, not what the frame before goes on with.
#[test]
fn what_was_dropped_from_the_middle_of_a_frame_is_never_read_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut wal = reopen(dir.path()).unwrap();
    wal.append((0..4).map(entry).collect()).unwrap();
    wal.truncate(2).unwrap();
    assert_eq!(all(&wal), [0, 1]);
    let position = |index| Position { term: 99, index };
    let newer = (2..4).map(|index| Entry {
        position: position(index),
        payload: Payload::Blank,
    });
    wal.append(newer.collect()).unwrap();
    for wal in [&wal, &reopen(dir.path()).unwrap()] {
        let read = wal.read(1, u64::MAX, usize::MAX).unwrap();
        let read: Vec<_> = read.iter().map(|entry| entry.position).collect();
        assert_eq!(read, [entry(1).position, position(2), position(3)]);
    }
}

#[test]
fn everything_is_read_back() {
    let dir = tempfile::tempdir().unwrap();
    let mut wal = reopen(dir.path()).unwrap();
    assert_eq!((wal.last(), wal.purged(), wal.vote()), (None, None, None));
    let vote = Vote {
        term: 3,
        node: 1,
        committed: true,
    };
    wal.save_vote(vote).unwrap();
    fill(&mut wal, 0, 50);
    assert!(files(dir.path()).len() > 3, "several segments");
    assert_eq!(all(&wal), (0..50).collect::<Vec<_>>());
    assert_eq!(wal.read(10, 13, usize::MAX).unwrap().len(), 3);
    assert_eq!(
        wal.read(10, 50, 1).unwrap()[0].position.index,
        10,
        "at least one"
    );
    drop(wal);
    let mut wal = reopen(dir.path()).unwrap();
    assert_eq!(wal.vote(), Some(vote), "though its segment is not the last");
    wal.withdraw_election().unwrap();
    drop(wal);
    let wal = reopen(dir.path()).unwrap();
    let voted = Vote {
        committed: false,
        ..vote
    };
    assert_eq!(wal.vote(), Some(voted));
    assert_eq!(wal.last(), Some(position(49)));
    assert_eq!(all(&wal), (0..50).collect::<Vec<_>>());
}

#[test]
fn truncation_and_purge_last() {
    let dir = tempfile::tempdir().unwrap();
    let mut wal = reopen(dir.path()).unwrap();
    wal.set_committed(Some(7));
    fill(&mut wal, 0, 50);
    wal.truncate(40).unwrap();
    fill(&mut wal, 40, 45);
    let before = files(dir.path()).len();
    wal.purge(position(29)).unwrap();
    assert!(files(dir.path()).len() < before);
    for _ in 0..2 {
        assert_eq!(all(&wal), (30..45).collect::<Vec<_>>());
        assert_eq!(wal.purged(), Some(position(29)));
        assert_eq!(wal.committed(), Some(position(29)));
        assert_eq!(wal.last(), Some(position(44)));
        drop(wal);
        wal = reopen(dir.path()).unwrap();
    }
    // A snapshot from elsewhere may lie beyond the whole log.
    wal.purge(position(100)).unwrap();
    for _ in 0..2 {
        assert_eq!(all(&wal), Vec::<u64>::new());
        assert_eq!(
            (wal.purged(), wal.last()),
            (Some(position(100)), Some(position(100)))
        );
        drop(wal);
        wal = reopen(dir.path()).unwrap();
    }
    wal.append(vec![entry(101)]).unwrap();
    assert_eq!(all(&reopen(dir.path()).unwrap()), [101]);
    wal.truncate(101).unwrap();
    wal.append(vec![entry(101)]).unwrap();
    assert_eq!(all(&reopen(dir.path()).unwrap()), [101]);
}

#[test]
fn a_missing_segment_is_refused() {
    for missing in [0, 2] {
        let dir = tempfile::tempdir().unwrap();
        let mut wal = reopen(dir.path()).unwrap();
        fill(&mut wal, 0, 20);
        wal.purge(position(1)).unwrap();
        fill(&mut wal, 20, 50);
        drop(wal);
        fs::remove_file(&files(dir.path())[missing]).unwrap();
        let refused = reopen(dir.path());
        assert!(
            matches!(refused, Err(StoreError::Corrupt { .. })),
            "{missing}: {refused:?}"
        );
    }
}

#[test]
fn a_newer_format_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    drop(reopen(dir.path()).unwrap());
    let path = &files(dir.path())[0];
    let mut bytes = fs::read(path).unwrap();
    bytes[8] = 3;
    let crc = crc32c::crc32c(&bytes[8..12]);
    let crc = crc32c::crc32c_append(crc, &bytes[12..16]);
    let crc = crc32c::crc32c_append(crc, &bytes[20..]);
    bytes[16..20].copy_from_slice(&crc.to_le_bytes());
    fs::write(path, bytes).unwrap();
    let refused = reopen(dir.path());
    assert!(
        matches!(refused, Err(StoreError::FormatTooNew { found: 3, .. })),
        "{refused:?}"
    );
}

#[test]
fn a_torn_first_creation_is_repeated() {
    for length in 0..30 {
        let dir = tempfile::tempdir().unwrap();
        drop(reopen(dir.path()).unwrap());
        let path = files(dir.path())[0].clone();
        let bytes = fs::read(&path).unwrap();
        fs::write(&path, &bytes[..length.min(bytes.len() - 1)]).unwrap();
        let mut wal = reopen(dir.path()).unwrap();
        fill(&mut wal, 0, 3);
        assert_eq!(all(&reopen(dir.path()).unwrap()), [0, 1, 2]);
    }
}

#[test]
fn salvage_keeps_what_precedes_the_damage() {
    let dir = tempfile::tempdir().unwrap();
    let mut wal = reopen(dir.path()).unwrap();
    fill(&mut wal, 0, 50);
    drop(wal);
    let path = files(dir.path())[2].clone();
    let mut bytes = fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 0x40;
    fs::write(&path, bytes).unwrap();
    reopen(dir.path()).unwrap_err();
    let mut wal = salvage(dir.path(), None);
    let kept = all(&wal);
    assert!(kept.len() > 10 && kept.len() < 40, "{kept:?}");
    let next = kept.last().unwrap() + 1;
    fill(&mut wal, next, 60);
    drop(wal);
    assert_eq!(
        all(&reopen(dir.path()).unwrap()),
        (0..60).collect::<Vec<_>>()
    );
    assert!(
        files(dir.path())
            .iter()
            .any(|path| path.extension().unwrap() == "damaged")
    );
}

/// Entries that are missing, or lie in a segment without its header, end the log, unless the state
/// has them.
#[test]
fn a_missing_segment_is_salvaged() {
    for (missing, is_there) in [(1, false), (3, false), (1, true), (3, true)] {
        for applied in [None, Some(1), Some(20), Some(21), Some(49)] {
            let dir = tempfile::tempdir().unwrap();
            let mut wal = reopen(dir.path()).unwrap();
            fill(&mut wal, 0, 50);
            let first = |segment| {
                let at = wal.locations.iter().find(|at| at.segment == segment);
                at.unwrap().position.index
            };
            let (begin, end) = (first(missing), first(missing + 1));
            drop(wal);
            let path = segment_path(dir.path(), missing);
            if is_there {
                let mut bytes = fs::read(&path).unwrap();
                bytes[30] ^= 1;
                fs::write(&path, bytes).unwrap();
            } else {
                fs::remove_file(&path).unwrap();
            }
            reopen(dir.path()).unwrap_err();

            goes_on(
                dir.path(),
                applied,
                |next| if next < end { begin } else { 50 },
            );
        }
    }
}

/// Salvages a log of which entries up to `kept` are left, by the first one that the state lacks, and writes more.
fn goes_on(dir: &Path, applied: Option<u64>, kept: impl Fn(u64) -> u64) {
    let next = applied.map_or(0, |applied| applied + 1);
    let kept = kept(next);
    let mut wal = salvage(dir, applied);
    assert_eq!(all(&wal), (next..kept).collect::<Vec<_>>());
    fill(&mut wal, next.max(kept), 60);
    drop(wal);
    let wal = reopen(dir).unwrap();
    assert_eq!(all(&wal), (next..60).collect::<Vec<_>>());
}

/// What follows is kept if the state has all that precedes it, in the same segment or others.
#[test]
fn damage_to_what_the_state_has_costs_nothing() {
    for segment_bytes in [400, 1 << 20] {
        for applied in [None, Some(5), Some(10), Some(11), Some(30), Some(49)] {
            let dir = tempfile::tempdir().unwrap();
            let mut wal = Wal::open(Arc::new(RealDisk), dir.path(), segment_bytes, None).unwrap();
            fill(&mut wal, 0, 50);
            // With this one and the next.
            let frame = wal.locations[10];
            drop(wal);
            let path = segment_path(dir.path(), frame.segment);
            let mut bytes = fs::read(&path).unwrap();
            bytes[usize::try_from(frame.offset).unwrap() + FRAME_HEAD] ^= 1;
            fs::write(&path, bytes).unwrap();
            reopen(dir.path()).unwrap_err();

            goes_on(dir.path(), applied, |next| if next < 12 { 10 } else { 50 });
        }
    }
}

/// What it purged looks then as if it were missing.
#[test]
fn damage_before_the_last_purge_is_salvaged() {
    let dir = tempfile::tempdir().unwrap();
    let mut wal = reopen(dir.path()).unwrap();
    fill(&mut wal, 0, 40);
    let newest = *wal.locations.back().unwrap();
    wal.purge(position(33)).unwrap();
    drop(wal);
    assert!(!segment_path(dir.path(), 1).exists());
    let path = segment_path(dir.path(), newest.segment);
    let mut bytes = fs::read(&path).unwrap();
    bytes[usize::try_from(newest.offset).unwrap() + FRAME_HEAD] ^= 1;
    fs::write(&path, bytes).unwrap();
    let refused = reopen(dir.path()).unwrap_err();
    assert!(refused.to_string().contains("checksum"), "{refused}");

    let mut wal = salvage(dir.path(), Some(33));
    assert_eq!(all(&wal), (34..39).collect::<Vec<_>>());
    fill(&mut wal, 39, 50);
    drop(wal);
    assert_eq!(
        all(&reopen(dir.path()).unwrap()),
        (34..50).collect::<Vec<_>>()
    );
}

/// The state has what took the place of some of them.
#[test]
fn what_a_later_leader_dropped_is_not_salvaged() {
    let dir = tempfile::tempdir().unwrap();
    let mut wal = Wal::open(Arc::new(RealDisk), dir.path(), 1 << 20, None).unwrap();
    fill(&mut wal, 0, 21);
    let from = usize::try_from(end(&wal)).unwrap();
    wal.truncate(18).unwrap();
    let applied = Position { term: 5, index: 18 };
    wal.append(vec![Entry {
        position: applied,
        payload: Payload::Blank,
    }])
    .unwrap();
    let until = usize::try_from(end(&wal)).unwrap();
    // Without anything after it the damage would look like the end of the log.
    let vote = Vote {
        term: 5,
        node: 1,
        committed: true,
    };
    wal.save_vote(vote).unwrap();
    drop(wal);
    let path = segment_path(dir.path(), 1);
    let mut bytes = fs::read(&path).unwrap();
    bytes[from..until].fill(0xff);
    fs::write(&path, bytes).unwrap();
    reopen(dir.path()).unwrap_err();

    let salvage = Salvage {
        applied: Some(applied),
    };
    let mut wal = Wal::open(Arc::new(RealDisk), dir.path(), 1 << 20, Some(salvage)).unwrap();
    assert_eq!(all(&wal), Vec::<u64>::new());
    assert_eq!(wal.last(), Some(applied));
    fill(&mut wal, 19, 30);
    drop(wal);
    assert_eq!(
        all(&reopen(dir.path()).unwrap()),
        (19..30).collect::<Vec<_>>()
    );
}

/// Killed between write and sync, then power is lost: whoever opens the log in between relies
/// on what it finds, so it has to be on disk.
#[test]
fn what_was_found_once_stays() {
    let dir = tempfile::tempdir().unwrap();
    let disk = FaultyDisk::default();
    let open = || Wal::open(Arc::new(disk.clone()), dir.path(), 400, None).unwrap();
    let mut wal = open();
    fill(&mut wal, 0, 12);
    wal.append(vec![entry(12)]).unwrap();
    drop(wal);
    assert_eq!(open().last(), Some(position(12)));
    disk.lose_power();
    assert_eq!(all(&open()), (0..13).collect::<Vec<_>>());

    // And the same for a segment that has nothing but its header, and its name.
    let mut wal = open();
    fill(&mut wal, 13, 14);
    wal.rotate().unwrap();
    let number = wal.active_number();
    drop(wal);
    drop(open());
    disk.lose_power();
    assert_eq!(open().active_number(), number);
}

/// The kernel gives up pages that it could not write, and the next sync succeeds.
#[test]
fn nothing_is_trusted_after_a_failed_sync() {
    let dir = tempfile::tempdir().unwrap();
    let disk = FaultyDisk::default();
    let open = || Wal::open(Arc::new(disk.clone()), dir.path(), 4000, None).unwrap();
    let mut wal = open();
    fill(&mut wal, 0, 5);
    let vote = Vote {
        term: 9,
        node: 2,
        committed: false,
    };
    disk.fail_syncs(true);
    wal.save_vote(vote).unwrap_err();
    disk.fail_syncs(false);
    let refused = wal.sync_target().sync();
    assert!(
        matches!(refused, Err(StoreError::Failed { .. })),
        "{refused:?}"
    );
    let refused = wal.append(vec![entry(5)]);
    assert!(
        matches!(refused, Err(StoreError::Failed { .. })),
        "{refused:?}"
    );
    drop(wal);
    // Whether the vote is there is open; but not that it is there once and then is not.
    let found = open().vote();
    disk.lose_power();
    let wal = open();
    assert_eq!(wal.vote(), found);
    assert_eq!(all(&wal), (0..5).collect::<Vec<_>>());
}

#[test]
fn a_full_disk_passes() {
    for space in (0..300).step_by(9) {
        let dir = tempfile::tempdir().unwrap();
        let disk = FaultyDisk::default();
        let open = || Wal::open(Arc::new(disk.clone()), dir.path(), 400, None).unwrap();
        let mut wal = open();
        fill(&mut wal, 0, 9);
        disk.limit(space);
        let mut next = 9;
        let full = loop {
            if let Err(error) = wal.append(vec![entry(next)]) {
                break error;
            }
            next += 1;
        };
        assert!(matches!(full, StoreError::DiskFull { .. }), "{full:?}");
        assert_eq!(all(&wal), (0..next).collect::<Vec<_>>());
        wal.append(vec![entry(next)]).unwrap_err();
        disk.unlimit();
        fill(&mut wal, next, 30);
        drop(wal);
        disk.lose_power();
        assert_eq!(all(&open()), (0..30).collect::<Vec<_>>());
    }
}

/// A client may store what it likes, also the bytes of a log.
#[test]
fn a_torn_frame_with_frames_inside_is_torn() {
    let dir = tempfile::tempdir().unwrap();
    let mut wal = Wal::open(Arc::new(RealDisk), dir.path(), 1 << 20, None).unwrap();
    fill(&mut wal, 0, 5);
    let whole = fs::read(&files(dir.path())[0]).unwrap();
    let mut value = whole;
    for seal in [Seal::default(), Seal(Some(7)), wal.seal()] {
        for sequence in 0..20 {
            let vote = Vote {
                term: 1,
                node: 1,
                committed: true,
            };
            let frame = frame::encode_frame(seal, 77, sequence, &Record::Vote(vote));
            value.extend_from_slice(&frame);
        }
    }
    value.extend_from_slice(&[0; 100]);
    wal.append(vec![Entry {
        position: position(5),
        payload: Payload::Requests(value.into()),
    }])
    .unwrap();
    let length = end(&wal);
    drop(wal);
    let path = &files(dir.path())[0];
    OpenOptions::new()
        .write(true)
        .open(path)
        .unwrap()
        .set_len(length - 50)
        .unwrap();
    assert_eq!(all(&reopen(dir.path()).unwrap()), [0, 1, 2, 3, 4]);
}

/// A file grows by more than it needs.
#[test]
fn a_tail_of_zeros_is_cut_off() {
    let dir = tempfile::tempdir().unwrap();
    let mut wal = Wal::open(Arc::new(RealDisk), dir.path(), 1 << 20, None).unwrap();
    fill(&mut wal, 0, 5);
    let length = end(&wal);
    drop(wal);
    let path = &files(dir.path())[0];
    assert!(fs::metadata(path).unwrap().len() > length + 5000);
    assert_eq!(all(&reopen(dir.path()).unwrap()), [0, 1, 2, 3, 4]);
    assert_eq!(fs::metadata(path).unwrap().len(), length);
}

/// Until its directory is synced, a purge may have deleted any of its segments.
#[test]
fn any_purged_segment_may_come_back() {
    let dir = tempfile::tempdir().unwrap();
    let mut wal = reopen(dir.path()).unwrap();
    fill(&mut wal, 0, 40);
    let before = files(dir.path());
    let copies: Vec<_> = before.iter().map(|path| fs::read(path).unwrap()).collect();
    wal.purge(position(33)).unwrap();
    drop(wal);
    let gone: Vec<_> = before
        .iter()
        .zip(&copies)
        .filter(|(path, _)| !path.exists())
        .collect();
    assert!((3..9).contains(&gone.len()), "{}", gone.len());
    let after = files(dir.path());
    for subset in 0_u32..1 << gone.len() {
        for (at, (path, bytes)) in gone.iter().enumerate() {
            if subset >> at & 1 == 1 {
                fs::write(path, bytes).unwrap();
            }
        }
        let wal = reopen(dir.path()).unwrap();
        assert_eq!(all(&wal), (34..40).collect::<Vec<_>>(), "{subset:b}");
        assert_eq!(wal.purged(), Some(position(33)));
        drop(wal);
        // Those that touch what is kept are read like the rest, and go with the next purge.
        for path in files(dir.path()) {
            if !after.contains(&path) {
                fs::remove_file(path).unwrap();
            }
        }
    }
}

fn spares(dir: &Path) -> usize {
    let spare = |path: &&PathBuf| {
        path.extension()
            .is_some_and(|extension| extension == "spare")
    };
    files(dir).iter().filter(spare).count()
}

#[test]
fn what_was_in_a_spare_is_never_read_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut wal = reopen(dir.path()).unwrap();
    let mut revived = 0;
    for round in 0..40_u64 {
        let (from, until) = (round * 7, (round + 1) * 7);
        let before = spares(dir.path());
        fill(&mut wal, from, until);
        revived += before.saturating_sub(spares(dir.path()));
        // Some stay, which a reader must find in segments of both kinds.
        let kept = from.saturating_sub(20);
        if let Some(purged) = kept.checked_sub(1) {
            wal.purge(position(purged)).unwrap();
        }
        assert!(spares(dir.path()) <= SPARES);
        assert_eq!(all(&wal), (kept..until).collect::<Vec<_>>());
        // Every other time as after a crash: the last segment ends in what it was before.
        if round % 2 == 0 {
            drop(wal);
            wal = reopen(dir.path()).unwrap();
            assert_eq!(all(&wal), (kept..until).collect::<Vec<_>>());
        }
    }
    assert!(revived > 10, "{revived}");
}

#[test]
fn a_spare_that_never_got_its_name_stays_one() {
    let dir = tempfile::tempdir().unwrap();
    let mut wal = reopen(dir.path()).unwrap();
    fill(&mut wal, 0, 60);
    wal.purge(position(50)).unwrap();
    assert_eq!(spares(dir.path()), SPARES);
    let header = Header {
        number: wal.active_number() + 1,
        seal: Seal::random(),
        ..Header::default()
    };
    drop(wal);
    // A crash after its header was written; and one more than is kept.
    let spare = files(dir.path())
        .into_iter()
        .find(|path| path.extension().unwrap() == "spare");
    let spare = spare.unwrap();
    let file = OpenOptions::new().write(true).open(&spare).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&file, &frame::encode_header(&header), 0).unwrap();
    fs::copy(&spare, dir.path().join("0000000099.spare")).unwrap();
    let mut wal = reopen(dir.path()).unwrap();
    assert_eq!(spares(dir.path()), SPARES);
    fill(&mut wal, 60, 100);
    drop(wal);
    assert_eq!(
        all(&reopen(dir.path()).unwrap()),
        (51..100).collect::<Vec<_>>()
    );
}

#[test]
fn entries_lost_with_their_segments_are_missed() {
    let dir = tempfile::tempdir().unwrap();
    let mut wal = reopen(dir.path()).unwrap();
    fill(&mut wal, 0, 20);
    wal.rotate().unwrap();
    drop(wal);
    let mut paths = files(dir.path());
    paths.pop();
    for path in paths {
        fs::remove_file(path).unwrap();
        let refused = reopen(dir.path());
        assert!(
            matches!(refused, Err(StoreError::Corrupt { .. })),
            "{refused:?}"
        );
    }
}

/// As version 1 wrote it.
fn old_log(dir: &Path, count: u64) -> PathBuf {
    let path = segment_path(dir, 1);
    let header = Header {
        number: 1,
        ..Header::default()
    };
    let mut bytes = frame::encode_header(&header);
    for index in 0..count {
        let record = Record::Entries {
            committed: None,
            entries: vec![entry(index)],
        };
        let frame = frame::encode_frame(Seal::default(), bytes.len() as u64, index, &record);
        bytes.extend_from_slice(&frame);
    }
    fs::write(&path, &bytes).unwrap();
    path
}

#[test]
fn an_old_log_is_gone_on_with() {
    let dir = tempfile::tempdir().unwrap();
    let path = old_log(dir.path(), 5);
    let before = fs::read(&path).unwrap();
    let mut wal = reopen(dir.path()).unwrap();
    assert_eq!(all(&wal), (0..5).collect::<Vec<_>>());
    fill(&mut wal, 5, 30);
    drop(wal);
    assert_eq!(
        all(&reopen(dir.path()).unwrap()),
        (0..30).collect::<Vec<_>>()
    );
    assert_eq!(fs::read(&path).unwrap(), before);

    let dir = tempfile::tempdir().unwrap();
    let path = old_log(dir.path(), 5);
    let whole = fs::read(&path).unwrap();
    fs::write(&path, &whole[..whole.len() - 3]).unwrap();
    assert_eq!(
        all(&reopen(dir.path()).unwrap()),
        (0..4).collect::<Vec<_>>()
    );

    let dir = tempfile::tempdir().unwrap();
    let path = old_log(dir.path(), 5);
    let mut bytes = whole;
    bytes[60] ^= 1;
    fs::write(&path, bytes).unwrap();
    let refused = reopen(dir.path());
    assert!(
        matches!(refused, Err(StoreError::Corrupt { .. })),
        "{refused:?}"
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    /// The last segment ends at any byte: every frame before is there, and the log goes on.
    #[test]
    fn a_torn_tail_costs_only_itself(count in 1_u64..40, cut in any::<prop::sample::Index>()) {
        let dir = tempfile::tempdir().unwrap();
        let mut wal = reopen(dir.path()).unwrap();
        fill(&mut wal, 0, count);
        let last_segment = wal.active_number();
        let starts: Vec<_> = wal.locations.iter()
            .filter(|at| at.segment == last_segment)
            .map(|at| (at.offset, at.position.index))
            .collect();
        let length = end(&wal);
        drop(wal);
        let path = segment_path(dir.path(), last_segment);
        let cut = cut.index(usize::try_from(length).unwrap() + 1);
        OpenOptions::new().write(true).open(&path).unwrap().set_len(cut as u64).unwrap();
        // Entries survive when the frame after theirs starts at or before the cut.
        let first_lost = starts.iter()
            .filter(|(offset, _)| {
                let end = starts.iter().map(|(next, _)| *next).find(|next| next > offset);
                end.unwrap_or(length) > cut as u64
            })
            .map(|(_, index)| *index)
            .min()
            .unwrap_or(count);
        let mut wal = reopen(dir.path()).unwrap();
        prop_assert_eq!(all(&wal), (0..first_lost).collect::<Vec<_>>());
        fill(&mut wal, first_lost, count + 5);
        drop(wal);
        prop_assert_eq!(all(&reopen(dir.path()).unwrap()), (0..count + 5).collect::<Vec<_>>());
    }

    /// Any byte of any segment is flipped: either it is refused with the file's name, or only
    /// the very last frame, which looks torn, is gone. Never anything wrong is read.
    #[test]
    fn a_flipped_byte_is_noticed(
        count in 1_u64..40,
        segment in any::<prop::sample::Index>(),
        at in any::<prop::sample::Index>(),
        bit in 0_u8..8,
    ) {
        let dir = tempfile::tempdir().unwrap();
        let mut wal = reopen(dir.path()).unwrap();
        fill(&mut wal, 0, count);
        let newest = *wal.locations.back().unwrap();
        let last_frame: Vec<_> = wal.locations.iter()
            .filter(|at| (at.segment, at.offset) == (newest.segment, newest.offset))
            .map(|at| at.position.index)
            .collect();
        let end = usize::try_from(end(&wal)).unwrap();
        drop(wal);
        let paths = files(dir.path());
        let path = &paths[segment.index(paths.len())];
        let mut bytes = fs::read(path).unwrap();
        let written = if Some(path) == paths.last() { end } else { bytes.len() };
        let at = at.index(written);
        bytes[at] ^= 1 << bit;
        fs::write(path, &bytes).unwrap();
        match reopen(dir.path()) {
            Ok(wal) => {
                prop_assert_eq!(all(&wal), (0..last_frame[0]).collect::<Vec<_>>());
                prop_assert_eq!(path, paths.last().unwrap());
                prop_assert!(at as u64 >= newest.offset);
            }
            Err(StoreError::Corrupt { path: named, offset, .. }) => {
                prop_assert_eq!(&named, path);
                prop_assert!(offset.unwrap() <= at as u64);
                prop_assert_eq!(fs::read(path).unwrap(), bytes, "a refusal changes nothing");
            }
            Err(other) => prop_assert!(false, "{}", other),
        }
    }
}

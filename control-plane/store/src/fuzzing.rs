//! What the fuzz targets call: one function per format that comes from outside this process.
//!
//! Watches and changes nothing but memory. Each takes any bytes and panics where the store must
//! not: on a panic of its own, or when what it accepted does not hold together. The targets are
//! in `fuzz/`; the unit test below calls the same functions with the corpus kept there.

#![allow(
    clippy::missing_panics_doc,
    reason = "to panic is what they are there for"
)]

use std::path::Path;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use crate::backup::read::read_snapshot;
use crate::disk::Disk;
use crate::disk::memory::MemoryDisk;
use crate::error::StoreError;
use crate::key_value::RangeRequest;
use crate::mvcc::{Machine, Settings};
use crate::raft::message;
use crate::raft::snapshot::Sink;
use crate::request;
use crate::space::Space;
use crate::wal::frame::{self, Entry, Header, Payload, Position, Record, Seal, Vote};
use crate::wal::{Salvage, Wal, segment_path};
use crate::watch::hub::{Hub, HubLimits};

const SEGMENT: u64 = 4096;

/// A frame of the log, whatever its checksum, and one whose checksum is right.
pub fn frames(input: &[u8]) {
    let input = Bytes::copy_from_slice(input);
    frame::check_frame(input.clone(), 7, Seal(Some(9))).ok();
    frame::decode_header(&input).ok();
    frame::any_frame_after(&input, 0, 3, Seal::default());
    if let Ok(record) = frame::decode_body(input) {
        let seal = Seal(Some(5));
        let again = frame::encode_frame(seal, 64, 8, &record).freeze();
        let (sequence, body) = frame::check_frame(again, 64, seal).expect("what was encoded");
        assert_eq!(sequence, 8);
        assert_eq!(frame::decode_body(body).expect("what was encoded"), record);
    }
}

/// Bytes as a list of small decisions.
struct Choices<'a>(&'a [u8]);

impl Choices<'_> {
    fn byte(&mut self) -> Option<u8> {
        let (first, rest) = self.0.split_first()?;
        self.0 = rest;
        Some(*first)
    }

    fn number(&mut self) -> u64 {
        self.byte().map_or(0, u64::from)
    }

    fn size(&mut self) -> usize {
        self.byte().map_or(0, usize::from)
    }

    fn position(&mut self) -> Position {
        Position {
            term: self.number() % 4,
            index: self.number(),
        }
    }
}

/// A log being written as the input says, right or wrong.
#[derive(Default)]
struct Script {
    segments: Vec<(u64, BytesMut)>,
    seal: Seal,
    sequence: u64,
    index: u64,
}

impl Script {
    fn segment(&mut self, choices: &mut Choices<'_>) {
        let flags = choices.number();
        let number = self.segments.last().map_or(1, |(number, _)| number + 1);
        let header = Header {
            number: number + (flags & 1),
            first_sequence: self.sequence + (flags >> 1 & 1),
            vote: (flags & 4 != 0).then(|| Vote {
                term: choices.number(),
                node: 1,
                committed: false,
            }),
            purged: (flags & 8 != 0).then(|| choices.position()),
            last: (flags & 16 != 0).then(|| choices.position()),
            seal: Seal((flags & 32 == 0).then_some(flags)),
        };
        self.seal = header.seal;
        let named = header.number + (flags >> 6 & 1);
        self.segments.push((named, frame::encode_header(&header)));
    }

    fn record(&mut self, record: &Record) {
        if let Some((_, bytes)) = self.segments.last_mut() {
            let offset = bytes.len() as u64;
            let frame = frame::encode_frame(self.seal, offset, self.sequence, record);
            bytes.extend_from_slice(&frame);
            self.sequence += 1;
        }
    }

    fn entries(&mut self, choices: &mut Choices<'_>) {
        let count = choices.number() % 4;
        let entries = (0..count).map(|at| Entry {
            position: Position {
                term: 1,
                index: self.index + at,
            },
            payload: match choices.size() {
                0 => Payload::Blank,
                length @ 1..128 => Payload::Requests(Bytes::from(vec![3; length])),
                length => Payload::Membership(Bytes::from(vec![4; length])),
            },
        });
        let record = Record::Entries {
            committed: self.index.checked_sub(2),
            entries: entries.collect(),
        };
        self.index += count;
        self.record(&record);
    }

    fn damage(&mut self, choices: &mut Choices<'_>, how: u8) {
        let which = choices.size();
        let at = choices.size() << 8 | choices.size();
        let count = self.segments.len();
        if count == 0 {
            return;
        }
        let (_, bytes) = &mut self.segments[which % count];
        let at = at % bytes.len().max(1);
        match how {
            0 if !bytes.is_empty() => bytes[at] ^= 1 << (which % 8),
            1 => bytes.truncate(at),
            2 => bytes.put_bytes(0, at % 300),
            _ => drop(self.segments.remove(which % count)),
        }
    }
}

/// A directory of log segments: valid records in any order, and damage.
pub fn recovery(input: &[u8]) {
    let mut choices = Choices(input);
    let salvage = (choices.number() & 1 == 1).then_some(Salvage { applied: None });
    let mut script = Script::default();
    while let Some(choice) = choices.byte() {
        match choice % 12 {
            0 => script.segment(&mut choices),
            1..=3 => script.entries(&mut choices),
            4 => script.record(&Record::Vote(Vote {
                term: choices.number(),
                node: 2,
                committed: true,
            })),
            5 => {
                script.index = choices.number();
                script.record(&Record::Truncate(script.index));
            }
            6 => {
                let position = choices.position();
                script.record(&Record::Purge(position));
            }
            7 => script.index = choices.number(),
            how => script.damage(&mut choices, how - 8),
        }
    }
    let dir = Path::new("/wal");
    let disk = MemoryDisk::default();
    for (number, bytes) in script.segments {
        disk.put(&segment_path(dir, number), bytes.to_vec());
    }
    let open = |salvage| Wal::open(Arc::new(disk.clone()), dir, SEGMENT, salvage);
    let Ok(mut wal) = open(salvage) else { return };
    let found = wal.read(0, u64::MAX, usize::MAX).expect("what was found");
    let next = wal.last().map_or(0, |last| last.index + 1);
    let first = wal.purged().map_or(0, |purged| purged.index + 1);
    if let Some(entry) = found.first() {
        assert!(wal.purged().is_none() || entry.position.index == first);
        assert_eq!(found.len() as u64, next - entry.position.index);
    } else {
        assert_eq!(next, first);
    }
    let entry = Entry {
        position: Position {
            term: 9,
            index: next,
        },
        payload: Payload::Blank,
    };
    wal.append(vec![entry.clone()]).expect("a log in order");
    let (vote, purged, committed) = (wal.vote(), wal.purged(), wal.committed());
    drop(wal);
    let wal = open(None).expect("a log that was in order");
    assert_eq!((wal.vote(), wal.purged()), (vote, purged));
    assert!(wal.committed() >= committed);
    let again = wal.read(0, u64::MAX, usize::MAX).expect("what was found");
    assert_eq!(again.split_last(), Some((&entry, &found[..])));
}

/// The file of a snapshot, whatever its checksums, and one whose checksums are right. What its
/// rows come to is tried by [`snapshot`].
pub fn backup(input: &[u8]) {
    let file = tempfile::NamedTempFile::new().expect("a place for temporary files");
    for bytes in [input, &sealed(input)] {
        std::fs::write(&file, bytes).expect("room for a small file");
        let Ok((info, parts)) = read_snapshot(file.path()) else {
            continue;
        };
        assert_eq!(info.bytes, bytes.len() as u64);
        for part in parts {
            // A restore writes it into a directory, and nowhere else.
            let name = Path::new(&part.name);
            assert_eq!(name.file_name(), Some(name.as_os_str()));
        }
    }
}

/// The file of a snapshot with the checksums that belong there, as far as it has whole frames.
fn sealed(input: &[u8]) -> Vec<u8> {
    let mut file = input.to_vec();
    let Some((preamble, mut frames)) = file.split_first_chunk_mut::<16>() else {
        return file;
    };
    let sum = crc32c::crc32c(&preamble[..12]);
    preamble[12..].copy_from_slice(&sum.to_le_bytes());
    let mut checksum = crc32c::crc32c(preamble);
    while let [_, a, b, c, d, ..] = *frames {
        let length = u32::from_le_bytes([a, b, c, d]) as usize;
        let Some((frame, rest)) = frames.split_at_mut_checked(5 + length) else {
            break;
        };
        let Some((sum, rest)) = rest.split_first_chunk_mut() else {
            break;
        };
        checksum = crc32c::crc32c_append(checksum, frame);
        *sum = checksum.to_le_bytes();
        frames = rest;
    }
    file
}

/// The stream of a snapshot, received, put in place and read.
pub fn snapshot(input: &[u8]) {
    let disk = MemoryDisk::default();
    let path = Path::new("/state.redb");
    let mut sink = Sink::create(&disk, path.to_path_buf()).expect("an empty snapshot");
    let half = input.len() / 2;
    let whole = sink.write(Bytes::copy_from_slice(input)).is_ok();
    if !whole && sink.write(Bytes::copy_from_slice(&input[..half])).is_err() {
        assert_eq!(sink.offset(), 0, "a chunk is taken whole or not at all");
        return;
    }
    if sink.finish(None).is_err() {
        return;
    }
    let Ok(machine) = machine(disk, path) else {
        return;
    };
    drop(machine.applied_state());
    drop(machine.range(&RangeRequest::prefix("")));
    drop(machine.scrub());
    drop(machine.view().map(|view| view.hash(None)));
    drop(machine.lease_keys(1));
}

fn machine(disk: MemoryDisk, path: &Path) -> Result<Machine, StoreError> {
    let disk: Arc<dyn Disk> = Arc::new(disk);
    let hub = Arc::new(Hub::new(HubLimits {
        ring_events: 4,
        ring_bytes: 1 << 10,
        buffer: 4,
    }));
    let space = Space::open(Arc::clone(&disk), Path::new("/"), 0).expect("memory");
    Machine::open_on(disk, Arc::new(space), path, Settings::cached(1 << 20), hub)
}

/// A batch of requests, as in a log entry or forwarded by another member.
pub fn requests(input: &[u8]) {
    let Ok(decoded) = request::decode(Bytes::copy_from_slice(input)) else {
        return;
    };
    let again = request::encode(&decoded);
    assert_eq!(request::decode(again).expect("what was encoded"), decoded);
    for request in &decoded {
        request::size_hint(request);
        request.grows();
    }
}

/// A message of another member: the first byte says of which kind.
pub fn messages(input: &[u8]) {
    let Some((kind, body)) = input.split_first() else {
        return;
    };
    let body = Bytes::copy_from_slice(body);
    match kind % 11 {
        0 => drop(message::decode_append(body)),
        1 => drop(message::decode_appended(body)),
        2 => drop(message::decode_vote(body)),
        3 => drop(message::decode_voted(body)),
        4 => drop(message::decode_snapshot(body)),
        5 => drop(message::decode_installed(body)),
        6 => drop(message::decode_change(body)),
        7 => drop(message::decode_proposed(body)),
        8 => drop(message::decode_number(body)),
        9 => drop(message::decode_heartbeat(body)),
        _ => drop(message::decode_acknowledgement(body)),
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;
    use crate::backup::{self, SnapshotFile};
    use crate::key_value::{Op, Txn};
    use crate::mvcc::apply::Command;
    use crate::request::Request;

    /// Everything in `fuzz/corpus`: seeds, and every input that was a finding once.
    #[test]
    fn the_corpus_finds_nothing() {
        let fuzz = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz");
        for target in std::fs::read_dir(fuzz.join("targets")).unwrap() {
            let target = target.unwrap().path();
            let name = target.file_stem().unwrap().to_str().unwrap();
            let attempt: fn(&[u8]) = match name {
                "backup" => backup,
                "frames" => frames,
                "messages" => messages,
                "recovery" => recovery,
                "requests" => requests,
                "snapshot" => snapshot,
                _ => panic!("{name} is a new target, whose corpus is to be tried here"),
            };
            let mut inputs = 0;
            for file in std::fs::read_dir(fuzz.join("corpus").join(name)).unwrap() {
                attempt(&std::fs::read(file.unwrap().path()).unwrap());
                inputs += 1;
            }
            assert!(inputs > 0, "{name} has a corpus");
        }
    }

    /// Of another format the reader refuses everything at once, and the fuzzer would get no further.
    #[test]
    fn the_corpus_has_a_snapshot_as_it_is_written() {
        let machine = machine(MemoryDisk::default(), Path::new("/state.redb")).unwrap();
        let put = |value: &'static str, lease| {
            let (key, value) = (Bytes::from("a"), Bytes::from(value));
            Request::Txn(Txn {
                success: vec![Op::Put { key, value, lease }],
                ..Txn::default()
            })
        };
        let grant = Request::LeaseGrant {
            id: 7,
            ttl_millis: 1000,
        };
        let requests = Command::Requests([grant, put("1", 0), put("2", 7)].into());
        let position = Position { term: 1, index: 0 };
        machine.apply(vec![(position, requests)]).unwrap();
        let files = [SnapshotFile {
            name: "ca.pem".to_owned(),
            contents: Bytes::from("a key"),
        }];
        let mut written = Vec::new();
        let base = machine.flushed().unwrap();
        backup::write(
            base,
            "cluster",
            SystemTime::UNIX_EPOCH,
            &files,
            &mut written,
        )
        .unwrap();

        let seed = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus/backup/written");
        if std::fs::read(&seed).ok().as_ref() != Some(&written) {
            std::fs::write(&seed, written).unwrap();
            panic!("{seed:?} was of another format; it is written anew");
        }
    }
}

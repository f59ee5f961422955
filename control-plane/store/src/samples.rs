//! The samples of the store's formats. What these tests write must not change: released samples hold it.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use pintle_util::formats::{SNAPSHOT, STATE, STORE_IDENTITY, WAL};

use crate::data_dir::Identity;
use crate::disk::RealDisk;
use crate::mvcc::Machine;
use crate::mvcc::apply::Command;
use crate::raft::types::{decode_membership, encode_membership};
use crate::request::{self, Request};
use crate::wal::frame::{self, Entry, FRAME_HEAD, Header, Payload, Position, Seal, Vote};
use crate::wal::{Wal, segment_path};
use crate::watch::hub::{Hub, HubLimits};
use crate::{Compare, CompareOp, CompareTarget, Op, SnapshotFile, Txn};

const VOTE: Vote = Vote {
    term: 1,
    node: 1,
    committed: true,
};

fn position(index: u64) -> Position {
    Position { term: 1, index }
}

fn membership() -> Bytes {
    let json = br#"{"configs":[[1]],"nodes":{"1":{"addr":"192.0.2.1:2380"}}}"#;
    encode_membership(&decode_membership(json).unwrap()).unwrap()
}

fn txn(success: Vec<Op>) -> Txn {
    Txn {
        success,
        ..Txn::default()
    }
}

/// Three revisions, which fill every table. Tests have shorter eras, so a fourth would be stored as in no release.
fn history() -> Vec<Request> {
    let leased = Op::Put {
        key: "leased".into(),
        value: "held".into(),
        lease: 7,
    };
    vec![
        Request::LeaseGrant {
            id: 7,
            ttl_millis: 60_000,
        },
        Request::Txn(txn(vec![Op::put("a", "old"), Op::put("b", "gone"), leased])),
        Request::Txn(txn(vec![Op::put("a", "new")])),
        Request::Txn(txn(vec![Op::delete("b")])),
    ]
}

/// Every kind of request, comparison and operation.
fn requests() -> Vec<Request> {
    let compares = [
        ("", CompareOp::Equal, CompareTarget::ModRevision(1)),
        ("", CompareOp::Greater, CompareTarget::CreateRevision(300)),
        ("", CompareOp::Less, CompareTarget::Version(2)),
        ("", CompareOp::NotEqual, CompareTarget::Value("v".into())),
        ("b", CompareOp::Equal, CompareTarget::Lease(7)),
    ];
    let compares = compares.map(|(end, op, target)| Compare {
        key: "a".into(),
        end: end.into(),
        target,
        op,
    });
    let update = Op::Update {
        key: "a".into(),
        value: Some("v".into()),
        lease: None,
    };
    let mut all = history();
    all.extend([
        Request::Txn(Txn {
            compares: compares.into(),
            success: vec![update],
            failure: vec![Op::Txn(txn(vec![Op::get("a")]))],
        }),
        Request::Compact(2),
        Request::LeaseRevoke { id: 7 },
        Request::LeaseExpire { id: 8, term: 1 },
    ]);
    all
}

fn open_wal(dir: &Path) -> Wal {
    Wal::open(Arc::new(RealDisk), dir, 4096, None).unwrap()
}

/// A segment's header without its random seal, its frames, and where they end.
fn segment(bytes: &[u8]) -> (Bytes, Header, Vec<(u64, Bytes)>, usize) {
    let bytes = Bytes::copy_from_slice(bytes);
    let (mut header, mut at) = frame::decode_header(&bytes).unwrap();
    let mut frames = Vec::new();
    while let Ok((sequence, body)) = frame::check_frame(bytes.slice(at..), at as u64, header.seal) {
        at += FRAME_HEAD + body.len();
        frames.push((sequence, body));
    }
    header.seal = Seal::default();
    (bytes.slice(..16), header, frames, at)
}

fn machine(dir: &Path) -> Machine {
    let hub = Hub::new(HubLimits {
        ring_events: 16,
        ring_bytes: 1 << 16,
        buffer: 16,
    });
    Machine::open(&dir.join("state.redb"), 1 << 20, Arc::new(hub)).unwrap()
}

fn filled(dir: &Path) -> Machine {
    let members = Command::Membership {
        body: membership(),
        removed: vec![2],
    };
    let entries = vec![
        (position(0), members),
        (position(1), Command::Requests(history().into())),
    ];
    let machine = machine(dir);
    machine.apply(entries).unwrap();
    machine.checkpoint().unwrap();
    machine
}

fn assert_filled(machine: &Machine) {
    let get = |key: &str| {
        let found = machine.get(key.as_bytes()).unwrap()?;
        Some((found.value, found.mod_revision, found.lease))
    };
    assert_eq!(get("a"), Some(("new".into(), 2, 0)));
    assert_eq!(get("b"), None);
    assert_eq!(get("leased"), Some(("held".into(), 1, 7)));
}

fn files() -> [SnapshotFile; 1] {
    [SnapshotFile {
        name: "ca.pem".to_owned(),
        contents: "a key".into(),
    }]
}

/// It holds every row of the state.
fn snapshot(machine: &Machine) -> Vec<u8> {
    let (base, mut out) = (machine.flushed().unwrap(), Vec::new());
    crate::backup::write(base, "c1", SystemTime::UNIX_EPOCH, &files(), &mut out).unwrap();
    out
}

#[test]
fn samples_of_the_identity() {
    for identity in pintle_samples::of(STORE_IDENTITY, "json").decode::<Identity>() {
        assert_eq!((identity.node_id, identity.joined), (2, true));
    }
}

#[test]
fn samples_of_the_log() {
    let payloads = [
        Payload::Membership(membership()),
        Payload::Blank,
        Payload::Requests(request::encode(&requests())),
        Payload::Blank,
    ];
    let entries = payloads.into_iter().zip(0..).map(|(payload, index)| Entry {
        position: position(index),
        payload,
    });
    let dir = tempfile::tempdir().unwrap();
    let mut wal = open_wal(dir.path());
    wal.save_vote(VOTE).unwrap();
    wal.append(entries.collect()).unwrap();
    wal.truncate(3).unwrap();
    drop(wal);
    let written = fs::read(segment_path(dir.path(), 1)).unwrap();
    let samples = pintle_samples::of(WAL, "wal");
    samples.assert_written_as(&written[..segment(&written).3], segment);

    for sample in samples.read() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(segment_path(dir.path(), 1), &sample).unwrap();
        let wal = open_wal(dir.path());
        assert_eq!((wal.vote(), wal.last()), (Some(VOTE), Some(position(2))));
        let mut decoded = Vec::new();
        for (_, body) in segment(&sample).2 {
            if let frame::Record::Entries { entries, .. } = frame::decode_body(body).unwrap() {
                for entry in entries {
                    if let Payload::Requests(bytes) = entry.payload {
                        decoded.extend(request::decode(bytes).unwrap());
                    }
                }
            }
        }
        assert_eq!(decoded, requests());
    }
}

#[test]
fn samples_of_the_state() {
    let rows = |file: &[u8]| {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("state.redb"), file).unwrap();
        let machine = machine(dir.path());
        assert_filled(&machine);
        assert!(machine.is_removed(2));
        Bytes::from(snapshot(&machine))
    };
    let dir = tempfile::tempdir().unwrap();
    filled(dir.path()).close();
    let samples = pintle_samples::of(STATE, "redb");
    samples.assert_written_as(&fs::read(dir.path().join("state.redb")).unwrap(), rows);
    for sample in samples.read() {
        rows(&sample);
    }
}

#[test]
fn samples_of_the_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let samples = pintle_samples::of(SNAPSHOT, "pintle");
    samples.assert_written(&snapshot(&filled(dir.path())));
    for path in samples.paths() {
        let (info, held) = crate::read_snapshot(&path).unwrap();
        assert_eq!((&*info.cluster_id, info.revision, info.keys), ("c1", 3, 2));
        assert_eq!(held, files());
        let restored = tempfile::tempdir().unwrap();
        crate::restore_snapshot(&path, restored.path(), 1000).unwrap();
        assert_filled(&machine(restored.path()));
    }
}

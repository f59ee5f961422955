//! What the fuzz target `etcd` calls.
//!
//! Watches and changes nothing. A range, a put or a deletion is translated alone as it is within a
//! transaction, so that is all that is tried. The other requests bring nothing to translate but
//! numbers, and the range of a watch, for which there is [`keyspace`] as well.

use pintle_proto::etcd::etcdserverpb as pb;
use pintle_store::{KeyValue, Op, OpResponse, RangeRequest, RangeResponse, Txn, TxnResponse};
use prost::Message as _;

use super::{keyspace, txn};

/// A transaction of a client: refused, or one that names no key but clients', and whose answer has
/// as many parts as it has operations.
pub fn etcd(input: &[u8]) {
    let Ok(request) = pb::TxnRequest::decode(input) else {
        return;
    };
    let wanted = [request.failure.len(), request.success.len()];
    let Ok((txn, branches)) = txn::plan(request) else {
        return;
    };
    stays_in_place(&txn);
    for succeeded in [false, true] {
        let header = pb::ResponseHeader::default();
        let answer = txn::answer(respond(&txn, succeeded), &branches, header);
        assert_eq!(answer.responses.len(), wanted[usize::from(succeeded)]);
    }
}

fn stays_in_place(txn: &Txn) {
    let (first, end) = keyspace::all();
    let is_ours = |from: &[u8], to: &[u8]| {
        (first..end).contains(&from) && (to.is_empty() || (first..=end).contains(&to))
    };
    for compare in &txn.compares {
        assert!(is_ours(&compare.key, &compare.end), "{compare:?}");
    }
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            Op::Put { key, .. } | Op::Update { key, .. } => assert!(is_ours(key, &[]), "{op:?}"),
            Op::Delete { start, end } | Op::Range(RangeRequest { start, end, .. }) => {
                assert!(is_ours(start, end), "{op:?}");
            }
            Op::Txn(txn) => stays_in_place(txn),
        }
    }
}

/// What a store answers that has [`kept`] wherever it is asked.
fn respond(txn: &Txn, succeeded: bool) -> TxnResponse {
    let ops = if succeeded {
        &txn.success
    } else {
        &txn.failure
    };
    let responses = ops.iter().map(|op| match op {
        Op::Put { .. } | Op::Update { .. } => OpResponse::Put,
        Op::Delete { .. } => OpResponse::Delete { prev: kept() },
        Op::Range(_) => OpResponse::Range(RangeResponse {
            kvs: kept(),
            ..RangeResponse::default()
        }),
        Op::Txn(txn) => OpResponse::Txn(respond(txn, succeeded)),
    });
    TxnResponse {
        succeeded,
        revision: 1,
        responses: responses.collect(),
    }
}

/// Two keys, so that there is something to sort, to leave out and to cut off.
fn kept() -> Vec<KeyValue> {
    let kept = [("a", "2", 1), ("b", "1", 2)].map(|(key, value, revision)| KeyValue {
        key: keyspace::key(key.as_bytes()),
        value: keyspace::value(value.as_bytes()),
        create_revision: revision,
        mod_revision: revision,
        version: 1,
        lease: 0,
    });
    kept.into()
}

//! What clients do: reads, writes, transactions over several keys, leases and watches, through
//! any member, each remembered with what it was answered.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use super::history::{Leased, Record, Watched};
use super::world::World;
use crate::error::StoreError;
use crate::key_value::{
    Compare, LeaseId, Op, OpResponse, RangeRequest, Revision, Txn, TxnResponse, prefix_end,
};
use crate::store::Store;
use crate::watch::WatchRequest;

/// How many keys there are to fight over.
const KEYS: usize = 5;
/// All of them.
const PREFIX: &str = "k";
/// Who deletes a key also writes this one, so that it can be told that it happened.
const GRAVE: &str = "k-grave";

fn key(random: &mut StdRng) -> String {
    format!("{PREFIX}{}", random.random_range(0..KEYS))
}

/// Whether a transaction that failed may be seen later: not when the store said that nothing
/// was done.
fn may_have_happened(error: &StoreError) -> bool {
    !matches!(
        error,
        StoreError::NotLeader { .. } | StoreError::Refused { .. } | StoreError::Rejected(_)
    )
}

enum Told {
    Answer(TxnResponse),
    Unknown,
    Nothing,
}

fn told(answer: Option<Result<TxnResponse, StoreError>>) -> Told {
    match answer {
        Some(Ok(response)) => Told::Answer(response),
        Some(Err(error)) if !may_have_happened(&error) => Told::Nothing,
        Some(Err(_)) | None => Told::Unknown,
    }
}

/// Acts until the run is over.
pub(super) async fn run(world: Arc<World>, client: u64) {
    let mut random = StdRng::seed_from_u64(world.seed.wrapping_mul(1000).wrapping_add(client));
    let hurry = random.random_range(20..400);
    while !world.is_over() {
        let Some(member) = world.pick(&mut random) else {
            sleep(Duration::from_millis(50)).await;
            continue;
        };
        let (txn, current) = plan(&world, member, &mut random);
        let began = world.history.lock().tick();
        world
            .trace
            .note(format_args!("client {client} at {member}: {}", brief(&txn)));
        let asked = txn.clone();
        let answer = if current {
            let done = world.call(member, |store| async move { store.txn(asked).await });
            done.await
        } else {
            // What this member has, as it is.
            let read = world.call(member, |store| async move { read_here(&store, &asked) });
            read.await
        };
        world.trace.note(format_args!(
            "client {client} is told {}",
            match &answer {
                Some(Ok(response)) => format!("{} at {}", response.succeeded, response.revision),
                Some(Err(error)) => error.to_string(),
                None => "nothing".to_owned(),
            }
        ));
        let response = match told(answer) {
            Told::Answer(response) => Some(response),
            Told::Unknown if txn.writes() => None,
            Told::Unknown | Told::Nothing => {
                sleep(Duration::from_millis(random.random_range(0..hurry))).await;
                continue;
            }
        };
        {
            let mut history = world.history.lock();
            let ended = history.tick();
            history.records.push(Record {
                client,
                began,
                ended,
                txn,
                response,
                current,
            });
        }
        sleep(Duration::from_millis(random.random_range(0..hurry))).await;
    }
}

fn brief(txn: &Txn) -> String {
    let ops = txn.success.iter().map(|op| match op {
        Op::Put { key, value, .. } => format!("put {key:?} {value:?}"),
        Op::Delete { start, .. } => format!("delete {start:?}"),
        Op::Range(range) => format!("read {:?}", range.start),
        Op::Update { .. } | Op::Txn(_) => String::new(),
    });
    format!(
        "if {} then {}",
        txn.compares.len(),
        ops.collect::<Vec<_>>().join(", ")
    )
}

fn read_here(store: &Store, txn: &Txn) -> Result<TxnResponse, StoreError> {
    let mut response = TxnResponse {
        succeeded: true,
        revision: 0,
        responses: Vec::new(),
    };
    for op in &txn.success {
        if let Op::Range(range) = op {
            let told = store.range(range)?;
            response.revision = told.revision;
            response.responses.push(OpResponse::Range(told));
        }
    }
    Ok(response)
}

/// What to do next, and whether it must see everything before.
fn plan(world: &World, member: u64, random: &mut StdRng) -> (Txn, bool) {
    let value = || world.history.lock().value();
    let all = || Op::Range(RangeRequest::prefix(PREFIX));
    let mut txn = Txn::default();
    let mut current = true;
    match random.random_range(0..14) {
        0..3 => txn.success.push(Op::get(key(random))),
        3 => txn.success.push(all()),
        4..7 => {
            let key = key(random);
            txn.success = vec![Op::get(key.clone()), Op::put(key, value())];
        }
        7..9 => {
            let (one, other) = two(random);
            let value = value();
            txn.success = vec![
                Op::get(other.clone()),
                Op::put(one, value.clone()),
                Op::put(other, value),
                all(),
            ];
        }
        9..12 => {
            // Both, if nobody has touched either since they were read.
            let (one, other) = two(random);
            let revision = |key: &str| world.peek(member, key);
            txn.compares = vec![
                Compare::mod_revision(one.clone(), revision(&one)),
                Compare::mod_revision(other.clone(), revision(&other)),
            ];
            let value = value();
            txn.success = vec![Op::put(one, value.clone()), Op::put(other, value)];
            txn.failure = vec![all()];
        }
        12 => txn.success = vec![Op::delete(key(random)), Op::put(GRAVE, value())],
        _ => {
            current = false;
            txn.success.push(all());
        }
    }
    (txn, current)
}

fn two(random: &mut StdRng) -> (String, String) {
    let one = random.random_range(0..KEYS);
    let other = (one + random.random_range(1..KEYS)) % KEYS;
    (format!("{PREFIX}{one}"), format!("{PREFIX}{other}"))
}

/// Has leases, keeps them alive for a while, and lets go of them.
pub(super) async fn lease(world: Arc<World>, client: u64) {
    let mut random = StdRng::seed_from_u64(world.seed.wrapping_mul(1000).wrapping_add(client));
    let mut next: LeaseId = client << 32;
    while !world.is_over() {
        let Some(member) = world.pick(&mut random) else {
            sleep(Duration::from_millis(50)).await;
            continue;
        };
        next += 1;
        let id = next;
        let ttl = Duration::from_millis(random.random_range(500..4000));
        let began = world.elapsed();
        let granted = world.call(member, move |store| async move {
            store.grant_lease(id, ttl).await
        });
        if !matches!(granted.await, Some(Ok(_))) {
            sleep(Duration::from_millis(200)).await;
            continue;
        }
        let key: Bytes = format!("lease-{id:x}").into();
        let leased = Leased {
            id,
            key: key.clone(),
            safe_until: began + ttl,
            revoked: false,
        };
        world.history.lock().leases.insert(id, leased);
        world
            .trace
            .note(format_args!("lease {id:x} of {ttl:?} through {member}"));
        let put = Txn {
            success: vec![Op::Put {
                key,
                value: world.history.lock().value(),
                lease: id,
            }],
            ..Txn::default()
        };
        // Without its key there is nothing to see of it, and nothing wrong.
        drop(
            world
                .call(member, |store| async move { store.txn(put).await })
                .await,
        );
        for _ in 0..random.random_range(0..6) {
            sleep(ttl.mul_f64(random.random_range(0.1..0.9))).await;
            let Some(member) = world.pick(&mut random) else {
                break;
            };
            let began = world.elapsed();
            let kept = world.call(member, move |store| async move {
                store.keep_lease_alive(id).await
            });
            let kept = kept.await;
            let ended = matches!(&kept, Some(Err(StoreError::Rejected(_))));
            world.trace.note(format_args!(
                "lease {id:x} kept through {member}: {}",
                matches!(kept, Some(Ok(_)))
            ));
            if let Some(Ok(ttl)) = kept
                && let Some(leased) = world.history.lock().leases.get_mut(&id)
            {
                leased.safe_until = leased.safe_until.max(began + ttl);
            }
            if ended {
                break;
            }
        }
        if random.random_range(0..3) == 0 {
            if let Some(leased) = world.history.lock().leases.get_mut(&id) {
                leased.revoked = true;
            }
            // Should it fail, the lease ends by itself.
            drop(
                world
                    .call(
                        member,
                        move |store| async move { store.revoke_lease(id).await },
                    )
                    .await,
            );
        }
        sleep(Duration::from_millis(random.random_range(0..1000))).await;
    }
}

/// Watches some keys from some revision for a while, again and again.
pub(super) async fn watch(world: Arc<World>, client: u64) {
    let mut random = StdRng::seed_from_u64(world.seed.wrapping_mul(1000).wrapping_add(client));
    while !world.is_over() {
        let pause = Duration::from_millis(random.random_range(100..3000));
        let newest = world.history.lock().known();
        let Some(member) = world.pick(&mut random) else {
            sleep(pause).await;
            continue;
        };
        let (start, end): (Bytes, Bytes) = if random.random() {
            let key = key(&mut random);
            let end = prefix_end(key.as_bytes());
            (key.into(), end)
        } else {
            (PREFIX.into(), prefix_end(PREFIX.as_bytes()))
        };
        let from = newest.saturating_sub(random.random_range(0..40)).max(1);
        let observed = Arc::clone(&world);
        let watching = world.call(member, move |store| async move {
            let watched = tokio::time::timeout(
                pause,
                follow(&observed, &store, member, from, start, end, false),
            );
            // It ends some time or other.
            drop(watched.await);
        });
        watching.await;
        // One that is refused, as all are that begin before a compaction, takes no time.
        sleep(Duration::from_millis(1)).await;
    }
}

/// Watches until the watch ends, and remembers what was seen. `tells`: for the history.
pub(super) async fn follow(
    world: &World,
    store: &Store,
    member: u64,
    from: Revision,
    start: Bytes,
    end: Bytes,
    tells: bool,
) {
    let request = WatchRequest {
        start: start.clone(),
        end: end.clone(),
        from_revision: Some(from),
        progress: true,
        ..WatchRequest::default()
    };
    let Ok(mut watcher) = store.watch(request) else {
        return;
    };
    let at = {
        let mut history = world.history.lock();
        history.watched.push(Watched {
            member,
            from,
            start,
            end,
            until: from - 1,
            events: Vec::new(),
            fault: None,
        });
        history.watched.len() - 1
    };
    while let Some(Ok(batch)) = watcher.next().await {
        let now = world.elapsed();
        let mut history = world.history.lock();
        if tells {
            history.tell(member, &batch.events, now);
        }
        let watched = &mut history.watched[at];
        let last = batch.events.last().map(|event| event.kv.mod_revision);
        if batch.revision < watched.until || last.is_some_and(|last| last > batch.revision) {
            watched
                .fault
                .get_or_insert(format!("after {} came {batch:?}", watched.until));
        }
        watched.until = watched.until.max(batch.revision);
        watched.events.extend(batch.events);
    }
}

//! A group of several members: growing, failing over, catching up, shrinking.

use std::future::poll_fn;
use std::path::Path;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use openraft::Vote;
use openraft::raft::VoteRequest;
use parking_lot::Mutex;
use pintle_proto::raft::Kind;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::simulation::{Cluster, get, local, put};
use super::*;
use crate::background::Background;
use crate::key_value::{Op, prefix_end};
use crate::raft::group::LEASE;
use crate::raft::message;
use crate::raft::snapshot::{Sink, Source};
use crate::raft::types::log_id;
use crate::wal::frame::Position;

/// A time without a write that no change of leaders explains: an outage.
const OUTAGE: Duration = Duration::from_secs(2);

pub(super) fn usual(_: &mut StoreConfig) {}

/// Everything happens often: new segments, checkpoints, purges.
fn tight(config: &mut StoreConfig) {
    config.segment_bytes = 8 << 10;
    config.checkpoint_bytes = 24 << 10;
    config.log_keep_bytes = 32 << 10;
}

/// Checkpoints follow writes closely.
fn often(config: &mut StoreConfig) {
    config.checkpoint_delay = Duration::from_secs(1);
}

async fn leads(store: &Store, wanted: bool) {
    let mut leads = store.leadership();
    timeout(Duration::from_secs(5), leads.wait_for(|now| *now == wanted))
        .await
        .expect("leadership does not change")
        .unwrap();
}

async fn is_leaderless(store: &Store) {
    timeout(Duration::from_secs(5), store.leaderless(LEASE))
        .await
        .expect("it believes that somebody leads it");
}

/// Clients that write key after key, each through one member.
#[derive(Default)]
pub(super) struct Load {
    /// What was acknowledged, and when.
    written: Arc<Mutex<Vec<(String, Instant)>>>,
    clients: JoinSet<()>,
}

impl Load {
    pub(super) fn begin(&mut self, id: u64, store: &Store) {
        let (store, written) = (store.clone(), Arc::clone(&self.written));
        self.clients.spawn(async move {
            for number in 0..u64::MAX {
                // Whether one that failed was taken is not known, so its key is not used again.
                let key = format!("load/{id}/{number}");
                if put(&store, &key, "x").await.is_ok() {
                    written.lock().push((key, Instant::now()));
                }
                sleep(Duration::from_millis(10)).await;
            }
        });
    }

    /// Ends it. `store` has all of it, and there was no outage.
    pub(super) async fn end(mut self, store: &Store) {
        self.clients.shutdown().await;
        let written = std::mem::take(&mut *self.written.lock());
        let lost = written
            .iter()
            .filter(|(key, _)| local(store, key).is_none());
        assert_eq!(lost.count(), 0, "of {} writes", written.len());
        let mut times: Vec<_> = written.iter().map(|(_, at)| *at).collect();
        times.push(Instant::now());
        let gaps = times.windows(2).map(|pair| pair[1] - pair[0]);
        let longest = gaps.max().expect("nothing was written");
        assert!(longest < OUTAGE, "no write for {longest:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn grows_to_three_and_shrinks_to_one_while_clients_write() {
    let mut cluster = Cluster::start(1, 1, usual).await;
    let mut load = Load::default();
    load.begin(1, &cluster.stores[&1]);
    put(&cluster.stores[&1], "a", "1").await.unwrap();
    assert_eq!(cluster.network.sent(Kind::Append), 0);
    for id in [2, 3] {
        cluster.join(id).await;
        load.begin(id, &cluster.stores[&id]);
        let members = cluster.stores[&1].members();
        let member = members.iter().find(|member| member.id == id).unwrap();
        assert!(!member.voter, "a learner first");
        put(&cluster.stores[&1], "a", &id.to_string())
            .await
            .unwrap();
        // Asked of any member.
        cluster.stores[&id].promote(id).await.unwrap();
    }
    assert_eq!(
        cluster.stores[&1]
            .members()
            .iter()
            .filter(|m| m.voter)
            .count(),
        3
    );
    assert_eq!(cluster.stores[&1].health().members, 3);
    for id in [1, 2, 3] {
        let store = &cluster.stores[&id];
        put(store, "b", &id.to_string()).await.unwrap();
        assert_eq!(
            local(store, "b"),
            Some(id.to_string()),
            "read what it wrote"
        );
        assert_eq!(get(store, "a").await.unwrap().as_deref(), Some("3"));
    }
    // The leader removes itself: another takes over first.
    assert_eq!(cluster.leader().await, 1);
    cluster.stores[&1].remove_member(1).await.unwrap();
    let leader = cluster.leader().await;
    assert_ne!(leader, 1);
    leads(&cluster.stores[&1], false).await;
    put(&cluster.stores[&leader], "b", "4").await.unwrap();
    is_leaderless(&cluster.stores[&1]).await;
    cluster.crash(1).await;
    let other = cluster.follower().await;
    cluster.stores[&leader].remove_member(other).await.unwrap();
    is_leaderless(&cluster.stores[&other]).await;
    cluster.crash(other).await;
    put(&cluster.stores[&leader], "b", "5").await.unwrap();
    let members = cluster.stores[&leader].members();
    assert_eq!(members.len(), 1);
    let refused = cluster.stores[&leader]
        .remove_member(leader)
        .await
        .unwrap_err();
    assert!(refused.to_string().contains("the last voter"), "{refused}");
    load.end(&cluster.stores[&leader]).await;
    // Alone again: silent.
    let sent = cluster.network.sent(Kind::Append);
    sleep(Duration::from_mins(1)).await;
    assert_eq!(cluster.network.sent(Kind::Append), sent);
    assert_eq!(
        get(&cluster.stores[&leader], "b").await.unwrap().as_deref(),
        Some("5")
    );
    cluster.shutdown().await;
}

/// Members that were started again know less of what is committed than was acknowledged.
#[tokio::test(start_paused = true)]
async fn a_leader_that_is_back_reads_what_it_had_acknowledged() {
    for seed in 0..20 {
        let mut cluster = Cluster::start(3, seed, usual).await;
        let leader = cluster.leader().await;
        for value in ["1", "2", "3"] {
            let written = put(&cluster.stores[&leader], "a", value).await;
            written.unwrap();
        }
        for id in [1, 2, 3] {
            cluster.crash(id).await;
        }
        cluster.open(leader).await.unwrap();
        // It waits for the others, and goes on before they have told what they have.
        let store = cluster.stores[&leader].clone();
        let read = tokio::spawn(async move { get(&store, "a").await });
        for id in [1, 2, 3].into_iter().filter(|id| *id != leader) {
            cluster.open(id).await.unwrap();
        }
        let read = read.await.unwrap().unwrap();
        assert_eq!(read.as_deref(), Some("3"), "seed {seed}");
        cluster.shutdown().await;
    }
}

/// As after a power cut, when addresses are given out anew.
#[tokio::test(start_paused = true)]
async fn strangers_at_their_addresses_do_not_make_members_outcasts() {
    let cluster = Cluster::start(3, 17, usual).await;
    put(&cluster.stores[&1], "a", "1").await.unwrap();
    cluster.network.swap(2, 3);
    sleep(Duration::from_secs(5)).await;
    for store in cluster.stores.values() {
        // The one that leads now may be reached, or not.
        if let Err(error) = put(store, "a", "2").await {
            assert!(matches!(error, StoreError::NotLeader { .. }), "{error}");
        }
        assert_eq!(store.health().refused, None);
    }
    cluster.network.swap(2, 3);
    for store in cluster.stores.values() {
        put(store, "a", "3").await.unwrap();
    }
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_without_space_refuses_writes_and_not_members() {
    let cluster = Cluster::start(2, 18, usual).await;
    let leader = cluster.leader().await;
    let space = cluster.stores[&leader].inner.machine.space();
    space.report(Path::new("wal"));
    let follower = &cluster.stores[&cluster.follower().await];
    let write = put(follower, "a", "1").await.unwrap_err();
    assert!(write.to_string().contains("no space left"), "{write}");
    assert_eq!(follower.health().refused, None);
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_member_that_moved_finds_its_group_though_another_leads() {
    let mut cluster = Cluster::start(5, 22, usual).await;
    put(&cluster.stores[&1], "a", "1").await.unwrap();
    cluster.settled(1).await;
    cluster.crash(4).await;
    cluster.crash(1).await;
    assert_ne!(cluster.leader().await, 1);
    cluster.adjust = |config| config.peer_address = "elsewhere:1".to_owned();
    cluster.open(4).await.unwrap();
    put(&cluster.stores[&2], "a", "2").await.unwrap();
    let found = timeout(Duration::from_mins(1), cluster.settled(2)).await;
    found.expect("it does not find the others");
    cluster.shutdown().await;
}

/// All were down, and two have each other's address now.
#[tokio::test(start_paused = true)]
async fn members_that_exchanged_their_addresses_find_each_other() {
    let mut cluster = Cluster::start(3, 23, usual).await;
    put(&cluster.stores[&1], "a", "1").await.unwrap();
    cluster.settled(1).await;
    for id in 1..=3 {
        cluster.crash(id).await;
    }
    cluster.adjust = |config| match config.node_id {
        2 => config.peer_address = "member-3:1".to_owned(),
        3 => config.peer_address = "member-2:1".to_owned(),
        _ => {}
    };
    for id in 1..=3 {
        cluster.open(id).await.unwrap();
    }
    cluster.leader().await;
    put(&cluster.stores[&1], "a", "2").await.unwrap();
    let found = timeout(Duration::from_mins(1), cluster.settled(2)).await;
    found.expect("they do not find each other");
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn members_of_other_clusters_are_refused() {
    let cluster = Cluster::start(1, 3, usual).await;
    let other = Cluster::start(1, 4, usual).await;
    let service = other.stores[&1].peer_service();
    let request = pintle_proto::raft::RaftRequest {
        cluster_id: cluster.stores[&1].cluster_id().to_owned(),
        target: 1,
        sender: 2,
        kind: Kind::Append.into(),
        ..Default::default()
    };
    let refusal = service.handle(request.clone()).await.refusal.unwrap();
    assert!(
        refusal.text.contains("belongs to cluster"),
        "{}",
        refusal.text
    );
    assert!(
        refusal.text.contains("`pintle member remove 1`"),
        "{}",
        refusal.text
    );
    let wrong = pintle_proto::raft::RaftRequest {
        cluster_id: other.stores[&1].cluster_id().to_owned(),
        target: 7,
        ..request
    };
    let refusal = service.handle(wrong).await.refusal.unwrap();
    assert!(
        refusal
            .text
            .contains("if the address of member 7 has changed"),
        "{}",
        refusal.text
    );
    cluster.shutdown().await;
    other.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn fails_over_within_a_second_and_loses_nothing() {
    let mut cluster = Cluster::start(3, 5, usual).await;
    let mut slowest = Duration::ZERO;
    let mut written = 0;
    for _ in 0..5 {
        for _ in 0..10 {
            written += 1;
            let any = cluster.follower().await;
            put(&cluster.stores[&any], "n", &written.to_string())
                .await
                .unwrap();
        }
        let leader = cluster.leader().await;
        cluster.crash(leader).await;
        let killed = Instant::now();
        let survivor = *cluster.stores.keys().next().unwrap();
        written += 1;
        put(&cluster.stores[&survivor], "n", &written.to_string())
            .await
            .unwrap();
        slowest = slowest.max(killed.elapsed());
        assert_eq!(
            get(&cluster.stores[&survivor], "n").await.unwrap(),
            Some(written.to_string())
        );
        cluster.open(leader).await.unwrap();
        cluster.settled(written).await;
    }
    eprintln!("slowest fail-over: {slowest:?}");
    assert!(slowest < Duration::from_secs(1), "{slowest:?}");
    cluster.shutdown().await;
}

/// However long messages take, of those that miss the leader one stands, and the others vote for it.
#[tokio::test(start_paused = true)]
async fn the_first_election_is_won() {
    for seed in 0..12 {
        let mut cluster = Cluster::start(3, seed, usual).await;
        cluster.network.disturb(Duration::from_millis(20), 0, 0);
        let leader = cluster.leader().await;
        let before = cluster.stores[&leader].health().term;
        cluster.crash(leader).await;
        let next = cluster.leader().await;
        let term = cluster.stores[&next].health().term;
        assert_eq!(term, before + 1, "seed {seed}");
        cluster.shutdown().await;
    }
}

/// Those that are left cannot elect another: they say that there is none, until there is one.
#[tokio::test(start_paused = true)]
async fn a_follower_knows_that_its_leader_is_lost() {
    let mut cluster = Cluster::start(3, 6, usual).await;
    let learner = 4;
    cluster.join(learner).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let lost = [1, 2, 3].into_iter().filter(|id| *id != follower);
    for id in lost.clone() {
        cluster.crash(id).await;
    }
    for id in [follower, learner] {
        let store = &cluster.stores[&id];
        timeout(Duration::from_secs(5), store.leaderless(LEASE))
            .await
            .unwrap_or_else(|_| panic!("member {id} believes that {leader} leads"));
        assert_eq!(store.health().leader, None);
    }
    for id in lost {
        cluster.open(id).await.unwrap();
    }
    for store in cluster.stores.values() {
        let led = timeout(Duration::from_secs(5), store.led()).await;
        led.expect("there is a leader again");
    }
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn leading_is_announced_while_the_disk_is_busy() {
    let cluster = Cluster::start(3, 19, often).await;
    let mut busy = Vec::new();
    for store in cluster.stores.values() {
        busy.push(store.inner.machine.writer().lock().await);
    }
    put(&cluster.stores[&1], "a", "1").await.unwrap();
    // By now checkpoints wait for their turn.
    sleep(Duration::from_secs(5)).await;
    cluster.network.isolate(1);
    leads(&cluster.stores[&1], false).await;
    let next = timeout(Duration::from_secs(5), cluster.leader()).await;
    assert_ne!(next.expect("nobody says that it leads"), 1);
    drop(busy);
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_cut_off_leader_stops_leading_and_its_writes_do_not_happen() {
    let cluster = Cluster::start(3, 6, usual).await;
    assert_eq!(cluster.leader().await, 1);
    put(&cluster.stores[&2], "a", "before").await.unwrap();
    cluster.network.isolate(1);
    let cut = Instant::now();
    // At once, while it still believes it leads.
    let old = cluster.stores[&1].clone();
    let late = tokio::spawn(async move { put(&old, "a", "late").await });
    leads(&cluster.stores[&1], false).await;
    assert!(
        cut.elapsed() < Duration::from_secs(1),
        "{:?}",
        cut.elapsed()
    );
    let read = get(&cluster.stores[&1], "a").await.unwrap_err();
    assert!(matches!(read, StoreError::NotLeader { .. }), "{read}");
    let refused = put(&cluster.stores[&1], "a", "later").await.unwrap_err();
    assert!(matches!(refused, StoreError::NotLeader { .. }), "{refused}");
    let late = late.await.unwrap().unwrap_err();
    assert!(matches!(late, StoreError::OutcomeUnknown { .. }), "{late}");
    put(&cluster.stores[&2], "b", "after").await.unwrap();
    assert_eq!(
        get(&cluster.stores[&3], "a").await.unwrap().as_deref(),
        Some("before")
    );
    cluster.network.heal();
    cluster.settled(cluster.stores[&2].revision()).await;
    assert_eq!(local(&cluster.stores[&1], "a").as_deref(), Some("before"));
    assert_eq!(
        get(&cluster.stores[&1], "b").await.unwrap().as_deref(),
        Some("after")
    );
    cluster.shutdown().await;
}

/// Its entries were not applied and not taken back one by one: a snapshot took their place.
#[tokio::test(start_paused = true)]
async fn a_leader_whose_entries_a_snapshot_replaced_can_lead_again() {
    let mut cluster = Cluster::start(3, 20, tight).await;
    assert_eq!(cluster.leader().await, 1);
    cluster.network.isolate(1);
    // As many entries as may be under way at once.
    let mut late = Vec::new();
    for key in ["a", "b"] {
        let old = cluster.stores[&1].clone();
        late.push(tokio::spawn(async move { put(&old, key, "late").await }));
        sleep(Duration::from_millis(1)).await;
    }
    leads(&cluster.stores[&1], false).await;
    cluster.leader().await;
    for at in 0..100 {
        put(&cluster.stores[&2], &at.to_string(), &"x".repeat(1000))
            .await
            .unwrap();
    }
    for late in late {
        let late = late.await.unwrap().unwrap_err();
        assert!(matches!(late, StoreError::OutcomeUnknown { .. }), "{late}");
    }
    let before = cluster.network.sent(Kind::Snapshot);
    cluster.network.heal();
    cluster.settled(100).await;
    assert!(cluster.network.sent(Kind::Snapshot) > before);
    // Of those that are left only it has all of the log.
    let leader = cluster.leader().await;
    let other = if leader == 2 { 3 } else { 2 };
    cluster.crash(other).await;
    put(&cluster.stores[&leader], "b", "1").await.unwrap();
    cluster.crash(leader).await;
    cluster.open(other).await.unwrap();
    leads(&cluster.stores[&1], true).await;
    put(&cluster.stores[&1], "a", "again").await.unwrap();
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_returns_does_not_disturb() {
    let cluster = Cluster::start(3, 7, usual).await;
    let term = cluster.stores[&1].health().term;
    cluster.network.isolate(3);
    sleep(Duration::from_secs(30)).await;
    cluster.network.heal();
    sleep(Duration::from_secs(5)).await;
    assert_eq!(cluster.stores[&1].health().term, term);
    assert!(*cluster.stores[&1].leadership().borrow());
    // Hears nothing, but can speak: it does not depose the leader either.
    cluster.network.cut(1, 3);
    sleep(Duration::from_secs(30)).await;
    assert_eq!(cluster.stores[&1].health().term, term);
    cluster.shutdown().await;
}

/// One has the longer log, the other the newer term: the first learns the term and leads.
#[tokio::test(start_paused = true)]
async fn the_longer_log_wins_over_the_newer_term() {
    let mut cluster = Cluster::start(3, 9, usual).await;
    assert_eq!(cluster.leader().await, 1);
    let term = cluster.stores[&1].health().term;
    cluster.network.isolate(3);
    put(&cluster.stores[&2], "a", "1").await.unwrap();
    // Elections that nobody hears of, as after one that was contested.
    for _ in 0..3 {
        let stand = pintle_proto::raft::RaftRequest {
            cluster_id: cluster.stores[&3].cluster_id().to_owned(),
            target: 3,
            sender: 2,
            kind: Kind::TakeOver.into(),
            ..Default::default()
        };
        let stood = cluster.stores[&3].peer_service().handle(stand).await;
        assert_eq!(stood.refusal, None);
        sleep(Duration::from_secs(1)).await;
    }
    assert_eq!(cluster.stores[&3].health().term, term + 3);
    cluster.crash(1).await;
    cluster.network.heal();
    let healed = Instant::now();
    leads(&cluster.stores[&2], true).await;
    assert!(
        healed.elapsed() < Duration::from_secs(1),
        "{:?}",
        healed.elapsed()
    );
    put(&cluster.stores[&3], "a", "2").await.unwrap();
    cluster.shutdown().await;
}

/// The end of a lease is good in the term it was decided in, so a term must not have two leaders.
#[tokio::test(start_paused = true)]
async fn a_member_votes_for_one_candidate_per_term() {
    let cluster = Cluster::start(3, 10, usual).await;
    let voter = &cluster.stores[&2];
    cluster.network.isolate(2);
    is_leaderless(voter).await;
    let mut granted = Vec::new();
    for candidate in [1, 3, 1] {
        let longer = Position {
            term: 90,
            index: 900,
        };
        let vote = Vote::new(100, candidate);
        let request = pintle_proto::raft::RaftRequest {
            cluster_id: voter.cluster_id().to_owned(),
            target: 2,
            sender: candidate,
            kind: Kind::Vote.into(),
            body: message::encode_vote(&VoteRequest::new(vote, Some(log_id(longer)))),
            ..Default::default()
        };
        let answer = voter.peer_service().handle(request).await;
        granted.push(message::decode_voted(answer.body).unwrap().vote_granted);
    }
    assert_eq!(granted, [true, false, true]);
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_catches_up_by_log_and_by_snapshot() {
    let mut cluster = Cluster::start(3, 8, tight).await;
    // By log.
    cluster.crash(3).await;
    for at in 0..5 {
        put(&cluster.stores[&1], &format!("log/{at}"), "x")
            .await
            .unwrap();
    }
    cluster.open(3).await.unwrap();
    cluster.settled(5).await;
    assert_eq!(cluster.network.sent(Kind::Snapshot), 0);
    // By snapshot.
    cluster.crash(3).await;
    for at in 0..600 {
        let key = format!("snapshot/{}", at % 300);
        put(&cluster.stores[&1], &key, &"y".repeat(1000))
            .await
            .unwrap();
    }
    sleep(Duration::from_secs(1)).await;
    assert!(
        cluster.stores[&1].health().log_bytes < 128 << 10,
        "the log is bounded: {}",
        cluster.stores[&1].health().log_bytes
    );
    cluster.open(3).await.unwrap();
    let request = WatchRequest {
        start: "snapshot/".into(),
        end: prefix_end(b"snapshot/"),
        ..WatchRequest::default()
    };
    let mut watcher = cluster.stores[&3].watch(request.clone()).unwrap();
    // Writes go on meanwhile.
    for at in 0..50 {
        put(&cluster.stores[&2], "during", &at.to_string())
            .await
            .unwrap();
    }
    cluster.settled(655).await;
    assert!(cluster.network.sent(Kind::Snapshot) > 2);
    // What lies between is not known to a watcher that was there before.
    assert!(watcher.next().await.unwrap().is_err());
    assert_eq!(local(&cluster.stores[&3], "during").as_deref(), Some("49"));
    let range = RangeRequest::prefix("snapshot/");
    let (have, want) = (
        cluster.stores[&3].range(&range).unwrap(),
        cluster.stores[&1].range(&range).unwrap(),
    );
    assert_eq!(have, want);
    // At a revision, and watching from one.
    assert!(
        cluster.stores[&3]
            .get_at(b"snapshot/1", 200)
            .unwrap()
            .is_some()
    );
    let mut watcher = cluster.stores[&3]
        .watch(WatchRequest {
            from_revision: Some(400),
            ..request
        })
        .unwrap();
    assert_eq!(
        watcher.next().await.unwrap().unwrap().events[0]
            .kv
            .mod_revision,
        400
    );
    // It restarts from what it got, and can lead.
    cluster.crash(3).await;
    cluster.open(3).await.unwrap();
    cluster.crash(1).await;
    cluster.crash(2).await;
    cluster.open(2).await.unwrap();
    put(&cluster.stores[&3], "end", "1").await.unwrap();
    cluster.settled(656).await;
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_was_interrupted_goes_on_from_there() {
    let mut cluster = Cluster::start(1, 24, tight).await;
    for at in 0..24 {
        // A chunk each.
        let value = "x".repeat(256 << 10);
        put(&cluster.stores[&1], &at.to_string(), &value)
            .await
            .unwrap();
    }
    // By then a checkpoint has all of it, and the log is gone.
    sleep(Duration::from_mins(1)).await;
    cluster.network.disturb(Duration::from_millis(20), 0, 0);
    cluster.join(2).await;
    cluster.settled(24).await;
    let whole = cluster.network.sent(Kind::Snapshot);
    assert!(whole > 24, "{whole} messages");
    // The leader hears of it, or the next change of members makes it send everything again.
    sleep(Duration::from_secs(1)).await;

    cluster.join(3).await;
    while cluster.network.sent(Kind::Snapshot) < whole * 2 - 4 {
        sleep(Duration::from_millis(1)).await;
    }
    cluster.network.isolate(3);
    sleep(Duration::from_secs(2)).await;
    assert_eq!(cluster.stores[&3].revision(), 0, "it has all of it already");
    let lost = cluster.network.sent(Kind::Snapshot);
    cluster.network.heal();
    cluster.settled(24).await;
    let after = cluster.network.sent(Kind::Snapshot) - lost;
    assert!(
        after <= whole / 2,
        "{after} more messages for what takes {whole}"
    );
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_takes_no_more_than_it_can_apply() {
    let cluster = Cluster::start(3, 20, usual).await;
    // Its disk takes nothing of the state any more, while its log goes on.
    let disk = cluster.stores[&3].inner.machine.writer().lock().await;
    let value = "x".repeat(1 << 20);
    for at in 0..120 {
        put(&cluster.stores[&1], &format!("k{at}"), &value)
            .await
            .unwrap();
    }
    sleep(Duration::from_secs(5)).await;
    let (behind, leader) = (cluster.stores[&3].health(), cluster.stores[&1].health());
    assert!(behind.log_index < leader.log_index, "{behind:?}");
    assert_eq!(behind.leader, Some(1), "it hears the leader");
    drop(disk);
    cluster.settled(120).await;
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn followers_forward_at_once_and_each_write_happens_once() {
    let cluster = Cluster::start(3, 9, usual).await;
    cluster.network.disturb(Duration::from_millis(5), 100, 0);
    let writers = (0..60_u64).map(|at| {
        let store = cluster.stores[&(at % 3 + 1)].clone();
        async move {
            // An increment done twice would be seen.
            loop {
                let count = get(&store, "count").await.unwrap();
                let now = store.get(b"count").unwrap();
                let next = now.as_ref().map_or(0, |kv| {
                    String::from_utf8_lossy(&kv.value).parse::<u64>().unwrap()
                }) + 1;
                drop(count);
                let txn = Txn {
                    compares: vec![crate::key_value::Compare::mod_revision(
                        "count",
                        now.map_or(0, |kv| kv.mod_revision),
                    )],
                    success: vec![Op::put("count", next.to_string())],
                    ..Txn::default()
                };
                if store.txn(txn).await.unwrap().succeeded {
                    return;
                }
            }
        }
    });
    futures_util::future::join_all(writers).await;
    assert_eq!(
        get(&cluster.stores[&2], "count").await.unwrap().as_deref(),
        Some("60")
    );
    assert_eq!(cluster.stores[&1].revision(), 60);
    let refused = cluster.stores[&2].revoke_lease(7).await.unwrap_err();
    assert!(
        matches!(
            refused,
            StoreError::Rejected(Rejection::LeaseNotFound { id: 7 })
        ),
        "a rejection keeps its kind on the way: {refused}"
    );
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_is_told_what_is_too_large_to_send() {
    let cluster = Cluster::start(2, 21, usual).await;
    let value = |at: u64| format!("{at:02}").repeat(1 << 19);
    for at in 0..65 {
        put(&cluster.stores[&1], &format!("k{at:02}"), &value(at))
            .await
            .unwrap();
    }
    let follower = &cluster.stores[&cluster.follower().await];
    let txn = Txn {
        success: vec![Op::Delete {
            start: "k".into(),
            end: prefix_end(b"k"),
        }],
        ..Txn::default()
    };
    let mut deleted = follower.txn(txn).await.unwrap();
    let Some(crate::key_value::OpResponse::Delete { prev }) = deleted.responses.pop() else {
        panic!("{deleted:?}")
    };
    assert_eq!(prev.len(), 65);
    for (kv, at) in prev.iter().zip(0..) {
        assert_eq!((kv.version, kv.mod_revision), (1, at + 1));
        assert!(kv.value == value(at).as_bytes(), "{at}");
    }
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_lease_gets_its_whole_time_from_a_new_leader() {
    let ttl = Duration::from_secs(10);
    let mut cluster = Cluster::start(3, 10, usual).await;
    let follower = cluster.follower().await;
    let lease = cluster.stores[&follower].grant_lease(0, ttl).await.unwrap();
    let bound = Txn {
        success: vec![Op::Put {
            key: "bound".into(),
            value: "1".into(),
            lease,
        }],
        ..Txn::default()
    };
    cluster.stores[&follower].txn(bound).await.unwrap();
    sleep(Duration::from_secs(8)).await;
    let kept = Instant::now();
    assert_eq!(
        cluster.stores[&follower]
            .keep_lease_alive(lease)
            .await
            .unwrap(),
        ttl
    );
    sleep(Duration::from_secs(8)).await;
    let leader = cluster.leader().await;
    cluster.crash(leader).await;
    let survivor = *cluster.stores.keys().next().unwrap();
    let elected = cluster.leader().await;
    let elected_at = Instant::now();
    while get(&cluster.stores[&survivor], "bound")
        .await
        .unwrap()
        .is_some()
    {
        sleep(Duration::from_millis(50)).await;
    }
    assert!(
        elected_at.elapsed() >= Duration::from_millis(9900),
        "never early"
    );
    assert!(
        elected_at.elapsed() < ttl + Duration::from_secs(2),
        "but it ends"
    );
    assert!(kept.elapsed() > ttl);
    let gone = cluster.stores[&elected]
        .keep_lease_alive(lease)
        .await
        .unwrap_err();
    assert!(
        matches!(gone, StoreError::Rejected(Rejection::LeaseNotFound { .. })),
        "{gone}"
    );
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_member_without_data_joins_anew() {
    let mut cluster = Cluster::start(3, 11, usual).await;
    put(&cluster.stores[&1], "a", "1").await.unwrap();
    cluster.crash(2).await;
    cluster.stores[&1].remove_member(2).await.unwrap();
    cluster.wipe(2);
    cluster.join(4).await;
    let early = cluster.stores[&1].promote(9).await.unwrap_err();
    assert!(
        early.to_string().contains("add it as a learner first"),
        "{early}"
    );
    cluster.stores[&1].promote(4).await.unwrap();
    cluster.settled(1).await;
    assert_eq!(local(&cluster.stores[&4], "a").as_deref(), Some("1"));
    let taken = cluster.stores[&1]
        .add_learner(5, "member-4:1")
        .await
        .unwrap_err();
    assert!(
        taken.to_string().contains("already used by member 4"),
        "{taken}"
    );
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_promotion_is_finished() {
    let mut cluster = Cluster::start(2, 14, usual).await;
    cluster.join(3).await;
    cluster.network.disturb(Duration::from_millis(20), 0, 0);
    let leader = cluster.stores[&1].clone();
    let promoted = tokio::spawn(async move { leader.promote(3).await });
    // The first of two steps has arrived, and the leader does not know yet.
    let votes = |member: &Member| member.id == 3 && member.voter;
    while !cluster.stores[&2].members().iter().any(votes) {
        sleep(Duration::from_millis(1)).await;
    }
    cluster.crash(1).await;
    promoted.await.unwrap().unwrap_err();
    cluster.open(1).await.unwrap();
    cluster.leader().await;
    sleep(Duration::from_secs(5)).await;
    // Two of three go on, whichever they are.
    cluster.crash(1).await;
    put(&cluster.stores[&2], "a", "1").await.unwrap();
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_removal_that_nobody_waits_for_is_finished() {
    let cluster = Cluster::start(2, 15, usual).await;
    let store = &cluster.stores[&1];
    let alone = poll_fn(|_| match store.members().len() {
        1 => Poll::Ready(()),
        _ => Poll::Pending,
    });
    // Who asked goes away when the change is made and not yet answered.
    tokio::select! {
        biased;
        () = alone => {}
        removed = store.remove_member(2) => panic!("{removed:?}"),
    }
    put(store, "a", "1").await.unwrap();
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_learner_that_waits_never_forms_a_group() {
    let mut cluster = Cluster::start(1, 12, usual).await;
    cluster.open(2).await.unwrap();
    sleep(Duration::from_secs(5)).await;
    assert_eq!(cluster.stores[&2].health().leader, None);
    assert!(cluster.stores[&2].members().is_empty());
    let write = put(&cluster.stores[&2], "a", "1").await.unwrap_err();
    assert!(
        matches!(write, StoreError::NotLeader { leader: None }),
        "{write}"
    );
    // Not after a restart either.
    cluster.crash(2).await;
    cluster.open(2).await.unwrap();
    assert!(!*cluster.stores[&2].leadership().borrow());
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_crash_around_an_installation_leaves_the_old_state_or_the_new() {
    let mut cluster = Cluster::start(3, 13, usual).await;
    put(&cluster.stores[&1], "a", "old").await.unwrap();
    cluster.settled(1).await;
    for complete in [false, true] {
        cluster.crash(3).await;
        for at in 0..20 {
            put(&cluster.stores[&1], "a", &at.to_string())
                .await
                .unwrap();
        }
        let machine = &cluster.stores[&1].inner.machine;
        let base = machine.flushed().unwrap();
        let last = base.state().applied;
        let incoming = cluster.directory(3).join("incoming.redb");
        let mut source = Source::new(base);
        let mut sink = Sink::create(&RealDisk, incoming.clone()).unwrap();
        loop {
            source = source.at(sink.offset(), &Background::Here).await.unwrap();
            let Some(chunk) = source.chunk() else { break };
            sink.write(chunk).unwrap();
        }
        if complete {
            // Put in place, and the log not yet purged of what it replaces.
            let path = sink.finish(last).unwrap();
            std::fs::rename(path, cluster.directory(3).join("state.redb")).unwrap();
        } else {
            drop(sink);
        }
        cluster.open(3).await.unwrap();
        assert!(!incoming.exists());
        let newest = put(&cluster.stores[&2], "b", "1").await.unwrap();
        cluster.settled(newest).await;
        assert_eq!(local(&cluster.stores[&3], "a").as_deref(), Some("19"));
    }
    cluster.shutdown().await;
}

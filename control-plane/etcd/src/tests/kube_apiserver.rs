//! The requests that kube-apiserver's storage makes (`k8s.io/apiserver/pkg/storage/etcd3`), and what
//! it takes from the answers. With the program itself: `tests/privileged/kube_apiserver.rs`.

use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;
use pb::response_op::Response;
use pb::watch_request::RequestUnion;
use pintle_proto::etcd::etcdserverpb as pb;
use pintle_proto::etcd::mvccpb::event::EventType;
use pintle_proto::etcd::mvccpb::{Event, KeyValue};
use tonic::Code;

use super::watches::Stream;
use super::{Server, get, keys, put, refused};

const PODS: &str = "/registry/pods/";
const PODS_END: &str = "/registry/pods0";

/// What a write that depends on a revision came to.
struct Written {
    succeeded: bool,
    revision: i64,
    /// The object as it is, when it is not as expected.
    found: Option<KeyValue>,
}

impl Server {
    /// Does `request` if the object was last written at `revision`; 0 is an object that is not there.
    async fn write_over(&self, key: &str, revision: i64, request: Request) -> Written {
        let op = |request| pb::RequestOp {
            request: Some(request),
        };
        let txn = pb::TxnRequest {
            compare: vec![pb::Compare {
                result: CompareResult::Equal.into(),
                target: CompareTarget::Mod.into(),
                key: key.to_owned().into(),
                target_union: Some(TargetUnion::ModRevision(revision)),
                ..pb::Compare::default()
            }],
            success: vec![op(request)],
            failure: vec![op(Request::RequestRange(get(key)))],
        };
        let mut done = self.txn(txn).await.unwrap();
        let found = match done.responses.remove(0).response {
            Some(Response::ResponseRange(mut range)) => range.kvs.pop(),
            _ => None,
        };
        Written {
            succeeded: done.succeeded,
            revision: done.header.unwrap().revision,
            found,
        }
    }

    async fn put_over(&self, key: &str, revision: i64, value: &str) -> Written {
        let request = Request::RequestPut(put(key, value));
        self.write_over(key, revision, request).await
    }

    async fn delete_over(&self, key: &str, revision: i64) -> Written {
        let request = Request::RequestDeleteRange(pb::DeleteRangeRequest {
            key: key.to_owned().into(),
            ..pb::DeleteRangeRequest::default()
        });
        self.write_over(key, revision, request).await
    }
}

/// A page of the pods: from a key on, at a revision or, for 0, now.
fn page(from: &str, limit: i64, revision: i64) -> pb::RangeRequest {
    pb::RangeRequest {
        range_end: PODS_END.into(),
        limit,
        revision,
        ..get(from)
    }
}

/// As the API server reads an event: whether it creates, the value, and the one before.
fn told(event: &Event) -> (EventType, bool, String, Option<String>) {
    let text = |kv: &KeyValue| String::from_utf8_lossy(&kv.value).into_owned();
    let kv = event.kv.as_ref().unwrap();
    let created = kv.create_revision == kv.mod_revision;
    let before = event.prev_kv.as_ref().map(text);
    (event.r#type(), created, text(kv), before)
}

#[tokio::test]
async fn an_object_is_written_over_the_revision_that_was_read() {
    let server = Server::start().await;
    let key = "/registry/pods/default/web";
    let created = server.put_over(key, 0, "1").await;
    assert!(created.succeeded);
    let again = server.put_over(key, 0, "again").await;
    assert!(!again.succeeded);
    let found = again.found.unwrap();
    assert_eq!(
        (&found.value[..], found.mod_revision),
        (&b"1"[..], created.revision)
    );
    let updated = server.put_over(key, created.revision, "2").await;
    assert!(updated.succeeded && updated.revision > created.revision);
    for stale in [
        server.put_over(key, created.revision, "stale").await,
        server.delete_over(key, created.revision).await,
    ] {
        assert!(!stale.succeeded);
        assert_eq!(stale.found.unwrap().mod_revision, updated.revision);
    }
    assert!(server.delete_over(key, updated.revision).await.succeeded);
    let gone = server.delete_over(key, updated.revision).await;
    assert!(!gone.succeeded && gone.found.is_none());
}

#[tokio::test]
async fn a_list_is_read_in_pages_of_one_revision() {
    let server = Server::start().await;
    for name in ["a", "b", "c", "d", "e"] {
        server.put(&format!("{PODS}{name}"), "old").await;
    }
    server.put("/registry/podtemplates/a", "").await;
    let first = server.range(page(PODS, 2, 0)).await;
    let at = first.header.unwrap().revision;
    assert_eq!(keys(&first.kvs), ["/registry/pods/a", "/registry/pods/b"]);
    assert_eq!((first.more, first.count), (true, 5));

    server.put("/registry/pods/bb", "new").await;
    server.put("/registry/pods/c", "new").await;
    assert!(
        server
            .delete_over("/registry/pods/d", at - 2)
            .await
            .succeeded
    );
    let second = server.range(page("/registry/pods/b\0", 2, at)).await;
    assert_eq!(keys(&second.kvs), ["/registry/pods/c", "/registry/pods/d"]);
    assert!(second.kvs.iter().all(|kv| &kv.value[..] == b"old"));
    // What is left is told to the client; the header is of now.
    assert_eq!((second.more, second.count), (true, 3));
    assert_eq!(second.header.unwrap().revision, at + 3);

    server.store.compact(at.unsigned_abs() + 1).await.unwrap();
    let last = server.kv().range(page("/registry/pods/d\0", 2, at)).await;
    assert_eq!(
        refused(last),
        (
            Code::OutOfRange,
            "etcdserver: mvcc: required revision has been compacted".to_owned()
        )
    );
}

#[tokio::test]
async fn a_watch_goes_on_from_a_list_and_says_how_far_it_is() {
    let server = Server::start().await;
    let pod = "/registry/pods/default/web";
    server.put(pod, "1").await;
    let listed = server.range(page(PODS, 500, 0)).await;
    let at = listed.header.unwrap().revision;
    server.put(pod, "2").await;
    let mut stream = Stream::open(&server).await;
    stream
        .create(pb::WatchCreateRequest {
            key: PODS.into(),
            range_end: PODS_END.into(),
            start_revision: at + 1,
            progress_notify: true,
            prev_kv: true,
            ..pb::WatchCreateRequest::default()
        })
        .await;
    let last = server.put("/registry/pods/default/new", "1").await;
    assert!(server.delete_over(pod, at + 1).await.succeeded);
    let mut events = Vec::new();
    while events.len() < 3 {
        events.extend(stream.next().await.events);
    }
    let text = |text: &str| Some(text.to_owned());
    assert_eq!(
        events.iter().map(told).collect::<Vec<_>>(),
        [
            (EventType::Put, false, "2".to_owned(), text("1")),
            (EventType::Put, true, "1".to_owned(), None),
            // The object's last state is what a client hears of a deletion.
            (EventType::Delete, false, String::new(), text("2")),
        ]
    );
    let deleted = events[2].kv.as_ref().unwrap();
    assert_eq!(deleted.mod_revision, last + 1);

    // A consistent read from the API server's cache: the store's revision, then progress until the
    // cache is there. Others' writes are none of this watch's events but count.
    server.put_own("/registry/pods/pintle/own").await;
    let now = server.range(get(PODS)).await.header.unwrap().revision;
    assert_eq!(now, last + 2);
    loop {
        let progress = pb::WatchProgressRequest {};
        stream.ask(RequestUnion::ProgressRequest(progress)).await;
        let told = stream.next().await;
        assert!(told.events.is_empty() && !told.canceled, "{told:?}");
        if told.header.unwrap().revision >= now {
            break;
        }
    }
}

#[tokio::test]
async fn one_of_several_compactors_compacts() {
    let server = Server::start().await;
    // The key's version is the clock: who counts it up compacts, others learn the time.
    let take_turn = async |time: i64, revision: i64| {
        let key = "compact_rev_key";
        let txn = pb::TxnRequest {
            compare: vec![pb::Compare {
                result: CompareResult::Equal.into(),
                target: CompareTarget::Version.into(),
                key: key.into(),
                target_union: Some(TargetUnion::Version(time)),
                ..pb::Compare::default()
            }],
            success: vec![pb::RequestOp {
                request: Some(Request::RequestPut(put(key, &revision.to_string()))),
            }],
            failure: vec![pb::RequestOp {
                request: Some(Request::RequestRange(get(key))),
            }],
        };
        server.txn(txn).await.unwrap()
    };
    let first = take_turn(0, 0).await;
    assert!(first.succeeded);
    let late = take_turn(0, 0).await;
    let Some(Response::ResponseRange(range)) = &late.responses[0].response else {
        panic!("{late:?}")
    };
    assert_eq!((late.succeeded, range.kvs[0].version), (false, 1));
    let revision = first.header.unwrap().revision;
    assert!(take_turn(1, revision).await.succeeded);
    let compact = pb::CompactionRequest {
        revision,
        physical: false,
    };
    server.kv().compact(compact).await.unwrap();
    assert_eq!(server.store.compacted_revision(), revision.unsigned_abs());
}

#[tokio::test]
async fn events_end_with_the_lease_they_share() {
    let server = Server::start().await;
    let grant = pb::LeaseGrantRequest { ttl: 3660, id: 0 };
    let lease = server
        .lease()
        .lease_grant(grant)
        .await
        .unwrap()
        .into_inner();
    assert_eq!(lease.ttl, 3660);
    for name in ["a", "b"] {
        let key = format!("/registry/events/default/{name}");
        let event = pb::PutRequest {
            lease: lease.id,
            ..put(&key, name)
        };
        let created = server.write_over(&key, 0, Request::RequestPut(event)).await;
        assert!(created.succeeded);
    }
    let mut stream = Stream::open(&server).await;
    stream
        .create(pb::WatchCreateRequest {
            key: "/registry/events/".into(),
            range_end: "/registry/events0".into(),
            prev_kv: true,
            ..pb::WatchCreateRequest::default()
        })
        .await;
    let revoke = pb::LeaseRevokeRequest { id: lease.id };
    server.lease().lease_revoke(revoke).await.unwrap();
    let mut gone = Vec::new();
    while gone.len() < 2 {
        gone.extend(stream.next().await.events);
    }
    let gone: Vec<_> = gone.iter().map(told).collect();
    let text = |text: &str| Some(text.to_owned());
    assert_eq!(
        gone,
        [
            (EventType::Delete, false, String::new(), text("a")),
            (EventType::Delete, false, String::new(), text("b")),
        ]
    );
}

#[tokio::test]
async fn the_version_is_one_whose_watches_can_be_asked() {
    let server = Server::start().await;
    let status = server.maintenance().status(pb::StatusRequest {}).await;
    let version = status.unwrap().into_inner().version;
    // Below 3.5.13 it lets no list come from its cache.
    let (numbers, _build) = version.split_once('+').unwrap_or((&version, ""));
    let numbers: Vec<u32> = numbers.split('.').map(|it| it.parse().unwrap()).collect();
    assert!(numbers >= vec![3, 5, 13], "{version}");
}

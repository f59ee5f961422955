//! An etcd that goes away, comes back, is shared, asks for certificates, or is another one.

use std::time::Duration;

use pintle_store::{Op, StoreError, Txn};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair,
};

use super::server::Etcd;
use super::{delete, events, open_at, put, value, watch};
use crate::{Datastore, EtcdAddress, EtcdTls, OpenError, Probe, State, Trouble};

#[tokio::test]
async fn nothing_is_lost_when_etcd_is_killed() {
    let Some(mut etcd) = Etcd::start() else {
        return;
    };
    let store = Datastore::from(etcd.open().await);
    let mut watcher = watch(&store, "/a", store.revision() + 1).unwrap();
    put(&store, "/a", "1").await;
    assert_eq!(events(&mut watcher, 1).await, ["+/a=1()"]);

    etcd.kill();
    let refused = store.linearizable().await.unwrap_err();
    assert!(
        matches!(&refused, StoreError::Unavailable { cause } if cause.contains("127.0.0.1")),
        "{refused:?}"
    );
    let write = Txn {
        success: vec![Op::put("/a", "lost")],
        ..Txn::default()
    };
    let refused = store.txn(write).await.unwrap_err();
    assert!(matches!(refused, StoreError::Unavailable { .. }));
    assert!(matches!(store.trouble(), Some(Trouble::Passing(_))));
    store.fails(Duration::from_millis(1)).await;
    assert_eq!(value(&store, "/a").unwrap(), "1", "what is here stays");

    etcd.up();
    pintle_wait::retry(async || store.linearizable().await).await;
    store.works().await;
    put(&store, "/a", "2").await;
    assert_eq!(events(&mut watcher, 1).await, ["+/a=2(1)"]);
    assert_eq!(store.trouble(), None);
}

#[tokio::test]
async fn a_probe_writes_nothing_and_finds_a_full_or_dead_etcd() {
    let quota = "--quota-backend-bytes=500000".to_owned();
    let Some(mut etcd) = Etcd::prepare(vec![quota]) else {
        return;
    };
    etcd.up();
    let store = Datastore::from(etcd.open().await);
    let (mut probe, before) = (Probe::new(store.clone()), store.revision());
    assert_eq!(probe.run().await, Some(State::Ready));
    assert_eq!(store.linearizable().await.unwrap(), before);

    let large = Txn {
        success: vec![Op::put("/a", "x".repeat(1 << 20))],
        ..Txn::default()
    };
    store.txn(large).await.unwrap_err();
    let full = probe.run().await;
    assert!(matches!(full, Some(State::ReadOnly(_))), "{full:?}");

    etcd.kill();
    assert_eq!(probe.run().await, None);
    assert!(matches!(store.diagnose(), State::Unavailable(_)));
}

#[tokio::test]
async fn a_full_etcd_serves_current_reads_and_a_start() {
    let quota = "--quota-backend-bytes=500000".to_owned();
    let Some(mut etcd) = Etcd::prepare(vec![quota]) else {
        return;
    };
    etcd.up();
    let (store, peer) = (etcd.open().await, etcd.open().await);
    let (store, peer) = (Datastore::from(store), Datastore::from(peer));
    let mut other = etcd.address("etcd");
    other.prefix = "/other".to_owned();
    let other = Datastore::from(open_at(other, None, Duration::ZERO).await.unwrap());
    for key in ["/a", "/b", "/c"] {
        put(&peer, key, "ours").await;
        put(&other, key, "theirs").await;
    }
    let large = Txn {
        success: vec![Op::put("/a", "x".repeat(1 << 20))],
        ..Txn::default()
    };
    other.txn(large).await.unwrap_err();

    delete(&other, "/a").await;
    store.linearizable().await.unwrap();
    delete(&peer, "/b").await;
    delete(&other, "/b").await;
    store.linearizable().await.unwrap();
    let started = Datastore::from(etcd.open().await);
    started.linearizable().await.unwrap();
    for store in [&store, &started] {
        assert_eq!(value(store, "/a").unwrap(), "ours");
        assert_eq!(value(store, "/b"), None);
    }

    // A server whose watch is behind must not call its data current.
    store.shutdown().await;
    delete(&peer, "/c").await;
    store.linearizable().await.unwrap_err();
    started.linearizable().await.unwrap();
    assert_eq!(value(&started, "/c"), None);
}

/// Three members of one cluster.
pub(super) fn three_members() -> Option<[Etcd; 3]> {
    let prepare = || Etcd::prepare(Vec::new());
    let mut members = [prepare()?, prepare()?, prepare()?];
    let peers = members.each_ref().map(|member| member.ports[1]);
    let peers = peers.map(|port| format!("m{port}=http://127.0.0.1:{port}"));
    for member in &mut members {
        member.more = vec![
            format!("--name=m{}", member.ports[1]),
            format!("--initial-cluster={}", peers.join(",")),
            // Etcd's own, for a busy machine: here members wait for each other.
            "--heartbeat-interval=100".to_owned(),
            "--election-timeout=1000".to_owned(),
        ];
        member.up();
    }
    Some(members)
}

#[tokio::test]
async fn any_one_of_three_members_may_be_down() {
    let Some(mut members) = three_members() else {
        return;
    };
    let clients = members.each_ref().map(|member| member.ports[0]);
    let clients = clients.map(|port| format!("127.0.0.1:{port}"));
    let address: EtcdAddress = format!("etcd://{}", clients.join(",")).parse().unwrap();
    let open = || open_at(address.clone(), None, Duration::from_mins(1));
    let store = Datastore::from(open().await.unwrap());
    let mut watcher = watch(&store, "/a", store.revision() + 1).unwrap();
    for (index, written) in ["1", "2", "3"].into_iter().enumerate() {
        members[index].kill();
        let write = || Txn {
            success: vec![Op::put("/a", written)],
            ..Txn::default()
        };
        // Until the two that are left have a leader.
        pintle_wait::retry(async || store.txn(write()).await).await;
        let is_news = |event: &String| event.starts_with(&format!("+/a={written}("));
        while !events(&mut watcher, 1).await.iter().any(is_news) {}
        let late = Datastore::from(open().await.expect("a server starts meanwhile"));
        assert_eq!(value(&late, "/a").unwrap(), written);
        members[index].up();
    }
}

#[tokio::test]
async fn others_may_write_to_the_same_etcd() {
    let Some(etcd) = Etcd::start() else { return };
    let store = Datastore::from(etcd.open().await);
    let mut other = etcd.address("etcd");
    other.prefix = "/other".to_owned();
    let other = open_at(other, None, Duration::from_mins(1)).await;
    let other = Datastore::from(other.unwrap());
    put(&store, "/a", "ours").await;
    let theirs = put(&other, "/a", "theirs").await;
    // No event of ours has that revision; waiting for it comes to an end all the same.
    assert!(store.linearizable().await.unwrap() >= theirs);
    assert_eq!(value(&store, "/a").unwrap(), "ours");
    assert_eq!(value(&other, "/a").unwrap(), "theirs");
}

#[tokio::test]
async fn an_etcd_without_what_was_there_is_noticed() {
    let Some(mut etcd) = Etcd::start() else {
        return;
    };
    let store = Datastore::from(etcd.open().await);
    for value in ["1", "2", "3", "4"] {
        put(&store, "/a", value).await;
    }
    etcd.kill();
    etcd.up_in("empty");
    let cause = loop {
        match store.linearizable().await.unwrap_err() {
            StoreError::Unavailable { cause } if cause.contains("restored") => break cause,
            _ => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    };
    assert!(cause.contains("restart pintle"), "{cause}");
    assert!(matches!(store.trouble(), Some(Trouble::Lasting(_))));
}

#[tokio::test]
async fn an_etcd_that_is_not_there_is_named() {
    let Some(etcd) = Etcd::prepare(Vec::new()) else {
        return;
    };
    let refused = etcd.open_with("etcd", None, Duration::ZERO).await;
    let refused = refused.unwrap_err().to_string();
    let address = etcd.address("etcd").to_string();
    assert!(
        refused.starts_with(&format!("--datastore {address}: ")),
        "{refused}"
    );
    assert!(refused.contains("refused"), "{refused}");
}

/// Certificates of one CA, as files.
struct Certificates(tempfile::TempDir);

impl Certificates {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut ca = CertificateParams::new(Vec::new()).unwrap();
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca = CertifiedIssuer::self_signed(
            ca,
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        )
        .unwrap();
        std::fs::write(dir.path().join("ca"), ca.pem()).unwrap();
        for name in ["server", "client", "expired"] {
            let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
            let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
            params.extended_key_usages = vec![
                ExtendedKeyUsagePurpose::ServerAuth,
                ExtendedKeyUsagePurpose::ClientAuth,
            ];
            if name == "expired" {
                params.not_after = rcgen::date_time_ymd(2020, 1, 1);
            }
            let certificate = params.signed_by(&key, &ca).unwrap();
            std::fs::write(dir.path().join(name), certificate.pem()).unwrap();
            std::fs::write(dir.path().join(format!("{name}.key")), key.serialize_pem()).unwrap();
        }
        Self(dir)
    }

    fn path(&self, name: &str) -> std::path::PathBuf {
        self.0.path().join(name)
    }

    fn flags(&self) -> Vec<String> {
        let flag = |flag: &str, name| format!("--{flag}={}", self.path(name).display());
        vec![
            flag("cert-file", "server"),
            flag("key-file", "server.key"),
            flag("trusted-ca-file", "ca"),
            "--client-cert-auth".to_owned(),
        ]
    }
}

#[tokio::test]
async fn etcd_is_reached_over_tls() {
    let certificates = Certificates::new();
    let Some(mut etcd) = Etcd::prepare(certificates.flags()) else {
        return;
    };
    etcd.up();
    let mut tls = EtcdTls {
        ca: certificates.path("ca"),
        identity: Some((certificates.path("client"), certificates.path("client.key"))),
    };
    let patience = Duration::from_mins(1);
    let opened = etcd.open_with("etcds", Some(tls.clone()), patience).await;
    let store = Datastore::from(opened.unwrap());
    put(&store, "/a", "1").await;

    tls.identity = None;
    let refused = etcd.open_with("etcds", Some(tls.clone()), Duration::ZERO);
    assert!(matches!(refused.await, Err(OpenError::Unreachable { .. })));
    tls.ca = certificates.path("server.key");
    let refused = etcd.open_with("etcds", Some(tls), Duration::ZERO).await;
    let refused = refused.unwrap_err().to_string();
    assert!(refused.starts_with("--datastore-ca "), "{refused}");
}

#[tokio::test]
async fn connections_outlive_an_expired_certificate_and_new_ones_name_it() {
    let certificates = Certificates::new();
    let Some(mut etcd) = Etcd::prepare(certificates.flags()) else {
        return;
    };
    etcd.up();
    let tls = EtcdTls {
        ca: certificates.path("ca"),
        identity: Some((certificates.path("client"), certificates.path("client.key"))),
    };
    let open = || etcd.open_with("etcds", Some(tls.clone()), Duration::from_mins(1));
    let from = put(&Datastore::from(open().await.unwrap()), "/a", "1").await;
    let store = Datastore::from(open().await.unwrap());
    put(&store, "/a", "2").await;
    for end in ["", ".key"] {
        let path = |name: &str| certificates.path(&format!("{name}{end}"));
        std::fs::copy(path("expired"), path("client")).unwrap();
    }
    // The history needs a connection that the server has not had yet.
    let mut watcher = watch(&store, "/a", from).unwrap();
    assert_eq!(events(&mut watcher, 2).await, ["+/a=1()", "+/a=2(1)"]);

    etcd.kill();
    etcd.up();
    let mut probe = Probe::new(store.clone());
    pintle_wait::retry(async || {
        assert_eq!(probe.run().await, None);
        let cause = store.diagnose().cause().unwrap().to_owned();
        let is_named = cause.contains("fatal alert") && cause.contains("Certificate");
        is_named.then_some(()).ok_or(cause)
    })
    .await;
}

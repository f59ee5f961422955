//! An etcd that goes away, comes back, is shared, asks for certificates, or is another one.

use std::time::Duration;

use pintle_store::{Op, StoreError, Txn};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair,
};

use super::server::Etcd;
use super::{events, open_at, put, value, watch};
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
    while store.linearizable().await.is_err() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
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

/// Three members of one cluster.
fn three_members() -> Option<[Etcd; 3]> {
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
        while store.txn(write()).await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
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
        let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate().unwrap()).unwrap();
        std::fs::write(dir.path().join("ca"), ca.pem()).unwrap();
        for name in ["server", "client"] {
            let key = KeyPair::generate().unwrap();
            let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
            params.extended_key_usages = vec![
                ExtendedKeyUsagePurpose::ServerAuth,
                ExtendedKeyUsagePurpose::ClientAuth,
            ];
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

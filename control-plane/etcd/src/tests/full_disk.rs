//! A full disk, as clients hear of it.

use std::path::Path;
use std::time::Duration;

use pb::alarm_request::AlarmAction;
use pintle_proto::etcd::etcdserverpb as pb;
use tonic::{Code, Status};

use super::{PATIENCE, Server, get, put, refused};

#[tokio::test]
async fn the_alarm_stands_and_puts_are_refused_while_the_disk_is_full() {
    let name = "tests::full_disk::the_alarm_stands_and_puts_are_refused_while_the_disk_is_full";
    let Some(disk) = pintle_needs::small_disk(name) else {
        return;
    };
    let server = Server::start_with(|config| {
        config.reserve_bytes = 4 << 20;
        config.segment_bytes = 32 << 10;
        config.progress_interval = Duration::from_millis(100);
    })
    .await;
    let alarm = async |action: AlarmAction| {
        let request = pb::AlarmRequest {
            action: action.into(),
            ..pb::AlarmRequest::default()
        };
        let answer = server.maintenance().alarm(request).await?;
        Ok::<_, Status>(answer.into_inner().alarms)
    };
    let ballast = Path::new(&disk).join("ballast");
    std::fs::write(&ballast, vec![1; 32 << 20]).unwrap_err();
    // The first ones still find room in the log, and the next the reserve.
    let value = "x".repeat(1000);
    let refusal = loop {
        let written = server.kv().put(put("a", &value)).await;
        if written.is_err() {
            break refused(written);
        }
    };
    assert_eq!(
        refusal,
        (
            Code::ResourceExhausted,
            "etcdserver: mvcc: database space exceeded".to_owned()
        )
    );
    let nospace = pb::AlarmMember {
        member_id: 1,
        alarm: pb::AlarmType::Nospace.into(),
    };
    assert_eq!(alarm(AlarmAction::Get).await.unwrap(), [nospace]);
    let disarmed = refused(alarm(AlarmAction::Deactivate).await);
    assert_eq!(disarmed.0, Code::FailedPrecondition);
    assert_eq!(server.etcd.health().await.1["reason"], "ALARM NOSPACE");
    // It reads, and deletes.
    assert_eq!(server.range(get("a")).await.count, 1);
    let delete = pb::DeleteRangeRequest {
        key: "a".into(),
        ..pb::DeleteRangeRequest::default()
    };
    server.kv().delete_range(delete).await.unwrap();

    std::fs::remove_file(&ballast).unwrap();
    let is_over = async || alarm(AlarmAction::Get).await.unwrap().is_empty();
    pintle_wait::within(PATIENCE, "the end of the alarm", is_over).await;
    server.put("a", "again").await;
    assert!(alarm(AlarmAction::Deactivate).await.unwrap().is_empty());
}

#[tokio::test]
async fn past_the_quota_only_growth_is_refused() {
    let server = Server::start().await;
    server.put("a", "12345").await;
    server.put_own("/registry/other").await;
    let size = "/etcd/a12345".len() as u64;
    assert_eq!(crate::stored_size(&server.store).unwrap(), (1, size));

    server.is_over_quota.send_replace(true);
    for (key, value) in [("a", "123456"), ("b", "")] {
        let refusal = refused(server.kv().put(put(key, value)).await);
        assert_eq!(refusal.0, Code::ResourceExhausted);
    }
    let lease = server
        .lease()
        .lease_grant(pb::LeaseGrantRequest::default())
        .await;
    assert_eq!(refused(lease).0, Code::ResourceExhausted);
    let alarms = server
        .maintenance()
        .alarm(pb::AlarmRequest::default())
        .await;
    assert_eq!(alarms.unwrap().into_inner().alarms.len(), 1);
    server.put("a", "54321").await;
    let delete = pb::DeleteRangeRequest {
        key: "a".into(),
        ..pb::DeleteRangeRequest::default()
    };
    server.kv().delete_range(delete).await.unwrap();

    server.is_over_quota.send_replace(false);
    server.put("b", "again").await;
}

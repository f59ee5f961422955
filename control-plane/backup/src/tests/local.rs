//! The local backups of a server that has got a destination.

use std::fs;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use pintle_store::Store;

use super::Fixture;
use crate::{BackupConfig, Backups, Cluster, Holdings, Repository};

struct Server {
    store: Store,
    holdings: Holdings,
    is_upgrading: AtomicBool,
}

#[async_trait::async_trait]
impl Cluster for Server {
    fn write_snapshot(&self, time: SystemTime, out: &mut dyn Write) -> io::Result<()> {
        let written = self.store.write_snapshot(time, &[], out);
        written.map(drop).map_err(io::Error::other)
    }

    fn ca_digest(&self) -> String {
        String::new()
    }

    fn warn(&self, _: &str, _: &str) {}

    fn holdings(&self) -> Option<Holdings> {
        Some(self.holdings.clone())
    }

    fn is_rollback_possible(&self) -> bool {
        self.is_upgrading.load(Ordering::SeqCst)
    }
}

#[test]
fn local_backups_go_once_keep_are_verified_and_the_upgrade_is_finalized() {
    let mut fixture = Fixture::new(10);
    let data_dir = fixture.path("data");
    let config = BackupConfig {
        interval: Duration::ZERO,
        ..std::mem::replace(&mut fixture.config, BackupConfig::local(&data_dir))
    };
    let [_, last] = [100, 200].map(|second| fixture.save(second).unwrap());
    let local = fixture.open();
    let operators = local.location(&last) + ".mine";
    fs::copy(local.location(&last), &operators).unwrap();
    fixture.config = config.clone();
    let [damaged, _] = [300, 400].map(|second| fixture.save(second).unwrap());
    let destination = fixture.open();
    let judge = |repository: &Repository| {
        crate::service::local::verify_enough(repository, &repository.list(None).unwrap()).unwrap()
    };
    assert_eq!(
        judge(&destination).map(jiff::Timestamp::as_second),
        Some(400)
    );
    fs::write(destination.location(&damaged), "damaged").unwrap();
    assert_eq!(judge(&destination), None);

    let server = Arc::new(Server {
        store: fixture.store.clone(),
        holdings: Holdings::new(&data_dir, fixture.store.cluster_id(), Vec::new()),
        is_upgrading: true.into(),
    });
    let backups = Backups::new(config, fixture.store.clone(), "a").unwrap();
    let until = async |holds: &dyn Fn(&str) -> bool| {
        pintle_wait::retry(async || {
            let detail = backups.status().detail;
            holds(&detail).then_some(()).ok_or(detail)
        })
        .await;
    };
    let steps = async {
        backups.now().await.unwrap();
        until(&|detail| detail.ends_with("until the upgrade is finalized")).await;
        assert_eq!(local.list(None).unwrap().len(), 2);
        server.is_upgrading.store(false, Ordering::SeqCst);
        until(&|detail| !detail.contains("unencrypted")).await;
    };
    (fixture.runtime).block_on(Box::pin(backups.run(server.clone(), steps)));
    assert_eq!(local.list(None).unwrap(), []);
    assert!(fs::exists(operators).unwrap());
}

//! Tests on a real snapshot, in a temporary directory and in a mock bucket.

mod bucket;
mod files;
mod full_disk;
mod local;
mod schedule;
mod series;
mod states;
mod tls;

use std::fs;
use std::path::PathBuf;

use jiff::Timestamp;
use pintle_store::{Op, Store, StoreConfig, Txn};
use pintle_util::error::chain;
use tokio::runtime::Runtime;

use crate::{Backup, BackupConfig, BackupError, Destination, Keys, Kind, Repository, Series};

struct Fixture {
    config: BackupConfig,
    store: Store,
    runtime: Runtime,
    directory: tempfile::TempDir,
}

impl Fixture {
    /// A store with `bytes` of incompressible data.
    fn new(bytes: usize) -> Self {
        Self::within(tempfile::tempdir().unwrap(), bytes)
    }

    fn within(directory: tempfile::TempDir, bytes: usize) -> Self {
        let runtime = Runtime::new().unwrap();
        let [data_dir, root, key] = ["data", "root", "key"].map(|it| directory.path().join(it));
        fs::create_dir(&root).unwrap();
        fs::write(&key, Keys::generate()).unwrap();
        let config = BackupConfig {
            destination: Destination::Directory(root),
            key_file: Some(key),
            keep: 2,
            ..BackupConfig::local(&data_dir)
        };
        let store = runtime
            .block_on(Store::open(StoreConfig {
                data_dir,
                ..StoreConfig::default()
            }))
            .unwrap();
        let success = vec![Op::put("key", noise(bytes))];
        runtime
            .block_on(store.txn(Txn {
                success,
                ..Txn::default()
            }))
            .unwrap();
        Self {
            config,
            store,
            runtime,
            directory,
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn open(&self) -> Repository {
        Repository::open(&self.config).unwrap()
    }

    /// Saves and prunes while the clock shows `second`.
    fn save(&self, second: i64) -> Result<Backup, BackupError> {
        self.save_as(Series::default(), Kind::Scheduled, second)
    }

    fn save_as(&self, series: Series, kind: Kind, second: i64) -> Result<Backup, BackupError> {
        let (repository, time) = (self.open(), Timestamp::from_second(second).unwrap());
        let (backup, mut all) =
            repository.save(self.store.cluster_id(), series, kind, time, &mut |out| {
                self.store
                    .write_snapshot(time.into(), &[], out)
                    .map(drop)
                    .map_err(std::io::Error::other)
            })?;
        all.push(backup.clone());
        repository.prune(&mut all, &mut Vec::new()).map(|()| backup)
    }

    fn sequences(&self) -> Vec<u64> {
        let backups = self.open().list(Some(self.store.cluster_id())).unwrap();
        backups.iter().map(|it| it.sequence).collect()
    }
}

fn noise(bytes: usize) -> Vec<u8> {
    let mut noise = vec![0; bytes];
    fastrand::Rng::with_seed(1).fill(&mut noise);
    noise
}

#[track_caller]
fn fails<T>(result: Result<T, impl std::error::Error>, expected: &str) -> String {
    let message = chain(&result.map(drop).expect_err(expected));
    assert!(message.contains(expected), "{message}");
    message
}

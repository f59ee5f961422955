//! Backups: snapshots on a schedule, in a directory or an S3 bucket.
//!
//! Owns the backup files and the store's keys that start with `/pintle/backup`. It must not know the API or the CA: the
//! control plane implements [`Cluster`].
//!
//! ```text
//!   records of all servers ──▶ plan ──▶ job: snapshot ─▶ zstd ─▶ age ─▶ storage ─▶ read back ─▶ prune
//!              ▲                 └────▶ status, metrics                                           │
//!              └──────────────────────────────────────────────────────────────────────────────────┘
//! ```

// Layer: settings and formats
mod catalog;
mod config;
mod error;
mod keys;
mod reason;
mod series;

// Layer: destinations
mod holdings;
mod ledger;
mod priority;
mod repository;
mod scrub;
mod storage;
mod volumes;

// Layer: the schedule
mod copies;
mod job;
mod leftovers;
mod plan;
mod service;

#[cfg(test)]
mod tests;

pub use catalog::{Backup, Kind};
pub use config::{BackupConfig, Coverage, Credentials, Destination, S3Config, VolumesConfig};
pub use error::BackupError;
pub use holdings::{Held, Holdings, LATE_UPGRADE_SNAPSHOT, UPGRADE_SNAPSHOT};
pub use job::{Cluster, Outcome, Worker};
pub use keys::Keys;
pub use ledger::{Entry, Ledger, Saved, State};
pub use leftovers::may_be_live;
pub use reason::{AWAITS_RESTORE, DAMAGED, Reason, VOLUMES_OFF};
pub use repository::{Extracted, Repository};
pub use scrub::{KnownDamage, Scrub};
pub use series::Series;
pub use service::{Backups, History};

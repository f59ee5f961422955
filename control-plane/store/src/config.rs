//! What a store is opened with.
//!
//! Watches and changes nothing; [`Store::open`](crate::Store::open) reads it once.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

/// Has what the kernel holds of a file go to its disk piece by piece, and waits. Other files' syncs wait for a
/// piece then instead of for everything. After each piece the disk is left to others for so many times as long as
/// it took, within reason. By itself it makes nothing durable.
pub type WriteOut = fn(&File, u32) -> io::Result<()>;

/// Told `true` when a member gets company, and `false` when it is alone again. Among others it frees and
/// takes much memory all the time, which an allocator does better to keep meanwhile.
pub type KeepMemory = fn(bool);

/// Configuration of one member. `StoreConfig { data_dir, ..Default::default() }` is a
/// complete one.
#[derive(Debug, Clone)]
pub struct StoreConfig {
    /// Directory that holds `identity.json`, `lock`, `reserve.*`, `state.redb` and `wal/`; created when
    /// missing. Other files in it are left alone.
    pub data_dir: PathBuf,
    /// This member's id within the Raft group; 0 takes the one on disk, or 1 for a new store.
    pub node_id: u64,
    /// Address other members reach this one at; recorded in the membership.
    pub peer_address: String,
    /// Waits to be added to the group of `cluster_id` by one of its members, instead of forming
    /// a group of its own. Remembered in the data directory.
    pub join: bool,
    /// Id the cluster must have. `None` takes the one on disk, or makes one for a new store.
    pub cluster_id: Option<String>,
    /// Memory for pages of the state database. redb never returns it, and fills it with versions that are written once
    /// and never read. The kernel's page cache has the other pages.
    pub cache_bytes: usize,
    /// Size at which the log starts a new segment.
    pub segment_bytes: u64,
    /// Log written since the last checkpoint that forces the next one.
    pub checkpoint_bytes: u64,
    /// Log kept behind a checkpoint, while there are other members, for those that are behind;
    /// one that is further behind gets a snapshot.
    pub log_keep_bytes: u64,
    /// Space that is kept for the time when the disk is full: what was begun then is finished on
    /// it, and what frees space can be done.
    pub reserve_bytes: u64,
    /// A checkpoint is taken this long after the first write that none covers, or up to ten times as long while
    /// the writes amount to less than 1/256 of [`Self::checkpoint_bytes`].
    pub checkpoint_delay: Duration,
    /// Has the disk write a file before a checkpoint syncs it; `None` leaves all to the sync.
    pub write_out: Option<WriteOut>,
    /// Has the allocator keep memory for a member among others; `None` leaves it as it is.
    pub keep_memory: Option<KeepMemory>,
    /// Gives the calling thread a raised CPU and I/O priority, or the normal one; `None` changes no priority.
    pub prioritize_thread: Option<fn(bool)>,
    /// How long superseded versions are kept for watches and reads at a revision; `None`
    /// keeps them until [`Store::compact`](crate::Store::compact) is called.
    pub history_retention: Option<Duration>,
    /// Events a watcher may lag behind before it is cut off.
    pub watch_buffer: usize,
    /// Recent events kept in memory for watchers that start a little in the past.
    pub watch_ring_events: usize,
    /// Bytes the recent events may hold.
    pub watch_ring_bytes: usize,
    /// How long after a change watchers that did not see it get a progress bookmark.
    pub progress_interval: Duration,
}

impl Default for StoreConfig {
    fn default() -> Self {
        Self {
            data_dir: PathBuf::from("/var/lib/pintle/control-plane"),
            node_id: 0,
            peer_address: String::new(),
            join: false,
            cluster_id: None,
            cache_bytes: 2 << 20,
            segment_bytes: 8 << 20,
            checkpoint_bytes: 16 << 20,
            log_keep_bytes: 64 << 20,
            reserve_bytes: 16 << 20,
            checkpoint_delay: Duration::from_secs(30),
            write_out: None,
            keep_memory: None,
            prioritize_thread: None,
            history_retention: Some(Duration::from_mins(5)),
            watch_buffer: 4096,
            watch_ring_events: 4096,
            watch_ring_bytes: 4 << 20,
            progress_interval: Duration::from_secs(5),
        }
    }
}

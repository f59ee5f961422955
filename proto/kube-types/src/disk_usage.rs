//! What a node reports about its disks and their largest users, for `pintle status`, `pintle why` and the metrics.

use std::cmp::Reverse;
use std::fmt;

use pintle_util::sort::Order as _;
use pintle_util::text::bytes;
use serde::{Deserialize, Serialize};

/// The path below a node's `proxy` subresource that serves a [`Report`].
pub const PATH: &str = "disks";
/// A disk is nearly full from this share of its space or its inodes.
pub const NEARLY_FULL_PERCENT: u64 = 85;
/// How many users of a disk are named.
const NAMED_USERS: usize = 3;

/// The disks of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Report {
    /// One for each file system that the node stores files on.
    pub disks: Vec<Disk>,
    /// The `volumeDisks` that cannot be used.
    pub missing: Vec<MissingDisk>,
    /// The built-in volumes whose data is on these disks now; absent if they could not be listed.
    pub volumes: Option<Vec<String>>,
    /// The users are those of an earlier count, or are absent, because the node is still counting.
    pub is_counting: bool,
}

/// One of a node's `volumeDisks` that cannot be used.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MissingDisk {
    /// Its name.
    pub name: String,
    /// The cause and its remedy.
    pub message: String,
}

/// The space or the inodes of a file system.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Amount {
    /// As `df` gives it.
    pub used: u64,
    /// Without what only root may use. It is 0 if there is no limit.
    pub capacity: u64,
}

impl Amount {
    /// The used share, rounded down.
    pub fn percent(self) -> u64 {
        let share = (u128::from(self.used) * 100).checked_div(self.capacity.into());
        share.map_or(0, |share| u64::try_from(share).unwrap_or(u64::MAX))
    }
}

/// A file system.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Disk {
    /// The name of a disk for volumes, or else one such as `dataDir`.
    pub name: String,
    /// A directory on it.
    pub path: String,
    /// Its space.
    pub bytes: Amount,
    /// Its inodes.
    pub inodes: Amount,
    /// All of Pintle's files on it, in no order.
    pub users: Vec<User>,
}

/// What files on a disk are for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Kind {
    /// The data of a claim's built-in volume.
    Claim,
    /// The data of a built-in volume without a claim, such as a snapshot, and the volumes' reserve.
    Volume,
    /// What moves, backups and restores keep of a volume.
    Copies,
    /// Images.
    Images,
    /// The logs of containers.
    Logs,
    /// Writable layers and `emptyDir` volumes.
    Pods,
    /// A server's store.
    Store,
    /// Snapshots of the cluster, and repositories of volumes.
    Backups,
}

impl Kind {
    /// The word in messages and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Claim => "claim",
            Self::Volume => "volume",
            Self::Copies => "copies",
            Self::Images => "images",
            Self::Logs => "logs",
            Self::Pods => "pods",
            Self::Store => "store",
            Self::Backups => "backups",
        }
    }
}

/// The files of one kind, or of one volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// What they are for.
    pub kind: Kind,
    /// A claim as `NAMESPACE/NAME`, a volume without a claim, or empty.
    pub name: String,
    /// Their disk space.
    pub bytes: u64,
    /// Their number.
    pub inodes: u64,
    /// The size of a claim.
    pub size: Option<u64>,
}

impl User {
    /// The size of a claim that holds more than that.
    pub fn exceeded_size(&self) -> Option<u64> {
        self.size.filter(|size| self.bytes > *size)
    }

    fn describe(&self, by_inodes: bool) -> String {
        if by_inodes {
            return format!("{self} {} files", self.inodes);
        }
        let size = (self.exceeded_size()).map_or_default(|size| format!(" (size {})", bytes(size)));
        format!("{self} {}{size}", bytes(self.bytes))
    }
}

impl fmt::Display for User {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, name) = (self.kind.as_str(), self.name.escape_debug());
        match self.kind {
            Kind::Claim | Kind::Volume => write!(out, "{kind} {name}"),
            Kind::Copies => write!(out, "unused copies of {name}"),
            _ => out.write_str(kind),
        }
    }
}

impl Disk {
    /// Whether its space or its inodes have reached [`NEARLY_FULL_PERCENT`].
    pub fn is_nearly_full(&self) -> bool {
        self.bytes.percent().max(self.inodes.percent()) >= NEARLY_FULL_PERCENT
    }

    fn lacks_inodes(&self) -> bool {
        self.inodes.percent() >= NEARLY_FULL_PERCENT.max(self.bytes.percent() + 1)
    }

    /// How full it is, as in `42% of 1.0TiB used`.
    pub fn usage(&self) -> String {
        let space = format!(
            "{}% of {} used",
            self.bytes.percent(),
            bytes(self.bytes.capacity)
        );
        match self.inodes.percent() {
            inodes @ NEARLY_FULL_PERCENT.. => format!("{space}, and {inodes}% of its inodes"),
            _ => space,
        }
    }

    /// Names its largest users, by inodes if those are scarcer. Files that are not Pintle's follow if they are more.
    pub fn largest_users(&self) -> Option<String> {
        let by_inodes = self.lacks_inodes();
        let amount = |user: &User| if by_inodes { user.inodes } else { user.bytes };
        let mut users: Vec<_> = self.users.iter().filter(|user| amount(user) > 0).collect();
        users.order_by_key(|user| Reverse(amount(user)));
        let largest = amount(users.first()?);
        let own = users.iter().map(|user| amount(user));
        let whole = if by_inodes { self.inodes } else { self.bytes };
        let others = own.fold(whole.used, u64::saturating_sub);
        let named = users.iter().take(NAMED_USERS);
        let named: Vec<_> = named.map(|user| user.describe(by_inodes)).collect();
        let others = match others {
            _ if others <= largest => String::new(),
            files if by_inodes => format!("; {files} files are not Pintle's"),
            space => format!("; {} are not Pintle's", bytes(space)),
        };
        Some(format!("largest: {}{others}", named.join(", ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_nearly_full_from_85_percent_and_names_the_users_of_what_it_lacks() {
        let user = |kind, name: &str, bytes, inodes, size| User {
            kind,
            name: name.to_owned(),
            bytes,
            inodes,
            size,
        };
        let amount = |used| Amount {
            used,
            capacity: 1000,
        };
        let mut disk = Disk {
            bytes: amount(849),
            users: vec![
                user(Kind::Logs, "", 1, 800, None),
                user(Kind::Images, "", 100, 3, None),
                user(Kind::Claim, "shop/db", 500, 2, Some(10)),
                user(Kind::Copies, "shop/db", 200, 1, None),
            ],
            ..Disk::default()
        };
        assert!(!disk.is_nearly_full());
        disk.bytes = amount(850);
        assert!(disk.is_nearly_full());
        assert_eq!(disk.usage(), "85% of 1000B used");
        assert_eq!(
            disk.largest_users().unwrap(),
            "largest: claim shop/db 500B (size 10B), unused copies of shop/db 200B, images 100B"
        );
        disk.inodes = amount(900);
        assert_eq!(disk.usage(), "85% of 1000B used, and 90% of its inodes");
        disk.users.truncate(2);
        assert_eq!(
            disk.largest_users().unwrap(),
            "largest: logs 800 files, images 3 files"
        );
        disk.inodes = Amount::default();
        assert_eq!(
            disk.largest_users().unwrap(),
            "largest: images 100B, logs 1B; 749B are not Pintle's"
        );
    }
}

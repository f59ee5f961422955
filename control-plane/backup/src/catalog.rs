//! The names of backups, and retention. Pure.
//!
//! A name is `SEQUENCE-TIME-RANDOM`. The sequence number continues the destination's highest and alone decides the
//! order, so neither a wrong clock nor a restore makes a new backup look old.

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;

pub(crate) const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";

/// A backup in a destination. Those of a cluster sort from oldest to newest.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Backup {
    /// The cluster's ID.
    pub cluster: String,
    /// Its position among the cluster's backups.
    pub sequence: u64,
    /// When it was taken, by that server's clock.
    pub time: Timestamp,
    /// The file name without its extensions.
    pub name: String,
    /// The stored size.
    pub bytes: u64,
}

impl Backup {
    /// `tag` keeps apart the backups that two servers take at once.
    pub(crate) fn new(cluster: &str, sequence: u64, time: Timestamp, tag: u16) -> Self {
        Self {
            cluster: cluster.to_owned(),
            sequence,
            time: Timestamp::from_second(time.as_second()).unwrap_or(time),
            name: format!("{sequence:06}-{}-{tag:04x}", time.strftime(TIME_FORMAT)),
            bytes: 0,
        }
    }

    /// The name without the sequence number, which can differ between the servers' copies of a backup.
    pub(crate) fn id(&self) -> &str {
        self.name.split_once('-').map_or("", |it| it.1)
    }

    /// Its copy in a directory whose newest backup is `last`. Servers of 0.4.0 each counted on their own, so the copy
    /// sorts after `last` unless both its number and its time are earlier.
    pub(crate) fn copy_beside(&self, last: Option<&Self>) -> Self {
        let before = last.filter(|it| it.sequence <= self.sequence || it.time <= self.time);
        let sequence = self
            .sequence
            .max(before.map_or(0, |it| it.sequence.saturating_add(1)));
        Self {
            sequence,
            name: format!("{sequence:06}-{}", self.id()),
            ..self.clone()
        }
    }

    /// Accepts exactly the names that [`Self::new`] produces.
    pub(crate) fn parse(cluster: &str, name: &str, bytes: u64) -> Option<Self> {
        let mut parts = name.split('-');
        let sequence = parts.next()?.parse().ok()?;
        let time = DateTime::strptime(TIME_FORMAT, parts.next()?).ok()?;
        let tag = u16::from_str_radix(parts.next()?, 16).ok()?;
        let backup = Self::new(cluster, sequence, Offset::UTC.to_timestamp(time).ok()?, tag);
        (backup.name == name).then_some(Self { bytes, ..backup })
    }
}

/// How many of the sorted `backups` have expired, from the oldest. The last one never has.
pub(crate) fn expired(backups: &[Backup], keep: usize, max_bytes: u64) -> usize {
    let mut total = 0_u64;
    let kept = backups.iter().rev().take(keep).take_while(|backup| {
        total = total.saturating_add(backup.bytes);
        total <= max_bytes
    });
    backups.len().saturating_sub(kept.count().max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn any(rng: &mut fastrand::Rng) -> Backup {
        let time = Timestamp::from_second(rng.i64(0..1 << 33)).unwrap();
        let backup = Backup::new("c", rng.u64(..3_000_000), time, rng.u16(..));
        Backup {
            bytes: rng.u64(..100),
            ..backup
        }
    }

    #[test]
    fn a_copy_becomes_the_newest_backup_unless_it_is_older() {
        let backup = |sequence, second| {
            Backup::new("c", sequence, Timestamp::from_second(second).unwrap(), 0)
        };
        for (sequence, second, expected) in [(3, 90, 5), (40, 90, 41), (4, 900, 5), (6, 110, 5)] {
            let copy = backup(5, 100).copy_beside(Some(&backup(sequence, second)));
            assert_eq!(copy, backup(expected, 100));
        }
    }

    #[test]
    fn only_generated_names_parse() {
        let mut rng = fastrand::Rng::with_seed(1);
        for _ in 0..2_000 {
            let backup = any(&mut rng);
            let mut name = backup.name.clone();
            assert_eq!(Backup::parse("c", &name, backup.bytes), Some(backup));
            let extra = rng.choice(['+', '-', '.', ' ', '/', 'a', 'é']).unwrap();
            name.insert(rng.usize(..=name.len()), extra);
            assert_eq!(Backup::parse("c", &name, 0), None, "{name}");
        }
    }

    #[test]
    fn retention_keeps_the_newest_and_as_many_more_as_fit() {
        let mut rng = fastrand::Rng::with_seed(2);
        for _ in 0..2_000 {
            let all: Vec<_> = (0..rng.usize(1..9)).map(|_| any(&mut rng)).collect();
            let (keep, max) = (rng.usize(..9), rng.u64(..500));
            let fits = |kept: &[Backup]| {
                kept.len() <= keep && kept.iter().map(|it| it.bytes).sum::<u64>() <= max
            };
            let count = expired(&all, keep, max);
            assert!(count < all.len());
            assert!(count + 1 == all.len() || fits(&all[count..]));
            assert!(count == 0 || !fits(&all[count - 1..]));
        }
    }
}

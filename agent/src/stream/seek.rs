//! Finds where a selection begins in a log file, without reading what precedes it.

use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::ops::Range;

use k8s_openapi::jiff::Timestamp;

use super::logs::{Selection, parse};

/// Bytes of one entry: more than a shim writes.
const MAX_ENTRY: usize = 4 * pintle_shim::spec::limits::LOG_MAX_LINE;
/// A stretch of this length is read rather than searched.
const STRETCH: u64 = 32 << 10;
/// The search for a time divides a stretch into so many.
const PROBES: u64 = 16;
/// The read buffer of a probe.
const PROBE_BYTES: usize = 1024;

/// Appends the rest of an entry to `line`; false at the end of the file.
pub(super) fn read_entry(reader: &mut impl BufRead, line: &mut Vec<u8>) -> io::Result<bool> {
    let length = reader.take(MAX_ENTRY as u64 + 1).read_until(b'\n', line)?;
    if line.len() > MAX_ENTRY {
        // Damage, such as the zeros that a power failure leaves. What remains of it does not parse.
        line.clear();
    }
    Ok(length > 0)
}

/// A reader of `range` from its first whole entry on, and that entry's offset.
fn whole_entries<F: Read + Seek>(
    file: &mut F,
    range: Range<u64>,
) -> io::Result<(u64, impl BufRead)> {
    let before = range.start.saturating_sub(1);
    file.seek(SeekFrom::Start(before))?;
    let mut reader = BufReader::with_capacity(PROBE_BYTES, file.take(range.end - before));
    let skipped = match range.start {
        0 => 0,
        _ => reader.skip_until(b'\n')?,
    };
    Ok((before + skipped as u64, reader))
}

/// An entry's offset, before which the file of this `length` is older than `since`.
///
/// The clock may have been set back. So this samples times from front to back instead of bisecting, and stops at the
/// first that is out of order.
pub(super) fn since(
    file: &mut (impl Read + Seek),
    length: u64,
    since: Timestamp,
) -> io::Result<u64> {
    let (mut range, mut line) = (0..length, Vec::new());
    let mut latest = Timestamp::MIN;
    while range.end - range.start > STRETCH {
        let Range { start, end } = range;
        let step = (end - start) / PROBES;
        for probe in (0..PROBES).map(|number| start + number * step) {
            line.clear();
            let (offset, mut reader) = whole_entries(file, probe..length)?;
            read_entry(&mut reader, &mut line)?;
            let time = parse(&line).and_then(|entry| entry.time.parse::<Timestamp>().ok());
            match time.filter(|time| *time >= latest && offset < end) {
                None => return Ok(range.start),
                Some(time) if time >= since => {
                    range.end = probe.max(range.start);
                    break;
                }
                Some(time) => {
                    latest = time;
                    range.start = offset;
                }
            }
        }
    }
    Ok(range.start)
}

/// Counts selected lines from the end of a log backwards.
pub(super) struct Tail<'a> {
    selection: &'a Selection,
    wanted: usize,
    lines: usize,
}

impl<'a> Tail<'a> {
    pub(super) fn new(selection: &'a Selection, wanted: usize) -> Self {
        Self {
            selection,
            wanted,
            lines: 0,
        }
    }

    /// Whether the end of the line before the tail has been seen.
    pub(super) fn is_complete(&self) -> bool {
        self.lines > self.wanted
    }

    /// The lines that were counted and precede the tail.
    pub(super) fn excess(&self) -> usize {
        self.lines.saturating_sub(self.wanted)
    }

    /// Counts in `range`, which begins with an entry, in stretches of doubling length. Returns where it stopped.
    pub(super) fn extend(
        &mut self,
        file: &mut (impl Read + Seek),
        range: Range<u64>,
    ) -> io::Result<u64> {
        let (mut end, mut stretch) = (range.end, STRETCH);
        while !self.is_complete() && end > range.start {
            let start = match end.checked_sub(stretch) {
                Some(start) if start > range.start => whole_entries(file, start..end)?.0,
                _ => range.start,
            };
            file.seek(SeekFrom::Start(start))?;
            self.count(&mut BufReader::new(file.by_ref().take(end - start)))?;
            end = start;
            stretch = stretch.saturating_mul(2);
        }
        Ok(end)
    }

    fn count(&mut self, entries: &mut impl BufRead) -> io::Result<()> {
        let is_newest = self.lines == 0;
        let mut is_unterminated = false;
        let mut line = Vec::new();
        while read_entry(entries, &mut line)? {
            if let Some(entry) = parse(&line).filter(|entry| self.selection.takes(entry)) {
                is_unterminated = entry.partial;
                self.lines += usize::from(!entry.partial);
            }
            line.clear();
        }
        self.lines += usize::from(is_newest && is_unterminated);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;
    use std::io::Cursor;

    use super::*;

    const ENTRY: u64 = 100;

    /// A file that counts the bytes read from it.
    struct Log {
        content: Cursor<String>,
        read: usize,
    }

    impl Log {
        /// An entry of [`ENTRY`] bytes at each of these times.
        fn of(seconds: impl Iterator<Item = i64>) -> Self {
            let mut content = String::new();
            for second in seconds {
                writeln!(content, "{} stdout F {:69}", at(second), "").unwrap();
            }
            let content = Cursor::new(content);
            Self { content, read: 0 }
        }

        fn length(&self) -> u64 {
            self.content.get_ref().len() as u64
        }

        /// The number of entries that the search skips.
        fn skips(&mut self, second: i64) -> u64 {
            let length = self.length();
            let offset = since(self, length, at(second)).unwrap();
            assert_eq!(offset % ENTRY, 0);
            offset / ENTRY
        }
    }

    impl Read for Log {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.content
                .read(buffer)
                .inspect(|length| self.read += length)
        }
    }

    impl Seek for Log {
        fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
            self.content.seek(to)
        }
    }

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    #[test]
    fn a_tail_costs_the_same_in_a_log_of_any_size() {
        let costs = [5_000, 50_000].map(|entries| {
            let mut log = Log::of(0..entries);
            let selection = Selection::default();
            let mut tail = Tail::new(&selection, 500);
            let length = log.length();
            let start = tail.extend(&mut log, 0..length).unwrap();
            assert_eq!(length - start, (500 + tail.excess() as u64) * ENTRY);
            log.read
        });
        assert!(costs[0] == costs[1] && costs[0] < 128 << 10, "{costs:?}");
    }

    #[test]
    fn a_time_is_found_by_samples() {
        let mut log = Log::of(0..50_000);
        for second in [0_u32, 1, 3125, 20_000, 49_999, 50_000] {
            log.read = 0;
            let unwanted = u64::from(second) - log.skips(second.into());
            assert!(unwanted * ENTRY <= STRETCH + ENTRY, "{second}: {unwanted}");
            assert!(log.read < 64 << 10, "{second}: {}", log.read);
        }
    }

    #[test]
    fn entries_from_before_the_clock_was_set_back_are_not_skipped() {
        assert!(Log::of((0..5000).chain(0..45_000)).skips(4000) <= 4000);
        assert_eq!(Log::of((90_000..90_010).chain(0..9000)).skips(8000), 0);
    }

    #[test]
    fn a_search_ends_at_damage() {
        let mut log = Log::of(0..5000);
        log.content.get_mut().push_str(&"\0".repeat(1 << 20));
        assert!((4000..=4990).contains(&log.skips(4990)));
    }
}

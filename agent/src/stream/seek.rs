//! Finds where a tail begins in a log file, without reading what precedes it. A time cannot be found that way: the clock
//! may have been set back between any two entries.

use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::ops::Range;

use super::logs::{Selection, parse};

/// Bytes of one entry: more than a shim writes.
const MAX_ENTRY: usize = 4 * pintle_shim::spec::limits::LOG_MAX_LINE;
/// The length of the first stretch that is counted.
const STRETCH: u64 = 32 << 10;
/// The read buffer of the search for the start of an entry.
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

/// The offset of the first whole entry in `range`, which does not begin the file.
fn first_entry(file: &mut (impl Read + Seek), range: Range<u64>) -> io::Result<u64> {
    let before = range.start.saturating_sub(1);
    file.seek(SeekFrom::Start(before))?;
    let mut reader = BufReader::with_capacity(PROBE_BYTES, file.take(range.end - before));
    Ok(before + reader.skip_until(b'\n')? as u64)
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

    /// Counts in a file of this `length`, in stretches of doubling length. Returns where it stopped.
    pub(super) fn extend(&mut self, file: &mut (impl Read + Seek), length: u64) -> io::Result<u64> {
        let (mut end, mut stretch) = (length, STRETCH);
        while !self.is_complete() && end > 0 {
            let start = match end.checked_sub(stretch) {
                Some(start @ 1..) => first_entry(file, start..end)?,
                _ => 0,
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

    use k8s_openapi::jiff::Timestamp;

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
            let start = tail.extend(&mut log, length).unwrap();
            assert_eq!(length - start, (500 + tail.excess() as u64) * ENTRY);
            log.read
        });
        assert!(costs[0] == costs[1] && costs[0] < 128 << 10, "{costs:?}");
    }
}

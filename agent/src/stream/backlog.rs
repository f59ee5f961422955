//! Reads what a log holds when it is requested, one batch at a time.
//!
//! A request costs the same memory whatever the log's size and however slowly its client reads.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufReader, Read as _, Seek as _, SeekFrom, Take};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use pintle_host::regular;
use pintle_streaming::FRAME_BYTES;

use super::logs::{PARTS, Printer, Selection, parse, part};
use super::seek::{Tail, read_entry};

/// Output after which a batch ends.
const BATCH: usize = 4 * FRAME_BYTES;

/// The unread part of a log.
pub(super) struct Backlog {
    /// The oldest first, each up to its length at the time of the request.
    files: VecDeque<Take<BufReader<File>>>,
    /// Selected lines that precede the requested tail.
    skip: usize,
    /// The last file that was read to its end, where a follower continues.
    pub(super) finished: Option<BufReader<File>>,
    /// The beginning of its last entry, if the shim had not finished writing that.
    pub(super) unfinished: Vec<u8>,
}

/// Opens a log's files, the oldest first. A rotation meanwhile would repeat or skip one, so each name must still lead to
/// the same file at the end.
fn open_parts(log: &Path) -> io::Result<Vec<File>> {
    const ATTEMPTS: usize = 100;
    for _ in 0..ATTEMPTS {
        let mut opened = Vec::new();
        // A number is missing during a rotation.
        for path in (0..=PARTS).rev().map(|number| part(log, number)) {
            let file = match regular::open(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => None,
                other => Some(other?),
            };
            opened.push((path, file));
        }
        let inode = |metadata: io::Result<std::fs::Metadata>| Some(metadata.ok()?.ino());
        let is_current = opened.iter().all(|(path, file)| {
            inode(path.metadata()) == file.as_ref().and_then(|it| inode(it.metadata()))
        });
        if is_current {
            return Ok(opened.into_iter().filter_map(|(_, file)| file).collect());
        }
    }
    Err(io::Error::other("it is rotated too fast"))
}

impl Backlog {
    /// Opens a log and its rotated parts.
    pub(super) fn open(log: &Path, selection: &Selection) -> io::Result<Self> {
        let mut files = VecDeque::new();
        let mut tail = selection.tail.map(|lines| Tail::new(selection, lines));
        for mut file in open_parts(log)?.into_iter().rev() {
            let length = file.metadata()?.len();
            let start = match &mut tail {
                Some(tail) => tail.extend(&mut file, length)?,
                None => 0,
            };
            file.seek(SeekFrom::Start(start))?;
            files.push_front(BufReader::with_capacity(FRAME_BYTES, file).take(length - start));
            if tail.as_ref().is_some_and(Tail::is_complete) {
                break;
            }
        }
        Ok(Self {
            files,
            skip: tail.map_or(0, |tail| tail.excess()),
            finished: None,
            unfinished: Vec::new(),
        })
    }

    /// The next output; empty at the end.
    pub(super) fn read(&mut self, printer: &mut Printer) -> io::Result<Vec<u8>> {
        let (mut out, mut line) = (Vec::new(), Vec::new());
        while out.len() < BATCH
            && let Some(file) = self.files.front_mut()
        {
            line.clear();
            if !read_entry(file, &mut line)? {
                self.finished = self.files.pop_front().map(Take::into_inner);
            } else if printer.selection.follows
                && self.files.len() == 1
                && line.last() != Some(&b'\n')
            {
                self.unfinished = std::mem::take(&mut line);
            } else if self.skip > 0 {
                let entry = parse(&line).filter(|entry| printer.selection.takes(entry));
                self.skip -= usize::from(entry.is_some_and(|entry| !entry.partial));
            } else if !printer.print(&line, &mut out) {
                self.files.clear();
            }
        }
        Ok(out)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::fs;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    pub(in crate::stream) fn batches(log: &Path, selection: Selection) -> Vec<Vec<u8>> {
        let mut backlog = Backlog::open(log, &selection).unwrap();
        let mut printer = Printer::new(selection);
        let batches = std::iter::repeat_with(|| backlog.read(&mut printer).unwrap());
        batches.take_while(|batch| !batch.is_empty()).collect()
    }

    #[test]
    fn only_regular_files_are_read_as_logs() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        fs::write(path("marker"), "t stdout F marker\n").unwrap();
        for name in ["0.log", "1.log.1"] {
            std::os::unix::fs::symlink(path("marker"), path(name)).unwrap();
        }
        nix::unistd::mkfifo(&path("2.log"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        for name in ["0.log", "1.log", "2.log"] {
            let error = Backlog::open(&path(name), &Selection::default()).err();
            assert_eq!(error.unwrap().to_string(), "not a regular file", "{name}");
        }
    }

    #[test]
    fn no_file_is_skipped_or_repeated_during_rotations() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("0.log");
        let write = |number: u32| fs::write(&log, format!("t stdout F {number}\n")).unwrap();
        let rotate = |numbers: &[u32]| {
            for number in numbers {
                let _missing = fs::rename(part(&log, *number), part(&log, number + 1));
            }
        };
        write(0);
        rotate(&[0]);
        write(1);
        rotate(&[1]);
        assert_eq!(batches(&log, Selection::default()).concat(), b"0\n1\n");
        std::thread::scope(|scope| {
            let shim = scope.spawn(|| {
                for number in 2..2000 {
                    rotate(&[3, 2, 1, 0]);
                    write(number);
                }
            });
            while !shim.is_finished() {
                let selection = Selection::default();
                let Ok(mut backlog) = Backlog::open(&log, &selection) else {
                    continue;
                };
                let text = backlog.read(&mut Printer::new(selection)).unwrap();
                let lines = str::from_utf8(&text).unwrap().lines();
                let numbers: Vec<u32> = lines.map(|it| it.parse().unwrap()).collect();
                assert!(numbers.is_sorted_by(|a, b| a + 1 == *b), "{numbers:?}");
            }
        });
    }

    #[test]
    fn a_log_is_read_in_bounded_batches() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let entry = |length| format!("t stdout F {}\n", "x".repeat(length));
        fs::write(&log, entry(1 << 20) + &entry(999).repeat(1000)).unwrap();
        let batches = batches(log.path(), Selection::default());
        assert!(batches.iter().all(|batch| batch.len() < BATCH + 1000));
        assert_eq!(batches.concat().len(), 1_000_000);
    }

    #[test]
    fn since_finds_an_entry_from_before_the_clock_was_set_back() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("0.log");
        let old = |count| "2020-01-01T00:00:00Z stdout F old\n".repeat(count);
        let wanted = "2020-01-03T00:00:00Z stdout F wanted\n";
        fs::write(&log, old(100) + wanted + &old(5000)).unwrap();
        let mut selection = Selection::default();
        selection.since = "2020-01-02T00:00:00Z".parse().ok();
        assert_eq!(batches(&log, selection).concat(), b"wanted\n");
    }

    proptest! {
        #[test]
        fn a_tail_is_the_end_of_the_whole_log(
            files in vec("(t stdout [PF] [a-z]_?\n){0,6}", 1..4),
            tail in 0_usize..8,
        ) {
            let dir = tempfile::tempdir().unwrap();
            let log = dir.path().join("0.log");
            for (number, content) in (0..).zip(&files) {
                // Long entries span the stretches in which the tail is searched.
                fs::write(part(&log, number), content.replace('_', &"_".repeat(16_000))).unwrap();
            }
            let mut selection = Selection::default();
            let whole = batches(&log, selection.clone()).concat();
            let lines: Vec<_> = whole.split_inclusive(|byte| *byte == b'\n').collect();
            selection.tail = Some(tail);
            let expected = lines[lines.len().saturating_sub(tail)..].concat();
            prop_assert_eq!(batches(&log, selection).concat(), expected);
        }
    }
}

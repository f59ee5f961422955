//! Reads a container's log, in the CRI format, with its rotated parts.
//!
//! `TIME STREAM TAG TEXT`, where the tag is `P` for a part of a line and `F` for its end.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use pintle_proto::node::{Channel, LogsTarget};
use pintle_streaming::FRAME_BYTES;
use pintle_view::Clock;
use tokio::task::spawn_blocking;

use super::backlog::Backlog;
use super::follow::Follow;
use super::{Outcome, Sender};
use crate::pod::{ContainerEntry, PodEntry, PodTable};

/// Rotated parts that there may be.
pub(super) const PARTS: u32 = pintle_shim::spec::limits::LOG_MAX_FILES;

/// One entry of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry<'a> {
    /// The time, as written.
    pub time: &'a str,
    /// Standard error instead of standard output.
    pub stderr: bool,
    /// The line goes on in the next entry.
    pub partial: bool,
    /// The text, without the newline.
    pub text: &'a [u8],
}

/// Takes an entry apart; `None` when it is none.
pub fn parse(line: &[u8]) -> Option<Entry<'_>> {
    let line = line.strip_suffix(b"\n").unwrap_or(line);
    let mut parts = line.splitn(4, |byte| *byte == b' ');
    let time = std::str::from_utf8(parts.next()?).ok()?;
    let stderr = match parts.next()? {
        b"stdout" => false,
        b"stderr" => true,
        _ => return None,
    };
    let partial = parts.next()?.first() == Some(&b'P');
    Some(Entry {
        time,
        stderr,
        partial,
        text: parts.next().unwrap_or_default(),
    })
}

/// What the reader wants.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    pub(super) since: Option<Timestamp>,
    timestamps: bool,
    limit: Option<u64>,
    only: Option<bool>,
    pub(super) tail: Option<usize>,
    pub(super) follows: bool,
}

impl Selection {
    /// The selection of a request.
    pub fn new(target: &LogsTarget, now: Timestamp) -> Self {
        let seconds = target
            .since_seconds
            .and_then(|seconds| now.checked_sub(SignedDuration::from_secs(seconds)).ok());
        Self {
            since: seconds.or_else(|| target.since_time.parse().ok()),
            timestamps: target.timestamps,
            limit: target
                .limit_bytes
                .and_then(|bytes| u64::try_from(bytes).ok()),
            only: match target.stream.as_str() {
                "Stdout" => Some(false),
                "Stderr" => Some(true),
                _ => None,
            },
            tail: target
                .tail_lines
                .and_then(|lines| usize::try_from(lines).ok()),
            follows: target.follow && !target.previous,
        }
    }

    pub(super) fn takes(&self, entry: &Entry<'_>) -> bool {
        let in_time = self.since.is_none_or(|since| {
            entry
                .time
                .parse::<Timestamp>()
                .is_ok_and(|time| time >= since)
        });
        in_time && self.only.is_none_or(|stderr| stderr == entry.stderr)
    }
}

/// Entries become the bytes that are sent.
#[derive(Debug)]
pub struct Printer {
    pub(super) selection: Selection,
    /// The last entry of stdout and of stderr left its line open.
    open: [bool; 2],
    left: Option<u64>,
}

impl Printer {
    /// A printer for a selection.
    pub fn new(selection: Selection) -> Self {
        Self {
            left: selection.limit,
            selection,
            open: [false; 2],
        }
    }

    /// Appends an entry; false when the limit is reached.
    pub fn print(&mut self, line: &[u8], out: &mut Vec<u8>) -> bool {
        let Some(entry) = parse(line) else {
            return true;
        };
        if !self.selection.takes(&entry) {
            return true;
        }
        let begin = out.len();
        let open = &mut self.open[usize::from(entry.stderr)];
        if self.selection.timestamps && !*open {
            out.extend_from_slice(entry.time.as_bytes());
            out.push(b' ');
        }
        *open = entry.partial;
        out.extend_from_slice(entry.text);
        if !entry.partial {
            out.push(b'\n');
        }
        let Some(left) = self.left.as_mut() else {
            return true;
        };
        let printed = (out.len() - begin) as u64;
        if printed >= *left {
            let keep = usize::try_from(*left).unwrap_or(usize::MAX);
            out.truncate(begin + keep);
            *left = 0;
            return false;
        }
        *left -= printed;
        true
    }
}

/// The file that has been rotated `number` times; 0 is the one being written.
pub(crate) fn part(log: &Path, number: u32) -> PathBuf {
    let mut name = log.as_os_str().to_owned();
    if number > 0 {
        name.push(format!(".{number}"));
    }
    PathBuf::from(name)
}

/// Sends what the log holds now. Returns what a follower needs, unless the client has gone.
async fn send_backlog(
    log: PathBuf,
    selection: Selection,
    sender: &Sender,
) -> io::Result<Option<(Printer, Backlog)>> {
    let mut printer = Printer::new(selection.clone());
    let mut backlog = spawn_blocking(move || Backlog::open(&log, &selection)).await??;
    loop {
        let read = move || (backlog.read(&mut printer)).map(|batch| (batch, backlog, printer));
        let batch;
        (batch, backlog, printer) = spawn_blocking(read).await??;
        if batch.is_empty() {
            return Ok(Some((printer, backlog)));
        }
        let mut batch = Bytes::from(batch);
        while !batch.is_empty() {
            let chunk = batch.split_to(batch.len().min(FRAME_BYTES));
            if sender.data(Channel::Stdout, chunk).await.is_err() {
                return Ok(None);
            }
        }
    }
}

/// Serves one request for a log.
pub async fn serve(
    target: &LogsTarget,
    uid: &str,
    pod: &PodEntry,
    container: &ContainerEntry,
    table: &PodTable,
    clock: &Clock,
    sender: &Sender,
) -> Outcome {
    let waiting = || {
        let reason = container.waiting.as_deref().unwrap_or("ContainerCreating");
        Outcome::BadRequest(format!(
            "container \"{}\" in pod \"{}\" is waiting to start: {reason}",
            container.name, pod.summary.name
        ))
    };
    let attempt = if target.previous {
        match container.previous_attempt() {
            Some(attempt) => attempt,
            None => {
                return Outcome::BadRequest(format!(
                    "previous terminated container \"{}\" in pod \"{}\" not found",
                    container.name, pod.summary.name
                ));
            }
        }
    } else {
        match container.attempt {
            Some(attempt) => attempt,
            None => return waiting(),
        }
    };
    let log = pod
        .log_dir
        .join(&container.name)
        .join(format!("{attempt}.log"));
    let selection = Selection::new(target, clock.now());
    let follow = if selection.follows {
        match Follow::new(&log, table.clone(), uid, &container.name, attempt) {
            Ok(follow) => Some(follow),
            Err(error) => return Outcome::Internal(format!("failed to watch the log: {error}")),
        }
    } else {
        None
    };
    let (mut printer, backlog) = match send_backlog(log, selection, sender).await {
        Ok(Some(sent)) => sent,
        Ok(None) => return Outcome::Success,
        Err(error) => return Outcome::Internal(format!("failed to read the log: {error}")),
    };
    let limit_reached = printer.left == Some(0);
    if let Some(follow) = follow
        && !limit_reached
        && let Err(error) = follow
            .run(backlog.finished, backlog.unfinished, &mut printer, sender)
            .await
    {
        return Outcome::Internal(format!("failed to follow the log: {error}"));
    }
    Outcome::Success
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stream::backlog::tests::batches;
    use proptest::prelude::*;

    #[test]
    fn the_previous_run_of_a_waiting_container_is_its_newest() {
        for (attempt, waiting, expected) in [
            (None, Some("ContainerCreating"), None),
            (Some(0), None, None),
            (Some(0), Some("CrashLoopBackOff"), Some(0)),
            (Some(3), Some("CrashLoopBackOff"), Some(3)),
            (Some(3), None, Some(2)),
        ] {
            let container = ContainerEntry {
                name: "app".to_owned(),
                running: None,
                attempt,
                waiting: waiting.map(str::to_owned),
                tty: false,
            };
            assert_eq!(container.previous_attempt(), expected, "{container:?}");
        }
    }

    fn log(dir: &Path) -> PathBuf {
        let log = dir.join("0.log");
        std::fs::write(
            dir.join("0.log.1"),
            "2026-01-01T00:00:01Z stdout F one\n2026-01-01T00:00:02Z stderr F two\n",
        )
        .unwrap();
        std::fs::write(
            &log,
            "2026-01-01T00:00:03Z stdout P thr\n2026-01-01T00:00:03Z stdout F ee\n\
             2026-01-01T00:00:04Z stdout F four\n",
        )
        .unwrap();
        log
    }

    fn read(target: &LogsTarget) -> String {
        let dir = tempfile::tempdir().unwrap();
        let log = log(dir.path());
        let now = "2026-01-01T00:00:05Z".parse().unwrap();
        let chunks = batches(&log, Selection::new(target, now));
        String::from_utf8(chunks.concat()).unwrap()
    }

    #[test]
    fn selections() {
        let whole = LogsTarget::default();
        for (target, expected) in [
            (whole.clone(), "one\ntwo\nthree\nfour\n"),
            (
                LogsTarget {
                    tail_lines: Some(2),
                    ..whole.clone()
                },
                "three\nfour\n",
            ),
            (
                LogsTarget {
                    tail_lines: Some(0),
                    ..whole.clone()
                },
                "",
            ),
            (
                LogsTarget {
                    since_seconds: Some(2),
                    ..whole.clone()
                },
                "three\nfour\n",
            ),
            (
                LogsTarget {
                    since_time: "2026-01-01T00:00:04Z".into(),
                    ..whole.clone()
                },
                "four\n",
            ),
            (
                LogsTarget {
                    limit_bytes: Some(6),
                    ..whole.clone()
                },
                "one\ntw",
            ),
            (
                LogsTarget {
                    stream: "Stderr".into(),
                    ..whole.clone()
                },
                "two\n",
            ),
            (
                LogsTarget {
                    timestamps: true,
                    tail_lines: Some(2),
                    ..whole.clone()
                },
                "2026-01-01T00:00:03Z three\n2026-01-01T00:00:04Z four\n",
            ),
        ] {
            assert_eq!(read(&target), expected, "{target:?}");
        }
    }

    #[test]
    fn an_unterminated_last_line_is_a_line_without_a_newline() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("0.log");
        std::fs::write(&log, "t stdout F one\nt stdout P tw\nt stdout P o\n").unwrap();
        for (tail, expected) in [(None, "one\ntwo"), (Some(1), "two"), (Some(0), "")] {
            let selection = Selection {
                tail,
                ..Selection::default()
            };
            let chunks = batches(&log, selection);
            assert_eq!(chunks.concat(), expected.as_bytes(), "{tail:?}");
        }
    }

    #[tokio::test]
    async fn a_follower_gets_the_entry_that_was_being_written() {
        use pintle_proto::node::stream_frame::Frame;
        let log = tempfile::NamedTempFile::new().unwrap();
        let append =
            |text: &str| io::Write::write_all(&mut log.as_file(), text.as_bytes()).unwrap();
        append("t stdout F one\nt stdout F tw");
        let selection = Selection {
            follows: true,
            ..Selection::default()
        };
        let (sender, mut frames) = Sender::channel();
        let sent = send_backlog(log.path().to_owned(), selection, &sender).await;
        let (mut printer, backlog) = sent.unwrap().unwrap();
        append("o\nt stdout F three\n");
        let follow = Follow::new(log.path(), PodTable::default(), "uid", "app", 0).unwrap();
        let followed = follow.run(backlog.finished, backlog.unfinished, &mut printer, &sender);
        followed.await.unwrap();
        let mut received = Vec::new();
        while let Some(Frame::Data(data)) = frames.try_recv().ok().and_then(|it| it.frame) {
            received.extend(data.data);
        }
        assert_eq!(received, b"one\ntwo\nthree\n");
    }

    #[test]
    fn entries() {
        assert_eq!(parse(b"t stdout F \n").unwrap().text, b"");
        assert_eq!(parse(b"t stderr F a b c\n").unwrap().text, b"a b c");
        assert!(parse(b"t stdout P x").unwrap().partial);
        assert_eq!(parse(b"nonsense"), None);
    }

    proptest! {
        #[test]
        fn printing_never_panics(lines in proptest::collection::vec(".*", 0..8), limit in 0u64..64) {
            let target = LogsTarget { limit_bytes: i64::try_from(limit).ok(), ..LogsTarget::default() };
            let mut printer = Printer::new(Selection::new(&target, Timestamp::UNIX_EPOCH));
            let mut out = Vec::new();
            for line in lines {
                if !printer.print(line.as_bytes(), &mut out) {
                    break;
                }
            }
            prop_assert!(out.len() as u64 <= limit.max(1));
        }
    }
}

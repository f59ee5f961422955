//! The `SystemOOM` Event, as in `pkg/kubelet/oom`.
//!
//! Watches the kernel log for the machine, not a cgroup, running out of memory. Records a warning about the Node.

use std::io;
use std::os::fd::OwnedFd;

use pintle_view::EventSink;
use rustix::fs::{Mode, OFlags, SeekFrom};
use tokio::io::Interest;

/// A read of /dev/kmsg fails unless the buffer holds a whole record.
const MAX_RECORD: usize = 8192;

/// Never returns. A node without access to the kernel log, as in a container, runs without these Events.
pub async fn watch(events: EventSink) {
    let report = |message| events.node(None, true, "SystemOOM", message);
    if let Err(error) = async { follow(open()?, report).await }.await {
        tracing::info!(%error, "failed to read /dev/kmsg; SystemOOM Events are disabled");
    }
    std::future::pending::<()>().await;
}

/// Starts at the end of the log, so that a restart repeats no Event.
fn open() -> io::Result<OwnedFd> {
    // Containers often link /dev/kmsg to their console, on which the seek fails.
    let flags = OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let log = rustix::fs::open("/dev/kmsg", flags, Mode::empty())?;
    rustix::fs::seek(&log, SeekFrom::End(0))?;
    Ok(log)
}

async fn follow(log: OwnedFd, mut report: impl FnMut(String)) -> io::Result<()> {
    let log = pintle_host::sys::watch(log, Interest::READABLE)?;
    let mut record = vec![0_u8; MAX_RECORD];
    loop {
        let read = |log: &OwnedFd| Ok(rustix::io::read(log, &mut record[..])?);
        match log.async_io(Interest::READABLE, read).await {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(length) => {
                if let Some(message) = message(&String::from_utf8_lossy(&record[..length])) {
                    report(message);
                }
            }
            // Unread records were overwritten. The next read returns the oldest one left.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
            Err(error) => return Err(error),
        }
    }
}

/// The Event's message, if the record is the summary line of an OOM that no cgroup's limit caused.
fn message(record: &str) -> Option<String> {
    let (_header, text) = record.lines().next()?.split_once(';')?;
    let (constraint, rest) = text.strip_prefix("oom-kill:constraint=")?.split_once(',')?;
    // A process chooses its own name, so the fields after it are parsed from the end.
    let (rest, _uid) = rest.rsplit_once(",uid=")?;
    let (rest, pid) = rest.rsplit_once(",pid=")?;
    let (_, name) = rest.split_once(",task=")?;
    (constraint != "CONSTRAINT_MEMCG")
        .then(|| format!("System OOM encountered, victim process: {name}, pid: {pid}"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixDatagram;

    use super::*;

    #[tokio::test]
    async fn each_oom_of_the_machine_is_reported_once_and_none_of_a_cgroup() {
        let summary = |constraint, scope, task| {
            format!(
                "6,812,93710,-;oom-kill:constraint=CONSTRAINT_{constraint},nodemask=(null),cpuset=/,\
                 mems_allowed=0,{scope},task_memcg=/pintle-a/podb/c,task={task},pid=42,uid=0\n"
            )
        };
        let (kernel, log) = UnixDatagram::pair().unwrap();
        log.set_nonblocking(true).unwrap();
        for record in [
            "4,790,93600,-;java invoked oom-killer: gfp_mask=0x140cca, order=0\n",
            &summary("NONE", "global_oom", "java"),
            "3,813,93720,-;Out of memory: Killed process 42 (java) total-vm:1656kB\n",
            &summary("MEMCG", "oom_memcg=/pintle-a", "java"),
            &summary("MEMCG", "oom_memcg=/pintle-a/podb", ",global_oom,"),
            "6,814,93730,-;oom-kill:constraint=CONSTRAINT_NONE,nodem",
            &summary("CPUSET", "global_oom", "a;b,pid=1"),
            "",
        ] {
            kernel.send(record.as_bytes()).unwrap();
        }
        let mut messages = Vec::new();
        let end = follow(log.into(), |it| messages.push(it)).await;
        assert_eq!(end.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        let expected = [
            "System OOM encountered, victim process: java, pid: 42",
            "System OOM encountered, victim process: a;b,pid=1, pid: 42",
        ];
        assert_eq!(messages, expected);
    }
}

//! Lets a backup yield the CPU and the disk to the rest of the server.
//!
//! Reading the state takes locks that requests need, so it keeps the normal priority, on a thread of its own. It can
//! only run as fast as the thread that compresses, encrypts and stores its output, and that one is niced.

use std::io::{self, ErrorKind, Write};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;

use crate::error::BackupError;
use crate::storage::Contents;

/// About a tenth of a normal thread's share of a busy CPU. The kernel derives the I/O priority from it.
const NICENESS: i32 = 10;
const CHUNK_BYTES: usize = 256 << 10;

struct Chunks(SyncSender<Vec<u8>>);

impl Write for Chunks {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = bytes.len().min(CHUNK_BYTES);
        let sent = self.0.send(bytes[..length].to_vec());
        sent.map_err(|_closed| ErrorKind::BrokenPipe)?;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Nices the calling thread for good.
pub(crate) fn lower() {
    if let Err(error) = rustix::process::nice(NICENESS) {
        tracing::debug!(%error, "failed to lower the priority of a backup");
    }
}

/// Runs `store` with the output of `produce`, which starts when `store` asks for it. The calling thread stays niced.
pub(crate) fn yielding<T>(
    produce: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send,
    store: impl FnOnce(Contents<'_>) -> Result<T, BackupError>,
) -> Result<T, BackupError> {
    thread::scope(|scope| {
        let (start, started) = sync_channel::<Chunks>(1);
        // First, because a thread inherits the niceness.
        let producer = thread::Builder::new()
            .name("pintle-state".to_owned())
            .spawn_scoped(scope, move || {
                let out = started.recv();
                out.map_or(Ok(()), |mut out| produce(&mut out))
            });
        let mut producer = Some(producer.map_err(BackupError::io("start", "the backup thread"))?);
        lower();
        store(&mut |out| {
            let (send, chunks) = sync_channel(2);
            let ended = || io::Error::other("the snapshot thread has ended");
            let producer = producer.take().ok_or_else(ended)?;
            start.send(Chunks(send)).map_err(|_closed| ended())?;
            let written = chunks.into_iter().try_for_each(|it| out.write_all(&it));
            written.and(producer.join().unwrap_or_else(|_panic| Err(ended())))
        })
    })
}

#[cfg(test)]
mod tests {
    use rustix::process::getpriority_process;

    use super::*;

    #[test]
    fn only_the_thread_that_holds_no_lock_of_the_store_is_niced() {
        let niceness = || getpriority_process(None).unwrap();
        let (normal, mut stored) = (niceness(), Vec::new());
        let produce = |out: &mut dyn Write| {
            assert_eq!(niceness(), normal);
            out.write_all(&vec![1; 5 * CHUNK_BYTES])?;
            Err(ErrorKind::InvalidData.into())
        };
        let error = yielding(produce, |contents| Ok(contents(&mut stored).unwrap_err()));
        assert_eq!(error.unwrap().kind(), ErrorKind::InvalidData);
        assert_eq!(stored.len(), 5 * CHUNK_BYTES);
        assert_eq!(niceness(), (normal + NICENESS).min(19));

        let endless = |out: &mut dyn Write| io::copy(&mut io::repeat(0), out).map(drop);
        let full = yielding(endless, |contents| {
            Ok(contents(&mut std::io::Cursor::new([0_u8; 1])))
        });
        assert_eq!(full.unwrap().unwrap_err().kind(), ErrorKind::WriteZero);
    }
}

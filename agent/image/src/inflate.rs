//! Decompresses a layer. One thread inflates it and another hashes it, while the caller writes its files.

use std::fs::File;
use std::io::{self, Cursor, Read};
use std::sync::mpsc::{self, Receiver, Sender, SyncSender};
use std::thread;

use super::digest::{Digest, Hasher};

/// Bytes that are read, passed between the threads and written at a time.
pub(super) const CHUNK: usize = 256 << 10;
/// Chunks by which a thread may be ahead of the next.
const QUEUED_CHUNKS: usize = 8;

type Chunk = io::Result<Vec<u8>>;

/// Opens a gzip, zstd or plain stream by its first bytes.
pub(super) fn decompress(mut file: File) -> io::Result<Box<dyn Read>> {
    let mut magic = Vec::new();
    (&mut file).take(4).read_to_end(&mut magic)?;
    let whole = Cursor::new(magic.clone()).chain(file);
    let buffered = io::BufReader::with_capacity(CHUNK, whole);
    Ok(match magic.as_slice() {
        [0x1f, 0x8b, ..] => Box::new(flate2::bufread::MultiGzDecoder::new(buffered)),
        // A frame, or a skippable one.
        [0x28, 0xb5, 0x2f, 0xfd] | [0x50..=0x5f, 0x2a, 0x4d, 0x18] => {
            Box::new(zstd::stream::read::Decoder::with_buffer(buffered)?)
        }
        _ => Box::new(buffered),
    })
}

/// The decompressed content of a blob. Its threads end when this is dropped.
pub(super) struct Inflated {
    current: Cursor<Vec<u8>>,
    chunks: Receiver<Chunk>,
    /// Returns buffers for reuse.
    spent: Sender<Vec<u8>>,
    /// Returns whether it has read the whole blob.
    inflating: thread::JoinHandle<bool>,
    hashing: thread::JoinHandle<Digest>,
}

impl Inflated {
    pub(super) fn new(blob: File) -> io::Result<Self> {
        let (send, inflated) = mpsc::sync_channel(QUEUED_CHUNKS);
        let (forward, chunks) = mpsc::sync_channel(QUEUED_CHUNKS);
        let (spent, buffers) = mpsc::channel();
        let named = |name: &str| thread::Builder::new().name(name.to_owned());
        let inflating = named("inflate").spawn(move || {
            let result = produce(blob, &send, &buffers);
            result.map_err(|error| drop(send.send(Err(error)))).is_ok()
        })?;
        let hashing = named("hash").spawn(move || hash(&inflated, &forward))?;
        Ok(Self {
            current: Cursor::default(),
            chunks,
            spent,
            inflating,
            hashing,
        })
    }

    /// Reads what is left and returns the digest of all the content.
    pub(super) fn finish(mut self) -> io::Result<Digest> {
        io::copy(&mut self, &mut io::sink())?;
        match (self.inflating.join(), self.hashing.join()) {
            (Ok(true), Ok(digest)) => Ok(digest),
            _ => Err(io::Error::other("failed to decompress")),
        }
    }
}

impl Read for Inflated {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.current.position() == self.current.get_ref().len() as u64
            && let Ok(next) = self.chunks.recv()
        {
            let spent = std::mem::replace(&mut self.current, Cursor::new(next?));
            drop(self.spent.send(spent.into_inner()));
        }
        self.current.read(buffer)
    }
}

/// Sends chunks, none of them empty.
fn produce(blob: File, send: &SyncSender<Chunk>, buffers: &Receiver<Vec<u8>>) -> io::Result<()> {
    let mut plain = decompress(blob)?;
    loop {
        let mut chunk = buffers.try_recv().unwrap_or_default();
        chunk.resize(CHUNK, 0);
        let length = plain.read(&mut chunk)?;
        if length == 0 {
            return Ok(());
        }
        chunk.truncate(length);
        if send.send(Ok(chunk)).is_err() {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
    }
}

/// Forwards chunks until either side ends, and returns their digest.
fn hash(chunks: &Receiver<Chunk>, forward: &SyncSender<Chunk>) -> Digest {
    let mut hasher = Hasher::default();
    for chunk in chunks {
        hasher.update(chunk.as_deref().unwrap_or_default());
        if forward.send(chunk).is_err() {
            break;
        }
    }
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use std::io::{Seek as _, Write as _};

    use super::*;

    fn inflated(bytes: &[u8]) -> Inflated {
        let mut blob = tempfile::tempfile().unwrap();
        blob.write_all(bytes).unwrap();
        blob.rewind().unwrap();
        Inflated::new(blob).unwrap()
    }

    #[test]
    fn content_and_errors_cross_the_threads() {
        let plain = b"seven b".repeat(CHUNK * 2);
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(&plain).unwrap();
        let gzip = gzip.finish().unwrap();
        for bytes in [&gzip, &plain] {
            let (mut reader, mut start) = (inflated(bytes), vec![0; 3 * CHUNK + 1]);
            reader.read_exact(&mut start).unwrap();
            assert!(plain.starts_with(&start));
            assert_eq!(reader.finish().unwrap(), Digest::of(&plain));
        }
        assert_eq!(inflated(b"").finish().unwrap(), Digest::of(b""));
        let truncated = inflated(&gzip[..gzip.len() - 1]).finish();
        assert_eq!(truncated.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}

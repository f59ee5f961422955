//! Files in a destination. Paths are relative to it, and every call blocks.

pub(crate) mod directory;
pub(crate) mod s3;

use std::io::{self, Read, Write};

use pintle_progress::Progress;

/// The entries of one directory.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    pub(crate) directories: Vec<String>,
    /// Names and sizes.
    pub(crate) files: Vec<(String, u64)>,
}

/// Produces the contents of a file.
pub(crate) type Contents<'a> = &'a mut dyn FnMut(&mut dyn Write) -> io::Result<()>;

pub(crate) trait Storage {
    /// A missing directory is empty, but a missing destination is an error.
    fn list(&self, directory: &str) -> io::Result<Listing>;

    /// The file appears complete and durable, or not at all.
    fn write(&self, path: &str, contents: Contents<'_>) -> io::Result<()>;

    fn read(&self, path: &str) -> io::Result<Box<dyn Read + '_>>;

    fn delete(&self, path: &str) -> io::Result<()>;

    /// The bytes that must be freed before `bytes` can be written; 0 if that is unknown.
    fn shortfall(&self, _bytes: u64) -> io::Result<u64> {
        Ok(0)
    }
}

/// A reader whose reads count as progress.
pub(crate) struct Counted<'a, R>(pub(crate) R, pub(crate) &'a Progress);

impl<R: Read> Read for Counted<'_, R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.0.read(into).inspect(|_| self.1.advance())
    }
}

/// A writer that passes the size of each write to a check first.
pub(crate) struct Checked<W, F>(pub(crate) W, pub(crate) F);

impl<W: Write, F: FnMut(u64) -> io::Result<()>> Write for Checked<W, F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (self.1)(bytes.len() as u64)?;
        self.0.write_all(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

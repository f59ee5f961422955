//! The end of an attached client's output.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::OwnedFd;

use rustix::fs::{SealFlags, fcntl_get_seals};

/// The output that did not fit into an attached client's pipe when the stream ended.
#[derive(Debug)]
pub struct Tail(File);

impl From<OwnedFd> for Tail {
    fn from(fd: OwnedFd) -> Self {
        Self(fd.into())
    }
}

impl Tail {
    /// Reads it after the end of the pipe. Fails if the pipe ended because the shim died.
    pub fn read(mut self) -> io::Result<Vec<u8>> {
        if !fcntl_get_seals(&self.0)?.contains(SealFlags::WRITE) {
            return Err(io::Error::other("the pod's shim did not finish the stream"));
        }
        let mut bytes = Vec::new();
        self.0.read_to_end(&mut bytes)?;
        Ok(bytes)
    }
}

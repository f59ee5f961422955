//! The messages of a remote mirror: protobuf, each after its length in 4 bytes. Fields may only be added.

use std::io::{BufReader, Read, Write};

use prost::bytes::{Bytes, BytesMut};
use prost::{Message, Oneof};

use crate::local::copy::CopyError;

/// The unit in which files are compared and sent.
pub(super) const BLOCK: usize = 256 << 10;
/// Holds the hashes of a file of 2.5 TiB.
const MAX_MESSAGE: u32 = 256 << 20;

/// A file of any type, without its data.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Inode {
    #[prost(uint32, tag = "1")]
    pub(super) mode: u32,
    #[prost(uint32, tag = "2")]
    pub(super) uid: u32,
    #[prost(uint32, tag = "3")]
    pub(super) gid: u32,
    /// The size of a regular file, or the number of a device.
    #[prost(uint64, tag = "4")]
    pub(super) size: u64,
    /// The seconds and nanoseconds of the atime, then those of the mtime.
    #[prost(int64, repeated, tag = "5")]
    pub(super) times: Vec<i64>,
    /// Names and values alternate.
    #[prost(bytes = "vec", repeated, tag = "6")]
    pub(super) xattrs: Vec<Vec<u8>>,
    /// The target of a symlink. With mode 0, this is a hard link to that earlier path.
    #[prost(bytes = "vec", tag = "7")]
    pub(super) target: Vec<u8>,
    /// The flags of chattr(1) that a copy gets.
    #[prost(uint32, tag = "8")]
    pub(super) flags: u32,
}

/// A file that the receiver has. The entries of a directory follow it.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Listed {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) name: Vec<u8>,
    #[prost(uint32, tag = "2")]
    pub(super) mode: u32,
    /// The hash of its [`Inode`].
    #[prost(bytes = "vec", tag = "3")]
    pub(super) digest: Vec<u8>,
    /// The offset in 8 bytes and the hash in 16 of each block that is not all zeros.
    #[prost(bytes = "vec", tag = "4")]
    pub(super) blocks: Vec<u8>,
    #[prost(uint64, tag = "5")]
    pub(super) entries: u64,
    /// The fraction of the mtime, which is 0 on a file system that stores none.
    #[prost(int64, tag = "6")]
    pub(super) nanoseconds: i64,
}

/// A request of the sender.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Request {
    /// Relative to the root, whose own path is empty.
    #[prost(bytes = "vec", tag = "1")]
    pub(super) path: Vec<u8>,
    #[prost(uint64, tag = "2")]
    pub(super) offset: u64,
    #[prost(oneof = "Operation", tags = "3, 4, 5, 6, 7, 8, 9")]
    pub(super) operation: Option<Operation>,
}

#[derive(Clone, PartialEq, Oneof)]
pub(super) enum Operation {
    /// Syncs and lists the tree.
    #[prost(message, tag = "3")]
    List(()),
    #[prost(message, tag = "4")]
    Delete(()),
    /// Replaces whatever has the path.
    #[prost(message, tag = "5")]
    Create(Inode),
    #[prost(bytes = "bytes", tag = "6")]
    Write(Bytes),
    /// Makes a block a hole.
    #[prost(message, tag = "7")]
    Clear(()),
    /// Sets the size and the attributes.
    #[prost(message, tag = "8")]
    Update(Inode),
    /// The last listing equals the source.
    #[prost(message, tag = "9")]
    Verified(()),
}

/// One end of the connection. Its buffers are reused, because new ones of this size cost page faults.
pub(in crate::local) struct Link {
    input: BufReader<Box<dyn Read + Send>>,
    received: BytesMut,
    output: Box<dyn Write + Send>,
    /// Messages are encoded in place, and written together once they are a [`BLOCK`] long.
    unsent: Vec<u8>,
}

impl Link {
    pub(in crate::local) fn new(
        input: Box<dyn Read + Send>,
        output: Box<dyn Write + Send>,
    ) -> Self {
        Self {
            input: BufReader::new(input),
            received: BytesMut::new(),
            output,
            unsent: Vec::new(),
        }
    }

    pub(super) fn send(&mut self, message: &impl Message) -> Result<(), CopyError> {
        let length = u32::try_from(message.encoded_len()).unwrap_or(u32::MAX);
        self.unsent.extend(length.to_be_bytes());
        (message.encode(&mut self.unsent)).or(Err(CopyError::Protocol("a smaller message")))?;
        if self.unsent.len() >= BLOCK {
            self.flush()?;
        }
        Ok(())
    }

    pub(super) fn flush(&mut self) -> Result<(), CopyError> {
        let written = self.output.write_all(&self.unsent);
        self.unsent.clear();
        (written.and_then(|()| self.output.flush())).map_err(CopyError::Link)
    }

    pub(super) fn receive<M: Message + Default>(&mut self) -> Result<M, CopyError> {
        let mut length = [0; 4];
        (self.input.read_exact(&mut length)).map_err(CopyError::Link)?;
        let length = u32::from_be_bytes(length);
        if length > MAX_MESSAGE {
            return Err(CopyError::Protocol("a file of at most 2.5 TiB"));
        }
        self.received.resize(length as usize, 0);
        (self.input.read_exact(&mut self.received)).map_err(CopyError::Link)?;
        M::decode(self.received.split().freeze()).or(Err(CopyError::Protocol("protobuf")))
    }
}

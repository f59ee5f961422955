//! The members of a layer's tar archive, with their PAX records applied.
//!
//! The tar crate splits PAX records at newlines, but a binary xattr such as `security.capability`
//! may contain one. It also does not expose the raw records, so the headers are recorded as the
//! crate reads them, and parsed here by length.

use std::cell::RefCell;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::Duration;

use pintle_host::budget::Budget;
use tar::{Archive, EntryType, Header};

use super::error::printable;

/// Bytes of a path in an error, which must leave space for the cause.
const MAX_QUOTED_PATH: usize = 512;
const BLOCK: usize = 512;
/// Bytes of headers before one member, and extents of a sparse file.
const MAX_METADATA: usize = 1 << 20;

/// Everything about a member but its content.
#[derive(Debug)]
pub(super) struct Member {
    pub(super) path: PathBuf,
    pub(super) link: PathBuf,
    pub(super) kind: EntryType,
    pub(super) uid: u64,
    pub(super) gid: u64,
    pub(super) mode: u32,
    /// Since the epoch.
    pub(super) mtime: Duration,
    pub(super) device: (u32, u32),
    pub(super) xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// The size of a file whose content starts with a map of its extents.
    sparse_size: Option<u64>,
}

/// Calls `visit` with each member and its content. An error comes with the member's path.
///
/// Reads the archive to its end. Neither it nor the sum of its files may exceed `limit` bytes.
pub(super) fn for_each(
    archive: impl Read,
    limit: u64,
    mut visit: impl FnMut(&Member, &mut dyn Read) -> io::Result<()>,
) -> Result<(), (String, io::Error)> {
    let unreadable = |error| ("read the archive".to_owned(), error);
    let recording = RefCell::new(None);
    let mut archive = Archive::new(Recorder {
        inner: archive,
        recording: &recording,
        budget: Budget::new("the uncompressed archive", limit),
    });
    // Includes the holes of GNU sparse files, which the archive does not.
    let mut content = Budget::new("the unpacked content", limit);
    let mut entries = archive.entries().map_err(unreadable)?;
    loop {
        recording.replace(Some(Vec::new()));
        let Some(mut entry) = entries.next().transpose().map_err(unreadable)? else {
            break;
        };
        content
            .spend(entry.size())
            .map_err(|error| unreadable(error.into()))?;
        let recorded = recording.take().unwrap_or_default();
        // The previous member's padding comes first.
        let (_, headers) = recorded.split_at(recorded.len() % BLOCK);
        let member = Member::new(entry.header(), headers, entry.size()).map_err(unreadable)?;
        visit(&member, &mut entry)
            .and_then(|()| io::copy(&mut entry, &mut io::sink()))
            .map_err(|error| {
                (
                    printable(&member.path.to_string_lossy(), MAX_QUOTED_PATH),
                    error,
                )
            })?;
    }
    recording.take();
    let padding = io::copy(&mut archive.into_inner(), &mut io::sink());
    padding.map(drop).map_err(unreadable)
}

/// Copies what is read into `recording`, while there is one.
struct Recorder<'a, R> {
    inner: R,
    recording: &'a RefCell<Option<Vec<u8>>>,
    budget: Budget,
}

impl<R: Read> Read for Recorder<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.inner.read(buffer)?;
        self.budget.spend(length)?;
        if let Some(recording) = self.recording.borrow_mut().as_mut() {
            recording.extend(buffer.iter().take(length));
            if recording.len() > MAX_METADATA {
                return Err(invalid("tar header is larger than 1 MiB"));
            }
        }
        Ok(length)
    }
}

impl Member {
    /// `headers` starts with the extension headers, if any. Blank numbers are zero, as in Go.
    fn new(header: &Header, headers: &[u8], size: u64) -> io::Result<Self> {
        let device = |number: io::Result<Option<u32>>| number.ok().flatten().unwrap_or_default();
        let mut member = Self {
            path: path(&header.path_bytes()),
            link: path(&header.link_name_bytes().unwrap_or_default()),
            kind: header.entry_type(),
            uid: header.uid().unwrap_or_default(),
            gid: header.gid().unwrap_or_default(),
            mode: header.mode().unwrap_or_default(),
            mtime: Duration::from_secs(header.mtime().unwrap_or_default()),
            device: (device(header.device_major()), device(header.device_minor())),
            xattrs: Vec::new(),
            sparse_size: None,
        };
        let mut extensions = Archive::new(headers);
        for extension in extensions.entries()?.raw(true) {
            let mut extension = extension?;
            let kind = extension.header().entry_type();
            let mut data = Vec::new();
            extension.read_to_end(&mut data)?;
            let name = || path(data.strip_suffix(b"\0").unwrap_or(&data));
            match kind {
                EntryType::GNULongName => member.path = name(),
                EntryType::GNULongLink => member.link = name(),
                EntryType::XHeader => member.apply_pax(&data, size)?,
                _ => break,
            }
        }
        // Archives older than ustar mark a directory only by its name.
        if member.kind.is_file() && member.path.as_os_str().as_bytes().ends_with(b"/") {
            member.kind = EntryType::Directory;
        }
        Ok(member)
    }

    fn apply_pax(&mut self, mut records: &[u8], size: u64) -> io::Result<()> {
        let mut sparse_name = None;
        while !records.is_empty() {
            let (key, value) =
                next_record(&mut records).ok_or_else(|| invalid("invalid PAX record"))?;
            if let Some(name) = key.strip_prefix(b"SCHILY.xattr.") {
                self.xattrs.push((name.to_vec(), value.to_vec()));
            }
            match key {
                _ if value.is_empty() => {}
                b"path" => self.path = path(value),
                b"linkpath" => self.link = path(value),
                b"uid" => self.uid = number(value)?,
                b"gid" => self.gid = number(value)?,
                b"mtime" => self.mtime = time(value).unwrap_or_default(),
                b"size" if number(value)? != size => return Err(invalid("unsupported PAX size")),
                b"GNU.sparse.name" => sparse_name = Some(path(value)),
                b"GNU.sparse.realsize" => self.sparse_size = Some(number(value)?),
                b"GNU.sparse.numblocks" => {
                    return Err(invalid("unsupported sparse file: expected PAX format 1.0"));
                }
                _ => {}
            }
        }
        if let Some(name) = sparse_name {
            self.path = name;
        }
        Ok(())
    }

    /// Writes a regular file's content.
    pub(super) fn write(
        &self,
        content: &mut dyn Read,
        file: &mut File,
        buffer: &mut [u8],
    ) -> io::Result<()> {
        let Some(size) = self.sparse_size else {
            return copy(content, file, buffer);
        };
        // Decimal lines, padded to a block: the number of extents, then each offset and length.
        let (mut numbers, mut line) = (Vec::<u64>::new(), Vec::new());
        let is_complete = |numbers: &[u64]| {
            let count = numbers.first().map(|count| count.saturating_mul(2));
            count.is_some_and(|count| numbers.len() as u64 > count)
        };
        while !is_complete(&numbers) {
            if line.len() > BLOCK || numbers.len() > MAX_METADATA {
                return Err(invalid("invalid sparse map"));
            }
            let mut block = [0; BLOCK];
            content.read_exact(&mut block)?;
            for byte in block {
                if byte != b'\n' {
                    line.push(byte);
                } else if !is_complete(&numbers) {
                    numbers.push(number(&std::mem::take(&mut line))?);
                }
            }
        }
        let mut numbers = numbers.into_iter().skip(1);
        while let Some((offset, length)) = numbers.next().zip(numbers.next()) {
            file.seek(SeekFrom::Start(offset))?;
            copy(&mut (&mut *content).take(length), file, buffer)?;
        }
        file.set_len(size)
    }
}

/// `io::copy` would make a system call for every 8 KiB.
fn copy(content: &mut dyn Read, file: &mut File, buffer: &mut [u8]) -> io::Result<()> {
    loop {
        match content.read(buffer)? {
            0 => return Ok(()),
            length => file.write_all(buffer.get(..length).unwrap_or_default())?,
        }
    }
}

/// Takes `LENGTH KEY=VALUE\n` off the front. The length counts the whole record.
fn next_record<'a>(records: &mut &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
    let digits = records.iter().position(|byte| *byte == b' ')?;
    let length = usize::try_from(number(records.get(..digits)?).ok()?).ok()?;
    let (record, rest) = records.split_at_checked(length)?;
    *records = rest;
    let pair = record.get(digits + 1..)?.strip_suffix(b"\n")?;
    let equals = pair.iter().position(|byte| *byte == b'=')?;
    pair.get(..equals).zip(pair.get(equals + 1..))
}

fn number(digits: &[u8]) -> io::Result<u64> {
    let parsed = str::from_utf8(digits).ok().and_then(|it| it.parse().ok());
    parsed.ok_or_else(|| invalid("invalid number in a PAX record"))
}

/// `SECONDS[.FRACTION]`; `None` before the epoch, which containerd takes for the epoch too.
fn time(text: &[u8]) -> Option<Duration> {
    let text = str::from_utf8(text).ok()?;
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let nanos = format!("{fraction:0<9.9}").parse().ok()?;
    Some(Duration::new(seconds.parse().ok()?, nanos))
}

fn path(bytes: &[u8]) -> PathBuf {
    OsStr::from_bytes(bytes).into()
}

/// The memory that a path takes in a collection.
pub(super) fn footprint(path: &PathBuf) -> usize {
    path.capacity() + 64
}

pub(super) fn invalid(reason: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_xattr_value_survives(
            values in vec(vec(prop_oneof![Just(b'\n'), Just(b'='), any::<u8>()], 0..600), 1..4),
        ) {
            let mut tar = tar::Builder::new(Vec::new());
            for value in &values {
                let records = [("SCHILY.xattr.user.a", value.as_slice()), ("uid", &b"3000000"[..])];
                tar.append_pax_extensions(records).unwrap();
                let mut header = Header::new_ustar();
                header.set_size(value.len() as u64);
                tar.append_data(&mut header, "file", value.as_slice()).unwrap();
            }
            let mut seen = Vec::new();
            let result = for_each(tar.into_inner().unwrap().as_slice(), u64::MAX, |member, _| {
                assert_eq!((member.uid, member.path.to_str()), (3_000_000, Some("file")));
                seen.push(member.xattrs[0].1.clone());
                Ok(())
            });
            prop_assert!(result.is_ok());
            prop_assert_eq!(seen, values);
        }

        #[test]
        fn every_record_makes_progress(text in "[0-9 =a\n]{1,16}") {
            let mut records = text.as_bytes();
            prop_assert!(next_record(&mut records).is_none() || records.len() < text.len());
        }
    }

    #[test]
    fn endless_padding_is_refused() {
        let (_, error) = for_each(io::repeat(0), 4 << 20, |_, _| Ok(())).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::FileTooLarge);
    }
}

//! The mount table, as proc_pid_mountinfo(5) describes it.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

/// The table of the calling thread's mount namespace.
pub const PATH: &str = "/proc/thread-self/mountinfo";

/// A line of the table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mount {
    /// The mount ID, as in `stx_mnt_id`.
    pub id: u64,
    /// The directory of the file system that is mounted.
    pub root: PathBuf,
    /// The mount point.
    pub point: PathBuf,
    /// The file system type.
    pub fs_type: String,
    /// The device, or the name given in its place.
    pub source: PathBuf,
    /// Whether mounts propagate to and from a peer group.
    pub is_shared: bool,
    /// Whether mounts propagate from a master.
    pub is_slave: bool,
}

/// The calling thread's mounts, in the order of mounting.
pub fn read() -> io::Result<Vec<Mount>> {
    Ok(parse(&std::fs::read(PATH)?))
}

/// The well-formed lines of a table.
pub fn parse(table: &[u8]) -> Vec<Mount> {
    table.split(|it| *it == b'\n').filter_map(line).collect()
}

fn line(line: &[u8]) -> Option<Mount> {
    let fields: Vec<&[u8]> = line.split(|it| *it == b' ').collect();
    let ([id, _parent, _device, root, point, _options], rest) = fields.split_first_chunk()?;
    let (tags, rest) = rest.split_at(rest.iter().position(|it| *it == b"-")?);
    Some(Mount {
        id: str::from_utf8(id).ok()?.parse().ok()?,
        root: unescape(root),
        point: unescape(point),
        fs_type: String::from_utf8_lossy(rest.get(1)?).into_owned(),
        source: unescape(rest.get(2)?),
        is_shared: tags.iter().any(|it| it.starts_with(b"shared:")),
        is_slave: tags.iter().any(|it| it.starts_with(b"master:")),
    })
}

/// White space and backslashes are written in octal.
fn unescape(mut field: &[u8]) -> PathBuf {
    let mut path = Vec::with_capacity(field.len());
    while let [first, rest @ ..] = field {
        let digits = rest.get(..3).filter(|_| *first == b'\\');
        let code = digits.and_then(|it| u8::from_str_radix(str::from_utf8(it).ok()?, 8).ok());
        path.push(code.unwrap_or(*first));
        field = if code.is_some() { &rest[3..] } else { rest };
    }
    OsString::from_vec(path).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_escapes_and_bytes_outside_utf8_are_read() {
        let mounts = parse(
            b"36 35 98:0 /sub /a\\040b\\134040\xff\\x rw shared:2 master:1 - ext4 /dev/a rw\n\
              37 35 0:5 / /truncated rw -\n\
              38 35 0:6 / /c rw - tmpfs shared:1 rw\n",
        );
        let first = Mount {
            id: 36,
            root: "/sub".into(),
            point: OsString::from_vec(b"/a b\\040\xff\\x".into()).into(),
            fs_type: "ext4".into(),
            source: "/dev/a".into(),
            is_shared: true,
            is_slave: true,
        };
        assert_eq!((mounts.len(), &mounts[0]), (2, &first));
        assert!(!mounts[1].is_shared && !mounts[1].is_slave);
    }

    #[test]
    fn the_kernels_table_has_procfs() {
        assert!(read().unwrap().iter().any(|it| it.fs_type == "proc"));
    }
}

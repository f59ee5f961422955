//! Decides which of the program's code stays in memory.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;

use object::elf::{FileHeader64, SHF_WRITE, SectionFlags};
use object::read::elf::{FileHeader as _, SectionHeader as _};
use object::{NativeEndian, ReadCache};

use super::priority::checked;

/// A private, read-only mapping of a file.
#[derive(Debug, PartialEq, Eq)]
struct Mapping {
    addresses: Range<usize>,
    offset: usize,
    inode: u64,
}

impl Mapping {
    fn all() -> io::Result<Vec<Self>> {
        let maps = fs::read("/proc/self/maps")?;
        let maps = String::from_utf8_lossy(&maps);
        Ok(maps.lines().filter_map(Self::parse).collect())
    }

    /// Parses a line of proc_pid_maps(5).
    fn parse(line: &str) -> Option<Self> {
        let hex = |text| usize::from_str_radix(text, 16).ok();
        let mut fields = line.split_whitespace();
        let (start, end) = fields.next()?.split_once('-')?;
        let is_read_only = matches!(fields.next()?, "r-xp" | "r--p");
        let mapping = Self {
            addresses: hex(start)?..hex(end)?,
            offset: hex(fields.next()?)?,
            inode: fields.nth(1)?.parse().ok()?,
        };
        (is_read_only && fields.next()?.starts_with('/')).then_some(mapping)
    }

    /// The addresses of the whole pages within these bytes of the file, if all of the bytes are mapped here.
    fn pages(&self, bytes: &Range<usize>, page: usize) -> Option<Range<usize>> {
        let address = |offset: usize| Some(self.addresses.start + offset.checked_sub(self.offset)?);
        let start = address(bytes.start)?.next_multiple_of(page);
        let end = address(bytes.end).filter(|end| *end <= self.addresses.end)?;
        Some(start..start.max(end - end % page))
    }
}

/// Keeps each page of the program and its libraries in memory from its first use on.
///
/// Without swap, the kernel reclaims code before it kills a pod, so every function call can wait for a busy disk.
/// Unlike `memory.min`, this needs no cgroup, and also covers pages that are charged to the installer's. Child
/// processes do not inherit it.
pub fn lock_code() -> io::Result<()> {
    Mapping::all()?.iter().try_for_each(|mapping| {
        let Range { start, end } = mapping.addresses;
        let flags = libc::c_ulong::from(libc::MLOCK_ONFAULT);
        // SAFETY: locking changes neither the content nor the protection of memory, and the kernel checks the range.
        checked(unsafe { libc::syscall(libc::SYS_mlock2, start, end - start, flags) }).map(drop)
    })
}

/// Unmaps the pages of a read-only section of the program, so that the kernel may reclaim them. A page that is used
/// afterwards is locked again. Returns the size of the range, which is 0 if the program has no such section.
pub fn unmap_code(section: &str) -> io::Result<usize> {
    let program = File::open("/proc/self/exe")?;
    let inode = program.metadata()?.ino();
    let Some(bytes) = find_section(program, section).map_err(io::Error::other)? else {
        return Ok(0);
    };
    let pages = Mapping::all()?
        .iter()
        .filter(|mapping| mapping.inode == inode)
        .find_map(|mapping| mapping.pages(&bytes, page_size()))
        .ok_or_else(|| io::Error::other(format!("section {section} is not mapped read-only")))?;
    let advice = libc::c_long::from(libc::MADV_DONTNEED_LOCKED);
    // SAFETY: the section was never writable, so its pages equal the file, from which the next access maps them.
    checked(unsafe { libc::syscall(libc::SYS_madvise, pages.start, pages.len(), advice) })?;
    Ok(pages.len())
}

fn page_size() -> usize {
    /// A multiple of every page size.
    const LARGEST: usize = 64 << 10;
    // SAFETY: the call has no preconditions.
    usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).unwrap_or(LARGEST)
}

/// The bytes of an ELF file that a read-only section occupies.
fn find_section(file: File, name: &str) -> object::Result<Option<Range<usize>>> {
    let file = ReadCache::new(file);
    let sections = FileHeader64::<NativeEndian>::parse(&file)?.sections(NativeEndian, &file)?;
    let section = sections.section_by_name(NativeEndian, name.as_bytes());
    // The loader relocates a writable section before it makes it read-only.
    let is_constant = |flags: SectionFlags| !flags.contains(SHF_WRITE);
    let section = section.filter(|(_, header)| is_constant(header.sh_flags(NativeEndian)));
    let range = section.and_then(|(_, header)| header.file_range(NativeEndian));
    let index = |offset: u64| usize::try_from(offset).ok();
    Ok(range.and_then(|(offset, size)| Some(index(offset)?..index(offset.checked_add(size)?)?)))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use super::*;

    #[test]
    fn only_the_read_only_parts_of_files_are_code() {
        let lines = [
            "1000-3000 r-xp 00001000 fe:00 7   /usr/local/bin/pintle (deleted)",
            "3000-4000 r--p 00003000 fe:00 7   /usr/local/bin/pintle",
            "4000-5000 rw-p 00004000 fe:00 7   /usr/local/bin/pintle",
            "5000-6000 r--s 00000000 fe:00 8   /var/lib/data",
            "6000-7000 r--p 00000000 00:00 0   [vvar]",
            "7000-8000 r--p 00000000 00:00 0",
        ];
        let mappings = lines.into_iter().filter_map(Mapping::parse);
        let ranges: Vec<_> = mappings.map(|mapping| mapping.addresses).collect();
        assert_eq!(ranges, [0x1000..0x3000, 0x3000..0x4000]);
    }

    #[test]
    fn a_page_that_holds_other_code_too_is_left_out() {
        let mapping = Mapping::parse("11000-19000 r-xp 00001000 fe:00 7 /pintle").unwrap();
        let pages = |bytes| mapping.pages(&bytes, 0x1000);
        assert_eq!(pages(0x1001..0x4fff), Some(0x12000..0x14000));
        assert_eq!(pages(0x1000..0x9000), Some(0x11000..0x19000));
        assert_eq!(pages(0x1001..0x1002), Some(0x12000..0x12000));
        assert_eq!((pages(0x0fff..0x2000), pages(0x1000..0x9001)), (None, None));
    }

    std::arch::global_asm!(
        ".pushsection spare_code, \"ax\"",
        ".globl SPARE_CODE",
        "SPARE_CODE: .fill 1048576, 1, 7",
        ".popsection",
    );

    // SAFETY: the symbol above has this size, and nothing writes to it.
    unsafe extern "C" {
        safe static SPARE_CODE: [u8; 1 << 20];
    }

    #[test]
    fn locked_code_leaves_memory_and_returns_at_its_next_use() {
        if !pintle_needs::root() {
            return;
        }
        let byte = &SPARE_CODE[SPARE_CODE.len() / 2];
        let pagemap = File::open("/proc/self/pagemap").unwrap();
        let is_mapped = || {
            let page = std::ptr::from_ref(byte).addr() / page_size();
            let mut entry = [0; 8];
            pagemap.read_exact_at(&mut entry, 8 * page as u64).unwrap();
            u64::from_ne_bytes(entry) >> 63 == 1
        };
        lock_code().unwrap();
        // This maps the code of the steps below, whose faults could map the section with it.
        assert_eq!(unmap_code("no_such_section").unwrap(), 0);
        assert!(unmap_code("spare_code").unwrap() > SPARE_CODE.len() / 2);
        for _ in 0..2 {
            assert_eq!(*std::hint::black_box(byte), 7);
            assert!(is_mapped());
            unmap_code("spare_code").unwrap();
            assert!(!is_mapped());
        }
        assert_eq!(unmap_code(".data.rel.ro").unwrap(), 0);
    }
}

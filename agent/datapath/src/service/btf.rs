//! Adapts the BPF object to a kernel without `CONFIG_DEBUG_INFO_BTF`, such as Raspberry Pi OS's.
//!
//! The programs have no CO-RE relocations, but some global functions take the packet. The verifier recognises their
//! `struct __sk_buff *` as the context by comparing it with the kernel's BTF. Since Linux 6.8 it also accepts a `void *`
//! with the tag `arg:ctx` (`btf_prepare_func_args` in `kernel/bpf/btf.c`). rustc cannot emit tags and aya cannot edit
//! types, so they are added to the bytes here. The format is that of <https://docs.kernel.org/bpf/btf.html>.

use std::mem::offset_of;
use std::path::Path;

use object::elf::SectionHeader64;
use object::read::elf::ElfFile64;
use object::{LittleEndian, Object, ObjectSection};

const POINTER: u32 = 2;
const STRUCT: u32 = 4;
const FUNCTION: u32 = 12;
const PROTOTYPE: u32 = 13;
const DECLARATION_TAG: u32 = 17;
/// A function's linkage.
const GLOBAL: usize = 1;

/// Whether sysfs shows that the kernel has no BTF.
pub fn is_absent() -> bool {
    Path::new("/sys/kernel/mm").exists() && !Path::new("/sys/kernel/btf/vmlinux").exists()
}

/// The object with a new `.BTF` section at its end; `None` if it is malformed.
pub(super) fn with_tags(object: &[u8]) -> Option<Vec<u8>> {
    type Header = SectionHeader64<LittleEndian>;
    let file = ElfFile64::<LittleEndian>::parse(object).ok()?;
    let section = file.section_by_name(".BTF")?;
    let btf = tag_contexts(section.data().ok()?)?;
    let headers = usize::try_from(file.elf_header().e_shoff.get(LittleEndian)).ok()?;
    let header = headers + section.index().0 * size_of::<Header>();
    let mut tagged = [object, &btf].concat();
    for (field, value) in [
        (offset_of!(Header, sh_offset), object.len()),
        (offset_of!(Header, sh_size), btf.len()),
    ] {
        *tagged.get_mut(header + field..)?.first_chunk_mut()? = (value as u64).to_le_bytes();
    }
    Some(tagged)
}

/// A `struct btf_type`.
#[derive(Default)]
struct Type {
    /// Its position in the type section, in words.
    at: usize,
    name: usize,
    kind: u32,
    /// The number of members or parameters, or a function's linkage.
    count: usize,
    /// The ID of the type that it refers to.
    target: usize,
}

fn words(bytes: &[u8]) -> Vec<u32> {
    let (words, _) = bytes.as_chunks();
    words.iter().copied().map(u32::from_le_bytes).collect()
}

/// The types by ID. The first is `void`.
fn parse(section: &[u32]) -> Option<Vec<Type>> {
    let (mut types, mut at) = (vec![Type::default()], 0);
    while let Some(&[name, info, target]) = section.get(at..)?.first_chunk() {
        let (kind, count) = ((info >> 24) & 0x1f, (info & 0xffff) as usize);
        types.push(Type {
            at,
            name: name as usize,
            kind,
            count,
            target: target as usize,
        });
        at += 3 + match kind {
            // Also forward declarations, typedefs, qualifiers, floats and type tags.
            POINTER | FUNCTION | 7..=11 | 16 | 18 => 0,
            // Also integers and variables.
            DECLARATION_TAG | 1 | 14 => 1,
            // Arrays.
            3 => 3,
            // Also enums.
            PROTOTYPE | 6 => 2 * count,
            // Also unions, data sections and 64-bit enums.
            STRUCT | 5 | 15 | 19 => 3 * count,
            _ => return None,
        };
    }
    Some(types)
}

/// Only appends types and strings, so the IDs and offsets in `.BTF.ext` stay valid.
fn tag_contexts(btf: &[u8]) -> Option<Vec<u8>> {
    let [magic, header, types_at, types_size, names_at, names_size] = *words(btf).first_chunk()?;
    let part = |at: u32, size: u32| btf.get((header + at) as usize..)?.get(..size as usize);
    let names = [part(names_at, names_size)?, b"arg:ctx\0"].concat();
    let mut section = words(part(types_at, types_size)?);
    let types = parse(&section)?;
    for (id, function) in (0..).zip(&types) {
        if (function.kind, function.count) != (FUNCTION, GLOBAL) {
            continue;
        }
        let prototype = types.get(function.target)?;
        for index in 0..prototype.count {
            let parameter = types.get(*section.get(prototype.at + 4 + 2 * index)? as usize)?;
            if parameter.kind != POINTER {
                continue;
            }
            let name = names.get(types.get(parameter.target)?.name..)?;
            if name.starts_with(b"__sk_buff\0") {
                section[parameter.at + 2] = 0;
                let index = u32::try_from(index).ok()?;
                section.extend([names_size, DECLARATION_TAG << 24, id, index]);
            }
        }
    }
    let types_size = u32::try_from(size_of_val(section.as_slice())).ok()?;
    let names_size = u32::try_from(names.len()).ok()?;
    let header = [magic, 24, 0, types_size, types_size, names_size];
    let words = header.into_iter().chain(section);
    Some(words.flat_map(u32::to_le_bytes).chain(names).collect())
}

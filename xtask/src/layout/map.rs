//! The functions in LLD's link map.

const HASH_DIGITS: std::ops::RangeInclusive<usize> = 9..=11;

/// An input section of Rust code. rustc gives each function its own.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Function<'a> {
    pub(super) address: u64,
    pub(super) size: u64,
    /// The crate that compiled it. For a generic function, that is the one that uses it.
    pub(super) unit: &'a str,
    /// The section's name as a glob, without the hashes that change with every dependency, target and compiler.
    pub(super) name: String,
}

impl<'a> Function<'a> {
    /// Parses `VMA LMA SIZE ALIGN FILE:(SECTION)`, where the object's name ends in `.CRATE.HASH-cgu.N.rcgu.o`.
    pub(super) fn parse(line: &'a str) -> Option<Self> {
        let (head, section) = line.strip_suffix(')')?.rsplit_once(":(")?;
        let unit = head.rsplit_once("-cgu.")?.0.rsplit('.').nth(1)?;
        let mut numbers = head
            .split_whitespace()
            .map(|it| u64::from_str_radix(it, 16).ok());
        let (address, size) = (numbers.next()??, numbers.nth(1)??);
        (section.starts_with(".text.") && size > 0).then(|| Self {
            address,
            size,
            unit,
            name: without_hashes(section),
        })
    }
}

/// In Rust's v0 mangling, each crate's name follows `Cs`, a 64-bit hash in base 62, and `_`. LLVM may append a suffix.
///
/// Each digit becomes `?`, because LLD takes minutes to match as many globs with `*`. One hash in twenty is a digit shorter,
/// so another build loses the patterns of a few crates.
fn without_hashes(section: &str) -> String {
    let mut rest = section
        .split_once(".llvm.")
        .map_or(section, |(name, _)| name);
    let mut glob = String::with_capacity(rest.len());
    while let Some(at) = rest.find("Cs") {
        let (head, tail) = rest.split_at(at + "Cs".len());
        let digits = tail.bytes().take_while(u8::is_ascii_alphanumeric).count();
        let is_hash = HASH_DIGITS.contains(&digits) && tail[digits..].starts_with('_');
        let masked = if is_hash { digits } else { 0 };
        glob.push_str(head);
        glob.extend(std::iter::repeat_n('?', masked));
        rest = &tail[masked..];
    }
    glob + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rust_functions_are_read_and_lose_their_hashes() {
        let file = "/a b/libh2-31b6.rlib(h2-31b6.h2.c13b-cgu.0.rcgu.o)";
        let map = format!(
            " 1400 1400 3c95 64 .text
              1400 1400   31 16   /usr/lib/crt1.o:(.text)
              1440 1440  28d  1   {file}:(.text._RINvCshfqc3fcX0aJ_2h24pollNtCs5SeityxpVk_3csi6CsiKeyEB2_.llvm.7)
              1440 1440  28d  1     _RINvCshfqc3fcX0aJ_2h24pollNtCs5SeityxpVk_3csi6CsiKeyEB2_
              16d0 16d0    0  1   {file}:(.text._RNvCshfqc3fcX0aJ_2h25empty)
              9000 9000   10  1   {file}:(.rodata._RNvCshfqc3fcX0aJ_2h25TABLE)"
        );
        let functions: Vec<_> = map.lines().filter_map(Function::parse).collect();
        let expected = Function {
            address: 0x1440,
            size: 0x28d,
            unit: "h2",
            name: ".text._RINvCs???????????_2h24pollNtCs??????????_3csi6CsiKeyEB2_".to_owned(),
        };
        assert_eq!(functions, [expected]);
    }
}

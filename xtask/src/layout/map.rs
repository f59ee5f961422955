//! The functions in LLD's link map.

/// An input section of Rust code. rustc gives each function its own.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Function<'a> {
    pub(super) address: u64,
    pub(super) size: u64,
    /// The crate that compiled it. For a generic function, that is the one that uses it.
    pub(super) unit: &'a str,
    /// The section's name up to the symbol's hash, which changes with every dependency.
    pub(super) name: &'a str,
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
            name: without_hash(section),
        })
    }
}

/// A symbol ends in `17h`, 16 hex digits and `E`, and LLVM may append a suffix.
fn without_hash(name: &str) -> &str {
    let ends = name.rmatch_indices("17h").map(|(at, mark)| at + mark.len());
    let mut hashes = ends.filter(|end| {
        let hash = name[*end..].split_once('E').map(|(hash, _)| hash);
        hash.is_some_and(|it| it.len() == 16 && it.bytes().all(|byte| byte.is_ascii_hexdigit()))
    });
    hashes.next().map_or(name, |end| &name[..end])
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
              1440 1440  28d  1   {file}:(.text._ZN2h217handshake_timeout17h580df424ea8f849fE.llvm.7)
              1440 1440  28d  1     _ZN2h217handshake_timeout17h580df424ea8f849fE
              16d0 16d0    0  1   {file}:(.text._ZN2h25empty17h580df424ea8f849fE)
              9000 9000   10  1   {file}:(.rodata._ZN2h25TABLE17h580df424ea8f849fE)"
        );
        let functions: Vec<_> = map.lines().filter_map(Function::parse).collect();
        let expected = Function {
            address: 0x1440,
            size: 0x28d,
            unit: "h2",
            name: ".text._ZN2h217handshake_timeout17h",
        };
        assert_eq!(functions, [expected]);
    }
}

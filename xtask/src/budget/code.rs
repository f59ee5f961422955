//! Each crate's machine code in the release binary, from LLD's link map.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use super::record::{Figures, TOTAL};
use crate::layout;

pub(super) fn measure(workspace: &Path, map: Option<&Path>) -> Result<Figures> {
    let map = match map {
        Some(map) => map.to_owned(),
        None => layout::build(workspace)?.with_added_extension("map"),
    };
    let failed = || format!("failed to read {}", map.display());
    sizes(&fs::read_to_string(&map).with_context(failed)?)
}

fn sizes(map: &str) -> Result<Figures> {
    let mut figures = Figures::new();
    for (unit, bytes) in map.lines().filter_map(input_section) {
        for row in [unit, TOTAL] {
            *figures.entry(row.to_owned()).or_default() += bytes as f64 / 1024.0;
        }
    }
    ensure!(
        figures.contains_key("pintle"),
        "invalid link map: expected one of pintle, written by LLD"
    );
    Ok(figures)
}

/// The crate and size of the code in `VMA LMA SIZE ALIGN FILE:(SECTION)`.
///
/// It goes by the file, so generic code counts for the crate that instantiates it, and C code for its `-sys` crate.
fn input_section(line: &str) -> Option<(&str, u64)> {
    let (head, _) = line.rsplit_once(":(.text")?;
    let bytes = u64::from_str_radix(head.split_whitespace().nth(2)?, 16).ok()?;
    let file = match head.split_once(".rlib(") {
        Some((archive, _)) => archive.rsplit(['/', ' ']).next()?.strip_prefix("lib")?,
        None if head.ends_with(".rcgu.o") => head.rsplit(['/', ' ']).next()?,
        None => "(C runtime)",
    };
    (bytes > 0).then_some((file.split(['-', '.']).next()?, bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn code_counts_for_the_crate_whose_object_has_it() {
        let api = "/a b/deps/libpintle_api-31b6.rlib(pintle_api-31b6.pintle_api.c1-cgu.0.rcgu.o)";
        let map = format!(
            " 1400 1400 3c95 64 .text
              1400 1400  200 16   /usr/lib/crt1.o:(.text)
              1440 1440  400  1   {api}:(.text._ZN2h24poll17h580df424ea8f849fE)
              1440 1440  400  1     _ZN2h24poll17h580df424ea8f849fE
              1840 1840  800  1   {api}:(.text.unlikely._ZN10pintle_api3get17h580df424ea8f849fE)
              2040 2040  400  1   /a b/deps/liblibz_sys-77.rlib(0a-inflate.o):(.text)
              2440 2440    0  1   /a b/deps/libempty-77.rlib(empty-77.o):(.text)
              2440 2440 1000  1   /a b/deps/pintle-9f.pintle.e1-cgu.0.rcgu.o:(.text.main)
              9000 9000  400  1   {api}:(.rodata._ZN2h25TABLE17h580df424ea8f849fE)"
        );
        let figures = sizes(&map).unwrap();
        let rows: Vec<_> = (figures.iter().map(|(name, kib)| (name.as_str(), *kib))).collect();
        let expected = [
            ("(C runtime)", 0.5),
            (TOTAL, 8.5),
            ("libz_sys", 1.0),
            ("pintle", 4.0),
            ("pintle_api", 3.0),
        ];
        assert_eq!(rows, expected);
        sizes("Linker script and memory map\n .text 0x1000 0x26 pintle.o").unwrap_err();
    }
}

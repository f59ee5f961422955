//! Aligns rows of text in columns.

use std::iter::repeat_n;
use std::ops::Range;

/// The lines of a table whose columns are as wide as their widest cell and `gap` spaces apart. The `numeric` columns
/// are aligned to the right. It iterates twice, so that very many rows need not be kept.
pub fn lines<Row: AsRef<[String]>>(
    rows: impl Iterator<Item = Row> + Clone,
    gap: usize,
    numeric: Range<usize>,
) -> impl Iterator<Item = String> {
    let mut widths = Vec::new();
    for row in rows.clone() {
        widen(&mut widths, row.as_ref());
    }
    rows.map(move |row| line(row.as_ref(), &widths, gap, &numeric))
}

fn widen(widths: &mut Vec<usize>, row: &[String]) {
    widths.resize(widths.len().max(row.len()), 0);
    for (width, cell) in widths.iter_mut().zip(row) {
        *width = cell.chars().count().max(*width);
    }
}

fn line(row: &[String], widths: &[usize], gap: usize, numeric: &Range<usize>) -> String {
    let mut line = String::new();
    for (column, (cell, width)) in row.iter().zip(widths).enumerate() {
        let padding = width - cell.chars().count();
        let before = if numeric.contains(&column) {
            padding
        } else {
            0
        };
        line.extend(repeat_n(' ', before));
        line.push_str(cell);
        line.extend(repeat_n(' ', padding - before + gap));
    }
    line.truncate(line.trim_end().len());
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_line_up() {
        let rows = [["NAME", "N"], ["é", "10"]].map(|row| row.map(str::to_owned));
        assert!(lines(rows.iter(), 3, 0..0).eq(["NAME   N", "é      10"]));
        assert!(lines(rows.iter(), 2, 1..2).eq(["NAME   N", "é     10"]));
    }
}

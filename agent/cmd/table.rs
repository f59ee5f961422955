//! Command output: aligned columns, or JSON.

use std::borrow::Borrow;
use std::io::{self, BufWriter, Write};

use anyhow::Result;
use serde::Serialize;

/// Prints rows with columns as wide as their widest cell, three spaces apart.
pub(crate) fn print<const N: usize>(rows: &[[String; N]]) -> Result<()> {
    print_each::<N>(rows.iter())
}

/// Like [`print()`], for very many rows: it iterates twice instead of keeping them.
pub(crate) fn print_each<const N: usize>(
    rows: impl Iterator<Item = impl Borrow<[String; N]>> + Clone,
) -> Result<()> {
    let mut out = BufWriter::new(io::stdout().lock());
    for line in lines::<N>(rows) {
        writeln!(out, "{line}")?;
    }
    Ok(out.flush()?)
}

/// Prints a value as indented JSON.
pub(crate) fn print_json(value: &impl Serialize) -> Result<()> {
    let mut out = BufWriter::new(io::stdout().lock());
    // `main` recognises a closed pipe by its `io::Error`.
    serde_json::to_writer_pretty(&mut out, value).map_err(io::Error::from)?;
    writeln!(out)?;
    Ok(out.flush()?)
}

fn lines<const N: usize>(
    rows: impl Iterator<Item = impl Borrow<[String; N]>> + Clone,
) -> impl Iterator<Item = String> {
    let mut widths = [0; N];
    for row in rows.clone() {
        let row: &[String; N] = row.borrow();
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell.chars().count().max(*width);
        }
    }
    rows.map(move |row| {
        let row: &[String; N] = row.borrow();
        let mut line = String::new();
        for (cell, width) in row.iter().zip(widths) {
            line.push_str(cell);
            line.push_str(&" ".repeat(width + 3 - cell.chars().count()));
        }
        line.truncate(line.trim_end().len());
        line
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_line_up() {
        let rows = [
            ["NAME".to_owned(), "N".to_owned()],
            ["a".to_owned(), "10".to_owned()],
        ];
        assert!(lines::<2>(rows.iter()).eq(["NAME   N", "a      10"]));
    }
}

//! Command output: aligned columns, or JSON.

use std::io::Write;

use anyhow::Result;
use serde::Serialize;

/// Prints rows with columns as wide as their widest cell, three spaces apart.
pub(crate) fn print<const N: usize>(rows: &[[String; N]]) -> Result<()> {
    let mut out = std::io::stdout().lock();
    for line in lines(rows) {
        writeln!(out, "{line}")?;
    }
    Ok(())
}

/// Prints a value as indented JSON.
pub(crate) fn print_json(value: &impl Serialize) -> Result<()> {
    let text = serde_json::to_string_pretty(value)?;
    Ok(writeln!(std::io::stdout(), "{text}")?)
}

fn lines<const N: usize>(rows: &[[String; N]]) -> Vec<String> {
    let width = |column: usize| {
        rows.iter()
            .map(|row| row[column].chars().count())
            .max()
            .unwrap_or(0)
    };
    let widths: [usize; N] = std::array::from_fn(width);
    rows.iter()
        .map(|row| {
            let cells: Vec<_> = row
                .iter()
                .zip(widths)
                .map(|(cell, width)| format!("{cell:<width$}"))
                .collect();
            cells.join("   ").trim_end().to_owned()
        })
        .collect()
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
        assert_eq!(lines(&rows), ["NAME   N", "a      10"]);
    }
}

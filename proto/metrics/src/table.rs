//! A map from label values to series. Unlike `prometheus_client`'s `Family`, it is searched with borrowed values, so
//! only a new series allocates.

use std::cmp::Ordering;

use parking_lot::RwLock;

type Row<T, const N: usize> = ([String; N], T);

/// The lexical order of label values. Empty ones are common, and do not go to `memcmp`, where their dangling pointers
/// cost a CPU with AVX-512 about 250 ns.
fn compare(stored: &[String], wanted: &[&str]) -> Ordering {
    let mut orders = stored.iter().zip(wanted).map(|(stored, wanted)| {
        if stored.is_empty() || wanted.is_empty() {
            stored.len().cmp(&wanted.len())
        } else {
            stored.as_str().cmp(wanted)
        }
    });
    let difference = orders.find(|order| order.is_ne());
    difference.unwrap_or(Ordering::Equal)
}

/// Series in the order of their `N` label values. `T` is a handle: its clones share their state.
#[derive(Debug, Default)]
pub struct Table<T, const N: usize>(RwLock<Vec<Row<T, N>>>);

impl<T: Clone, const N: usize> Table<T, N> {
    pub(crate) const fn new() -> Self {
        Self(RwLock::new(Vec::new()))
    }

    /// The series with these label values, which must come from a bounded set.
    pub fn get_or_insert_with(&self, values: [&str; N], new: impl FnOnce() -> T) -> T {
        let search = |rows: &[Row<T, N>]| {
            let found = rows.binary_search_by(|row| compare(&row.0, &values));
            found.map(|index| rows[index].1.clone())
        };
        if let Ok(series) = search(&self.0.read()) {
            return series;
        }
        let mut rows = self.0.write();
        search(&rows).unwrap_or_else(|index| {
            let series = new();
            rows.insert(index, (values.map(str::to_owned), series.clone()));
            series
        })
    }

    /// A copy, so that a scrape holds no lock while it encodes.
    pub fn rows(&self) -> Vec<Row<T, N>> {
        self.0.read().clone()
    }

    /// Removes the other series.
    pub fn retain(&self, keep: impl Fn(&[String; N]) -> bool) {
        self.0.write().retain(|row| keep(&row.0));
    }
}

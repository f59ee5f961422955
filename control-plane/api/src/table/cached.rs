//! Rows that are printed once per revision and kept in the watch cache. A request only fills in their ages.

use jiff::Timestamp;
use pintle_kube_types::{Object, Status};
use serde_json::Value;

use super::format::since;
use crate::storage::hub::Row;

/// Prints the cells of an object for any time.
pub type Cells = fn(&Object) -> Vec<Cell>;

/// A text cell whose age, if it has one, is not computed yet.
pub struct Cell {
    text: String,
    age: Option<(Timestamp, &'static str)>,
}

impl Cell {
    /// Text that does not depend on the time.
    pub fn text(text: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            age: None,
        }
    }

    /// Appends the time since `moment`, and then `suffix`, which must need no escaping in JSON.
    #[must_use]
    pub fn since(self, moment: Timestamp, suffix: &'static str) -> Self {
        Self {
            age: Some((moment, suffix)),
            ..self
        }
    }

    /// The cell as it reads at `now`.
    pub fn at(mut self, now: Timestamp) -> Value {
        if let Some((moment, suffix)) = self.age {
            self.text.extend([&since(Some(moment), now), suffix]);
        }
        self.text.into()
    }
}

pub(super) fn print(
    cells: &[Cell],
    conditions: Option<Value>,
    metadata_len: usize,
) -> Result<Row, Status> {
    let (mut json, mut ages) = (Vec::with_capacity(256), Vec::with_capacity(1));
    json.extend_from_slice(br#"{"cells":["#);
    for (index, cell) in cells.iter().enumerate() {
        json.extend((index > 0).then_some(b','));
        serde_json::to_writer(&mut json, &cell.text).map_err(Status::internal_error)?;
        if let Some((moment, suffix)) = cell.age {
            let quote = json.pop();
            ages.push((json.len(), moment));
            json.extend(suffix.bytes().chain(quote));
        }
    }
    json.push(b']');
    super::write_conditions(conditions, &mut json);
    Ok(Row {
        json: json.into(),
        ages: ages.into(),
        metadata_len,
    })
}

pub(super) fn write(row: &Row, now: Timestamp, out: &mut Vec<u8>) {
    let mut written = 0;
    for (offset, moment) in &row.ages {
        out.extend_from_slice(&row.json[written..*offset]);
        out.extend_from_slice(since(Some(*moment), now).as_bytes());
        written = *offset;
    }
    out.extend_from_slice(&row.json[written..]);
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use serde_json::json;

    use super::*;
    use crate::storage::hub::Entry;
    use crate::storage::value::Encoded;
    use crate::table::{IncludeObject, Printer, Projected, write_entry, write_row};

    fn cells(object: &Object) -> Vec<Cell> {
        let name = || Cell::text(object.name().unwrap());
        let moment = |second| Timestamp::from_second(second).unwrap();
        vec![
            name().since(moment(30), " ago)"),
            name(),
            Cell::text("").since(moment(0), ""),
        ]
    }

    #[test]
    fn a_row_is_printed_once_and_equals_a_new_one_at_any_time() {
        static PRINTED: AtomicUsize = AtomicUsize::new(0);
        static PRINTER: Printer = Printer {
            columns: &[],
            cells: |object, now| cells(object).into_iter().map(|it| it.at(now)).collect(),
            conditions: |_| Some(json!([{"type": "Completed"}])),
        };
        let counted: Cells = |object| {
            PRINTED.fetch_add(1, Ordering::Relaxed);
            cells(object)
        };
        let table = Projected::new(Box::new(&PRINTER), &["metadata.name"], Some(counted));
        let object =
            Object::from_value(json!({"metadata": {"name": "a\"}\\"}, "spec": {}})).unwrap();
        let entry = Entry::new("a".into(), 0, Encoded::encode(&object), 7);
        for second in [0, 31, 200, 100_000] {
            let now = Timestamp::from_second(second).unwrap();
            for include in [
                IncludeObject::None,
                IncludeObject::Metadata,
                IncludeObject::Object,
            ] {
                let (mut cached, mut new) = (Vec::new(), Vec::new());
                write_entry(&table, "v1", &entry, include, now, &mut cached).unwrap();
                write_row(
                    &&PRINTER,
                    "v1",
                    &entry.resident_stored(),
                    include,
                    now,
                    &mut new,
                )
                .unwrap();
                serde_json::from_slice::<Value>(&cached).unwrap();
                assert_eq!(String::from_utf8(cached), String::from_utf8(new));
            }
        }
        assert_eq!(PRINTED.load(Ordering::Relaxed), 1);
    }
}

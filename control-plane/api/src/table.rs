//! `meta.k8s.io/v1` Table: the columns `kubectl get` prints.
//!
//! Pure: objects in, a Table out. One [`Table`] per kind holds Kubernetes' own columns (its
//! `pkg/printers/internalversion` is the reference); every column is always sent, those with a
//! priority above 0 are shown by `-o wide` only. A kind without a printer shows name and age of
//! creation.

pub mod cached;
mod columns;
pub mod format;

use std::borrow::Cow;

use jiff::Timestamp;
use pintle_kube_types::Status;
use pintle_kube_types::object::Object;
use serde_json::{Value, json};

use crate::storage::hub::Entry;
use crate::storage::projection::Projection;
use crate::storage::stored::Stored;
use crate::storage::value::Encoded;

pub use columns::PrinterColumn;

/// What each row carries besides its cells (`includeObject`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum IncludeObject {
    /// Nothing.
    None,
    /// The object's metadata (the default).
    #[default]
    Metadata,
    /// The whole object.
    Object,
}

/// One column.
#[derive(Debug, Clone, Copy)]
pub struct Column<'a> {
    /// The heading.
    pub name: &'a str,
    /// The OpenAPI type of its cells.
    pub type_: &'a str,
    /// Their OpenAPI format, or `name`.
    pub format: &'a str,
    /// What it shows.
    pub description: &'a str,
    /// Above 0, only `-o wide` shows it.
    pub priority: i32,
}

/// A column that is always shown.
pub const fn column(
    name: &'static str,
    type_: &'static str,
    description: &'static str,
) -> Column<'static> {
    Column {
        name,
        type_,
        format: "",
        description,
        priority: 0,
    }
}

/// A column that only `-o wide` shows.
pub const fn wide(
    name: &'static str,
    type_: &'static str,
    description: &'static str,
) -> Column<'static> {
    Column {
        priority: 1,
        ..column(name, type_, description)
    }
}

/// The object's name.
pub const NAME: PrinterColumn = Column {
    format: "name",
    ..column(
        "Name",
        "string",
        "Name of the object, unique within its namespace.",
    )
}
.with(format::name);
/// The object's age.
pub const AGE: PrinterColumn =
    column("Age", "string", "Time since the object was created.").timed(format::age);
/// The names of a workload's containers.
pub const CONTAINERS: PrinterColumn = wide(
    "Containers",
    "string",
    "Names of the template's containers.",
)
.joined("/spec/template/spec/containers", "/name");
/// Their images.
pub const IMAGES: PrinterColumn = wide("Images", "string", "Images of the template's containers.")
    .joined("/spec/template/spec/containers", "/image");
/// A workload's selector.
pub const SELECTOR: PrinterColumn =
    wide("Selector", "string", "Labels of the pods it manages.").selector("/spec/selector");

/// A table whose cells are computed together, a row at a time.
pub struct Printer {
    /// The columns.
    pub columns: &'static [Column<'static>],
    /// One cell per column.
    pub cells: fn(&Object, Timestamp) -> Vec<Value>,
    /// `conditions` of the row.
    pub conditions: fn(&Object) -> Option<Value>,
}

/// The table of a kind. Built-in kinds use [`PrinterColumn`]s or a [`Printer`].
pub trait Table: Send + Sync {
    /// The columns.
    fn columns(&self) -> Vec<Column<'_>>;
    /// One cell per column.
    fn cells(&self, object: &Object, now: Timestamp) -> Vec<Value>;
    /// The `conditions` of the object's row.
    fn conditions(&self, object: &Object) -> Option<Value>;
    /// The fields that a row is printed from; `None` for all.
    fn reads(&self) -> Option<&Projection> {
        None
    }
    /// The same cells in a form that the watch cache can keep. Only for a table that is never replaced.
    fn cached(&self) -> Option<cached::Cells> {
        None
    }
}

/// A table that reads only some fields.
pub(crate) struct Projected {
    table: Box<dyn Table>,
    reads: Projection,
    cached: Option<cached::Cells>,
}

impl Projected {
    pub(crate) fn new(
        table: Box<dyn Table>,
        paths: &[&str],
        cached: Option<cached::Cells>,
    ) -> Self {
        let reads = Projection::new(paths);
        Self {
            table,
            reads,
            cached,
        }
    }
}

impl Table for Projected {
    fn columns(&self) -> Vec<Column<'_>> {
        self.table.columns()
    }

    fn cells(&self, object: &Object, now: Timestamp) -> Vec<Value> {
        self.table.cells(object, now)
    }

    fn conditions(&self, object: &Object) -> Option<Value> {
        self.table.conditions(object)
    }

    fn reads(&self) -> Option<&Projection> {
        Some(&self.reads)
    }

    fn cached(&self) -> Option<cached::Cells> {
        self.cached
    }
}

impl Table for &Printer {
    fn columns(&self) -> Vec<Column<'_>> {
        self.columns.to_vec()
    }

    fn cells(&self, object: &Object, now: Timestamp) -> Vec<Value> {
        (self.cells)(object, now)
    }

    fn conditions(&self, object: &Object) -> Option<Value> {
        (self.conditions)(object)
    }
}

/// For rows without conditions.
pub fn no_conditions(_: &Object) -> Option<Value> {
    None
}

/// Name and creation time, for kinds without columns of their own.
pub static DEFAULT: Printer = Printer {
    columns: &[
        NAME.column,
        column("Created At", "date", "Time the object was created."),
    ],
    cells: |object, _| {
        vec![
            json!(object.name().unwrap_or_default()),
            json!(object.creation_timestamp()),
        ]
    },
    conditions: no_conditions,
};

/// The JSON of a Table up to its first row; `]}` ends it.
///
/// `metadata` is that of the list (`resourceVersion`, `continue`, `remainingItemCount`), or of the table of a
/// single object or watch event.
pub(crate) fn head(printer: &dyn Table, api_version: &str, metadata: &Value) -> Vec<u8> {
    let columns: Vec<Value> = printer
        .columns()
        .iter()
        .map(|column| {
            json!({
                "name": column.name,
                "type": column.type_,
                "format": column.format,
                "description": column.description,
                "priority": column.priority,
            })
        })
        .collect();
    let columns = Value::from(columns);
    format!(
        r#"{{"kind":"Table","apiVersion":"{api_version}","metadata":{metadata},"columnDefinitions":{columns},"rows":["#
    )
    .into_bytes()
}

/// The JSON of the Table of one object.
pub fn single(
    printer: &dyn Table,
    api_version: &str,
    stored: &Stored,
    include: IncludeObject,
    now: Timestamp,
) -> Result<Vec<u8>, Status> {
    let metadata = json!({"resourceVersion": stored.revision().to_string()});
    let mut out = head(printer, api_version, &metadata);
    write_row(printer, api_version, stored, include, now, &mut out)?;
    out.extend_from_slice(b"]}");
    Ok(out)
}

/// Appends the JSON of an object's row. What the row includes of the object is copied from the stored bytes.
fn write_row(
    printer: &dyn Table,
    api_version: &str,
    stored: &Stored,
    include: IncludeObject,
    now: Timestamp,
    out: &mut Vec<u8>,
) -> Result<(), Status> {
    let object = decode(printer, stored)?;
    out.extend_from_slice(br#"{"cells":"#);
    serde_json::to_writer(&mut *out, &printer.cells(&object, now))
        .map_err(Status::internal_error)?;
    write_conditions(printer.conditions(&object), out);
    match include {
        IncludeObject::None => {}
        IncludeObject::Metadata => {
            out.extend_from_slice(br#","object":"#);
            stored.write_partial(api_version, out);
        }
        IncludeObject::Object => {
            out.extend_from_slice(br#","object":"#);
            out.extend_from_slice(&stored.json());
        }
    }
    out.push(b'}');
    Ok(())
}

/// As [`write_row`], from the entry's cached row if the table has such rows.
pub(crate) fn write_entry(
    printer: &dyn Table,
    api_version: &str,
    entry: &Entry,
    include: IncludeObject,
    now: Timestamp,
    out: &mut Vec<u8>,
) -> Result<(), Status> {
    let (value, revision) = (shown(entry, include)?, entry.revision());
    let Some(cells) = printer.cached() else {
        let stored = Stored::new(value.into_owned(), revision);
        return write_row(printer, api_version, &stored, include, now, out);
    };
    let row = entry.row(|| {
        let object = decode(printer, &entry.resident_stored())?;
        cached::print(
            &cells(&object),
            printer.conditions(&object),
            value.metadata_len(),
        )
    })?;
    cached::write(row, now, out);
    if include != IncludeObject::None {
        out.extend_from_slice(br#","object":"#);
    }
    match include {
        IncludeObject::None => {}
        IncludeObject::Metadata => {
            value.write_partial(api_version, revision, row.metadata_len, out);
        }
        IncludeObject::Object => value.write_json(revision, out),
    }
    out.push(b'}');
    Ok(())
}

/// What a row needs of an entry. No column shows the data of a ConfigMap or Secret.
pub(crate) fn shown(entry: &Entry, include: IncludeObject) -> Result<Cow<'_, Encoded>, Status> {
    match include {
        IncludeObject::Object => entry.value(),
        IncludeObject::None | IncludeObject::Metadata => Ok(entry.resident()),
    }
}

fn decode(printer: &dyn Table, stored: &Stored) -> Result<Object, Status> {
    match printer.reads() {
        Some(projection) => projection.decode(stored.value().as_json()),
        None => Object::from_slice(&stored.json_unmanaged()).map_err(Status::internal_error),
    }
}

fn write_conditions(conditions: Option<Value>, out: &mut Vec<u8>) {
    if let Some(conditions) = conditions {
        out.extend_from_slice(br#","conditions":"#);
        out.extend_from_slice(conditions.to_string().as_bytes());
    }
}

//! `meta.k8s.io/v1` Table: the columns `kubectl get` prints.
//!
//! Pure: objects in, a Table out. One [`Printer`] per kind holds Kubernetes' own columns (its
//! `pkg/printers/internalversion` is the reference); every column is always sent, those with a
//! priority above 0 are shown by `-o wide` only. A kind without a printer shows name and age of
//! creation.

pub mod format;

use std::sync::Arc;

use jiff::Timestamp;
use pintle_kube_types::object::Object;
use serde_json::{Value, json};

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
pub const NAME: Column = Column {
    format: "name",
    ..column(
        "Name",
        "string",
        "Name of the object, unique within its namespace.",
    )
};
/// The object's age.
pub const AGE: Column = column("Age", "string", "Time since the object was created.");

/// How one kind is shown.
pub struct Printer {
    /// The columns.
    pub columns: &'static [Column<'static>],
    /// One cell per column.
    pub cells: fn(&Object, Timestamp) -> Vec<Value>,
    /// `conditions` of the row.
    pub conditions: fn(&Object) -> Option<Value>,
}

/// The table of a kind. Built-in kinds use a [`Printer`].
pub trait Table: Send + Sync {
    /// The columns.
    fn columns(&self) -> Vec<Column<'_>>;
    /// One cell per column.
    fn cells(&self, object: &Object, now: Timestamp) -> Vec<Value>;
    /// The `conditions` of the object's row.
    fn conditions(&self, object: &Object) -> Option<Value>;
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
        NAME,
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

/// Renders objects of one resource as a Table.
///
/// `list_metadata` is the `metadata` of the list (`resourceVersion`, `continue`,
/// `remainingItemCount`), or of the table of a single object or watch event.
pub fn render(
    printer: &dyn Table,
    objects: &[Arc<Object>],
    include: IncludeObject,
    list_metadata: Value,
    now: Timestamp,
) -> Value {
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
    let rows: Vec<Value> = objects
        .iter()
        .map(|object| row(printer, object, include, now))
        .collect();
    let mut table = json!({
        "kind": "Table",
        "apiVersion": "meta.k8s.io/v1",
        "columnDefinitions": columns,
        "rows": rows,
    });
    table["metadata"] = list_metadata;
    table
}

fn row(printer: &dyn Table, object: &Object, include: IncludeObject, now: Timestamp) -> Value {
    let mut row = json!({ "cells": printer.cells(object, now) });
    if let Some(conditions) = printer.conditions(object) {
        row["conditions"] = conditions;
    }
    match include {
        IncludeObject::None => {}
        IncludeObject::Metadata => {
            row["object"] = json!({
                "kind": "PartialObjectMetadata",
                "apiVersion": "meta.k8s.io/v1",
                "metadata": object.metadata(),
            });
        }
        IncludeObject::Object => row["object"] = object.to_value(),
    }
    row
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_row_has_a_cell_for_every_column() {
        let registry = crate::kinds::registry();
        for resource in registry.resources() {
            let object = Object::from_value(json!({
                "apiVersion": resource.api_version(),
                "kind": resource.kind,
                "metadata": {"name": "x", "creationTimestamp": "2026-01-01T00:00:00Z"},
            }))
            .unwrap();
            let table = render(
                &*resource.table,
                &[Arc::new(object)],
                IncludeObject::default(),
                json!({"resourceVersion": "1"}),
                Timestamp::UNIX_EPOCH,
            );
            let columns = table["columnDefinitions"].as_array().unwrap();
            let row = &table["rows"][0];
            assert_eq!(
                columns.len(),
                row["cells"].as_array().unwrap().len(),
                "{}",
                resource.kind
            );
            assert_eq!(row["object"]["metadata"]["name"], "x");
            assert_eq!(row["object"]["kind"], "PartialObjectMetadata");
        }
    }

    #[test]
    fn include_object_none_leaves_it_out() {
        let registry = crate::kinds::registry();
        let resource = registry.lookup("", "v1", "configmaps").unwrap();
        let object = json!({"metadata": {"name": "x"}, "data": {"a": "1"}});
        let objects = [Arc::new(Object::from_value(object).unwrap())];
        let shown = |include| {
            render(
                &*resource.table,
                &objects,
                include,
                json!({}),
                Timestamp::UNIX_EPOCH,
            )["rows"][0]
                .clone()
        };
        assert_eq!(shown(IncludeObject::None).get("object"), None);
        assert_eq!(shown(IncludeObject::Object)["object"]["data"]["a"], "1");
    }
}

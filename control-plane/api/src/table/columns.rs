//! Tables in which each column names the source of its cells.

use jiff::Timestamp;
use pintle_kube_types::Object;
use pintle_kube_types::lookup::at;
use serde_json::Value;

use super::format::{label_selector, labels, object_list, object_number, object_text, or, text};
use super::{Column, Table};

/// A column with the source of its cells. A slice of them is a [`Table`].
#[derive(Clone, Copy)]
pub struct PrinterColumn {
    /// The definition that clients receive.
    pub column: Column<'static>,
    source: Source,
}

#[derive(Clone, Copy)]
enum Source {
    Text(&'static str, &'static str),
    Number(&'static str),
    Value(&'static str),
    Count(&'static str),
    Labels(&'static str),
    Selector(&'static str),
    Joined(&'static str, &'static str),
    Computed(fn(&Object) -> Value),
    Timed(fn(&Object, Timestamp) -> Value),
}

impl Column<'static> {
    /// Shows the text at a JSON pointer.
    pub const fn text(self, pointer: &'static str) -> PrinterColumn {
        self.text_or(pointer, "")
    }

    /// Shows the text at a pointer, or `absent` if it is empty.
    pub const fn text_or(self, pointer: &'static str, absent: &'static str) -> PrinterColumn {
        self.showing(Source::Text(pointer, absent))
    }

    /// Shows the integer at a pointer, or 0.
    pub const fn number(self, pointer: &'static str) -> PrinterColumn {
        self.showing(Source::Number(pointer))
    }

    /// Shows the value at a pointer, or null.
    pub const fn value(self, pointer: &'static str) -> PrinterColumn {
        self.showing(Source::Value(pointer))
    }

    /// Shows the length of the list at a pointer.
    pub const fn count(self, pointer: &'static str) -> PrinterColumn {
        self.showing(Source::Count(pointer))
    }

    /// Shows the map of labels at a pointer.
    pub const fn labels(self, pointer: &'static str) -> PrinterColumn {
        self.showing(Source::Labels(pointer))
    }

    /// Shows the LabelSelector at a pointer.
    pub const fn selector(self, pointer: &'static str) -> PrinterColumn {
        self.showing(Source::Selector(pointer))
    }

    /// Shows the text at `field` in each item of `list`, separated by commas.
    pub const fn joined(self, list: &'static str, field: &'static str) -> PrinterColumn {
        self.showing(Source::Joined(list, field))
    }

    /// Shows a function of the object.
    pub const fn with(self, cell: fn(&Object) -> Value) -> PrinterColumn {
        self.showing(Source::Computed(cell))
    }

    /// Shows a function of the object and the current time.
    pub const fn timed(self, cell: fn(&Object, Timestamp) -> Value) -> PrinterColumn {
        self.showing(Source::Timed(cell))
    }

    const fn showing(self, source: Source) -> PrinterColumn {
        PrinterColumn {
            column: self,
            source,
        }
    }
}

impl Table for &[PrinterColumn] {
    fn columns(&self) -> Vec<Column<'_>> {
        self.iter().map(|it| it.column).collect()
    }

    fn cells(&self, object: &Object, now: Timestamp) -> Vec<Value> {
        let cell = |column: &PrinterColumn| match column.source {
            Source::Text(pointer, absent) => or(object_text(object, pointer), absent).into(),
            Source::Number(pointer) => object_number(object, pointer).into(),
            Source::Value(pointer) => at(object, pointer).clone(),
            Source::Count(pointer) => object_list(object, pointer).len().into(),
            Source::Labels(pointer) => labels(at(object, pointer).as_object()).into(),
            Source::Selector(pointer) => label_selector(object.pointer(pointer)).into(),
            Source::Joined(list, field) => {
                let texts = object_list(object, list).iter().map(|it| text(it, field));
                texts.collect::<Vec<_>>().join(",").into()
            }
            Source::Computed(cell) => cell(object),
            Source::Timed(cell) => cell(object, now),
        };
        self.iter().map(cell).collect()
    }

    fn conditions(&self, _: &Object) -> Option<Value> {
        None
    }
}

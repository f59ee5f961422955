//! Locations and error lists that cost nothing until there is an error, and a bounded amount then.

use std::fmt::Write as _;

use pintle_kube_types::{ErrorList, FieldError, Path};

/// The most errors, warnings or unknown fields that one check reports.
pub(crate) const MAX_ERRORS: usize = 100;
/// Errors quote paths and values, so the length of their text is limited too.
const MAX_BYTES: usize = 1 << 20;

/// A location in a value or a schema, as a list on the stack.
#[derive(Clone, Copy)]
pub(crate) enum At<'a> {
    /// Where a walk starts; `None` for the whole object.
    Base(Option<&'a Path>),
    Field(&'a At<'a>, &'a str),
    Key(&'a At<'a>, &'a str),
    Index(&'a At<'a>, usize),
}

impl At<'_> {
    pub(crate) const ROOT: At<'static> = At::Base(None);

    pub(crate) fn field<'b>(&'b self, name: &'b str) -> At<'b> {
        At::Field(self, name)
    }

    pub(crate) fn key<'b>(&'b self, key: &'b str) -> At<'b> {
        At::Key(self, key)
    }

    pub(crate) fn index(&self, index: usize) -> At<'_> {
        At::Index(self, index)
    }

    pub(crate) fn is_base(&self) -> bool {
        matches!(self, At::Base(_))
    }

    /// `spec.labels[app]`, including the base.
    pub(crate) fn path(&self) -> Path {
        match self {
            At::Base(base) => base.cloned().unwrap_or_default(),
            At::Field(parent, name) => parent.path().child(name),
            At::Key(parent, key) => parent.path().key(key),
            At::Index(parent, index) => parent.path().index(*index),
        }
    }

    /// `spec.labels.app`, relative to the base.
    pub(crate) fn dotted(&self) -> String {
        match self {
            At::Base(_) => String::new(),
            At::Field(parent, name) | At::Key(parent, name) => {
                parent.dotted() + if parent.is_base() { "" } else { "." } + name
            }
            At::Index(parent, index) => {
                let mut text = parent.dotted();
                write!(text, "[{index}]").ok();
                text
            }
        }
    }
}

/// Counts errors and keeps the first ones.
#[derive(Default)]
pub(crate) struct Errors {
    pub(crate) kept: Vec<FieldError>,
    pub(crate) count: usize,
    bytes: usize,
}

/// An earlier state of [`Errors`].
#[derive(Clone, Copy)]
pub(crate) struct Mark {
    pub(crate) count: usize,
    kept: usize,
    bytes: usize,
}

impl Errors {
    pub(crate) fn is_full(&self) -> bool {
        self.kept.len() >= MAX_ERRORS || self.bytes >= MAX_BYTES
    }

    pub(crate) fn mark(&self) -> Mark {
        Mark {
            count: self.count,
            kept: self.kept.len(),
            bytes: self.bytes,
        }
    }

    pub(crate) fn roll_back(&mut self, mark: Mark) {
        self.kept.truncate(mark.kept);
        (self.count, self.bytes) = (mark.count, mark.bytes);
    }

    /// Keeps an error that was counted, unless it is a repetition. Returns the length of its text.
    pub(crate) fn keep(&mut self, error: FieldError) -> usize {
        let bytes = error.to_string().len();
        self.bytes += bytes;
        if !self.kept.contains(&error) {
            self.kept.push(error);
        }
        bytes
    }

    pub(crate) fn add(&mut self, at: &At<'_>, error: impl FnOnce(&Path) -> FieldError) {
        self.count += 1;
        if !self.is_full() {
            self.keep(error(&at.path()));
        }
    }

    pub(crate) fn invalid(&mut self, at: &At<'_>, value: impl serde::Serialize, detail: &str) {
        self.add(at, |path| FieldError::invalid(path, value, detail));
    }

    pub(crate) fn required(&mut self, at: &At<'_>, detail: &str) {
        self.add(at, |path| FieldError::required(path, detail));
    }

    pub(crate) fn forbidden(&mut self, at: &At<'_>, detail: &str) {
        self.add(at, |path| FieldError::forbidden(path, detail));
    }

    pub(crate) fn append(&mut self, other: Self) {
        self.count += other.count;
        for error in other.kept {
            if !self.is_full() {
                self.keep(error);
            }
        }
    }

    pub(crate) fn into_list(self) -> ErrorList {
        ErrorList(self.kept)
    }
}

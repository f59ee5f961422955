//! A borrowed JSON value that may also be a whole object, which is not stored as a [`Value`].

use std::borrow::Cow;

use serde_json::{Map, Value};

use crate::node::Node;
use crate::report::At;

#[derive(Clone, Copy)]
pub(crate) enum Json<'a> {
    Root(&'a Map<String, Value>),
    Value(&'a Value),
}

impl<'a> Json<'a> {
    pub(crate) fn as_object(self) -> Option<&'a Map<String, Value>> {
        match self {
            Self::Root(fields) => Some(fields),
            Self::Value(value) => value.as_object(),
        }
    }

    pub(crate) fn as_array(self) -> Option<&'a [Value]> {
        match self {
            Self::Value(Value::Array(items)) => Some(items),
            _ => None,
        }
    }

    pub(crate) fn is_null(self) -> bool {
        matches!(self, Self::Value(Value::Null))
    }

    pub(crate) fn get(self, name: &str) -> Option<Self> {
        self.as_object()?.get(name).map(Self::Value)
    }

    /// Copies a whole object.
    pub(crate) fn to_value(self) -> Cow<'a, Value> {
        match self {
            Self::Root(fields) => Cow::Owned(Value::Object(fields.clone())),
            Self::Value(value) => Cow::Borrowed(value),
        }
    }

    /// Calls `visit` for each field, entry or item whose schema is `wanted`.
    pub(crate) fn each_child(
        self,
        node: &'a Node,
        at: &At<'_>,
        wanted: fn(&Node) -> bool,
        mut visit: impl FnMut(&'a Node, Self, &At<'_>),
    ) {
        for (name, value) in self.as_object().into_iter().flatten() {
            if let Some((child, at)) = node.locate(name, at).filter(|(child, _)| wanted(child)) {
                visit(child, Self::Value(value), &at);
            }
        }
        if let Some(child) = node.items.as_deref().filter(|child| wanted(child)) {
            for (index, item) in self.as_array().into_iter().flatten().enumerate() {
                visit(child, Self::Value(item), &at.index(index));
            }
        }
    }
}

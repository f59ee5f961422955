//! Bounds the time and memory of a read, in a first pass that expands no alias.
//!
//! The parser copies a node for each anchor above it, each alias of it, each merge key above it and each key that
//! contains it. Its own limits count comments, documents, aliases and merge keys instead, which cost no more than
//! their text, and miss the copies of nested merge keys.

use std::collections::HashMap;
use std::fmt;

use serde_saphyr::granit_parser::{Event, Marker, Options, Parser, Tag};

/// As for JSON.
pub(crate) const MAX_DEPTH: usize = 127;
pub(crate) const MAX_NODES: usize = 4_000_000;
pub(crate) const MAX_COPIED_BYTES: u64 = 64 << 20;
/// What a node counts besides its text.
pub(crate) const NODE_BYTES: u64 = 64;

/// A limit of the reader. It displays as the error for a text that exceeds it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Limit {
    /// Mappings and sequences within one another, with aliases expanded.
    Depth,
    /// Keys, values and collections as written.
    Nodes,
    /// What anchors, aliases and merge keys copy.
    Copies,
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Depth => write!(f, "nesting exceeds the limit of {MAX_DEPTH} levels"),
            Self::Nodes => write!(f, "keys and values exceed the limit of {MAX_NODES}"),
            Self::Copies => write!(
                f,
                "anchors, aliases and merge keys expand beyond the limit of {} MiB",
                MAX_COPIED_BYTES >> 20
            ),
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Exceeded {
    pub(crate) limit: Limit,
    /// Both count from 1.
    pub(crate) line: u64,
    pub(crate) column: u64,
}

/// A node with its aliases expanded.
#[derive(Clone, Copy, Default)]
struct Size {
    bytes: u64,
    depth: usize,
    /// The bytes that merge keys and collections as keys copy within it. An alias repeats that.
    buffered: u64,
    /// The bytes that it copies as the value of a merge key, besides its own: a sequence copies each item again.
    merged_items: u64,
    is_merge_key: bool,
}

impl Size {
    fn of(text: &str, tag: Option<&Tag>) -> Self {
        let (handle, suffix) = tag.map_or(("", ""), Tag::parts);
        Self {
            bytes: NODE_BYTES + (text.len() + handle.len() + suffix.len()) as u64,
            is_merge_key: text == "<<",
            ..Self::default()
        }
    }
}

/// What a collection's next node is.
#[derive(Clone, Copy)]
enum Position {
    Item,
    Key,
    Value,
    Merged,
}

struct Collection {
    size: Size,
    anchor: usize,
    next: Position,
}

#[derive(Default)]
struct Count {
    open: Vec<Collection>,
    anchors: HashMap<usize, Size>,
    nodes: usize,
    depth: usize,
    copied: u64,
}

impl Count {
    fn observe(&mut self, event: &Event<'_>) {
        match event {
            Event::Scalar(text, _, anchor, tag) => {
                self.nodes += 1;
                self.add(Size::of(text, tag.as_deref()), *anchor);
            }
            Event::SequenceStart(_, anchor, tag) => {
                self.start(Position::Item, *anchor, tag.as_deref());
            }
            Event::MappingStart(_, anchor, tag) => {
                self.start(Position::Key, *anchor, tag.as_deref());
            }
            Event::SequenceEnd | Event::MappingEnd => self.end(),
            Event::Alias(anchor) => {
                // Only an alias within its own anchor finds nothing, and the second pass refuses that.
                let size = self.anchors.get(anchor).copied().unwrap_or_default();
                self.nodes += 1;
                self.copied += size.bytes + size.buffered;
                self.depth = self.depth.max(self.open.len() + size.depth);
                self.add(size, 0);
            }
            _ => {}
        }
    }

    fn start(&mut self, next: Position, anchor: usize, tag: Option<&Tag>) {
        let size = Size {
            depth: 1,
            ..Size::of("", tag)
        };
        self.open.push(Collection { size, anchor, next });
        self.nodes += 1;
        self.depth = self.depth.max(self.open.len());
    }

    fn end(&mut self) {
        if let Some(collection) = self.open.pop() {
            self.add(collection.size, collection.anchor);
        }
    }

    /// Adds a complete node to its parent. The anchor 0 is none.
    fn add(&mut self, node: Size, anchor: usize) {
        if anchor != 0 {
            self.copied += node.bytes;
            self.anchors.insert(anchor, node);
        }
        let Some(parent) = self.open.last_mut() else {
            return;
        };
        let (buffered, next) = match parent.next {
            Position::Item => {
                parent.size.merged_items += node.bytes + node.merged_items;
                (0, Position::Item)
            }
            Position::Key if node.is_merge_key => (0, Position::Merged),
            Position::Key if node.depth > 0 => (node.bytes, Position::Value),
            Position::Key => (0, Position::Value),
            Position::Value => (0, Position::Key),
            Position::Merged => (node.bytes + node.merged_items, Position::Key),
        };
        parent.next = next;
        parent.size.bytes += node.bytes;
        parent.size.depth = parent.size.depth.max(node.depth + 1);
        parent.size.buffered += node.buffered + buffered;
        self.copied += buffered;
    }

    fn check(&self, max_nodes: usize, position: Marker) -> Result<(), Exceeded> {
        let limit = if self.depth > MAX_DEPTH {
            Limit::Depth
        } else if self.nodes > max_nodes {
            Limit::Nodes
        } else if self.copied > MAX_COPIED_BYTES {
            Limit::Copies
        } else {
            return Ok(());
        };
        Err(Exceeded {
            limit,
            line: position.line() as u64,
            column: position.col() as u64 + 1,
        })
    }
}

/// Returns the depth. Leaves a syntax error to the second pass, which stops at the same place.
pub(crate) fn check(text: &str) -> Result<usize, Exceeded> {
    check_nodes(text, MAX_NODES)
}

pub(crate) fn check_nodes(text: &str, max_nodes: usize) -> Result<usize, Exceeded> {
    let mut options = Options::default();
    options.set_emit_comments(false);
    let mut count = Count::default();
    let mut position = Marker::new(0, 1, 0);
    for (event, span) in Parser::new_from_str_with_options(text, options).map_while(Result::ok) {
        position = span.start;
        count.observe(&event);
        count.check(max_nodes, position)?;
    }
    // The second pass makes its copies before it meets that error.
    while !count.open.is_empty() {
        count.end();
    }
    count.check(max_nodes, position)?;
    Ok(count.depth)
}

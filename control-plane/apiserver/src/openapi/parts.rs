//! Documents in parts: one for each custom resource, and one for all the rest.
//!
//! A part is built at its first request and cached compressed, and a response only joins parts. So a new
//! definition costs its own part, and no more than one decoded schema is in memory at a time.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, LazyLock, OnceLock, Weak};

use parking_lot::Mutex;
use pintle_api::registry::Resource;
use serde_json::{Map, Value, json};

use super::gzip::Piece;
use super::{custom, document, fingerprint};

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Format {
    V2,
    V2Protobuf,
    V3,
}

#[derive(Default)]
struct Part {
    /// The JSON before, between and after the members of `paths` and of the schemas.
    frame: [Piece; 3],
    /// Those members. In protobuf the first piece is a whole message, and a decoder merges concatenated messages.
    members: [Piece; 2],
    /// Their names.
    names: HashSet<String>,
}

struct Slot {
    /// What the part is built from. A part is a function of it, so one cache serves the whole process.
    source: String,
    /// The slot is dropped after this descriptor.
    owner: Option<Weak<Resource>>,
    part: Arc<OnceLock<Arc<Part>>>,
}

static CACHE: LazyLock<Mutex<HashMap<(Format, String), Slot>>> = LazyLock::new(Mutex::default);

/// The part of a document that is not about custom resources.
pub(super) struct Base<'a> {
    pub(super) name: String,
    /// Changes whenever the result of `build` does.
    pub(super) source: String,
    pub(super) build: &'a dyn Fn() -> Value,
}

/// The pieces of a document with these custom resources.
pub(super) fn join(format: Format, base: Base<'_>, resources: &[&Arc<Resource>]) -> Vec<Piece> {
    static COMMA: LazyLock<Piece> = LazyLock::new(|| Piece::new(b","));
    let is_live = |slot: &Slot| slot.owner.as_ref().is_none_or(|it| it.strong_count() > 0);
    CACHE.lock().retain(|_, slot| is_live(slot));

    let owner = resources.first().copied().filter(|_| format == Format::V3);
    let build = base.build;
    let base = cached(format, base.name, base.source, owner, || {
        Part::framed(format, build())
    });
    let mut parts = vec![base.clone()];
    for &resource in resources {
        let (name, source) = (resource.gvr().to_string(), fingerprint(resource));
        let part = cached(format, name, source, Some(resource), || {
            let (paths, schemas) = custom::members(resource, format != Format::V3);
            Part::new(format, paths, schemas)
        });
        // A group can be spelled so that its schemas take the names of built-in ones.
        if part.names.is_disjoint(&base.names) {
            parts.push(part);
        }
    }

    let mut pieces = Vec::new();
    for (section, frame) in base.frame.iter().enumerate() {
        pieces.push(frame.clone());
        let members = parts.iter().filter_map(|part| part.members.get(section));
        for (i, members) in members.filter(|it| !it.is_empty()).enumerate() {
            if i > 0 && format != Format::V2Protobuf {
                pieces.push(COMMA.clone());
            }
            pieces.push(members.clone());
        }
    }
    pieces.retain(|piece| !piece.is_empty());
    pieces
}

fn cached(
    format: Format,
    name: String,
    source: String,
    owner: Option<&Arc<Resource>>,
    build: impl FnOnce() -> Part,
) -> Arc<Part> {
    let part = {
        let (mut cache, key) = (CACHE.lock(), (format, name));
        let known = cache.remove(&key).filter(|slot| slot.source == source);
        let slot = Slot {
            source,
            owner: owner.map(Arc::downgrade),
            part: known.map_or_default(|slot| slot.part),
        };
        cache.entry(key).or_insert(slot).part.clone()
    };
    part.get_or_init(|| Arc::new(build())).clone()
}

type Members = Map<String, Value>;

impl Part {
    fn new(format: Format, paths: Members, schemas: Members) -> Self {
        let names = paths.keys().chain(schemas.keys()).cloned().collect();
        let members = if format == Format::V2Protobuf {
            let sections = [("paths", paths), ("definitions", schemas)];
            let message = document::encode(&sections.into_iter().collect());
            [Piece::new(&message), Piece::default()]
        } else {
            [paths, schemas].map(|it| Piece::new(without_braces(it).as_bytes()))
        };
        Self {
            members,
            names,
            ..Self::default()
        }
    }

    /// The part of a whole document.
    fn framed(format: Format, document: Value) -> Self {
        let mut rest = members(Some(document));
        let paths = members(rest.remove("paths"));
        let mut components = members(rest.remove("components"));
        let schemas = components.remove("schemas");
        let schemas = members(schemas.or_else(|| rest.remove("definitions")));
        let head = |rest| format!(r#"{{{},"paths":{{"#, without_braces(rest)).into_bytes();
        let frame: [Vec<u8>; 3] = match format {
            Format::V2Protobuf => [document::encode(&json!(rest)), Vec::new(), Vec::new()],
            Format::V2 => [head(rest), r#"},"definitions":{"#.into(), "}}".into()],
            Format::V3 => {
                let others = without_braces(components);
                let middle = format!(r#"}},"components":{{{others},"schemas":{{"#);
                [head(rest), middle.into(), "}}}".into()]
            }
        };
        Self {
            frame: frame.map(|it| Piece::new(&it)),
            ..Self::new(format, paths, schemas)
        }
    }
}

fn members(object: Option<Value>) -> Members {
    match object {
        Some(Value::Object(members)) => members,
        _ => Members::new(),
    }
}

fn without_braces(members: Members) -> String {
    let json = Value::Object(members).to_string();
    json[1..json.len() - 1].to_owned()
}

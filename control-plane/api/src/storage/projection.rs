//! Decodes only some fields of a JSON object; skipping the others allocates nothing.

use pintle_kube_types::{Object, Status};
use serde_json::{Map, Value};

use super::scan::Scanner;

/// The fields to keep. Without children, a value is kept whole.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Projection {
    children: Vec<(String, Projection)>,
}

impl Projection {
    /// Keeps the values at these dotted paths, none of which may be a prefix of another. A path that reaches a
    /// list continues in each of its items.
    pub fn new(paths: &[&str]) -> Self {
        let mut root = Self::default();
        for path in paths {
            let mut node = &mut root;
            for name in path.split('.') {
                let known = node.children.iter().position(|(known, _)| known == name);
                let index = known.unwrap_or_else(|| {
                    node.children.push((name.to_owned(), Self::default()));
                    node.children.len() - 1
                });
                node = &mut node.children[index].1;
            }
        }
        root
    }

    /// Decodes the fields of a stored object.
    pub fn decode(&self, json: &[u8]) -> Result<Object, Status> {
        let value = self.read(&mut Scanner::new(json));
        value
            .and_then(Object::from_value)
            .ok_or_else(|| Status::internal_error("expected a JSON object"))
    }

    fn read(&self, json: &mut Scanner<'_>) -> Option<Value> {
        match json.peek()? {
            b'{' if !self.children.is_empty() => {
                let mut object = Map::new();
                json.members(|json, name| {
                    if let Some((name, child)) =
                        self.children.iter().find(|it| it.0.as_bytes() == name)
                    {
                        object.insert(name.clone(), child.read(json)?);
                    } else {
                        json.skip()?;
                    }
                    Some(())
                })?;
                Some(object.into())
            }
            b'[' if !self.children.is_empty() => {
                let mut items = Vec::new();
                json.items(|json| self.read(json).map(|item| items.push(item)))?;
                Some(Value::Array(items))
            }
            _ => serde_json::from_slice(json.skip()?).ok(),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_named_paths_are_kept() {
        let object = json!({
            "a": {"b": {"c": 1}, "d": 2}, "e": [{"f": 3, "g": 4}, {"g": 5}], "h": null, "i\"": 6,
        });
        let projection = Projection::new(&["a.b", "e.f", "h.x", "missing.y"]);
        let decoded = projection.decode(object.to_string().as_bytes()).unwrap();
        assert_eq!(
            decoded.into_value(),
            json!({"a": {"b": {"c": 1}}, "e": [{"f": 3}, {}], "h": null})
        );
    }
}

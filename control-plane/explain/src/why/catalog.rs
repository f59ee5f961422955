//! The objects of a survey: one list per resource, indexed so that a query costs as much as its result.

use std::collections::HashMap;
use std::sync::Arc;

use pintle_kube_types::selector::Operator;
use pintle_kube_types::{FieldSelector, LabelSelector};
use pintle_util::sort::Order as _;
use serde::Deserialize;

use pintle_rest::{ApiError, ApiPath, Object, Resource};

/// What an index entry stands for. The first string of a pair or triple is a namespace, or empty for all.
#[derive(PartialEq, Eq, Hash)]
enum Key {
    Namespace(String),
    Name(String, String),
    Label(String, String, String),
    Owner(String),
    /// The value of the resource's [`indexed_field`].
    Field(String),
}

struct Table {
    objects: Arc<[Object]>,
    index: HashMap<Key, Vec<usize>>,
}

/// The lists of one namespace, or of the cluster.
pub(super) struct Catalog {
    /// Empty for the cluster.
    namespace: String,
    /// By the path of the resource's collection.
    tables: HashMap<String, Result<Table, ApiError>>,
}

fn indexed_field(resource: &Resource) -> Option<&'static str> {
    let fields = [
        (Resource::POD, "spec.nodeName"),
        (Resource::EVENT, "involvedObject.uid"),
    ];
    fields
        .into_iter()
        .find_map(|(it, field)| (it == *resource).then_some(field))
}

fn field_value(object: &Object) -> Option<String> {
    #[derive(Deserialize)]
    struct Indexed {
        #[serde(rename = "spec", alias = "involvedObject")]
        parent: Parent,
    }
    #[derive(Deserialize)]
    struct Parent {
        #[serde(rename = "nodeName", alias = "uid")]
        value: String,
    }
    object.parse::<Indexed>().ok().map(|it| it.parent.value)
}

impl Table {
    fn new(resource: &Resource, objects: Vec<Object>) -> Self {
        let mut index: HashMap<Key, Vec<usize>> = HashMap::new();
        for (position, object) in objects.iter().enumerate() {
            let meta = &object.meta;
            let mut keys = vec![Key::Name(meta.namespace.clone(), meta.name.clone())];
            for namespace in ["", &meta.namespace] {
                keys.push(Key::Namespace(namespace.to_owned()));
                let labels = meta.labels.clone().into_iter();
                keys.extend(
                    labels.map(|(key, value)| Key::Label(namespace.to_owned(), key, value)),
                );
            }
            keys.extend(
                meta.owner_references
                    .iter()
                    .map(|it| Key::Owner(it.uid.clone())),
            );
            keys.extend(
                indexed_field(resource)
                    .and_then(|_| field_value(object))
                    .map(Key::Field),
            );
            for key in keys {
                let positions = index.entry(key).or_default();
                if positions.last() != Some(&position) {
                    positions.push(position);
                }
            }
        }
        Self {
            objects: objects.into(),
            index,
        }
    }

    fn positions(&self, key: &Key) -> &[usize] {
        self.index.get(key).map_or(&[], Vec::as_slice)
    }

    /// The objects that meet the selector's most selective requirement.
    fn candidates(&self, namespace: &str, selector: &LabelSelector) -> Vec<usize> {
        let mut options = vec![vec![self.positions(&Key::Namespace(namespace.to_owned()))]];
        for requirement in selector.requirements() {
            if let Operator::In(values) = &requirement.operator {
                let key = |value: &String| {
                    Key::Label(namespace.to_owned(), requirement.key.clone(), value.clone())
                };
                options.push(values.iter().map(|it| self.positions(&key(it))).collect());
            }
        }
        let smallest = options
            .into_iter()
            .min_by_key(|lists| lists.iter().map(|it| it.len()).sum::<usize>());
        let mut positions = smallest.unwrap_or_default().concat();
        positions.order();
        positions
    }
}

impl Catalog {
    pub(super) fn new(namespace: &str) -> Self {
        Self {
            namespace: namespace.to_owned(),
            tables: HashMap::new(),
        }
    }

    pub(super) fn insert(&mut self, resource: &Resource, objects: Result<Vec<Object>, ApiError>) {
        let table = objects.map(|objects| Table::new(resource, objects));
        self.tables.insert(resource.collection("").path, table);
    }

    fn table(&self, resource: &Resource, namespace: &str) -> Option<&Result<Table, ApiError>> {
        let is_covered = self.namespace.is_empty() || self.namespace == namespace;
        self.tables
            .get(&resource.collection("").path)
            .filter(|_| is_covered)
    }

    /// `None` does not say that the object is missing: it may be newer than its list.
    pub(super) fn get(&self, resource: &Resource, namespace: &str, name: &str) -> Option<&Object> {
        let namespace = if resource.namespaced { namespace } else { "" };
        let table = self.table(resource, namespace)?.as_ref().ok()?;
        let key = Key::Name(namespace.to_owned(), name.to_owned());
        table.objects.get(*table.positions(&key).first()?)
    }

    /// The dependents of the owner with this UID; `None` if the catalog lacks their list.
    pub(super) fn owned(
        &self,
        resource: &Resource,
        namespace: &str,
        uid: &str,
    ) -> Option<Vec<Object>> {
        let table = self.table(resource, namespace)?.as_ref().ok()?;
        let positions = table.positions(&Key::Owner(uid.to_owned())).iter();
        Some(positions.map(|it| table.objects[*it].clone()).collect())
    }

    /// The response to a list request; `None` if only the API can give it.
    pub(super) fn list(
        &self,
        resource: &Resource,
        path: &ApiPath,
    ) -> Option<Result<Arc<[Object]>, ApiError>> {
        let namespace = super::words::between(&path.path, "/namespaces/", "/").unwrap_or_default();
        let table = match self.table(resource, namespace)? {
            Ok(table) => table,
            Err(error) => return Some(Err(error.clone())),
        };
        if path.query.is_empty() && namespace == self.namespace {
            return Some(Ok(table.objects.clone()));
        }
        let labels = LabelSelector::parse(path.parameter("labelSelector")).ok()?;
        let fields = FieldSelector::parse(path.parameter("fieldSelector")).ok()?;
        let positions = match fields.terms.len() {
            0 => table.candidates(namespace, &labels),
            1 => {
                let value = fields.required(indexed_field(resource)?)?;
                table.positions(&Key::Field(value.to_owned())).to_vec()
            }
            _ => return None,
        };
        let objects = positions.into_iter().map(|it| &table.objects[it]);
        let selected = objects.filter(|it| {
            (namespace.is_empty() || it.meta.namespace == namespace)
                && labels.matches_labels(Some(&it.meta.labels))
        });
        Some(Ok(selected.cloned().collect()))
    }
}

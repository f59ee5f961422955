//! The messages of discovery. They have no generated schema: `k8s-openapi` lacks `apidiscovery.k8s.io`.

use std::sync::Arc;

use pintle_kube_types::schema::{self, Shape};

use super::{Field, Message, Type, meta};

const TEXT: Type = Type::Scalar(Shape::String);

/// A message whose fields are numbered from 1.
fn message<const N: usize>(fields: [(&'static str, Type); N]) -> Arc<Message> {
    let numbered = (1..).zip(fields);
    let fields = numbered.map(|(number, (name, type_))| (name, Field { number, type_ }));
    Arc::new(Message::new(fields.collect()))
}

fn list(message: Arc<Message>) -> Type {
    Type::Repeated(Box::new(Type::Message(message)))
}

fn texts() -> Type {
    Type::Repeated(Box::new(TEXT))
}

fn addresses() -> Type {
    list(message([("clientCIDR", TEXT), ("serverAddress", TEXT)]))
}

fn group() -> Arc<Message> {
    let version = message([("groupVersion", TEXT), ("version", TEXT)]);
    message([
        ("name", TEXT),
        ("versions", list(version.clone())),
        ("preferredVersion", Type::Message(version)),
        ("serverAddressByClientCIDRs", addresses()),
    ])
}

fn resource() -> Arc<Message> {
    let verbs = Field {
        number: 1,
        type_: texts(),
    };
    message([
        ("name", TEXT),
        ("namespaced", Type::Scalar(Shape::Bool)),
        ("kind", TEXT),
        ("verbs", Type::Wrapper(Box::new(verbs))),
        ("shortNames", texts()),
        ("singularName", TEXT),
        ("categories", texts()),
        ("group", TEXT),
        ("version", TEXT),
        ("storageVersionHash", TEXT),
    ])
}

fn aggregated_group() -> Arc<Message> {
    let kind = message([("group", TEXT), ("version", TEXT), ("kind", TEXT)]);
    let subresource = message([
        ("subresource", TEXT),
        ("responseKind", Type::Message(kind.clone())),
        ("acceptedTypes", list(kind.clone())),
        ("verbs", texts()),
    ]);
    let resource = message([
        ("resource", TEXT),
        ("responseKind", Type::Message(kind)),
        ("scope", TEXT),
        ("singularResource", TEXT),
        ("verbs", texts()),
        ("shortNames", texts()),
        ("categories", texts()),
        ("subresources", list(subresource)),
    ]);
    let version = message([
        ("version", TEXT),
        ("resources", list(resource)),
        ("freshness", TEXT),
    ]);
    let metadata = Message::of(&schema::of::<meta::ObjectMeta>());
    message([
        ("metadata", Type::Message(metadata)),
        ("versions", list(version)),
    ])
}

impl Message {
    /// The message of a discovery document of this kind.
    pub fn discovery(kind: &str) -> Option<Arc<Self>> {
        Some(match kind {
            "APIVersions" => message([
                ("versions", texts()),
                ("serverAddressByClientCIDRs", addresses()),
            ]),
            "APIGroup" => group(),
            "APIGroupList" => message([("groups", list(group()))]),
            "APIResourceList" => message([("groupVersion", TEXT), ("resources", list(resource()))]),
            "APIGroupDiscoveryList" => message([
                ("metadata", Type::Message(Self::list_metadata())),
                ("items", list(aggregated_group())),
            ]),
            _ => return None,
        })
    }
}

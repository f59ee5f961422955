//! The descriptors of a CRD's versions.

use std::sync::{Arc, Weak};

use super::Definitions;
use super::conversion::Versions;
use super::definition::{Definition, Version};
use super::strategy::Custom;
use super::table::Columns;
use crate::registry::{Resource, ScalePaths, Subresource, version_order};
use crate::storage::convert::Converter;
use crate::storage::fields::SelectableField;

/// In the order of Kubernetes' discovery.
const VERBS: [&str; 8] = [
    "delete",
    "deletecollection",
    "get",
    "list",
    "patch",
    "create",
    "update",
    "watch",
];

/// A served version.
pub(super) fn served(
    definitions: &Weak<Definitions>,
    definition: &Arc<Definition>,
    version: &Arc<Version>,
) -> Resource {
    converted(definitions, definition, version, None)
}

/// A version that writes objects in that version, whatever the storage version is.
pub(super) fn pinned(
    definitions: &Weak<Definitions>,
    definition: &Arc<Definition>,
    version: &Arc<Version>,
) -> Resource {
    converted(
        definitions,
        definition,
        version,
        Some(version.api_version.clone()),
    )
}

/// The empty version, which serves objects as they are stored.
pub(super) fn as_stored(definition: &Definition) -> Resource {
    unconverted(definition, &definition.version_or_open(""))
        .without_verb("create")
        .without_verb("update")
}

fn converted(
    definitions: &Weak<Definitions>,
    definition: &Arc<Definition>,
    version: &Arc<Version>,
    pinned: Option<String>,
) -> Resource {
    let mut resource = unconverted(definition, version);
    resource.converter = Some(Arc::new(Converter {
        stored: pinned
            .as_ref()
            .unwrap_or(&definition.storage_version)
            .clone(),
        served: version.api_version.clone(),
        conversion: Box::new(Versions {
            definitions: definitions.clone(),
            definition: definition.clone(),
            pinned,
        }),
    }));
    resource
}

fn unconverted(definition: &Definition, version: &Arc<Version>) -> Resource {
    let (names, spec) = (&definition.names, &version.spec);
    let mut resource = Resource::new(
        version.schema.clone(),
        &names.plural,
        definition.namespaced,
        Box::new(Custom(version.clone())),
        Box::new(Columns::new(&spec.additional_printer_columns)),
    )
    .with_generation()
    .require_resource_version();
    resource.verbs = VERBS.to_vec();
    resource.singular = names.singular.clone().into();
    resource.list_kind = names.list_kind.clone().into();
    resource.short_names = names.short_names.iter().cloned().map(Into::into).collect();
    resource.categories = names.categories.iter().cloned().map(Into::into).collect();
    let fields = spec.selectable_fields.iter();
    resource.fields = fields.map(|field| selectable(&field.json_path)).collect();
    resource.deprecation = spec.deprecated.then(|| deprecation(definition, version));
    if spec.subresources.status.is_some() {
        resource = resource.with_status();
    }
    if let Some(scale) = &spec.subresources.scale {
        let dotted = |path: &str| path.trim_start_matches('.').to_owned();
        resource = resource.with(Subresource::scale(ScalePaths {
            spec_replicas: dotted(&scale.spec_replicas),
            status_replicas: dotted(&scale.status_replicas),
            selector: dotted(&scale.selector),
        }));
    }
    resource
}

fn selectable(json_path: &str) -> SelectableField {
    SelectableField {
        name: json_path.trim_start_matches('.').to_owned(),
        pointer: json_path
            .replace('~', "~0")
            .replace('/', "~1")
            .replace('.', "/"),
        missing: "",
        indexed: false,
    }
}

/// The CRD's own warning, or one that names the best newer version.
fn deprecation(definition: &Definition, version: &Version) -> String {
    if let Some(warning) = &version.spec.deprecation_warning {
        return warning.clone();
    }
    let kind = &definition.names.kind;
    let usable = definition
        .versions
        .iter()
        .filter(|it| it.spec.served && !it.spec.deprecated);
    let newer = usable
        .min_by_key(|it| version_order(&it.spec.name))
        .filter(|it| version_order(&it.spec.name) < version_order(&version.spec.name));
    let advice = newer.map(|it| format!("; use {} {kind}", it.api_version));
    format!(
        "{} {kind} is deprecated{}",
        version.api_version,
        advice.unwrap_or_default()
    )
}

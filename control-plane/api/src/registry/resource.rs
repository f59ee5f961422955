//! The descriptor of a resource: its names, schema, strategy, subresources and table.

use std::any::TypeId;
use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use pintle_kube_types::schema::{Defined, KindSchema};
use pintle_kube_types::validation::{meta, ratchet, sysctl};
use pintle_kube_types::{
    ErrorList, GroupKind, GroupResource, GroupVersionKind, GroupVersionResource, Object, foreign,
    lookup,
};
use pintle_util::sort::Order as _;
use tokio_util::sync::CancellationToken;

use crate::registry::strategy::{Change, Strategy};
use crate::registry::{Action, GET_PATCH_UPDATE, Handler, Subresource};
use crate::storage::convert::Converter;
use crate::storage::fields::SelectableField;
use crate::storage::key;
use crate::table::{Projected, Table, cached};

/// The verbs of a stored resource.
pub const STANDARD: &[&str] = &[
    "create",
    "delete",
    "deletecollection",
    "get",
    "list",
    "patch",
    "update",
    "watch",
];

/// One served resource.
#[expect(
    clippy::struct_excessive_bools,
    reason = "independent properties of a kind"
)]
pub struct Resource {
    /// API group; empty for the core group.
    pub group: Cow<'static, str>,
    /// API version.
    pub version: Cow<'static, str>,
    /// Plural name, as in paths.
    pub plural: Cow<'static, str>,
    /// Singular name.
    pub singular: Cow<'static, str>,
    /// Kind of one object.
    pub kind: Cow<'static, str>,
    /// Kind of a list.
    pub list_kind: Cow<'static, str>,
    /// Whether objects live in a namespace.
    pub namespaced: bool,
    /// Short names for kubectl.
    pub short_names: Vec<Cow<'static, str>>,
    /// Categories: `all`.
    pub categories: Vec<Cow<'static, str>>,
    /// Verbs of the resource itself.
    pub verbs: Vec<&'static str>,
    /// Subresources.
    pub subresources: Vec<Subresource>,
    /// The kind's schema.
    pub schema: KindSchema,
    /// The kind's own rules.
    pub strategy: Box<dyn Strategy>,
    /// The columns of `kubectl get`.
    pub table: Box<dyn Table>,
    /// The JSON pointer of a number by which the rows of a list are sorted, before their names.
    pub(crate) row_order: Option<&'static str>,
    /// The fields that selectors may name.
    pub fields: Arc<[SelectableField]>,
    /// Serves a kind that is not stored.
    pub(crate) action: Option<Action>,
    pub(crate) generation: bool,
    pub(crate) unconditional_update: bool,
    pub(crate) create_on_update: bool,
    pub(crate) returns_deleted: bool,
    /// How long after a write an object expires.
    pub ttl: Option<Duration>,
    /// Set if the objects are stored in another version.
    pub converter: Option<Arc<Converter>>,
    pub(crate) deprecation: Option<String>,
    /// Cancelled when the descriptor leaves the registry.
    pub(crate) retired: CancellationToken,
    /// Prefix of the objects' keys in the store.
    pub prefix: String,
}

impl std::fmt::Debug for Resource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Resource({})", self.gvr())
    }
}

impl Resource {
    /// A stored resource with the standard verbs, named and scoped as its `k8s-openapi` type is.
    pub fn of<K>(strategy: impl Strategy + 'static, table: impl Table + 'static) -> Self
    where
        K: k8s_openapi::Resource<Scope: 'static> + Defined,
    {
        let namespaced =
            TypeId::of::<K::Scope>() != TypeId::of::<k8s_openapi::ClusterResourceScope>();
        Self::new(
            KindSchema::of::<K>(),
            K::URL_PATH_SEGMENT,
            namespaced,
            Box::new(strategy),
            Box::new(table),
        )
    }

    /// A stored resource of any kind, with the standard verbs.
    pub fn new(
        schema: KindSchema,
        plural: &str,
        namespaced: bool,
        strategy: Box<dyn Strategy>,
        table: Box<dyn Table>,
    ) -> Self {
        let GroupVersionKind {
            group,
            version,
            kind,
        } = schema.gvk.clone();
        Self {
            prefix: key::resource(&group, plural),
            plural: plural.to_owned().into(),
            singular: kind.to_lowercase().into(),
            list_kind: format!("{kind}List").into(),
            group,
            version,
            kind,
            namespaced,
            short_names: Vec::new(),
            categories: Vec::new(),
            verbs: STANDARD.to_vec(),
            subresources: Vec::new(),
            schema,
            strategy,
            table,
            fields: Arc::default(),
            action: None,
            generation: false,
            unconditional_update: true,
            create_on_update: false,
            returns_deleted: false,
            row_order: None,
            ttl: None,
            converter: None,
            deprecation: None,
            retired: CancellationToken::new(),
        }
    }

    /// Adds a short name for kubectl.
    #[must_use]
    pub fn short_name(mut self, name: &str) -> Self {
        self.short_names.push(name.to_owned().into());
        self
    }

    /// Adds the resource to a category, such as `all`.
    #[must_use]
    pub fn category(mut self, name: &str) -> Self {
        self.categories.push(name.to_owned().into());
        self
    }

    /// Adds a warning to every HTTP response for the resource.
    #[must_use]
    pub fn deprecated(mut self, warning: &str) -> Self {
        self.deprecation = Some(warning.to_owned());
        self
    }

    /// Removes a standard verb.
    #[must_use]
    pub fn without_verb(mut self, verb: &str) -> Self {
        self.verbs.retain(|known| *known != verb);
        self
    }

    /// Makes the kind virtual: nothing is stored, and `handler` serves `verbs` (create, get or list).
    #[must_use]
    pub fn served_by(mut self, verbs: &[&'static str], handler: impl Handler + 'static) -> Self {
        self.verbs = verbs.to_vec();
        self.action = Some(Action::Handler(Box::new(handler)));
        self
    }

    /// Lets field selectors name the text at a dotted path.
    #[must_use]
    pub fn field(self, path: &str) -> Self {
        self.field_at(path, path, "")
    }

    /// As [`field`](Self::field); a list that requires one value of the field is served from an index.
    #[must_use]
    pub fn indexed_field(self, path: &str) -> Self {
        self.indexed_field_at(path, path)
    }

    /// As [`indexed_field`](Self::indexed_field), under another name.
    #[must_use]
    pub fn indexed_field_at(mut self, name: &str, path: &str) -> Self {
        self = self.field_at(name, path, "");
        if let Some(field) = Arc::make_mut(&mut self.fields).last_mut() {
            field.indexed = true;
        }
        self
    }

    /// Declares the dotted paths that the table reads, so that rows are printed without decoding the rest. With
    /// `cells`, lists print the row of each revision only once.
    #[must_use]
    pub fn table_reads(mut self, paths: &[&str], cells: Option<cached::Cells>) -> Self {
        self.table = Box::new(Projected::new(self.table, paths, cells));
        self
    }

    /// Adds the `status` subresource; updates of the object itself then leave the status alone.
    #[must_use]
    pub fn with_status(self) -> Self {
        let status = Subresource::new(
            "status",
            self.schema.clone(),
            GET_PATCH_UPDATE,
            Action::Status,
        );
        self.with(status)
    }

    /// Lets field selectors name the value at a dotted path as `name`; unset, it counts as `missing`.
    /// A second path for the same name is used where the first is empty.
    #[must_use]
    pub fn field_at(mut self, name: &str, path: &str, missing: &'static str) -> Self {
        let field = SelectableField {
            name: name.to_owned(),
            pointer: format!("/{}", path.replace('.', "/")),
            missing,
            indexed: false,
        };
        self.fields = self.fields.iter().cloned().chain([field]).collect();
        self
    }

    /// Adds a subresource.
    #[must_use]
    pub fn with(mut self, subresource: Subresource) -> Self {
        self.subresources.push(subresource);
        self.subresources
            .order_by_key(|subresource| subresource.name);
        self
    }

    /// Maintains `metadata.generation`; see [`Strategy::is_new_generation`].
    #[must_use]
    pub fn with_generation(mut self) -> Self {
        self.generation = true;
        self
    }

    /// Refuses updates without a resourceVersion.
    #[must_use]
    pub fn require_resource_version(mut self) -> Self {
        self.unconditional_update = false;
        self
    }

    /// Lets an update create a missing object.
    #[must_use]
    pub fn create_on_update(mut self) -> Self {
        self.create_on_update = true;
        self
    }

    /// Responds to a delete with the object instead of a Status.
    #[must_use]
    pub fn returns_deleted(mut self) -> Self {
        self.returns_deleted = true;
        self
    }

    /// Sorts the table of a list by the number at a JSON pointer.
    #[must_use]
    pub fn rows_sorted_by(mut self, pointer: &'static str) -> Self {
        self.row_order = Some(pointer);
        self
    }

    /// Removes objects this long after their last write.
    #[must_use]
    pub fn expires_after(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Fills in the kind's defaults.
    pub fn apply_defaults(&self, object: &mut Object) {
        self.strategy.defaults(&mut object.0);
    }

    /// Validates the metadata and applies the kind's own rules.
    pub fn validate(&self, new: &Object, change: Change<'_>) -> ErrorList {
        self.validate_and_warn(new, change, &mut Vec::new())
    }

    /// As [`validate`](Self::validate), and adds to `warnings`.
    pub(crate) fn validate_and_warn(
        &self,
        new: &Object,
        change: Change<'_>,
        warnings: &mut Vec<String>,
    ) -> ErrorList {
        let mut errors = self.check(new, change, warnings);
        if !matches!(change, Change::Status(_)) {
            let group = new.api_version().split_once('/').map_or("", |it| it.0);
            let rows = foreign::conventions(group, new.kind(), lookup::at(new, "/metadata"));
            warnings.extend(rows.filter_map(|it| it.warning(new.kind())));
        }
        // A custom resource's schema ratchets by itself, and never a transition rule.
        if self.is_custom() {
            return errors;
        }
        if let Change::Update(old) = change {
            sysctl::ratchet(&mut errors, || {
                self.check(old, Change::Create, &mut Vec::new())
            });
        }
        if let Change::Update(old) | Change::Status(old) = change {
            ratchet(&mut errors, || self.check(old, change, &mut Vec::new()));
        }
        errors
    }

    fn check(&self, new: &Object, change: Change<'_>, warnings: &mut Vec<String>) -> ErrorList {
        let mut errors = ErrorList::new();
        let check_name = |name: &str, prefix| self.strategy.validate_name(name, prefix);
        match change {
            Change::Create => {
                meta::validate_metadata(new, self.namespaced, &check_name, &mut errors);
            }
            Change::Update(old) | Change::Status(old) => {
                meta::validate_metadata_update(new, old, &mut errors);
                meta::generate_name(new, &check_name, &mut errors);
            }
        }
        if self.strategy.requires_qualified_finalizers() {
            meta::qualified_finalizers(new, &mut errors);
        }
        self.schema.refuse(new, &mut errors);
        warnings.extend(self.strategy.validate_and_warn(new, change, &mut errors));
        errors
    }

    /// Whether the kind is defined at run time, and so has no Go type in Kubernetes.
    pub fn is_custom(&self) -> bool {
        self.schema.is_custom()
    }

    /// Group, version and plural name.
    pub fn gvr(&self) -> GroupVersionResource {
        GroupVersionResource::new(
            self.group.clone(),
            self.version.clone(),
            self.plural.clone(),
        )
    }

    /// Group, version and kind.
    pub fn gvk(&self) -> GroupVersionKind {
        GroupVersionKind::new(self.group.clone(), self.version.clone(), self.kind.clone())
    }

    /// Group and kind, as in the message of an invalid object.
    pub fn group_kind(&self) -> GroupKind {
        GroupKind::new(self.group.clone(), self.kind.clone())
    }

    /// Group and plural name, as in most messages.
    pub fn group_resource(&self) -> GroupResource {
        GroupResource::new(self.group.clone(), self.plural.clone())
    }

    /// `v1`, `apps/v1`.
    pub fn api_version(&self) -> String {
        if self.group.is_empty() {
            self.version.clone().into_owned()
        } else {
            format!("{}/{}", self.group, self.version)
        }
    }

    /// Whether the resource supports a verb.
    pub fn supports(&self, verb: &str) -> bool {
        self.verbs.contains(&verb)
    }

    /// A subresource by its path segment.
    pub fn subresource(&self, name: &str) -> Option<&Subresource> {
        self.subresources
            .iter()
            .find(|subresource| subresource.name == name)
    }
}

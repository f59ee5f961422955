//! Server-side apply: the client says which fields it wants, and owns them.

use pintle_kube_types::defaults::object_at;
use pintle_kube_types::patch::apply;
use pintle_kube_types::status::Status;

use super::manager::Manager;
use super::write::Missing;
use crate::conform::{Decoding, Source, check_name, conform};
use crate::pipeline::Core;
use crate::registry::Attributes;
use crate::request::body;
use crate::storage::stored::Stored;

impl Core {
    /// Applies a configuration: merges it into the object, or creates the object.
    pub(super) async fn apply(
        &self,
        attributes: &Attributes,
        manager: &Manager<'_>,
        configuration: &[u8],
    ) -> Result<Stored, Status> {
        let resource = &attributes.resource;
        let (schema, options) = (resource.schema.get(), manager.options);
        let (value, duplicates) = body::decode_configuration(configuration)?;
        let decoding = Decoding::new(
            Source::Apply(configuration),
            &duplicates,
            options.field_validation,
        );
        let (mut configuration, warnings) = conform(resource, value, &decoding)?;
        // Only what is created has to say its name.
        let unnamed = configuration.name().is_none_or(str::is_empty);
        if unnamed {
            configuration.set_name(attributes.name()?);
        }
        check_name(attributes, &mut configuration)?;
        if let Some(reduce) = manager.spec_part()
            && let Some(spec) = object_at(&mut configuration.0, "spec")
        {
            reduce(spec);
        }
        let missing = match attributes.subresource {
            None => Missing::Create,
            Some(_) => Missing::NotFound,
        };
        self.mutate(attributes, manager, missing, |live| {
            if unnamed && live.is_none() {
                return Err(Status::bad_request("name must be provided"));
            }
            if let (None, Some(uid)) = (live, configuration.uid().filter(|it| !it.is_empty())) {
                let why = format!(
                    "uid mismatch: the provided object specified uid {uid}, and no existing object was found"
                );
                let name = attributes.name()?;
                return Err(Status::conflict(&resource.group_resource(), name, why));
            }
            let mut new = apply::apply(
                live,
                &configuration,
                schema,
                &manager.write(),
                options.force,
            )?;
            let sets = |pointer: &str| configuration.pointer(pointer).is_some();
            resource.strategy.patched(&mut new, &sets);
            Ok((new, warnings.clone()))
        })
        .await
    }
}

//! `managedFields` across versions whose conversion moves fields.
//!
//! An entry lists paths in its manager's version. The pipeline treats equal paths as the same field; here a write
//! is also converted to each other version that has a manager, to find the fields that have another path there.

use pintle_kube_types::patch::apply::{self, ManagedFields, Write};
use pintle_kube_types::{Object, Status};

use super::manager::Manager;
use crate::registry::Resource;
use crate::registry::strategy::keep_metadata;

/// Takes the fields that a write changes from the managers of other versions, or reports the conflicts of an apply.
pub(super) async fn displace(
    resource: &Resource,
    manager: &Manager<'_>,
    fields: &mut ManagedFields,
    (old, new): (&Object, &Object),
) -> Result<(), Status> {
    let (Some(converter), Some(evolution)) = (&resource.converter, resource.evolution()) else {
        return Ok(());
    };
    let write = manager.write();
    for version in fields.other_versions(&write) {
        let Some(schema) = evolution.moved_schema(&version).filter(|_| old != new) else {
            continue;
        };
        let mut objects = [old.clone(), new.clone()];
        match converter.conversion.convert(&mut objects, &version).await {
            Ok(()) => {}
            // Only an apply depends on ownership. Other writes, such as removing a finalizer, must not need the webhook.
            Err(_) if !manager.applies() => continue,
            Err(error) => return Err(error),
        }
        let force = manager.options.force || !manager.applies();
        fields.displace_in(&objects[0], &objects[1], schema.get(), &write, force)?;
    }
    Ok(())
}

/// The object without the fields that only this manager's last apply set, if that was in another version.
pub(super) async fn release(
    resource: &Resource,
    manager: &Manager<'_>,
    live: &Object,
) -> Result<Option<Object>, Status> {
    let evolution = resource.evolution().filter(|_| manager.applies());
    let (Some(converter), Some(evolution)) = (&resource.converter, evolution) else {
        return Ok(None);
    };
    let write = manager.write();
    let Some(version) = ManagedFields::applied_in_other_version(live, &write) else {
        return Ok(None);
    };
    let Some(schema) = evolution.moved_schema(version) else {
        return Ok(None);
    };
    let mut objects = [live.clone()];
    converter.conversion.convert(&mut objects, version).await?;
    let former = Write {
        api_version: version,
        ..write
    };
    let nothing = Object::of_kind(&schema.gvk);
    objects[0] = apply::apply(Some(&objects[0]), &nothing, schema.get(), &former, true)?;
    converter
        .conversion
        .convert(&mut objects, write.api_version)
        .await?;
    let [mut released] = objects;
    keep_metadata(&mut released, live, "managedFields");
    Ok(Some(released))
}

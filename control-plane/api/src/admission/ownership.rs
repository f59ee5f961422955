//! `metadata.managedFields` during admission.
//!
//! The pipeline keeps the entries apart from the object. Webhooks and policies must see the write recorded, and nobody
//! owns what they change; the entries are decoded only when one of them runs.

use pintle_kube_types::Status;
use pintle_kube_types::patch::apply::ManagedFields;

use crate::storage::persist::Current;

#[derive(Default)]
pub(crate) struct Ownership<'a> {
    /// With the write recorded.
    pub(crate) entries: ManagedFields,
    stored: Option<&'a Current>,
}

impl<'a> Ownership<'a> {
    pub(crate) fn new(entries: ManagedFields, stored: Option<&'a Current>) -> Self {
        Self { entries, stored }
    }

    pub(super) fn stored_entries(&self) -> Result<ManagedFields, Status> {
        let stored = self.stored.map(Current::object).transpose()?;
        let entries = stored.and_then(|mut stored| ManagedFields::take(&mut stored));
        Ok(entries.unwrap_or_default())
    }

    /// Takes the entries of a patched object, unless they are malformed. Returns whether they changed.
    pub(super) fn replace(&mut self, patched: ManagedFields) -> bool {
        if patched != self.entries
            && let Some(patched) = patched.canonical()
        {
            self.entries = patched;
            return true;
        }
        false
    }
}

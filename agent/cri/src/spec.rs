//! From a client's request to what the runtime starts. Pure. Every field is honoured or refused.

mod container;
mod resources;
mod sandbox;
mod signal;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

use pintle_runtime::IdRange;

pub(crate) use container::container;
pub(crate) use resources::{reported, sandbox_limits, updated};
pub(crate) use sandbox::{resolv_conf, sandbox};
pub(crate) use signal::reported as reported_signal;

use crate::error::{Result, invalid};
use crate::v1;

pub(crate) fn required<T>(field: &'static str, value: Option<T>) -> Result<T> {
    value.ok_or_else(|| invalid(field, "expected a value"))
}

pub(crate) fn refuse_windows(is_set: bool) -> Result<()> {
    ensure(!is_set, "windows", "this is a Linux node")
}

fn ensure(holds: bool, field: &'static str, reason: &str) -> Result<()> {
    holds.then_some(()).ok_or_else(|| invalid(field, reason))
}

/// The value of an enum field. The generated getters would take an unknown one for the default.
fn known<T: TryFrom<i32>>(field: &'static str, value: i32) -> Result<T> {
    T::try_from(value).map_err(|_unknown| invalid(field, format!("unknown value {value}")))
}

fn absolute(field: &'static str, path: &str) -> Result<PathBuf> {
    if !path.starts_with('/') || path.contains('\0') {
        let reason = format!("expected an absolute path, got {path:?}");
        return Err(invalid(field, reason));
    }
    Ok(path.into())
}

/// `None` for the empty string, which is how protobuf leaves one out.
fn given(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

pub(crate) fn mapping(range: IdRange) -> v1::IdMapping {
    v1::IdMapping {
        host_id: range.first,
        container_id: 0,
        length: range.length,
    }
}

/// The range of a user namespace; `None` for the node's.
fn user_namespace(options: &v1::UserNamespace) -> Result<Option<IdRange>> {
    const FIELD: &str = "userns_options";
    ensure(
        options.uids == options.gids,
        FIELD,
        "expected equal UID and GID mappings",
    )?;
    match (known(FIELD, options.mode)?, options.uids.as_slice()) {
        (v1::NamespaceMode::Node, []) => Ok(None),
        (v1::NamespaceMode::Node, _) => Err(invalid(FIELD, "mode NODE takes no mappings")),
        (v1::NamespaceMode::Pod, [one]) if one.container_id == 0 => {
            let (first, length) = (one.host_id, one.length);
            let fits = first > 0 && length > 0 && first.checked_add(length).is_some();
            ensure(fits, FIELD, "expected a range of host IDs without 0")?;
            Ok(Some(IdRange { first, length }))
        }
        (v1::NamespaceMode::Pod, _) => Err(invalid(
            FIELD,
            "expected one mapping that starts at container ID 0",
        )),
        _ => Err(invalid(FIELD, "expected mode POD or NODE")),
    }
}

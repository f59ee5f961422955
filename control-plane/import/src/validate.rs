//! The rules by which Pintle's API would refuse an object, applied without a cluster.

use std::sync::LazyLock;

use pintle_api::auth::UserInfo;
use pintle_api::registry::Registry;
use pintle_api::registry::strategy::{Caller, Change};
use pintle_kube_types::{Object, schema};

use crate::object::{SECRET, kind};

static BUILT_IN: LazyLock<Registry> = LazyLock::new(pintle_apiserver::registry);

/// Whether Pintle serves some kinds of an API group without a CRD.
pub(crate) fn is_built_in(group: &str) -> bool {
    !BUILT_IN.versions(group).is_empty()
}

/// The fields that the API would drop, or why it would refuse the object. `None` for a kind that is not built in.
pub(crate) fn create(object: &Object) -> Option<Result<Vec<String>, String>> {
    let (group, version) = object
        .api_version()
        .rsplit_once('/')
        .unwrap_or(("", object.api_version()));
    let resource = BUILT_IN.lookup_kind(group, version, object.kind())?;
    let mut value = object.to_value();
    let report = schema::check(resource.schema.get(), &value);
    // The messages can quote values.
    let (mut faults, is_secret) = (report.type_errors, kind(object) == SECRET);
    if is_secret && !faults.is_empty() {
        faults = vec!["a value is not base64, or has the wrong type".to_owned()];
    }
    if faults.is_empty() {
        schema::normalise(resource.schema.get(), &mut value);
        let mut new = Object::from_value(value)?;
        // kubectl does the same.
        let home = object
            .namespace()
            .filter(|name| !name.is_empty())
            .unwrap_or("default");
        new.set_namespace(resource.namespaced.then_some(home));
        new.set_uid(Some("00000000-0000-0000-0000-000000000000"));
        resource.apply_defaults(&mut new);
        let caller = Caller {
            user: &UserInfo::default(),
            now: jiff::Timestamp::now(),
        };
        resource.strategy.prepare_create(&mut new, caller);
        let errors = resource.validate(&new, Change::Create);
        faults.extend(errors.iter().map(|error| {
            if is_secret {
                format!("invalid {}", error.field)
            } else {
                error.to_string()
            }
        }));
    }
    Some(match &faults[..] {
        [] => Ok(report.unknown),
        _ => Err(faults.join("; ")),
    })
}

//! The lines of `pintle status`.

use pintle_proto::admin::{Check, Health};

pub(crate) fn check(
    component: &str,
    name: &str,
    healthy: bool,
    detail: String,
    hint: &str,
) -> Check {
    Check {
        component: component.to_owned(),
        name: name.to_owned(),
        health: if healthy { Health::Ok } else { Health::Failed }.into(),
        detail,
        hint: if healthy { "" } else { hint }.to_owned(),
    }
}

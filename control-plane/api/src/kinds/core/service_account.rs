//! The ServiceAccount kind.

use k8s_openapi::api::authentication::v1::TokenRequest;
use k8s_openapi::api::core::v1::ServiceAccount;
use pintle_kube_types::schema::KindSchema;

use crate::registry::strategy::Plain;
use crate::registry::{Resource, Subresource};
use crate::table::format::{age, name, object_list};
use crate::table::{AGE, NAME, Printer, column, no_conditions};

mod token;

pub(crate) fn resource() -> Resource {
    Resource::of::<ServiceAccount>(Plain, &TABLE)
        .short_name("sa")
        .returns_deleted()
        .with(Subresource::create(
            "token",
            KindSchema::of::<TokenRequest>(),
            token::Token,
        ))
}

static TABLE: Printer = Printer {
    columns: &[
        NAME,
        column("Secrets", "string", "Number of secrets it may use."),
        AGE,
    ],
    cells: |object, now| {
        vec![
            name(object),
            object_list(object, "/secrets").len().into(),
            age(object, now),
        ]
    },
    conditions: no_conditions,
};

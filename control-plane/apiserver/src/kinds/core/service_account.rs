//! The ServiceAccount kind.

use k8s_openapi::api::authentication::v1::TokenRequest;
use k8s_openapi::api::core::v1::ServiceAccount;
use pintle_api::registry::strategy::{Change, Strategy};
use pintle_api::registry::{Resource, Subresource};
use pintle_api::table::{AGE, NAME, PrinterColumn, column};
use pintle_kube_types::defaults::each;
use pintle_kube_types::schema::KindSchema;
use pintle_kube_types::{ErrorList, Object};
use serde_json::{Map, Value};

mod token;

pub(crate) fn resource() -> Resource {
    Resource::of::<ServiceAccount>(ServiceAccounts, TABLE)
        .short_name("sa")
        .returns_deleted()
        .with(Subresource::create(
            "token",
            KindSchema::of::<TokenRequest>(),
            token::Token,
        ))
}

struct ServiceAccounts;

impl Strategy for ServiceAccounts {
    fn defaults(&self, root: &mut Map<String, Value>) {
        // A reference cannot leave the account's namespace.
        for secret in each(root, "secrets") {
            secret.retain(|field, _| field == "name");
        }
    }

    fn validate(&self, _: &Object, _: Change<'_>, _: &mut ErrorList) {}
}

static TABLE: &[PrinterColumn] = &[
    NAME,
    column("Secrets", "string", "Number of secrets it may use.").count("/secrets"),
    AGE,
];

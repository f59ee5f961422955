//! The Lease kind.

use k8s_openapi::api::coordination::v1::Lease;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Change, Rules, Strategy};
use pintle_api::table::{AGE, NAME, PrinterColumn, column};
use pintle_kube_types::defaults::object_at;
use pintle_kube_types::validation::not_negative;
use pintle_kube_types::{ErrorList, FieldError, Object, Path};
use serde_json::{Map, Value};

pub(crate) fn resource() -> Resource {
    Resource::of::<Lease>(LeaseStrategy, TABLE)
        .create_on_update()
        .require_resource_version()
}

struct LeaseStrategy;

impl Strategy for LeaseStrategy {
    fn defaults(&self, root: &mut Map<String, Value>) {
        // Dropped as in Kubernetes, where coordinated leader election is off by default.
        if let Some(spec) = object_at(root, "spec") {
            spec.remove("strategy");
            spec.remove("preferredHolder");
        }
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        RULES.validate(new, change, errors);
    }
}

const RULES: Rules<Lease> = Rules {
    create: |new, errors| lease(new, errors),
    update: |new, _, errors| lease(new, errors),
    status: |_, _, _| {},
};

fn lease(lease: &Lease, errors: &mut ErrorList) {
    let Some(spec) = &lease.spec else { return };
    let path = Path::new("spec");
    if let Some(seconds) = spec.lease_duration_seconds
        && seconds <= 0
    {
        errors.push(FieldError::invalid(
            &path.child("leaseDurationSeconds"),
            seconds,
            "must be greater than 0",
        ));
    }
    if let Some(transitions) = spec.lease_transitions {
        not_negative(errors, &path.child("leaseTransitions"), transitions.into());
    }
}

static TABLE: &[PrinterColumn] = &[
    NAME,
    column("Holder", "string", "Identity of the lease holder.").text("/spec/holderIdentity"),
    AGE,
];

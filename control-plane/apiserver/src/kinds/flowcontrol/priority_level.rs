//! The PriorityLevelConfiguration kind.

use k8s_openapi::api::flowcontrol::v1::PriorityLevelConfiguration;
use pintle_api::flow_control::defaults::{EXEMPT, mandatory_levels};
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Caller, Change, Strategy};
use pintle_api::table::format::{age, name};
use pintle_api::table::{AGE, NAME, Printer, column, no_conditions};
use pintle_kube_types::defaults::{default, default_nonzero, object_at};
use pintle_kube_types::lookup::{at, text};
use pintle_kube_types::object::object_entry;
use pintle_kube_types::{ErrorList, FieldError, Object, Path};
use serde_json::{Map, Value, json};

const MAX_QUEUES: u32 = 10_000_000;
/// Bits of a flow's hash that dealing a hand may use.
const MAX_HASH_BITS: f64 = 60.0;

pub(crate) fn resource() -> Resource {
    Resource::of::<PriorityLevelConfiguration>(PriorityLevelStrategy, &TABLE)
        .with_status()
        .with_generation()
}

struct PriorityLevelStrategy;

impl Strategy for PriorityLevelStrategy {
    fn defaults(&self, root: &mut Map<String, Value>) {
        let spec = object_entry(root, "spec");
        for (field, shares) in [("exempt", 0), ("limited", 30)] {
            if let Some(section) = object_at(spec, field) {
                default(section, "nominalConcurrencyShares", shares);
                default(section, "lendablePercent", 0);
            }
        }
        let response = object_at(spec, "limited").and_then(|it| object_at(it, "limitResponse"));
        if let Some(queuing) = response.and_then(|it| object_at(it, "queuing")) {
            default_nonzero(queuing, "handSize", 8);
            default_nonzero(queuing, "queues", 64);
            default_nonzero(queuing, "queueLengthLimit", 50);
        }
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        if let Change::Status(_) = change {
            return super::validate_status(new, errors);
        }
        validate_spec(new, errors);
        super::validate_mandatory(new, &mandatory_levels(), errors);
    }

    fn prepare_create(&self, object: &mut Object, _: Caller<'_>) {
        object.set_path(&["status"], json!({}));
    }

    fn prepare_status(&self, new: &mut Object, old: &Object, _: Caller<'_>) {
        super::prepare_status(new, old);
    }

    fn reset_by_subresources(&self) -> &'static [&'static [&'static str]] {
        super::RESET_BY_STATUS
    }
}

fn validate_spec(object: &Object, errors: &mut ErrorList) {
    let (spec, type_) = (at(object, "/spec"), text(at(object, "/spec/type")));
    let [type_path, limited, exempt] = ["spec.type", "spec.limited", "spec.exempt"].map(Path::new);
    if (object.name() == Some(EXEMPT)) != (type_ == "Exempt") {
        let detail = "must be 'Exempt' if and only if `name` is 'exempt'";
        errors.push(FieldError::invalid(&type_path, type_, detail));
    }
    match type_ {
        "Exempt" => {
            if spec.get("limited").is_some() {
                errors.push(FieldError::forbidden(
                    &limited,
                    "must be nil if the type is not Limited",
                ));
            }
            validate_shares(&spec["exempt"], &exempt, errors);
        }
        "Limited" => {
            if spec.get("exempt").is_some() {
                errors.push(FieldError::forbidden(
                    &exempt,
                    "must be nil if the type is Limited",
                ));
            }
            let Some(section) = spec.get("limited") else {
                return errors.push(FieldError::required(
                    &limited,
                    "must not be empty when type is Limited",
                ));
            };
            validate_shares(section, &limited, errors);
            validate_response(
                &section["limitResponse"],
                &limited.child("limitResponse"),
                errors,
            );
        }
        _ => errors.push(FieldError::not_supported(
            &type_path,
            type_,
            &["Exempt", "Limited"],
        )),
    }
}

fn validate_shares(section: &Value, path: &Path, errors: &mut ErrorList) {
    for (field, most, detail) in [
        (
            "nominalConcurrencyShares",
            i64::MAX,
            "must be a non-negative integer",
        ),
        (
            "lendablePercent",
            100,
            "must be between 0 and 100, inclusive",
        ),
        (
            "borrowingLimitPercent",
            i64::MAX,
            "if specified, must be a non-negative integer",
        ),
    ] {
        if let Some(value) = section[field]
            .as_i64()
            .filter(|it| !(0..=most).contains(it))
        {
            errors.push(FieldError::invalid(&path.child(field), value, detail));
        }
    }
}

fn validate_response(response: &Value, path: &Path, errors: &mut ErrorList) {
    let queuing = path.child("queuing");
    let error = match (text(&response["type"]), response.get("queuing")) {
        ("Reject", None) => return,
        ("Queue", Some(settings)) => return validate_queuing(settings, &queuing, errors),
        ("Reject", Some(_)) => FieldError::forbidden(
            &queuing,
            "must be nil if limited.limitResponse.type is not Limited",
        ),
        ("Queue", None) => FieldError::required(
            &queuing,
            "must not be empty if limited.limitResponse.type is Limited",
        ),
        (other, _) => FieldError::not_supported(&path.child("type"), other, &["Queue", "Reject"]),
    };
    errors.push(error);
}

fn validate_queuing(queuing: &Value, path: &Path, errors: &mut ErrorList) {
    let mut invalid = |field: &str, detail: &str| {
        errors.push(FieldError::invalid(
            &path.child(field),
            &queuing[field],
            detail,
        ));
    };
    let [_, queues, hand_size] = ["queueLengthLimit", "queues", "handSize"].map(|field| {
        let number = queuing[field]
            .as_u64()
            .and_then(|it| u32::try_from(it).ok());
        number.filter(|number| *number > 0).unwrap_or_else(|| {
            invalid(field, "must be positive");
            0
        })
    });
    if queues > MAX_QUEUES {
        invalid("queues", &format!("must not be greater than {MAX_QUEUES}"));
    }
    if hand_size > queues {
        invalid(
            "handSize",
            &format!("should not be greater than queues ({})", queuing["queues"]),
        );
    } else if f64::from(queues).log2() * f64::from(hand_size) > MAX_HASH_BITS {
        let detail = format!(
            "required entropy bits of deckSize {queues} and handSize {hand_size} should not be greater than {MAX_HASH_BITS}"
        );
        invalid("handSize", &detail);
    }
}

static TABLE: Printer = Printer {
    columns: &[
        NAME.column,
        column("Type", "string", "Whether requests are limited."),
        column(
            "NominalConcurrencyShares",
            "string",
            "Share of the server's seats.",
        ),
        column("Queues", "string", "Number of queues."),
        column("HandSize", "string", "Queues that one flow may use."),
        column("QueueLengthLimit", "string", "Requests per queue."),
        AGE.column,
    ],
    cells: |object, now| {
        let cell = |pointer: &str| {
            at(object, "/spec/limited")
                .pointer(pointer)
                .cloned()
                .unwrap_or_else(|| "<none>".into())
        };
        vec![
            name(object),
            at(object, "/spec/type").clone(),
            cell("/nominalConcurrencyShares"),
            cell("/limitResponse/queuing/queues"),
            cell("/limitResponse/queuing/handSize"),
            cell("/limitResponse/queuing/queueLengthLimit"),
            age(object, now),
        ]
    },
    conditions: no_conditions,
};

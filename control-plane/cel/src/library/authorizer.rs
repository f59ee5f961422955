//! Kubernetes' `authorizer` library: builds a [`Check`], and asks the caller for the decision.

use pintle_kube_types::names;

use super::{Declarations, Opaque};
use crate::estimate::{CHECK_COST, selector_cost};
use crate::meter::Meter;
use crate::value::{Res, Val, failed, no_overload};
use crate::{Check, Decide, EvalError};

pub(crate) const FUNCTIONS: Declarations = &[
    ("path", ".Authorizer string -> PathCheck"),
    ("group", ".Authorizer string -> GroupCheck"),
    ("serviceAccount", ".Authorizer string string -> Authorizer"),
    ("resource", ".GroupCheck string -> ResourceCheck"),
    (
        "subresource namespace name fieldSelector labelSelector",
        ".ResourceCheck string -> ResourceCheck",
    ),
    ("allowed errored", ".Decision -> bool"),
    ("reason error", ".Decision -> string"),
];

pub(crate) const CHECK: Declarations = &[(
    "check",
    ".PathCheck string -> Decision; .ResourceCheck string -> Decision",
)];

pub(crate) fn run<'a>(name: &str, args: &[Val<'a>], meter: &mut Meter) -> Res<Val<'a>> {
    let [Val::Opaque(target), rest @ ..] = args else {
        return Err(no_overload());
    };
    meter.charge(if name.ends_with("Selector") {
        selector_cost(args[args.len() - 1].size())
    } else {
        1
    })?;
    let built = match (name, &**target, rest) {
        ("allowed", Opaque::Decision(decision), []) => return Ok(Val::Bool(decision.allowed)),
        ("errored", Opaque::Decision(decision), []) => {
            return Ok(Val::Bool(decision.error.is_some()));
        }
        ("reason", Opaque::Decision(decision), []) => return Ok(Val::string(&*decision.reason)),
        ("error", Opaque::Decision(decision), []) => {
            return Ok(Val::string(decision.error.as_deref().unwrap_or_default()));
        }
        ("path" | "resource", _, [Val::Str(text)]) if text.trim().is_empty() => {
            return Err(failed(format!("{name} must not be empty")));
        }
        ("path", Opaque::Authorizer(check), [Val::Str(path)]) => Opaque::PathCheck(Check {
            path: Some((**path).to_owned()),
            ..check.clone()
        }),
        ("group", Opaque::Authorizer(check), [Val::Str(group)]) => Opaque::GroupCheck(Check {
            group: (**group).to_owned(),
            ..check.clone()
        }),
        ("resource", Opaque::GroupCheck(check), [Val::Str(resource)]) => {
            Opaque::ResourceCheck(Check {
                resource: (**resource).to_owned(),
                ..check.clone()
            })
        }
        ("serviceAccount", Opaque::Authorizer(_), [Val::Str(namespace), Val::Str(account)]) => {
            if !names::dns1123_subdomain(account).is_empty() {
                return Err(failed("Invalid service account name"));
            }
            if !names::dns1123_label(namespace).is_empty() {
                return Err(failed("Invalid service account namespace"));
            }
            Opaque::Authorizer(Check {
                service_account: Some(((**namespace).to_owned(), (**account).to_owned())),
                ..Check::default()
            })
        }
        (_, Opaque::ResourceCheck(check), [Val::Str(text)]) => {
            let mut check = check.clone();
            (**text).clone_into(match name {
                "subresource" => &mut check.subresource,
                "namespace" => &mut check.namespace,
                "name" => &mut check.name,
                "fieldSelector" => &mut check.field_selector,
                "labelSelector" => &mut check.label_selector,
                _ => return Err(no_overload()),
            });
            Opaque::ResourceCheck(check)
        }
        _ => return Err(no_overload()),
    };
    Ok(built.into())
}

pub(crate) fn check<'a>(
    args: &[Val<'a>],
    decide: Option<Decide<'_>>,
    meter: &mut Meter,
) -> Res<Val<'a>> {
    let [Val::Opaque(target), Val::Str(verb)] = args else {
        return Err(no_overload());
    };
    let (Opaque::PathCheck(check) | Opaque::ResourceCheck(check)) = &**target else {
        return Err(no_overload());
    };
    meter.charge(CHECK_COST)?;
    let check = Check {
        verb: (**verb).to_owned(),
        ..check.clone()
    };
    match decide.ok_or_else(|| failed("no authorizer is available"))?(&check) {
        Some(decision) => Ok(Opaque::Decision(decision).into()),
        None => Err(EvalError::Pending(Box::new(check))),
    }
}

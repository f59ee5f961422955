//! Validation rules that kinds share, in Kubernetes' words. A kind's own rules are in its API descriptor.
//!
//! Runs after decoding and defaults, before anything is stored. Field paths and messages are those a
//! user of Kubernetes knows; the API turns the list into a 422.

use std::collections::HashSet;
use std::net::IpAddr;

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::Serialize;

use crate::field::{ErrorList, ErrorType, FieldError, Path};
use crate::names;

pub mod certificates;
pub mod claim;
pub mod iscsi;
pub mod meta;
pub mod pod;
pub mod resource_names;
pub mod sysctl;
pub mod workload;

/// The message for a negative number.
pub const NOT_NEGATIVE: &str = "must be greater than or equal to 0";
/// The message for a changed immutable field.
pub const IMMUTABLE: &str = "field is immutable";

/// Adds an error per message of a check of names.
pub fn invalid_each(
    errors: &mut ErrorList,
    path: &Path,
    value: impl Serialize,
    messages: Vec<String>,
) {
    if messages.is_empty() {
        return;
    }
    let value = serde_json::to_value(value).unwrap_or_default();
    for message in messages {
        errors.push(FieldError::invalid(path, &value, message));
    }
}

/// The name is required and must pass `rule`.
pub fn required_name(
    errors: &mut ErrorList,
    path: &Path,
    name: &str,
    rule: fn(&str) -> Vec<String>,
) {
    if name.is_empty() {
        errors.push(FieldError::required(path, ""));
    } else {
        invalid_each(errors, path, name, rule(name));
    }
}

/// A required name such as `acme.io/foo`, as Kubernetes' `IsDomainPrefixedPath`.
pub fn domain_prefixed_path(errors: &mut ErrorList, path: &Path, value: &str) {
    match value.split_once('/') {
        None if value.is_empty() => errors.push(FieldError::required(path, "")),
        None | Some(("", _) | (_, "")) => {
            let detail = r#"must be a domain-prefixed path (such as "acme.io/foo")"#;
            errors.push(FieldError::invalid(path, value, detail));
        }
        Some((domain, rest)) => {
            invalid_each(errors, path, domain, names::dns1123_subdomain(domain));
            let is_allowed =
                |c: char| c.is_ascii_alphanumeric() || "/-._~%!$&'()*+,;=:".contains(c);
            if !rest.chars().all(is_allowed) {
                let detail = r"Invalid path (regex used for validation is '[A-Za-z0-9/\-._~%!$&'()*+,;=:]+')";
                errors.push(FieldError::invalid(path, rest, detail));
            }
        }
    }
}

/// Drops the errors of an update that the stored object has too. An object stored before a rule existed can
/// then still be scaled, relabelled and finalized, as long as the offending value does not change.
pub fn ratchet(errors: &mut ErrorList, stored_errors: impl FnOnce() -> ErrorList) {
    if !errors.is_empty() {
        let stored: HashSet<_> = stored_errors().0.into_iter().collect();
        // An internal error stands for rules that did not run.
        errors
            .0
            .retain(|it| it.kind == ErrorType::Internal || !stored.contains(it));
    }
}

/// The number must be at least 0.
pub fn not_negative(errors: &mut ErrorList, path: &Path, value: i64) {
    if value < 0 {
        errors.push(FieldError::invalid(path, value, NOT_NEGATIVE));
    }
}

/// The value is required and must be a supported one.
pub fn one_of(errors: &mut ErrorList, path: &Path, value: Option<&str>, supported: &[&str]) {
    match value {
        None | Some("") => errors.push(FieldError::required(path, "")),
        Some(value) if !supported.contains(&value) => {
            errors.push(FieldError::not_supported(path, value, supported));
        }
        Some(_) => {}
    }
}

/// Like [`one_of`], where nothing is allowed too.
pub fn one_of_or_none(
    errors: &mut ErrorList,
    path: &Path,
    value: Option<&str>,
    supported: &[&str],
) {
    if value.is_some_and(|v| !v.is_empty()) {
        one_of(errors, path, value, supported);
    }
}

/// For an optional field in which empty text is a value, and not a supported one.
pub fn one_of_if_set(errors: &mut ErrorList, path: &Path, value: Option<&str>, supported: &[&str]) {
    if let Some(value) = value.filter(|value| !supported.contains(value)) {
        errors.push(FieldError::not_supported(path, value, supported));
    }
}

/// The field may not change.
pub fn immutable<T: PartialEq + Serialize>(errors: &mut ErrorList, path: &Path, new: &T, old: &T) {
    if new != old {
        errors.push(FieldError::invalid(path, new, IMMUTABLE));
    }
}

/// An unambiguous IP address (KEP-4858).
pub fn ip_address(text: &str) -> Vec<String> {
    let fault = match text.parse::<IpAddr>() {
        Ok(ip) if ip.to_canonical() == ip => return Vec::new(),
        Ok(_) => "must not be an IPv4-mapped IPv6 address",
        Err(_) => "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)",
    };
    vec![fault.to_owned()]
}

/// An IP address to which a Service may send traffic. Others would reach the node's own services.
pub fn endpoint_ip(text: &str) -> Vec<String> {
    let (is_link_local, is_local_multicast, ip) = match text.parse::<IpAddr>() {
        Ok(ip @ IpAddr::V4(v4)) => (v4.is_link_local(), v4.octets()[..3] == [224, 0, 0], ip),
        Ok(ip @ IpAddr::V6(v6)) => (
            v6.is_unicast_link_local(),
            v6.segments()[0] & 0xff0f == 0xff02,
            ip,
        ),
        Err(_) => return ip_address(text),
    };
    let fault = if ip.is_unspecified() {
        format!("may not be unspecified ({text})")
    } else if ip.is_loopback() {
        "may not be in the loopback range (127.0.0.0/8, ::1/128)".to_owned()
    } else if is_link_local {
        "may not be in the link-local range (169.254.0.0/16, fe80::/10)".to_owned()
    } else if is_local_multicast {
        "may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)".to_owned()
    } else {
        return ip_address(text);
    };
    vec![fault]
}

/// An unambiguous CIDR (KEP-4858).
pub fn cidr(text: &str) -> Vec<String> {
    let fault = match crate::cidr::parse_strict(text) {
        None if crate::cidr::parse_stored(text).is_some() => {
            "must not have leading 0s in IP or prefix length"
        }
        None => "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)",
        Some(net) if net.addr().to_canonical() != net.addr() => {
            "must not have an IPv4-mapped IPv6 address"
        }
        Some(net) if net.trunc() != net => "must not have bits set beyond the prefix length",
        Some(_) => return Vec::new(),
    };
    vec![fault.to_owned()]
}

/// Whether a list of addresses or CIDRs has at most one of each IP family.
pub fn is_one_per_family(list: &[impl AsRef<str>]) -> bool {
    match list {
        [] | [_] => true,
        [first, second] => first.as_ref().contains(':') != second.as_ref().contains(':'),
        _ => false,
    }
}

/// A port by number or by name.
pub fn port_number_or_name(port: &IntOrString, path: &Path, errors: &mut ErrorList) {
    match port {
        IntOrString::Int(number) => {
            invalid_each(errors, path, number, names::port_number((*number).into()));
        }
        IntOrString::String(name) => invalid_each(errors, path, name, names::port_name(name)),
    }
}

//! Validation rules that kinds share, in Kubernetes' words. A kind's own rules are in its API descriptor.
//!
//! Runs after decoding and defaults, before anything is stored. Field paths and messages are those a
//! user of Kubernetes knows; the API turns the list into a 422.

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::Serialize;

use crate::field::{ErrorList, FieldError, Path};
use crate::names;

pub mod meta;
pub mod pod;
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
    let value = serde_json::to_value(value).unwrap_or_default();
    for message in messages {
        errors.push(FieldError::invalid(path, &value, message));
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

/// The field may not change.
pub fn immutable<T: PartialEq + Serialize>(errors: &mut ErrorList, path: &Path, new: &T, old: &T) {
    if new != old {
        errors.push(FieldError::invalid(path, new, IMMUTABLE));
    }
}

/// An IP address in the canonical or any accepted form.
pub fn ip_address(text: &str) -> Vec<String> {
    if text.parse::<std::net::IpAddr>().is_ok() {
        Vec::new()
    } else {
        vec!["must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)".to_owned()]
    }
}

/// An address and the length of a prefix; bits after the prefix may be set.
pub fn cidr(text: &str) -> Vec<String> {
    let is_valid = text.split_once('/').is_some_and(|(address, length)| {
        let longest = match address.parse::<std::net::IpAddr>() {
            Ok(std::net::IpAddr::V4(_)) => 32,
            Ok(std::net::IpAddr::V6(_)) => 128,
            Err(_) => return false,
        };
        length.bytes().all(|byte| byte.is_ascii_digit())
            && length.parse::<u8>().is_ok_and(|length| length <= longest)
    });
    if is_valid {
        Vec::new()
    } else {
        vec!["must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)".to_owned()]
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

//! Which families of addresses a Service has: `ipFamilyPolicy`, `ipFamilies` and how many `clusterIPs`.
//!
//! Pure. As Kubernetes decides it (KEP-563, `initIPFamilyFields` in `pkg/registry/core/service/storage`), so
//! that what was left out is filled in alike, and what contradicts itself is refused in the same words.

use pintle_kube_types::{FieldError, Object, Path};
use serde_json::{Value, json};

use super::{cluster_ips, family, service_type};
use crate::kinds::core::service::allocation::Pools;

const SINGLE: &str = "SingleStack";
const REQUIRED: &str = "RequireDualStack";
const BOTH: [&str; 2] = ["IPv4", "IPv6"];

/// The families that a Service has.
pub(super) fn of(service: &Object) -> Vec<String> {
    match service.get_path(&["spec", "ipFamilies"]) {
        Some(Value::Array(list)) => {
            let names = list.iter().filter_map(Value::as_str);
            names.map(str::to_owned).collect()
        }
        _ => Vec::new(),
    }
}

fn policy(service: &Object) -> Option<&str> {
    service.str_at(&["spec", "ipFamilyPolicy"])
}

fn refuse<T>(
    field: &str,
    value: impl serde::Serialize,
    why: impl Into<String>,
) -> Result<T, FieldError> {
    Err(FieldError::invalid(
        &Path::new("spec").child(field),
        value,
        why,
    ))
}

/// Fills in what the client left out, or says what cannot be.
pub(super) fn settle(
    pools: Pools,
    service: &mut Object,
    old: Option<&Object>,
) -> Result<(), FieldError> {
    if service_type(service) == "ExternalName" {
        return Ok(());
    }
    let is_headless = cluster_ips(service).iter().any(|ip| ip == "None");
    let has_selector = matches!(service.get_path(&["spec", "selector"]), Some(Value::Object(all)) if !all.is_empty());
    let is_bare = is_headless && !has_selector;
    if policy(service).is_none() {
        let usual = if is_bare { REQUIRED } else { SINGLE };
        service.set_path(&["spec", "ipFamilyPolicy"], json!(usual));
    }
    let is_single = policy(service) == Some(SINGLE);
    if let Some(old) = old.filter(|old| service_type(old) != "ExternalName") {
        update(service, old, is_single)?;
    }
    let mut ips = cluster_ips(service);
    let mut families = of(service);
    if is_single {
        for (count, what) in [(ips.len(), "cluster IPs"), (families.len(), "IP families")] {
            if count == 2 {
                let why = format!(
                    "must be 'RequireDualStack' or 'PreferDualStack' when multiple {what} are specified"
                );
                return refuse("ipFamilyPolicy", SINGLE, why);
            }
        }
    }
    ips.retain(|ip| ip != "None");
    for (at, ip) in ips.iter().enumerate() {
        let Ok(ip) = ip.parse() else { continue };
        let own = family(ip);
        match families.get(at) {
            Some(named) if named != own => {
                let why = format!("expected an {named} value as indicated by `ipFamilies[{at}]`");
                return refuse("clusterIPs", &ips, why);
            }
            Some(_) => {}
            None if pools.of_family(own).is_none() => {
                return refuse(
                    "clusterIPs",
                    &ips,
                    format!("{own} is not configured on this cluster"),
                );
            }
            None => families.push(own.to_owned()),
        }
    }
    if is_bare {
        // Its endpoints are somebody else's, who may have addresses that this cluster has not.
        if families.is_empty() {
            families.push(pools.ips.family().to_owned());
        }
        if !is_single {
            complete(&mut families);
        }
        service.set_path(&["spec", "ipFamilies"], json!(families));
        return Ok(());
    }
    if policy(service) == Some(REQUIRED) && pools.second_ips.is_none() {
        let why = "this cluster is not configured for dual-stack services";
        return refuse("ipFamilyPolicy", REQUIRED, why);
    }
    for (at, name) in families.iter().enumerate() {
        if pools.of_family(name).is_none() {
            let path = Path::new("spec").child("ipFamilies").index(at);
            return Err(FieldError::invalid(
                &path,
                name,
                "not configured on this cluster",
            ));
        }
    }
    if families.is_empty() {
        families.push(pools.ips.family().to_owned());
    }
    if !is_single && pools.second_ips.is_some() {
        complete(&mut families);
    }
    service.set_path(&["spec", "ipFamilies"], json!(families));
    Ok(())
}

/// Who turns a Service to one family, and leaves its lists as they were, means the first of each. The other
/// way to lose the second address is a mistake.
fn update(service: &mut Object, old: &Object, is_single: bool) -> Result<(), FieldError> {
    let (ips, families) = (cluster_ips(service), of(service));
    let (old_ips, old_families) = (cluster_ips(old), of(old));
    if is_single {
        if ips == old_ips && ips.len() > 1 {
            service.set_path(&["spec", "clusterIPs"], json!(ips[..1]));
        }
        if families == old_families && families.len() > 1 {
            service.set_path(&["spec", "ipFamilies"], json!(families[..1]));
        }
        return Ok(());
    }
    for (new, old, what) in [
        (&ips, &old_ips, "cluster IP"),
        (&families, &old_families, "IP family"),
    ] {
        if new.len() == 1 && old.len() == 2 && new[0] == old[0] {
            let why = format!("must be 'SingleStack' to release the secondary {what}");
            return refuse("ipFamilyPolicy", policy(service), why);
        }
    }
    Ok(())
}

/// Adds the other family to one.
fn complete(families: &mut Vec<String>) {
    if let [only] = families.as_slice() {
        let other = BOTH.into_iter().find(|family| family != only);
        families.extend(other.map(str::to_owned));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pools(cidrs: &str) -> Pools {
        Pools::parse(cidrs, (30_000, 32_767)).expect("ranges")
    }

    fn service(spec: &Value) -> Object {
        Object::from_value(json!({"spec": spec})).expect("an object")
    }

    /// Policy and families of a new Service, or why there is none.
    fn settled(cidrs: &str, spec: &Value) -> Result<(String, Vec<String>), String> {
        let mut service = service(spec);
        settle(pools(cidrs), &mut service, None).map_err(|error| error.to_string())?;
        Ok((
            policy(&service).unwrap_or_default().to_owned(),
            of(&service),
        ))
    }

    const ONE: &str = "10.96.0.0/16";
    const TWO: &str = "10.96.0.0/16,fd00:96::/108";

    #[test]
    fn what_is_left_out_is_filled_in_as_kubernetes_does() {
        let plain = json!({"selector": {"app": "web"}});
        let with = |field: &str, value: Value| {
            let mut spec = plain.clone();
            spec[field] = value;
            spec
        };
        let expect = |cidrs, spec: &Value, policy: &str, families: &[&str]| {
            let families = families.iter().map(|family| (*family).to_owned()).collect();
            assert_eq!(
                settled(cidrs, spec),
                Ok((policy.to_owned(), families)),
                "{spec}"
            );
        };
        expect(TWO, &plain, SINGLE, &["IPv4"]);
        let prefer = with("ipFamilyPolicy", json!("PreferDualStack"));
        expect(TWO, &prefer, "PreferDualStack", &["IPv4", "IPv6"]);
        expect(ONE, &prefer, "PreferDualStack", &["IPv4"]);
        expect(TWO, &with("ipFamilies", json!(["IPv6"])), SINGLE, &["IPv6"]);
        expect(
            TWO,
            &with("clusterIPs", json!(["fd00:96::7"])),
            SINGLE,
            &["IPv6"],
        );
        let mut both = prefer.clone();
        both["ipFamilies"] = json!(["IPv6"]);
        expect(TWO, &both, "PreferDualStack", &["IPv6", "IPv4"]);
        let bare = json!({"clusterIP": "None", "clusterIPs": ["None"]});
        expect(ONE, &bare, REQUIRED, &["IPv4", "IPv6"]);
    }

    #[test]
    fn what_contradicts_itself_or_the_cluster_is_refused() {
        let refused = |cidrs, spec: Value| settled(cidrs, &spec).unwrap_err();
        let required = json!({"ipFamilyPolicy": REQUIRED, "selector": {"a": "b"}});
        assert!(refused(ONE, required).contains("not configured for dual-stack"));
        assert!(refused(ONE, json!({"ipFamilies": ["IPv6"]})).contains("not configured on this"));
        let two = json!({"ipFamilies": ["IPv4", "IPv6"]});
        assert!(refused(TWO, two).contains("when multiple IP families"));
        let crossed = json!({"ipFamilies": ["IPv4"], "clusterIPs": ["fd00:96::7"]});
        assert!(refused(TWO, crossed).contains("expected an IPv4 value"));
    }

    #[test]
    fn a_service_changes_its_families_only_by_its_policy() {
        let old = service(&json!({
            "ipFamilyPolicy": "PreferDualStack", "ipFamilies": ["IPv4", "IPv6"],
            "clusterIP": "10.96.0.9", "clusterIPs": ["10.96.0.9", "fd00:96::9"],
        }));
        let mut single = old.clone();
        single.set_path(&["spec", "ipFamilyPolicy"], json!(SINGLE));
        settle(pools(TWO), &mut single, Some(&old)).expect("one family");
        assert_eq!((of(&single).len(), cluster_ips(&single).len()), (1, 1));
        let mut less = old.clone();
        less.set_path(&["spec", "clusterIPs"], json!(["10.96.0.9"]));
        let error = settle(pools(TWO), &mut less, Some(&old)).unwrap_err();
        assert!(
            error
                .to_string()
                .contains("to release the secondary cluster IP")
        );
        let mut more = single.clone();
        more.set_path(&["spec", "ipFamilyPolicy"], json!(REQUIRED));
        settle(pools(TWO), &mut more, Some(&single)).expect("both again");
        assert_eq!(of(&more), BOTH);
    }
}

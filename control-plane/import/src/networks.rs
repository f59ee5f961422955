//! Reads the configuration of the old network: Cilium's, Calico's, Flannel's and kube-vip's.

use pintle_kube_types::access::prelude::*;
use pintle_kube_types::lookup::{at, entries, text};
use pintle_kube_types::{Object, foreign};
use serde_json::Value;

use crate::inventory::Item;
use crate::keys::{CALICO, CILIUM};
use crate::object::{CONFIG_MAP, kind, name, subject};
use crate::report::Sheet;

/// The program that reads a ConfigMap, if it is one of these.
pub(crate) fn reader(object: &Object) -> Option<&'static foreign::Program> {
    match (kind(object), name(object)) {
        (CONFIG_MAP, "cilium-config") => Some(&foreign::CILIUM),
        (CONFIG_MAP, "calico-config") => Some(&foreign::CALICO),
        (CONFIG_MAP, "kube-flannel-cfg") => Some(&foreign::FLANNEL),
        _ => None,
    }
}

fn word(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}

fn encrypt(subject: &str, sheet: &mut Sheet) {
    sheet.set_cluster(subject, "wireGuard", true.into());
}

fn cilium(map: &Object, sheet: &mut Sheet) {
    for (key, value) in entries(at(map, "/data")) {
        let (subject, value) = (format!("cilium-config/{key}"), word(value));
        match (key, &*value) {
            ("enable-wireguard", "true") => encrypt(&subject, sheet),
            _ => CILIUM.judge(&subject, key, &value, sheet),
        }
    }
}

fn calico(owner: &str, kind: &str, field: &str, value: &str, sheet: &mut Sheet) {
    let subject = format!("{owner}/{field}");
    if field.to_lowercase().starts_with("wireguardenabled") && value.eq_ignore_ascii_case("true") {
        encrypt(&subject, sheet);
    } else {
        CALICO.judge(&subject, &format!("{kind}/{field}"), value, sheet);
    }
}

fn flannel(map: &Object, sheet: &mut Sheet) {
    let config = text(at(map, "/data/net-conf.json"));
    let config: Value = serde_json::from_str(config).unwrap_or_default();
    match text(&config["Backend"]["Type"]) {
        "wireguard" => encrypt(&subject(map), sheet),
        "vxlan" | "host-gw" | "udp" | "ipip" => {}
        _ => sheet.block(&subject(map), "its backend is not translated, so pod traffic is unencrypted unless you set `wireGuard`"),
    }
}

/// Both clusters would announce it, so the move cannot set it.
fn api_address(workload: &Item, sheet: &mut Sheet) {
    let variable = |wanted: &str| {
        let mut all = workload
            .pod_spec()
            .all_containers()
            .flat_map(|container| container.env.iter().flatten());
        all.find(|variable| variable.name == wanted)?
            .value
            .as_deref()
    };
    if variable("cp_enable") == Some("true") && sheet.choices.is_whole() {
        let address = variable("address").or(variable("vip_address"));
        let detail = format!(
            "it announces {} for the API; make that the setting `apiAddress` once the old servers are off",
            address.unwrap_or("an address")
        );
        sheet.block(&subject(workload), detail);
    }
}

/// Translates or judges each key, if the object has any.
pub(crate) fn translate(object: &Item, program: &foreign::Program, sheet: &mut Sheet) {
    let (group, kind) = kind(object);
    let fields = match reader(object) {
        Some(reader) if *reader == foreign::CILIUM => return cilium(object, sheet),
        Some(reader) if *reader == foreign::FLANNEL => return flannel(object, sheet),
        Some(_) => Some(("calico-config", "/data")),
        None if group.ends_with("projectcalico.org") => {
            matches!(kind, "FelixConfiguration" | "IPPool" | "BGPConfiguration")
                .then_some((kind, "/spec"))
        }
        None => None,
    };
    if let Some((kind, pointer)) = fields {
        for (field, value) in entries(at(object, pointer)) {
            calico(&subject(object), kind, field, &word(value), sheet);
        }
    } else if *program == foreign::KUBE_VIP && !object.is_controlled_by("DaemonSet") {
        api_address(object, sheet);
    } else if *program == foreign::CALICO && kind == "DaemonSet" {
        for variable in object
            .pod_spec()
            .all_containers()
            .flat_map(|container| container.env.iter().flatten())
        {
            if let Some(field) = variable.name.strip_prefix("FELIX_") {
                let value = variable.value.as_deref().unwrap_or_default();
                calico(&subject(object), "FelixConfiguration", field, value, sheet);
            }
        }
    }
}

//! Finds what in the old cluster would make a move wait, start something else than what runs, or not come back.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use pintle_kube_types::lookup::{at, entries};
use pintle_kube_types::resource_list;

use crate::inventory::{Inventory, Item, Typed};
use crate::object::{
    ACCOUNT, IMPORT_ID, NODE, POD, QUOTA, SERVICE, addresses, controller, defines_pods,
    is_workload, kind, name, namespace, node_addresses, subject,
};
use crate::report::{Outcome, Sheet};
use crate::scope::Place;
use crate::stop::outside_writer;

/// What holds however far a move has come. `id` is that of the move.
pub(crate) fn check_neighbours(objects: &Inventory, places: &[Place], id: &str, sheet: &mut Sheet) {
    for quota in objects.all(QUOTA) {
        if let Some(other) = quota.label(IMPORT_ID).filter(|other| *other != id)
            && sheet.choices.includes(namespace(quota))
        {
            let detail =
                format!("{other} has stopped this namespace; resume or undo it with its --state");
            sheet.refuse(&subject(quota), detail);
        }
    }
    let with = |wanted: Place| {
        let pairs = objects.iter().zip(places);
        pairs
            .filter(move |(_, place)| **place == wanted)
            .map(|(object, _)| object)
    };
    let is_split = with(Place::Outside).any(|object| is_workload(object));
    let services = with(Place::Outside).filter(|object| kind(object) == SERVICE);
    let mut staying: HashSet<_> = services.flat_map(|service| addresses(service)).collect();
    // ServiceLB gives all Services the nodes' addresses.
    for address in objects.all(NODE).flat_map(|node| node_addresses(node)) {
        staying.remove(address);
    }
    for object in with(Place::Moves) {
        if let Some(program) = outside_writer(object).filter(|_| is_split) {
            sheet.block(&subject(object), format!("{program} would act for the new cluster alone, and drop what stays in the old one; move it last"));
        }
        for address in addresses(object) {
            if kind(object) == SERVICE && staying.contains(address) {
                sheet.refuse(&subject(object), format!("it shares {address} with a Service that stays; move their namespaces together"));
            }
        }
    }
}

/// Running pods keep what they have read, so these faults show only at the next start.
fn check_references(workload: &Item, objects: &Inventory, places: &[Place], sheet: &mut Sheet) {
    for reference in workload.references() {
        let position = objects.position(reference.kind, namespace(workload), reference.name);
        let fault = match position.map(|position| (&objects[position], places[position])) {
            _ if reference.is_optional => continue,
            None => "which no longer exists".to_owned(),
            Some((object, _)) if object.deletion_timestamp().is_some() => {
                "which is being deleted".to_owned()
            }
            Some((_, Place::Skipped | Place::Stays(_)))
                if (reference.kind, reference.name) != (ACCOUNT, "default") =>
            {
                "which does not move".to_owned()
            }
            Some((object, _)) => {
                let has = |key: &str| {
                    ["/data", "/binaryData"]
                        .iter()
                        .any(|field| !at(object, field)[key].is_null())
                };
                match reference.keys.iter().find(|key| !has(key)) {
                    Some(key) => format!("which has no key {key}"),
                    None => continue,
                }
            }
        };
        let detail = format!(
            "its pods need {} {}, {fault}, so they would not start again",
            reference.kind.1, reference.name
        );
        sheet.block(&subject(workload), detail);
    }
}

fn check_quota(quota: &Item, sheet: &mut Sheet) {
    let [hard, used] =
        ["/status/hard", "/status/used"].map(|field| resource_list::parse(at(quota, field)));
    for (resource, _) in entries(at(quota, "/status/hard")) {
        if hard
            .get(resource)
            .is_some_and(|hard| used.get(resource) > Some(hard))
        {
            let detail = format!(
                "its namespace exceeds its limit of {resource}, so not all that it has could be created again"
            );
            sheet.block(&subject(quota), detail);
        }
    }
}

/// An image that may be another one at its next pull.
fn is_floating(image: &str) -> bool {
    let name = image.rsplit('/').next().unwrap_or_default();
    !name.contains('@') && name.split_once(':').is_none_or(|(_, tag)| tag == "latest")
}

/// What matters only before anything is stopped.
pub(crate) fn check_settled(objects: &Inventory, places: &[Place], sheet: &mut Sheet) {
    let mut unreachable = BTreeMap::<&str, BTreeSet<String>>::new();
    for (object, place) in objects.iter().zip(places) {
        let is_stopped =
            !matches!(place, Place::Stays(_) | Place::Outside) && object.label(IMPORT_ID).is_none();
        let node = object.pod_spec().node_name.as_deref();
        let node = node.and_then(|name| objects.find(NODE, "", name));
        if let Some(node) = node.filter(|node| !node.is_ready_node() && object.uid().is_some())
            && kind(object) == POD
            && is_stopped
            && !object.has_finished()
            && controller(object)["kind"] != "Node"
        {
            unreachable
                .entry(name(node))
                .or_default()
                .insert(subject(object));
        }
        if let Typed::Job(job) = &object.typed
            && is_stopped
            && job
                .status
                .as_ref()
                .is_some_and(|status| status.active > Some(0))
        {
            match place {
                Place::Moves => sheet.block(
                    &subject(object),
                    "it is running, and would be stopped and begin again; wait for its end",
                ),
                _ => sheet.add(
                    Outcome::Note,
                    &subject(object),
                    "it is running; if it has not finished by then, it is stopped for good",
                ),
            }
        }
        if *place != Place::Moves {
            continue;
        }
        if kind(object) == QUOTA {
            check_quota(object, sheet);
        }
        if object.is_rolling_out() {
            let start = match object.kind() {
                "Deployment" => "both revisions start",
                _ => "a restart, also by an undo, can start the newest one",
            };
            sheet.block(&subject(object), format!("some of its pods run an earlier revision; finish or undo the rollout. With a waiver, {start}"));
        }
        if defines_pods(object) && object.ready() > 0 {
            check_references(object, objects, places, sheet);
            if object.images().any(is_floating) {
                sheet.add(
                    Outcome::Note,
                    &subject(object),
                    "its image has no fixed tag, so a new node can pull another one than runs now",
                );
            }
        }
    }
    for (node, pods) in unreachable {
        let (count, first) = (pods.len(), pods.first().map_or("", String::as_str));
        let detail = format!(
            "it is not Ready, so nothing shows when its pods have stopped ({count}, such as {first}); start it, or waive this if its machine is off"
        );
        sheet.block(&format!("Node/{node}"), detail);
    }
}

//! Decides how each claim gets its data.

use std::collections::BTreeSet;

use pintle_kube_types::lookup::{at, items, text};
use pintle_kube_types::storage::{BETA_CLASS, LOCAL_DRIVER, LOCAL_OVERCOMMIT, PROVISIONED_BY};
use pintle_kube_types::{Object, foreign};
use pintle_util::sort::CollectTree as _;
use serde_json::Value;

use crate::object::{
    self, CLAIM, CLASS, NODE, POD, VOLUME, all, claims, find, has_finished, kind, name, namespace,
    subject,
};
use crate::report::{Outcome, Sheet};
use crate::scope::{Place, provisioner};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Data {
    /// The claim has no volume yet.
    Unbound,
    /// The volume keeps its name and source, which both clusters reach.
    Kept,
    /// The volume keeps its name and its path on a node, and the files are copied there.
    InPlace,
    /// The files are copied into a new volume.
    Files,
}

/// A claim that moves.
#[derive(Clone, Debug)]
pub(crate) struct Volume<'a> {
    pub(crate) claim: &'a Object,
    /// Its PersistentVolume.
    pub(crate) bound: Option<&'a Object>,
    pub(crate) data: Data,
    /// The class of the claim in the new cluster.
    pub(crate) class: String,
    /// The nodes on which pods of the old cluster have it mounted.
    pub(crate) nodes: BTreeSet<&'a str>,
}

impl Volume<'_> {
    pub(crate) fn is_copied(&self) -> bool {
        matches!(self.data, Data::InPlace | Data::Files)
    }

    pub(crate) fn has_mode(&self, mode: &str) -> bool {
        items(at(self.claim, "/spec/accessModes"))
            .iter()
            .any(|it| it == mode)
    }

    pub(crate) fn is_shared(&self) -> bool {
        self.has_mode("ReadWriteMany") || self.has_mode("ReadOnlyMany")
    }
}

/// Whether a volume's data is on the network, behind a source that Pintle mounts.
fn is_remote(volume: &Object) -> bool {
    let spec = at(volume, "/spec");
    let driver = text(&spec["csi"]["driver"]);
    spec["nfs"].is_object()
        || spec["iscsi"].is_object()
        || (!matches!(driver, "" | LOCAL_DRIVER)
            && provisioner(driver).is_none()
            && spec["nodeAffinity"].is_null())
}

fn is_static_path(volume: &Object) -> bool {
    let spec = at(volume, "/spec");
    (spec["hostPath"].is_object() || spec["local"].is_object())
        && volume.annotation(PROVISIONED_BY).is_none()
}

/// A class of the built-in provisioner under an old name. Like local-path, it reserves no space.
fn add_local_class(name: &str, old: Option<&Object>, sheet: &mut Sheet) {
    if find(&sheet.objects, CLASS, "", name).is_some() {
        return;
    }
    let mut class = object::new("storage.k8s.io/v1", "StorageClass", "", name);
    class.set_annotation(LOCAL_OVERCOMMIT, "true");
    let policy = old
        .and_then(|it| it.str_at(&["reclaimPolicy"]))
        .unwrap_or("Delete");
    for (field, value) in [
        ("provisioner", LOCAL_DRIVER),
        ("volumeBindingMode", "WaitForFirstConsumer"),
        ("reclaimPolicy", policy),
    ] {
        class.set_path(&[field], value.into());
    }
    class.set_path(&["allowVolumeExpansion"], true.into());
    sheet.translated(
        &subject(&class),
        "into a class of the built-in provisioner, with the same name",
    );
    sheet.objects.push(class);
}

/// What the volumes of a class need.
enum Need {
    Nothing,
    LocalClass,
    NamedClass,
}

fn need(class: &str, volume: Option<&Object>, objects: &[Object]) -> Need {
    let of_class = find(objects, CLASS, "", class).map(|it| text(at(it, "/provisioner")));
    let of_volume = volume.and_then(|it| {
        it.str_at(&["spec", "csi", "driver"])
            .or(it.annotation(PROVISIONED_BY))
    });
    // Manifests rarely contain the class that a chart creates.
    let by_name = match class {
        _ if class.contains("longhorn") => "driver.longhorn.io",
        _ if class.contains("ceph") || class.contains("rook") => "rook-ceph.rbd.csi.ceph.com",
        _ => class,
    };
    let driver = of_volume.or(of_class).unwrap_or(by_name);
    match provisioner(driver) {
        _ if volume.is_some_and(|it| is_remote(it) || is_static_path(it)) => Need::Nothing,
        Some(program) if *program == foreign::LOCAL_PATH && !class.is_empty() => Need::LocalClass,
        None if volume.is_none() || driver == LOCAL_DRIVER => Need::Nothing,
        _ => Need::NamedClass,
    }
}

/// The class in the new cluster, and whether the data changes its kind of storage.
fn new_class(
    subject: &str,
    class: &str,
    volume: Option<&Object>,
    objects: &[Object],
    sheet: &mut Sheet,
) -> (String, bool) {
    if let Some(named) = sheet.choices.classes.get(class).cloned() {
        sheet.translated(
            subject,
            format!(
                "moves as files into the class {named}; name that class in its chart or manifest"
            ),
        );
        return (named, true);
    }
    match need(class, volume, objects) {
        Need::Nothing => return (class.to_owned(), volume.is_some_and(|it| at(it, "/spec/csi/driver") == LOCAL_DRIVER)),
        Need::LocalClass => add_local_class(class, find(objects, CLASS, "", class), sheet),
        Need::NamedClass => sheet.refuse(subject, format!("its storage does not move; name a class for its files with --storage-class {class}=CLASS")),
    }
    (class.to_owned(), true)
}

fn plan_claim<'a>(claim: &'a Object, objects: &'a [Object], sheet: &mut Sheet) -> Volume<'a> {
    let (subject, spec) = (subject(claim), at(claim, "/spec"));
    let volume = find(objects, VOLUME, "", text(&spec["volumeName"]));
    let class = claim
        .annotation(BETA_CLASS)
        .unwrap_or(text(&spec["storageClassName"]));
    let users =
        all(objects, POD).filter(|it| namespace(it) == namespace(claim) && !has_finished(it));
    let users = users.filter(|it| {
        it.label(object::IMPORT_ID).is_none() && claims(it).any(|it| it == name(claim))
    });
    let nodes: BTreeSet<_> = users
        .filter_map(|it| it.str_at(&["spec", "nodeName"]))
        .collect_tree();
    let (class, as_files) = new_class(&subject, class, volume, objects, sheet);
    let data = match volume {
        None => Data::Unbound,
        Some(_) if as_files => Data::Files,
        Some(it) if is_remote(it) => Data::Kept,
        Some(it) => {
            let own = object::subject(it);
            let is_anywhere = at(it, "/spec/nodeAffinity").is_null()
                && nodes.len() != 1
                && all(objects, NODE).count() > 1;
            if is_anywhere || sheet.choices.waives(&own) {
                sheet.block(&own, "no single node is known to hold this path; a waiver moves the volume without copying its files");
                Data::Kept
            } else {
                sheet.add(Outcome::Note, &own, "its files are copied to the same path on a new node, or compared if that is not empty; a waiver skips both");
                Data::InPlace
            }
        }
    };
    let planned = Volume {
        claim,
        bound: volume,
        data,
        class,
        nodes,
    };
    if planned.is_copied() && spec["volumeMode"] == "Block" {
        sheet.refuse(
            &subject,
            "a block volume cannot move as files; leave it behind with --skip",
        );
    }
    if planned.data == Data::Unbound && spec["volumeName"].is_string() && claim.uid().is_some() {
        sheet.block(
            &subject,
            "its PersistentVolume does not exist, so it moves without data",
        );
    }
    planned
}

/// Plans the claims that move, and sets the places of the volumes.
pub(crate) fn plan<'a>(
    objects: &'a [Object],
    places: &mut [Place],
    sheet: &mut Sheet,
) -> Vec<Volume<'a>> {
    let mut volumes = Vec::new();
    for (object, _) in objects
        .iter()
        .zip(&*places)
        .filter(|it| *it.1 == Place::Moves)
    {
        if kind(object) == CLAIM {
            volumes.push(plan_claim(object, objects, sheet));
        }
        let templates = items(at(object, "/spec/volumeClaimTemplates")).iter();
        for class in templates
            .map(|it| &it["spec"]["storageClassName"])
            .filter_map(Value::as_str)
        {
            new_class(&subject(object), class, None, objects, sheet);
        }
    }
    for (object, place) in objects.iter().zip(places) {
        if kind(object) == CLASS
            && *place == Place::Stays(&foreign::LOCAL_PATH)
            && sheet.choices.is_whole()
        {
            add_local_class(name(object), Some(object), sheet);
        }
        if kind(object) != VOLUME {
            continue;
        }
        let user = volumes
            .iter()
            .find(|it| it.bound.is_some_and(|it| name(it) == name(object)));
        let phase = text(at(object, "/status/phase"));
        let is_spare = sheet.choices.is_whole()
            && matches!(phase, "" | "Available")
            && !sheet.choices.skips(&subject(object));
        if user.map_or(
            is_spare && (is_remote(object) || is_static_path(object)),
            |it| it.data != Data::Files,
        ) {
            *place = Place::Moves;
        } else if user.is_none() && sheet.choices.is_whole() && phase != "Bound" {
            sheet.add(
                Outcome::Note,
                &subject(object),
                "no claim that moves uses it, so it stays with its data",
            );
        }
    }
    volumes
}

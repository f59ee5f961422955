//! Judges all objects of a cluster or a directory, and collects their translations.

use std::collections::BTreeMap;

use pintle_kube_types::Object;
use pintle_kube_types::foreign::{self, Fate, Program};
use pintle_kube_types::lookup::at;

use crate::choices::{Choices, matches};
use crate::k3s::{self, Files};
use crate::object::{
    NODE, POD, SERVICE, addresses, all, custom_owner, kind, namespace, node_addresses, subject,
};
use crate::policy::{self, Context};
use crate::report::{Outcome, Report, Sheet};
use crate::scope::{self, Place};
use crate::storage::{self, Volume};
use crate::{balancer, dns, workloads};

/// What would become of a cluster.
pub(crate) struct Assessment<'a> {
    pub(crate) objects: &'a [Object],
    /// The place of each object.
    pub(crate) places: Vec<Place>,
    pub(crate) volumes: Vec<Volume<'a>>,
    pub(crate) sheet: Sheet,
}

impl<'a> Assessment<'a> {
    /// `files` are k3s's settings, and `nodes` those of the new cluster, where they are known.
    pub(crate) fn new(
        objects: &'a [Object],
        choices: &Choices,
        files: Option<&Files>,
        nodes: Option<&[Object]>,
    ) -> Self {
        let mut sheet = Sheet {
            choices: choices.clone(),
            ..Sheet::default()
        };
        let mut places = scope::places(objects, choices);
        let old_nodes: Vec<_> = all(objects, NODE).collect();
        if let Some(files) = files {
            files.translate(&mut sheet);
        } else if old_nodes.iter().any(|it| k3s::is_k3s(it)) {
            Files::default().translate(&mut sheet);
        }
        let volumes = storage::plan(objects, &mut places, &mut sheet);
        let mut this = Self {
            objects,
            places,
            volumes,
            sheet,
        };
        let nodes = nodes.map_or_else(|| old_nodes.clone(), |it| it.iter().collect());
        let context = Context::new(objects, &this.places, &nodes, &this.sheet);
        // Manifests do not show what k3s bundles.
        let bundles =
            |name: &str| old_nodes.is_empty() && files.is_some_and(|it| !it.disables(name));
        let has_traefik =
            bundles("traefik") || this.places.contains(&Place::Stays(&foreign::K3S_TRAEFIK));
        for (object, place) in objects.iter().zip(&this.places) {
            let is_operated_pod =
                *place == Place::Generated && kind(object) == POD && custom_owner(object).is_some();
            if *place == Place::Moves || is_operated_pod {
                workloads::judge(object, objects, has_traefik, &mut this.sheet);
            } else if *place == Place::Skipped {
                this.sheet
                    .add(Outcome::Waived, &subject(object), "it is left behind");
            } else if object.kind() == "VolumeSnapshot" && *place == Place::Generated {
                this.sheet.add(
                    Outcome::Note,
                    &subject(object),
                    "snapshots stay in the old cluster",
                );
            }
            translate(object, objects, &context, &mut this.sheet);
        }
        let is_on_node = |service: &Object| {
            kind(service) == SERVICE
                && old_nodes
                    .iter()
                    .flat_map(|it| node_addresses(it))
                    .any(|it| addresses(service).contains(&it))
        };
        let has_ingress = this
            .moving()
            .any(|it| kind(it) == ("networking.k8s.io", "Ingress"));
        let needs_traefik = has_traefik && (choices.is_whole() || has_ingress);
        let has_service_lb =
            bundles("servicelb") || this.places.contains(&Place::Stays(&foreign::SERVICE_LB));
        let has_balancer = this
            .moving()
            .any(|it| at(it, "/spec/type") == "LoadBalancer");
        let needs_nodes = (has_service_lb && (choices.is_whole() || needs_traefik || has_balancer))
            || this.moving().any(is_on_node);
        let needs_sharing = this.places.contains(&Place::Stays(&foreign::SPEGEL));
        for (setting, is_needed, subject) in [
            ("traefik", needs_traefik, foreign::K3S_TRAEFIK.name),
            (
                "loadBalancerNodeAddresses",
                needs_nodes,
                "LoadBalancers on the nodes' addresses",
            ),
            ("imageSharing", needs_sharing, foreign::SPEGEL.name),
        ] {
            if is_needed {
                this.sheet.cluster.insert(setting.to_owned(), true.into());
                this.sheet
                    .translated(subject, format!("into the setting `{setting}`"));
            }
        }
        this.list_programs();
        this
    }

    fn list_programs(&mut self) {
        let mut programs = BTreeMap::<&str, (&Program, usize, Vec<String>)>::new();
        for (object, place) in self.objects.iter().zip(&self.places) {
            if let Place::Stays(program) = *place
                && self.sheet.choices.includes(namespace(object))
            {
                let entry = programs
                    .entry(program.name)
                    .or_insert((program, 0, Vec::new()));
                entry.1 += 1;
                let is_root = crate::object::controller(object).is_null();
                if is_root
                    && (crate::object::defines_pods(object) || !scope::charts(object).is_empty())
                {
                    entry.2.push(subject(object));
                }
            }
        }
        for (name, (program, count, workloads)) in programs {
            let among = if workloads.is_empty() {
                String::new()
            } else {
                format!(", with {}", workloads.join(", "))
            };
            self.sheet.add(
                Outcome::Replaced,
                name,
                format!(
                    "{}. Objects left in the old cluster: {count}{among}",
                    program.instead
                ),
            );
        }
    }

    /// Names each `--waive` and `--skip` that matches nothing.
    pub(crate) fn note_unused_choices(&mut self) {
        let Sheet {
            choices,
            findings,
            objects,
            ..
        } = &self.sheet;
        let mut subjects: Vec<_> = self.objects.iter().chain(objects).map(subject).collect();
        subjects.extend(findings.iter().map(|it| it.subject.clone()));
        let unused: Vec<_> = (choices.waived.union(&choices.skipped))
            .filter(|pattern| !subjects.iter().any(|it| matches(pattern, it)))
            .cloned()
            .collect();
        for pattern in unused {
            self.sheet.add(
                Outcome::Note,
                &pattern,
                "this --waive or --skip matches nothing",
            );
        }
    }

    pub(crate) fn moving(&self) -> impl Iterator<Item = &'a Object> {
        let pairs = self.objects.iter().zip(&self.places);
        pairs.filter(|it| *it.1 == Place::Moves).map(|it| it.0)
    }

    pub(crate) fn report(&self) -> Report {
        self.sheet.report(self.moving())
    }
}

/// Handles an object that follows a foreign convention.
fn translate(object: &Object, objects: &[Object], context: &Context<'_>, sheet: &mut Sheet) {
    let Some(row) = scope::convention(object) else {
        return;
    };
    let (subject, home) = (subject(object), namespace(object));
    let is_policy = object.kind().ends_with("NetworkPolicy");
    // A replaced program's own policies and charts stay with it.
    let is_own = row.program.namespaces.contains(&home)
        || (is_policy
            && foreign::PROGRAMS
                .iter()
                .any(|it| it.namespaces.contains(&home)));
    let is_chosen = sheet.choices.includes(home) || (home.is_empty() && is_policy);
    match row.fate {
        Fate::Translated if is_policy && (!is_chosen || is_own) => {}
        Fate::Translated if is_policy => policy::translate(object, context, sheet),
        Fate::Translated if object.kind() == "ConfigMap" => dns::translate(object, sheet),
        Fate::Translated if sheet.choices.is_whole() => balancer::translate(object, objects, sheet),
        Fate::Unsupported if is_chosen => {
            let effect = if is_policy {
                "a waiver widens access"
            } else {
                "it is left behind"
            };
            sheet.block(
                &subject,
                format!("Pintle does not read it, and {effect}; {}", row.instead),
            );
        }
        Fate::Replaced
            if is_chosen && object.kind() == "HelmChart" && scope::runs(object).is_none() =>
        {
            sheet.add(
                Outcome::Replaced,
                &subject,
                format!("its installed release moves; {}", row.instead),
            );
        }
        _ => {}
    }
}

//! Seeded sequences of writes to one object, by several managers that apply, update, patch and race.
//!
//! After each step both servers must agree on the status code, the object, whether its resourceVersion moved, and
//! its `managedFields`. A sequence ends at its first difference, from which the later ones would follow.

use std::collections::{BTreeMap, BTreeSet};

use ::http::Method;
use futures_util::future::join_all;
use pintle_kube_types::lookup::items;
use pintle_kube_types::patch::merge::merge_patch;
use pintle_kube_types::schema::Schema;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde::Deserialize;
use serde_json::{Value, json};

use super::kube_apiserver::JSON;
use super::variant::{generator, main_parts, variant};
use super::{
    Answer, Base, Expected, Reasoned, Run, Served, compare, data_directory, discover, is_selected,
    load, load_all, text, type_meta, unexplained, verdict,
};

const APPLY: &str = "application/apply-patch+yaml";
const MERGE: &str = "application/merge-patch+json";
const STRATEGIC: &str = "application/strategic-merge-patch+json";
const JSON_PATCH: &str = "application/json-patch+json";

/// `sequences.yaml`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Sequences {
    steps: usize,
    /// Sequences for each base object, and for each entry of `objects`.
    per_base: usize,
    per_object: usize,
    /// Patterns of the `KIND/NAME` of base objects that get no sequence.
    skip: Vec<String>,
    pub(super) fixtures: Vec<Value>,
    /// Each entry lists manifests of one object, which may be in different versions.
    pub(super) objects: Vec<Vec<Value>>,
    /// Accepted differences after which a sequence goes on.
    harmless: Vec<Reasoned>,
    differences: Vec<Reasoned>,
}

/// One request, with a body for each server.
#[derive(Clone)]
struct Write {
    verb: String,
    method: Method,
    path: String,
    content_type: &'static str,
    bodies: [Value; 2],
}

/// A manifest, and how its version is served.
struct Version<'a> {
    manifest: Value,
    served: &'a Served,
    schema: &'a Schema,
    has_scale: bool,
}

impl Version<'_> {
    fn path(&self) -> String {
        let name = text(&self.manifest["metadata"]["name"]);
        format!("{}/{name}", self.served.collection(&self.manifest))
    }

    fn patch(&self, verb: &str, target: &str, content_type: &'static str, body: Value) -> Write {
        Write {
            verb: verb.to_owned(),
            method: Method::PATCH,
            path: format!("{}{target}", self.path()),
            content_type,
            bodies: [body.clone(), body],
        }
    }

    /// The manifest's identity with one more top-level field.
    fn only(&self, field: &str, value: Value) -> Value {
        let mut object =
            json!({"apiVersion": self.manifest["apiVersion"], "kind": self.manifest["kind"]});
        object[field] = value;
        object["metadata"]["name"] = self.manifest["metadata"]["name"].clone();
        object
    }

    /// A random write, given each server's present object and an earlier one.
    fn write(&self, now: &[Value; 2], earlier: &[Value; 2], rng: &mut StdRng) -> Write {
        let has_status = self.served.has_status && self.manifest["status"].is_object();
        let (subresource, mut body) = if has_status && !now[0].is_null() && rng.random_ratio(1, 4) {
            let manifest = self.only("status", self.manifest["status"].clone());
            ("/status", variant(&manifest, self.schema, &["status"], rng))
        } else {
            (
                "",
                variant(
                    &self.manifest,
                    self.schema,
                    &main_parts(&self.manifest),
                    rng,
                ),
            )
        };
        if subresource.is_empty() && rng.random_ratio(3, 4) {
            body.as_object_mut().unwrap().remove("status");
        }
        let manager = ["a", "a", "b", "kubectl"].choose(rng).unwrap();
        let target = format!("{subresource}?fieldManager={manager}");
        let patch = |verb: &str, content_type: &'static str, body: Value| {
            self.patch(&format!("{verb}{subresource}"), &target, content_type, body)
        };
        let put = |verb: &str, bodies: [Value; 2]| Write {
            method: Method::PUT,
            bodies,
            ..patch(verb, JSON, Value::Null)
        };
        let with_version = |from: &[Value; 2]| {
            from.each_ref().map(|it| {
                let mut body = body.clone();
                body["metadata"]["resourceVersion"] = it["metadata"]["resourceVersion"].clone();
                body
            })
        };
        match rng.random_range(0..if now[0].is_null() { 6 } else { 24 }) {
            0 | 1 if now[0].is_null() => Write {
                method: Method::POST,
                path: format!("{}{target}", self.served.collection(&self.manifest)),
                ..patch("create", JSON, body)
            },
            0..=5 => patch("apply", APPLY, body),
            6..=10 => self.patch(
                &format!("apply{subresource}"),
                &format!("{target}&force=true"),
                APPLY,
                body,
            ),
            11 => patch("apply", APPLY, self.only("metadata", json!({}))),
            12 | 13 => patch("merge", MERGE, body),
            14 | 15 if self.schema.custom.is_none() => patch("strategic", STRATEGIC, body),
            16 => put("replace", with_version(now)),
            17 => put("stale-update", with_version(earlier)),
            18 => Write {
                bodies: with_version(earlier),
                ..patch("stale-apply", APPLY, Value::Null)
            },
            19 => {
                let field = *main_parts(&body).choose(rng).unwrap();
                let field = if field == "metadata" {
                    "metadata/labels"
                } else {
                    field
                };
                let pointer = format!("/{field}");
                let value = body.pointer(&pointer).cloned().unwrap_or(json!({}));
                patch(
                    "json",
                    JSON_PATCH,
                    json!([{"op": "add", "path": pointer, "value": value}]),
                )
            }
            20 if rng.random() => patch(
                "untrack",
                MERGE,
                json!({"metadata": {"managedFields": [{}]}}),
            ),
            21 if self.has_scale => {
                let mut scale = self.only("spec", json!({"replicas": rng.random_range(1..4)}));
                (scale["apiVersion"], scale["kind"]) = (json!("autoscaling/v1"), json!("Scale"));
                let content_type = if rng.random() { APPLY } else { MERGE };
                self.patch(
                    "scale",
                    &format!("/scale?fieldManager={manager}"),
                    content_type,
                    scale,
                )
            }
            _ => put(
                "update",
                now.each_ref().map(|it| merge_patch(it, &body).unwrap()),
            ),
        }
    }

    /// Writes whose result does not depend on their order, once the object has labels.
    fn racers(&self, object: &Value) -> Vec<Write> {
        // Without managedFields, an update gets an owner only if it comes after the first apply.
        let is_tracked = !items(&object["metadata"]["managedFields"]).is_empty();
        let third = if is_tracked { MERGE } else { APPLY };
        // The first goes alone, and creates the map. An apply could conflict with an owner of `labels: {}`.
        let writes = [MERGE, APPLY, third, APPLY, APPLY].into_iter().enumerate();
        writes
            .map(|(index, content_type)| {
                let name = format!("racer{index}");
                let target = format!("?fieldManager={name}");
                let body = self.only("metadata", json!({"labels": {name: "x"}}));
                self.patch("race", &target, content_type, body)
            })
            .collect()
    }
}

/// The conflicts of a refused apply. The other test compares the errors of invalid objects.
fn conflicts(answer: &Answer) -> BTreeSet<String> {
    let causes = items(&answer.body["details"]["causes"]).iter();
    causes
        .filter(|it| it["reason"] == "FieldManagerConflict")
        .map(|it| format!("{} {}", text(&it["field"]), text(&it["message"])))
        .collect()
}

fn version_of(object: &Value) -> &Value {
    &object["metadata"]["resourceVersion"]
}

impl Run {
    async fn exchange(&self, write: &Write) -> [Answer; 2] {
        let Write {
            method,
            path,
            content_type,
            bodies,
            ..
        } = write;
        let headers = [("content-type", *content_type)];
        tokio::join!(
            self.pintle
                .call(method.clone(), path, &headers, bodies[0].to_string()),
            self.reference
                .call_as(method.clone(), path, content_type, &bodies[1]),
        )
        .into()
    }

    /// Each server's object, or null.
    async fn read(&self, path: &str) -> [Answer; 2] {
        let theirs = self.reference.call(Method::GET, path, &Value::Null);
        let mut both: [Answer; 2] = tokio::join!(self.pintle.get(path), theirs).into();
        for answer in both.iter_mut().filter(|it| it.code != 200) {
            answer.body = Value::Null;
        }
        both
    }

    /// Sends writes at once, and returns the differences that they lead to.
    async fn step(&mut self, path: &str, writes: &[Write]) -> Vec<String> {
        let before = self.read(path).await;
        let answers = join_all(writes.iter().map(|it| self.exchange(it))).await;
        self.requests += writes.len();
        let mut lines = Vec::new();
        for [ours, theirs] in &answers {
            let [our_conflicts, their_conflicts] = [ours, theirs].map(conflicts);
            if ours.code != theirs.code {
                let [why, their_why] =
                    [ours, theirs].map(|it| text(&it.body["message"]).replace('\n', " "));
                lines.push(format!(
                    "status {}/{}: {why:.300} / {their_why:.300}",
                    ours.code, theirs.code
                ));
            } else if our_conflicts != their_conflicts {
                lines.push(format!(
                    "conflicts {our_conflicts:?}, expected {their_conflicts:?}"
                ));
            }
        }
        if !lines.is_empty() {
            return lines;
        }
        let after = self.read(path).await;
        lines = compare::differences(&after[0], &after[1], &writes[0].bodies[1], false);
        lines.extend(compare::ownership(&after[0].body, &after[1].body));
        let moved = [0, 1].map(|it| version_of(&before[it].body) != version_of(&after[it].body));
        if moved[0] != moved[1] {
            lines.push(format!(
                "resourceVersion moved: {}, expected {}",
                moved[0], moved[1]
            ));
        }
        lines
    }

    /// Runs one sequence, and returns its steps if the last one found a difference.
    async fn sequence(
        &mut self,
        case: &str,
        versions: &[Version<'_>],
        sequences: &Sequences,
    ) -> Option<String> {
        let mut rng = generator(self.seed, case);
        let (mut trace, mut history) = (Vec::new(), Vec::new());
        let mut queued: Vec<Vec<Write>> = Vec::new();
        for _ in 0..sequences.steps {
            let version = versions.choose(&mut rng).unwrap();
            let path = version.path();
            let now = self.read(&path).await.map(|it| it.body);
            let exists = !now[0].is_null();
            // kube-apiserver may give an unchanged object a new version, depending on the clock.
            history.retain(|it: &[Value; 2]| version_of(&it[0]) != version_of(&now[0]));
            if exists {
                history.push(now.clone());
            }
            if exists && queued.is_empty() && rng.random_ratio(1, 16) {
                let mut racers = version.racers(&now[1]);
                let rest = racers.split_off(1);
                queued = vec![rest, racers];
            }
            let writes = queued.pop().unwrap_or_else(|| {
                let earlier = history.choose(&mut rng).unwrap_or(&now);
                let write = version.write(&now, earlier, &mut rng);
                let is_unconditional = version_of(&write.bodies[0]).is_null();
                if write.content_type == APPLY && rng.random_ratio(1, 3) && is_unconditional {
                    let verb = format!("re{}", write.verb);
                    queued.push(vec![Write {
                        verb,
                        ..write.clone()
                    }]);
                }
                vec![write]
            });
            for Write {
                verb, path, bodies, ..
            } in &writes
            {
                trace.push(format!("    {verb} {path} {}", bodies[1]));
            }
            let verb = &writes[0].verb;
            let found = self.step(&path, &writes).await;
            let found: Vec<_> = found
                .iter()
                .map(|it| format!("{case} {verb} => {it}"))
                .collect();
            let mut lines = unexplained(&found, &sequences.harmless, false);
            if lines.is_empty() {
                continue;
            }
            if writes[0].content_type == APPLY && self.settles(&path, &writes[0]).await {
                for line in &mut lines {
                    line.push_str(" (until the next apply)");
                }
            }
            self.report.extend(lines);
            return Some(trace.join("\n"));
        }
        None
    }

    /// Whether repeating an apply changes kube-apiserver's object to what Pintle has had since the first one.
    async fn settles(&self, path: &str, apply: &Write) -> bool {
        let before = self.read(path).await;
        self.exchange(apply).await;
        let after = self.read(path).await;
        let moved = [0, 1].map(|it| version_of(&before[it].body) != version_of(&after[it].body));
        let lines = compare::differences(&after[0], &after[1], &apply.bodies[1], false);
        moved == [false, true] && lines.iter().all(|it| it.contains("/metadata/generation"))
    }

    async fn discard(&self, version: &Version<'_>) {
        let release = json!({"metadata": {"finalizers": null}});
        let release = version.patch("release", "", MERGE, release);
        let options = json!({"propagationPolicy": "Background", "gracePeriodSeconds": 0});
        let delete = Write {
            method: Method::DELETE,
            ..version.patch("delete", "", JSON, options)
        };
        self.exchange(&delete).await;
        self.exchange(&release).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full: sends thousands of requests to a real kube-apiserver"]
async fn sequences_match_kube_apiserver() {
    let data = data_directory();
    let expected: Expected = load(&data.join("differences.yaml"));
    let sequences: Sequences = load(&data.join("sequences.yaml"));
    let Some(mut run) = Run::start(&expected.flags).await else {
        return;
    };
    for definition in load_all::<Value>(&data.join("custom/definitions")) {
        run.install(&definition).await;
    }
    let served = discover(&run.pintle).await;
    let fixtures: Vec<Value> = load(&data.join("fixtures.yaml"));
    run.create_fixtures(&served, &fixtures).await;
    run.create_fixtures(&served, &sequences.fixtures).await;
    run.report.clear();

    let mut bases: Vec<Base> = load_all(&data.join("objects"));
    bases.extend(load_all(&data.join("custom/objects")));
    bases.retain(|it| !it.refused && it.created_in.is_none());
    let bases = bases
        .into_iter()
        .map(|it| (vec![it.object], sequences.per_base));
    let objects = sequences
        .objects
        .iter()
        .map(|it| (it.clone(), sequences.per_object));
    let registry = run.pintle.server.registry().snapshot();
    let (mut traces, mut total) = (BTreeMap::new(), 0);
    for (manifests, count) in bases.chain(objects) {
        let (kind, name) = (
            text(&manifests[0]["kind"]),
            text(&manifests[0]["metadata"]["name"]),
        );
        let is_skipped = sequences
            .skip
            .iter()
            .any(|it| compare::glob(it, &format!("{kind}/{name}")));
        if is_skipped || !is_selected(kind) || !served[&type_meta(&manifests[0])].stored {
            continue;
        }
        for index in 0..count {
            let name = format!("{name}-{index}");
            let versions = manifests.iter().map(|manifest| {
                let mut resources = registry.resources();
                let resource = resources
                    .find(|it| (it.api_version(), it.kind.to_string()) == type_meta(manifest));
                let resource = resource.unwrap();
                Version {
                    manifest: merge_patch(manifest, &json!({"metadata": {"name": name}})).unwrap(),
                    served: &served[&type_meta(manifest)],
                    schema: resource.schema.get(),
                    has_scale: resource.subresource("scale").is_some(),
                }
            });
            let (case, versions) = (format!("{kind}/{name}"), versions.collect::<Vec<_>>());
            if let Some(trace) = run.sequence(&case, &versions, &sequences).await {
                traces.insert(case, trace);
            }
            run.discard(&versions[0]).await;
            total += 1;
        }
    }
    println!(
        "{total} sequences, of which {} ended at a difference",
        traces.len()
    );

    // The differences are grouped by their sequence, whose steps follow them.
    let lines = unexplained(&run.report, &sequences.differences, false);
    let case = |line: &str| line.split(' ').next().unwrap().to_owned();
    let groups = lines.chunk_by(|a, b| case(a) == case(b)).map(|group| {
        let trace = traces.get(&case(&group[0])).map_or("", String::as_str);
        format!("{}\n{trace}", group.join("\n"))
    });
    verdict(run.requests, run.report.len(), &groups.collect::<Vec<_>>());
}

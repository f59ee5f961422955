//! Sends the same requests to Pintle and to a real kube-apiserver, and compares the HTTP status, the field
//! errors and the resulting object.
//!
//! The requests are the base objects in `testdata/differential/objects` and one-field mutations of them, as
//! creates, updates and status updates. Neither server runs controllers. CONTRIBUTING.md lists the
//! environment variables.

#![allow(clippy::print_stdout, reason = "the test reports a skip and a summary")]

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs};

use ::http::Method;
use pintle_kube_types::patch::merge::merge_patch;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use self::kube_apiserver::KubeApiserver;
use self::mutation::{Generator, Mutation, Tier};
use super::{Answer, Api};

mod compare;
mod custom;
mod kube_apiserver;
mod mutation;
mod protocol;
mod round_trip;
mod sequence;
mod variant;

/// The percentage of [`Tier::Sampled`] mutations that a run sends by default.
const SAMPLE_PERCENT: u64 = 5;

/// An entry of a file in `objects`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Base {
    object: Value,
    /// JSON pointers of the parts to mutate; by default the whole object.
    only: Option<Vec<String>>,
    /// JSON pointers of the parts that another base object covers.
    #[serde(default)]
    skip: Vec<String>,
    /// The subresource that writes the status, if not `status`.
    subresource: Option<String>,
    /// A subresource that writes a part of the spec, and a merge patch of the object to send to it.
    /// The mutations go there, instead of to a create and an update.
    spec_update: Option<(String, Value)>,
    /// kube-apiserver refuses the object, so it is sent once and not mutated.
    #[serde(default)]
    refused: bool,
    /// The object is created in this version of its CRD, whose schema is less strict, and then updated in its own.
    created_in: Option<String>,
}

impl Base {
    fn covers(&self, pointer: &str) -> bool {
        let is_under = |parts: &[String]| parts.iter().any(|part| is_within(pointer, part));
        self.only.as_deref().is_none_or(is_under) && !is_under(&self.skip)
    }
}

fn is_within(pointer: &str, part: &str) -> bool {
    let rest = pointer.strip_prefix(part);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// `differences.yaml`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Expected {
    /// Flags that bring kube-apiserver closer to the version that Pintle targets.
    flags: Vec<String>,
    differences: Vec<Reasoned>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Reasoned {
    reason: String,
    /// Lines of the report, in which `*` stands for any text.
    lines: Vec<String>,
}

/// A resource as Pintle's discovery lists it.
struct Served {
    /// `/api/v1` or `/apis/GROUP/VERSION`.
    root: String,
    plural: String,
    namespaced: bool,
    stored: bool,
    has_status: bool,
}

impl Served {
    fn collection(&self, object: &Value) -> String {
        let Self { root, plural, .. } = self;
        if self.namespaced {
            let namespace = object["metadata"]["namespace"].as_str();
            let namespace = namespace.unwrap_or("default");
            format!("{root}/namespaces/{namespace}/{plural}")
        } else {
            format!("{root}/{plural}")
        }
    }
}

/// `apiVersion` and `kind`.
type TypeMeta = (String, String);

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn type_meta(object: &Value) -> TypeMeta {
    let field = |name: &str| text(&object[name]).to_owned();
    (field("apiVersion"), field("kind"))
}

/// Every kind that can be created.
async fn discover(api: &Api) -> BTreeMap<TypeMeta, Served> {
    let mut kinds = BTreeMap::new();
    for (group, version) in api.server.registry().snapshot().group_versions() {
        let root = if group.is_empty() {
            format!("/api/{version}")
        } else {
            format!("/apis/{group}/{version}")
        };
        let list = api.get(&root).await.body;
        let resources = list["resources"].as_array().unwrap();
        for resource in resources {
            let plural = text(&resource["name"]);
            let verbs = resource["verbs"].as_array().unwrap();
            let allows = |verb: &str| verbs.iter().any(|it| text(it) == verb);
            if plural.contains('/') || !allows("create") {
                continue;
            }
            let status = format!("{plural}/status");
            let served = Served {
                root: root.clone(),
                plural: plural.to_owned(),
                namespaced: resource["namespaced"] == true,
                stored: allows("update"),
                has_status: resources.iter().any(|it| text(&it["name"]) == status),
            };
            let (api_version, kind) = (text(&list["groupVersion"]), text(&resource["kind"]));
            kinds.insert((api_version.to_owned(), kind.to_owned()), served);
        }
    }
    kinds
}

fn load<T: DeserializeOwned + Send>(path: &Path) -> T {
    let yaml = fs::read_to_string(path).unwrap();
    if path.extension().is_some_and(|it| it == "json") {
        return serde_json::from_str(&yaml).unwrap();
    }
    pintle_yaml::from_str(&yaml).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn number_from_env(name: &str) -> Option<u64> {
    let value = env::var(name).ok()?;
    Some(value.parse().expect("a number in the environment variable"))
}

/// Both servers, and the differences between them so far.
struct Run {
    pintle: Api,
    reference: KubeApiserver,
    seed: u64,
    percent: u64,
    /// Whether messages, warnings and field ownership are compared too.
    exact: bool,
    requests: usize,
    report: Vec<String>,
}

fn data_directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/differential")
}

/// Whether `PINTLE_DIFF_KINDS` selects a kind.
fn is_selected(kind: &str) -> bool {
    let kinds = env::var("PINTLE_DIFF_KINDS").ok();
    kinds.is_none_or(|list| list.split(',').any(|it| it == kind))
}

impl Run {
    /// Starts both servers; `None` if kube-apiserver is not installed.
    async fn start(flags: &[String]) -> Option<Self> {
        let Some(reference) = KubeApiserver::start(flags).await else {
            pintle_needs::skip("no kube-apiserver");
            return None;
        };
        Some(Self {
            pintle: Api::start().await,
            reference,
            seed: number_from_env("PINTLE_DIFF_SEED").unwrap_or(0),
            percent: number_from_env("PINTLE_DIFF_PERCENT").unwrap_or(SAMPLE_PERCENT),
            exact: false,
            requests: 0,
            report: Vec::new(),
        })
    }

    async fn create_fixtures(&self, served: &BTreeMap<TypeMeta, Served>, fixtures: &[Value]) {
        for fixture in fixtures {
            let path = served[&type_meta(fixture)].collection(fixture);
            // `Api::start` has created some of them.
            let ours = self.pintle.post(&path, fixture.clone()).await;
            assert!(matches!(ours.code, 201 | 409), "{}", ours.body);
            let theirs = self.reference.call(Method::POST, &path, fixture).await;
            assert_eq!(theirs.code, 201, "{}", theirs.body);
        }
    }

    /// Sends one request to both servers. Bodies and responses are Pintle's first.
    async fn send(
        &mut self,
        case: &str,
        method: Method,
        path: &str,
        bodies: [&Value; 2],
    ) -> [Answer; 2] {
        let json = [("content-type", "application/json")];
        let (ours, theirs) = tokio::join!(
            self.pintle
                .call(method.clone(), path, &json, bodies[0].to_string()),
            self.reference.call(method, path, bodies[1]),
        );
        self.requests += 1;
        let differences = compare::differences(&ours, &theirs, bodies[1], self.exact);
        let codes = format!("{}/{}", ours.code, theirs.code);
        for difference in differences {
            self.report.push(format!("{case} => {codes} {difference}"));
        }
        [ours, theirs]
    }

    /// Sends each selected mutation of `objects` as a dry run.
    async fn send_mutations(
        &mut self,
        case: &str,
        method: Method,
        path: &str,
        objects: [&Value; 2],
        mutations: &[Mutation],
        always: Tier,
    ) {
        let path = format!("{path}?dryRun=All");
        for mutation in mutations {
            let case = format!("{case} {mutation}");
            if mutation.tier > always && mutation::draw(self.seed, &case) >= self.percent {
                continue;
            }
            if let [Some(ours), Some(theirs)] = objects.map(|object| mutation.apply(object)) {
                self.send(&case, method.clone(), &path, [&ours, &theirs])
                    .await;
            }
        }
    }

    /// Sends a write that must succeed on both servers, and returns what each stored.
    async fn write(
        &mut self,
        case: &str,
        method: Method,
        path: &str,
        bodies: [&Value; 2],
    ) -> Option<[Value; 2]> {
        let [ours, theirs] = self.send(case, method, path, bodies).await;
        if theirs.code >= 300 {
            let message = &theirs.body["message"];
            self.report
                .push(format!("{case} => invalid base object: {message}"));
        }
        (ours.code < 300 && theirs.code < 300).then_some([ours.body, theirs.body])
    }

    /// Waits until kube-apiserver's admission plugins see the fixtures that the object refers to.
    async fn await_admission(&mut self, dry_run: &str, object: &Value) {
        for _ in 0..50 {
            let answer = self.reference.call(Method::POST, dry_run, object).await;
            if answer.code != 403 {
                return;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Waits until kube-apiserver has given a CRD the status that Pintle sets at once, and returns both objects.
    async fn await_established(&mut self, case: &str, path: &str, ours: &Value) -> [Value; 2] {
        let count = |crd: &Value| {
            let conditions = crd["status"]["conditions"].as_array().into_iter().flatten();
            conditions.filter(|it| it["status"] == "True").count()
        };
        for _ in 0..300 {
            let theirs = self.reference.call(Method::GET, path, &Value::Null).await;
            if count(&theirs.body) == count(ours) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let answers = self.send(case, Method::GET, path, [&Value::Null; 2]).await;
        answers.map(|answer| answer.body)
    }

    /// Waits until both servers have set conditions, with which an update would conflict.
    async fn await_conditions(&mut self, path: &str) -> [Value; 2] {
        for _ in 0..300 {
            let theirs = self.reference.call(Method::GET, path, &Value::Null).await;
            let both = [self.pintle.get(path).await.body, theirs.body];
            if both.iter().all(|it| it["status"]["conditions"].is_array()) {
                return both;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        panic!("{path} got no conditions");
    }

    /// Creates a custom resource in another version, and reads it in its own.
    async fn create_in(
        &mut self,
        version: &str,
        case: &str,
        collection: &str,
        object: &Value,
    ) -> Option<[Value; 2]> {
        let own = text(&object["apiVersion"]);
        let other = format!("{}/{version}", own.split_once('/')?.0);
        let mut body = object.clone();
        body["apiVersion"] = other.as_str().into();
        self.write(
            case,
            Method::POST,
            &collection.replace(own, &other),
            [&body; 2],
        )
        .await?;
        let path = format!("{collection}/{}", text(&object["metadata"]["name"]));
        self.write(case, Method::GET, &path, [&Value::Null; 2])
            .await
    }

    /// Creates an object and updates it through a subresource: from the created spec, then from the patched one.
    async fn update_spec(
        &mut self,
        case: &str,
        collection: &str,
        object: &Value,
        (subresource, patch): (&str, &Value),
        mutations: &[Mutation],
    ) {
        let created = self.write(case, Method::POST, collection, [object; 2]);
        let Some(created) = created.await else { return };
        let path = format!("{collection}/{}", text(&object["metadata"]["name"]));
        let target = format!("{path}/{subresource}");
        let wanted = created.map(|it| merge_patch(&it, patch).unwrap());
        let both = wanted.each_ref();
        self.send_mutations(case, Method::PUT, &target, both, mutations, Tier::Validity)
            .await;
        if let Some(stored) = self.write(case, Method::PUT, &target, both).await {
            let (case, both) = (format!("{case}-again"), stored.each_ref());
            self.send_mutations(&case, Method::PUT, &target, both, mutations, Tier::Change)
                .await;
        }
        let options = serde_json::json!({"propagationPolicy": "Background"});
        let case = format!("{}delete", case.trim_end_matches(subresource));
        self.write(&case, Method::DELETE, &path, [&options; 2])
            .await;
    }

    /// Takes one base object through its life: create, update, status update, delete.
    async fn exercise(&mut self, base: &Base, served: &Served, mutations: Vec<Mutation>) {
        let object = &base.object;
        let name = text(&object["metadata"]["name"]);
        let case = |verb: &str| format!("{}/{name} {verb}", text(&object["kind"]));
        let (create, update) = (case("create"), case("update"));
        let collection = served.collection(object);
        let dry_run = format!("{collection}?dryRun=All");
        if base.refused {
            let [_, theirs] = self
                .send(&create, Method::POST, &dry_run, [object; 2])
                .await;
            if theirs.code < 300 {
                self.report
                    .push(format!("{create} => invalid base object: not refused"));
            }
            return;
        }
        if let Some((subresource, patch)) = &base.spec_update {
            let case = case(subresource);
            let update = (subresource.as_str(), patch);
            return (self.update_spec(&case, &collection, object, update, &mutations)).await;
        }
        let (of_status, of_rest): (Vec<_>, Vec<_>) = mutations
            .into_iter()
            .partition(|it| served.has_status && is_within(&it.pointer, "/status"));

        let created = if let Some(version) = &base.created_in {
            self.create_in(version, &create, &collection, object).await
        } else {
            self.await_admission(&dry_run, object).await;
            let both = [object; 2];
            self.send_mutations(
                &create,
                Method::POST,
                &collection,
                both,
                &of_rest,
                Tier::Validity,
            )
            .await;
            let target = if served.stored { &collection } else { &dry_run };
            self.write(&create, Method::POST, target, both).await
        };
        let Some(mut stored) = created.filter(|_| served.stored) else {
            return;
        };

        let path = format!("{collection}/{name}");
        if object["kind"] == "CustomResourceDefinition" {
            stored = self
                .await_established(&case("get"), &path, &stored[0])
                .await;
        } else if object["kind"] == "FlowSchema" {
            stored = self.await_conditions(&path).await;
        }
        let both = stored.each_ref();
        self.send_mutations(&update, Method::PUT, &path, both, &of_rest, Tier::Change)
            .await;

        if let Some(status) = object.get("status").filter(|_| served.has_status) {
            let subresource = base.subresource.as_deref().unwrap_or("status");
            let (case, path) = (case(subresource), format!("{path}/{subresource}"));
            for object in &mut stored {
                object["status"] = status.clone();
            }
            // Against the initial status, so that no rule is ratcheted; then against the full one.
            let both = stored.each_ref();
            self.send_mutations(&case, Method::PUT, &path, both, &of_status, Tier::Validity)
                .await;
            if let Some(stored) = self.write(&case, Method::PUT, &path, both).await {
                let (case, both) = (format!("{case}-again"), stored.each_ref());
                self.send_mutations(&case, Method::PUT, &path, both, &of_status, Tier::Change)
                    .await;
            }
        }
        let options = serde_json::json!({"propagationPolicy": "Background"});
        self.write(&case("delete"), Method::DELETE, &path, [&options; 2])
            .await;
    }
}

/// The entries of the lists in a directory, in the order of their files' names.
fn load_all<T: DeserializeOwned + Send>(directory: &Path) -> Vec<T> {
    let entries = fs::read_dir(directory).unwrap();
    let files: BTreeSet<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    files.iter().flat_map(|it| load::<Vec<T>>(it)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full: sends thousands of requests to a real kube-apiserver"]
async fn responses_match_kube_apiserver() {
    let data = data_directory();
    let expected: Expected = load(&data.join("differences.yaml"));
    let other_custom = env::var_os("PINTLE_DIFF_CUSTOM").map(PathBuf::from);
    let custom = other_custom.clone().unwrap_or_else(|| data.join("custom"));
    let mut bases: Vec<Base> = load_all(&data.join("objects"));
    bases.extend(load_all(&custom.join("objects")));
    let Some(mut run) = Run::start(&expected.flags).await else {
        return;
    };
    let always_exact = env::var_os("PINTLE_DIFF_EXACT").is_some();
    run.exact = always_exact;
    let keywords = custom.join("keywords.yaml");
    if is_selected("CustomResourceDefinition") && keywords.exists() {
        run.mutate_keywords(&load(&keywords)).await;
    }
    for definition in load_all::<Value>(&custom.join("definitions")) {
        if is_selected(text(&definition["spec"]["names"]["kind"])) {
            run.install(&definition).await;
        }
    }
    let served = discover(&run.pintle).await;
    let fixtures: Vec<Value> = load(&data.join("fixtures.yaml"));
    run.create_fixtures(&served, &fixtures).await;

    let registry = run.pintle.server.registry().snapshot();
    for (meta, resource) in &served {
        let (api_version, kind) = meta;
        let (group, version) = api_version
            .split_once('/')
            .unwrap_or(("", api_version.as_str()));
        let descriptor = registry.lookup_kind(group, version, kind).unwrap();
        let is_custom = descriptor.schema.is_custom();
        run.exact = is_custom || always_exact;
        let has_base = bases.iter().any(|it| type_meta(&it.object) == *meta);
        let is_skipped = if is_custom {
            !has_base
        } else {
            // kube-apiserver 1.34 serves neither Pintle's own kinds nor the alpha kinds of 1.36.
            other_custom.is_some() || version.contains("alpha")
        };
        if is_skipped || !is_selected(kind) {
            continue;
        }
        let mut sources = Value::Null;
        let schema = if let Some(document) = descriptor.schema.document() {
            custom::typed(&document, kind, &mut sources)
        } else {
            let openapi = format!("/openapi/v3{}", resource.root);
            let openapi = run.reference.call(Method::GET, &openapi, &Value::Null);
            sources = openapi.await.body["components"]["schemas"].take();
            descriptor.schema.get().clone()
        };
        let mut generator = Generator::new(&sources);
        let before = run.requests;
        for base in bases.iter().filter(|it| type_meta(&it.object) == *meta) {
            let covers = |pointer: &str| !base.refused && base.covers(pointer);
            let patched = (base.spec_update.as_ref())
                .map(|(_, patch)| merge_patch(&base.object, patch).unwrap());
            let mutated = patched.as_ref().unwrap_or(&base.object);
            let mutations = generator.mutations(&schema, mutated, &covers);
            run.exercise(base, resource, mutations).await;
        }
        if run.requests == before {
            run.report
                .push(format!("{kind} of {api_version} has no base object"));
        }
        println!("{kind}: {} requests", run.requests - before);
    }

    let failures = unexplained(&run.report, &expected.differences, is_default_run());
    verdict(run.requests, run.report.len(), &failures);
}

/// Whether the run sends the requests from which the accepted differences were listed.
fn is_default_run() -> bool {
    let names = ["KINDS", "CUSTOM", "SEED", "PERCENT"];
    names
        .iter()
        .all(|it| env::var_os(format!("PINTLE_DIFF_{it}")).is_none())
}

fn verdict(requests: usize, differences: usize, failures: &[String]) {
    if let Some(file) = env::var_os("PINTLE_DIFF_REPORT") {
        fs::write(file, failures.join("\n")).unwrap();
    }
    println!("{requests} requests, {differences} differences");
    assert!(
        failures.is_empty(),
        "{} unexplained, with Pintle's response before kube-apiserver's:\n{}",
        failures.len(),
        failures[..failures.len().min(40)].join("\n")
    );
}

/// The lines of the report that no reason covers and, if `complete`, the patterns that cover no line.
fn unexplained(report: &[String], reasons: &[Reasoned], complete: bool) -> Vec<String> {
    let patterns = || reasons.iter().flat_map(|it| &it.lines);
    let mut failures: Vec<String> = report
        .iter()
        .filter(|line| !patterns().any(|pattern| compare::glob(pattern, line)))
        .cloned()
        .collect();
    for Reasoned { reason, lines } in reasons.iter().filter(|_| complete) {
        for pattern in lines {
            if !report.iter().any(|line| compare::glob(pattern, line)) {
                failures.push(format!("stale pattern {pattern:?} of: {reason}"));
            }
        }
    }
    failures
}

#[test]
fn unlisted_differences_and_stale_patterns_fail() {
    let report = ["Pod/a create => 201/422", "Job/a create => 201/422"].map(str::to_owned);
    let reasons = [Reasoned {
        reason: "why".to_owned(),
        lines: vec!["Pod/* => *422".to_owned(), "Pod/*201".to_owned()],
    }];
    assert_eq!(unexplained(&report, &reasons, false), report[1..]);
    assert_eq!(
        unexplained(&report, &reasons, true)[1..],
        [r#"stale pattern "Pod/*201" of: why"#]
    );
}

//! Custom resources: writes under CEL rules, and the cost of many large definitions.

use std::ops::Range;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result};
use pintle_lab::{Api, Request, Wait};
use serde_json::{Map, Value, json};

use super::figure;
use super::loads::{Size, each};
use super::server::Server;
use crate::bench::Figure;
use crate::bench::memory::pss_mib;
use crate::bench::place::Place;

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const ROUTES: &str = "/apis/bench.example/v1/namespaces/bench/routes";
const KINDS_PER_GROUP: usize = 10;
/// The definitions are created in this many batches. The second and the last are compared.
const BATCHES: usize = 20;

/// The cost of creating an object that has defaults, a keyed list, patterns and 19 rule evaluations.
pub(super) fn create(server: &Server<'_>, size: &Size) -> Result<f64> {
    let mut connection = server.connect()?;
    let routes = definition("bench.example", "Route", &route_schema());
    connection.call(&Request::post(DEFINITIONS, &routes))?;
    // Also compiles the rules.
    retry(&mut connection, &Request::post(ROUTES, &route(size.writes)))?;
    // kube-apiserver delays creates during a definition's first five seconds.
    sleep(Duration::from_secs(5));
    each(server, size.writes, |i| Request::post(ROUTES, &route(i)))
}

/// The cost of a server-side apply that changes one of them.
pub(super) fn apply(server: &Server<'_>, size: &Size) -> Result<f64> {
    each(server, size.writes, |i| {
        let mut object = route(i);
        object["spec"]["timeout"] = "5s".into();
        Request::apply(&format!("{ROUTES}/o{i}"), &object)
    })
}

/// Fills two new servers with definitions, and restarts Pintle. Returns the figures and their details.
pub(super) fn many(
    [ours, peer]: &[Server<'_>; 2],
    place: &Place,
    size: &Size,
) -> Result<Vec<Figure>> {
    let count = size.definitions;
    let kib = large(0).to_string().len() / 1024;
    println!("\n{count} definitions of {kib} KiB");
    let batch = count / BATCHES;
    let batches = || (0..count).step_by(batch).map(|first| first..first + batch);
    let mut costs = Vec::new();
    let our_memory = added_memory(place.pid()?, || {
        for range in batches() {
            costs.push(ours.cost(batch, || define(ours, range))?);
        }
        Ok(())
    })?;
    let peer_memory = added_memory(peer.last_process()?, || {
        batches().try_for_each(|range| define(peer, range))?;
        // With hundreds of definitions it can stay busy for minutes, and only its memory is compared.
        if let Err(error) = peer.settle() {
            println!("warning: the peer's memory may not have settled: {error:#}");
        }
        Ok(())
    })?;
    let (early, late) = (costs[1], costs[BATCHES - 1]);

    let started = place.restart()?;
    ours.connect()?.call(&list(count - 1))?;
    let restart = started.elapsed().as_secs_f64();

    let memory = [("Pintle", our_memory), ("kube-apiserver", peer_memory)];
    let mut figures = Vec::from(super::pair("CRDs: added memory", "MiB", memory, Some(0.25)));
    let cpu = [("last", late), ("early", early)];
    figures.extend(super::pair("CRD create: CPU", "ms", cpu, Some(1.2)));
    figures.push(figure("CRDs: restart", "s", restart, Some(2.0)));
    Ok(figures)
}

/// Creates these definitions and lists each kind once.
fn define(server: &Server<'_>, range: Range<usize>) -> Result<()> {
    let run = || {
        // Settling can take longer than a server keeps an idle connection.
        let mut connection = server.connect()?;
        for i in range.clone() {
            connection.call(&Request::post(DEFINITIONS, &large(i)))?;
        }
        (range.clone()).try_for_each(|i| retry(&mut connection, &list(i)))
    };
    run().with_context(|| format!("{}, from definition {}", server.name, range.start))
}

/// The MiB by which a process grows through `work`.
fn added_memory(process: u32, work: impl FnOnce() -> Result<()>) -> Result<f64> {
    let before = pss_mib(process)?;
    work()?;
    // Both allocators return freed pages with a delay.
    sleep(Duration::from_secs(15));
    Ok(pss_mib(process)? - before)
}

/// Repeats a request until its definition is established.
fn retry(connection: &mut Api, request: &Request) -> Result<()> {
    let wait = Wait::default().every(Duration::from_millis(50));
    wait.retry("the definition", || connection.call(request).map(drop))
}

fn definition(group: &str, kind: &str, spec: &Value) -> Value {
    let plural = kind.to_lowercase() + "s";
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{group}")},
        "spec": {
            "group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural},
            "versions": [{
                "name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
                "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}},
            }],
        },
    })
}

fn group(i: usize) -> String {
    format!("g{}.bench.example", i / KINDS_PER_GROUP)
}

fn list(i: usize) -> Request {
    Request::get(format!("/apis/{}/v1/large{i}s", group(i)))
}

/// A definition with 400 described fields, about the size of Gateway API's Gateway.
fn large(i: usize) -> Value {
    let object = |count: usize, property: &dyn Fn(usize) -> Value| {
        let properties: Map<_, _> = (0..count)
            .map(|n| (format!("field{n}"), property(n)))
            .collect();
        json!({"type": "object", "properties": properties})
    };
    let spec = object(20, &|section| {
        let mut fields = object(20, &|field| {
            let sentence = format!("Field {field} of section {section} configures kind {i}. ");
            json!({"type": "string", "maxLength": 253, "description": sentence.repeat(4)})
        });
        fields["x-kubernetes-validations"] =
            json!([{"rule": "has(self.field0) || !has(self.field1)"}]);
        fields
    });
    definition(&group(i), &format!("Large{i}"), &spec)
}

fn route_schema() -> Value {
    let name =
        json!({"type": "string", "maxLength": 63, "pattern": "^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$"});
    let rules = |rules: &[&str]| {
        rules
            .iter()
            .map(|rule| json!({"rule": rule}))
            .collect::<Value>()
    };
    json!({
        "type": "object", "required": ["class", "rules"],
        "x-kubernetes-validations": rules(&[
            "self.class == oldSelf.class",
            "self.rules.all(a, self.rules.exists_one(b, a.path == b.path))",
            "self.hosts.all(host, !host.endsWith('.local'))",
            "!has(self.timeout) || duration(self.timeout) >= duration('1s')",
        ]),
        "properties": {
            "class": name, "timeout": {"type": "string", "maxLength": 16},
            "hosts": {"type": "array", "maxItems": 16, "items": name, "x-kubernetes-list-type": "set"},
            "rules": {
                "type": "array", "maxItems": 16,
                "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
                "items": {
                    "type": "object", "required": ["name", "path", "service"],
                    "x-kubernetes-validations": rules(&[
                        "self.path.startsWith('/')",
                        "!self.path.contains('//') && !self.path.contains('/../')",
                        "self.path.matches('^[-A-Za-z0-9/._~]+$')",
                        "self.match == 'Prefix' || self.weight > 0",
                    ]),
                    "properties": {
                        "name": name, "service": name, "path": {"type": "string", "maxLength": 256},
                        "match": {"type": "string", "enum": ["Exact", "Prefix"], "default": "Prefix"},
                        "port": {"type": "integer", "minimum": 1, "maximum": 65535},
                        "weight": {"type": "integer", "default": 1},
                    },
                },
            },
        },
    })
}

fn route(i: usize) -> Value {
    let rules = (0..4).map(|n| {
        json!({"name": format!("rule-{n}"), "path": format!("/api/v{n}"), "service": format!("web-{n}"), "port": 80})
    });
    json!({
        "apiVersion": "bench.example/v1", "kind": "Route", "metadata": {"name": format!("o{i}")},
        "spec": {"class": "public", "hosts": [format!("o{i}.example"), "www.example"], "rules": rules.collect::<Value>()},
    })
}

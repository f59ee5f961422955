//! `cargo xtask bench storage`: the time from a new claim to its running pod, and the CPU time per bound claim
//! at 100 and at 1 000 claims.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use pintle_lab::{Api, Request};
use serde_json::{Value, json};

use super::loads::{call_all, connect};
use super::pair;
use super::server::Server;
use crate::bench::figure::in_rounds;
use crate::bench::place::Place;
use crate::bench::stats::turns;
use crate::bench::{Figure, report};
use crate::{images, setup};

const CLAIMS: &str = "/api/v1/namespaces/bench/persistentvolumeclaims";
pub(super) const PODS: &str = "/api/v1/namespaces/bench/pods";
const ROUNDS: usize = 21;
const START_MS: f64 = 300.0;
/// "The same cost", with room for noise.
const GROWTH: f64 = 1.2;

const ROLE: &str = "
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: storage}
rules: [{apiGroups: [''], resources: [persistentvolumes, persistentvolumeclaims], verbs: [create, watch]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: storage}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: storage}
subjects: [{kind: ServiceAccount, name: load, namespace: bench}]
";

fn claim(name: &str, load: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": {"name": name, "labels": {"load": load}},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}},
    })
}

/// Opens a watch of the objects with the label `load`.
pub(super) fn watch(server: &Server<'_>, path: &str, load: &str) -> Result<Api> {
    let mut connection = server.connect()?;
    let path = format!("{path}?watch=1&timeoutSeconds=120&labelSelector=load%3D{load}");
    connection.send(&Request::get(path))?;
    Ok(connection)
}

/// Reads a watch until `count` objects have been in `phase`.
pub(super) fn await_phase(watch: &mut Api, phase: &str, count: usize) -> Result<()> {
    let mut reached = std::collections::BTreeSet::new();
    while reached.len() < count {
        let ended = || format!("only {} of {count} objects became {phase}", reached.len());
        let object = &watch.event()?.with_context(ended)?["object"];
        if object["status"]["phase"] == phase {
            reached.insert(object["metadata"]["name"].to_string());
        }
    }
    Ok(())
}

pub(super) fn import_busybox(workspace: &Path, place: &Place) -> Result<()> {
    place.node().import(&[images::busybox(workspace)?])
}

/// Milliseconds from the first request until the pod is Running.
pub(super) fn start(server: &Server<'_>, name: &str, with_claim: bool) -> Result<f64> {
    let mut connection = server.connect()?;
    let source = if with_claim {
        json!({"name": "data", "persistentVolumeClaim": {"claimName": name}})
    } else {
        json!({"name": "data", "emptyDir": {}})
    };
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"load": name}},
        "spec": {"volumes": [source], "serviceAccountName": "load", "containers": [{
            "name": "main", "image": "busybox:1.36", "command": ["sleep", "1000"],
            "volumeMounts": [{"name": "data", "mountPath": "/data"}],
        }], "terminationGracePeriodSeconds": 0},
    });
    let mut watch = watch(server, PODS, name)?;
    let started = Instant::now();
    if with_claim {
        connection.call(&Request::post(CLAIMS, &claim(name, "start")))?;
    }
    connection.call(&Request::post(PODS, &pod))?;
    await_phase(&mut watch, "Running", 1)?;
    Ok(started.elapsed().as_secs_f64() * 1000.0)
}

/// The same for each of several pods.
pub(super) fn starts(server: &Server<'_>, with_claim: bool) -> Result<Vec<f64>> {
    let start = |round| start(server, &format!("start-{with_claim}-{round}"), with_claim);
    (0..ROUNDS).map(start).collect()
}

/// CPU milliseconds per claim: bound to existing volumes, and provisioned by the built-in class.
fn bind_costs(server: &Server<'_>, count: usize) -> Result<[f64; 2]> {
    let mut connections = connect(server)?;
    let volume = |index| {
        let volume = json!({
            "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": format!("v{index}")},
            "spec": {
                "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Mi"},
                "hostPath": {"path": format!("/nonexistent/{index}")},
            },
        });
        Request::post("/api/v1/persistentvolumes", &volume)
    };
    let volumes: Vec<_> = (0..count).map(volume).collect();
    call_all(&mut connections, &volumes)?;
    let mut cost = |load: &str, adjust: fn(&mut Value)| {
        let request = |index| {
            let mut claim = claim(&format!("{load}-{index}"), load);
            adjust(&mut claim);
            Request::post(CLAIMS, &claim)
        };
        let claims: Vec<_> = (0..count).map(request).collect();
        let mut watch = watch(server, CLAIMS, load)?;
        server.cost(count, || {
            std::thread::scope(|scope| {
                let created = scope.spawn(|| call_all(&mut connections, &claims));
                let bound = await_phase(&mut watch, "Bound", count);
                let created = created.join();
                created.unwrap_or_else(|_| Err(anyhow::anyhow!("the load panicked")))?;
                bound
            })
        })
    };
    Ok([
        cost("static", |claim| {
            claim["spec"]["storageClassName"] = json!("");
        })?,
        cost("built-in", |claim| {
            claim["metadata"]["annotations"]["volume.kubernetes.io/selected-node"] =
                json!("server");
        })?,
    ])
}

pub(super) fn on_new_server<T>(
    workspace: &Path,
    pintle: &Path,
    work: impl FnOnce(&Place, &Server<'_>) -> Result<T>,
) -> Result<T> {
    let place = Place::start(workspace, "storage", pintle, "")?;
    let mut server = Server::pintle(&place)?;
    place.node().apply(ROLE)?;
    Server::measure_idle(std::slice::from_mut(&mut server), Duration::from_secs(2))?;
    work(&place, &server)
}

/// Measures and reports. A missed target is not an error.
pub(crate) fn run(workspace: &Path, pintle: &Path) -> Result<()> {
    setup::require(&[("ip", "iproute2")])?;
    let pintle = std::path::absolute(pintle)?;
    let mut figures = on_new_server(workspace, &pintle, |place, server| {
        import_busybox(workspace, place)?;
        let times = |name: &str, with_claim, aim| {
            anyhow::Ok(Figure {
                aim,
                ..Figure::new(name, "ms", starts(server, with_claim)?)
            })
        };
        Ok(vec![
            times("new claim and pod → Running", true, Some(START_MS))?,
            times("pod with an emptyDir → Running", false, None)?,
        ])
    })?;
    figures.extend(in_rounds(3, |round| {
        let mut costs = [[0.0; 2]; 2];
        for at in turns(round) {
            costs[at] = on_new_server(workspace, &pintle, |_, server| {
                bind_costs(server, [1000, 100][at])
            })?;
        }
        let loads = ["static", "built-in"].into_iter().enumerate();
        let figures = loads.flat_map(|(at, load)| {
            let costs = [("of 1 000", costs[0][at]), ("of 100", costs[1][at])];
            pair(&format!("{load}: CPU per claim"), "ms", costs, Some(GROWTH))
        });
        Ok(figures.collect())
    })?);
    report(workspace, "storage", &figures)
}

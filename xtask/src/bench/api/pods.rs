//! The part of `bench runtime` that goes through the API: from a pod's creation until a watch shows it Running.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use pintle_lab::{Api, Request};
use serde_json::json;

use super::figure;
use super::loads::{call_all, connect};
use super::server::Server;
use crate::bench::Figure;
use crate::bench::figure::in_rounds;
use crate::bench::place::Place;
use crate::images;

const PODS: &str = "/api/v1/namespaces/bench/pods";
const BURST: usize = 110;
/// The pods that start one at a time.
const SINGLE_STARTS: usize = 21;

/// Opens a watch of the pods with the label `load`.
fn watch(server: &Server<'_>, load: &str) -> Result<Api> {
    let mut connection = server.connect()?;
    let path = format!("{PODS}?watch=1&timeoutSeconds=120&labelSelector=load%3D{load}");
    connection.send(&Request::get(path))?;
    Ok(connection)
}

/// Reads a watch until `count` pods have been Running.
fn await_running(watch: &mut Api, count: usize) -> Result<()> {
    let mut reached = std::collections::BTreeSet::new();
    while reached.len() < count {
        let ended = || format!("only {} of {count} pods became Running", reached.len());
        let object = &watch.event()?.with_context(ended)?["object"];
        if object["status"]["phase"] == "Running" {
            reached.insert(object["metadata"]["name"].to_string());
        }
    }
    Ok(())
}

pub(super) fn import_busybox(workspace: &Path, place: &Place) -> Result<()> {
    place.node().import(&[images::busybox(workspace)?])
}

/// Milliseconds from the request until a pod with an `emptyDir` is Running.
pub(super) fn start(server: &Server<'_>, name: &str) -> Result<f64> {
    let mut connection = server.connect()?;
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"load": name}},
        "spec": {"volumes": [{"name": "data", "emptyDir": {}}], "serviceAccountName": "load", "containers": [{
            "name": "main", "image": "busybox:1.36", "command": ["sleep", "1000"],
            "volumeMounts": [{"name": "data", "mountPath": "/data"}],
        }], "terminationGracePeriodSeconds": 0},
    });
    let mut watch = watch(server, name)?;
    let started = Instant::now();
    connection.call(&Request::post(PODS, &pod))?;
    await_running(&mut watch, 1)?;
    Ok(started.elapsed().as_secs_f64() * 1000.0)
}

fn on_new_server<T>(
    workspace: &Path,
    pintle: &Path,
    work: impl FnOnce(&Server<'_>) -> Result<T>,
) -> Result<T> {
    let place = Place::start(workspace, "pods", pintle, "")?;
    let mut server = Server::pintle(&place)?;
    Server::measure_idle(std::slice::from_mut(&mut server), Duration::from_secs(2))?;
    import_busybox(workspace, &place)?;
    work(&server)
}

/// Milliseconds until all of `count` pods run, and CPU milliseconds per pod.
pub(super) fn burst(server: &Server<'_>, name: &str, count: usize) -> Result<[f64; 2]> {
    let pod = |index| {
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": format!("{name}-{index}"), "labels": {"load": name}},
            "spec": {"serviceAccountName": "load", "terminationGracePeriodSeconds": 0, "containers": [
                {"name": "main", "image": "busybox:1.36", "command": ["sleep", "1000"]},
            ]},
        });
        Request::post(PODS, &pod)
    };
    let pods: Vec<_> = (0..count).map(pod).collect();
    let mut connections = connect(server)?;
    let mut watch = watch(server, name)?;
    let mut millis = 0.0;
    let cpu = server.cost_with_pods(count, || {
        let started = Instant::now();
        call_all(&mut connections, &pods)?;
        await_running(&mut watch, count)?;
        millis = started.elapsed().as_secs_f64() * 1000.0;
        Ok(())
    })?;
    Ok([millis, cpu])
}

/// One pod at a time, and a full node at once.
pub(in crate::bench) fn measure(
    workspace: &Path,
    pintle: &Path,
    rounds: u8,
) -> Result<Vec<Figure>> {
    crate::setup::require(&[("openssl", "openssl")])?;
    let mut figures = in_rounds(rounds, |_| {
        on_new_server(workspace, pintle, |server| {
            let [millis, cpu] = burst(server, "burst", BURST)?;
            Ok(vec![
                figure("through the API: 110 pods", "ms", millis, Some(1000.0)),
                figure("through the API: CPU per pod", "ms", cpu, None),
            ])
        })
    })?;
    let single = on_new_server(workspace, pintle, |server| {
        let start = |index| start(server, &format!("start-{index}"));
        (0..SINGLE_STARTS).map(start).collect()
    })?;
    let mut single = Figure::new("through the API: one pod", "ms", single);
    single.aim = Some(12.0);
    figures.push(single);
    Ok(figures)
}

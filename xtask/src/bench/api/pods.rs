//! The part of `bench runtime` that goes through the API: from a pod's creation until a watch shows it Running.

use std::path::Path;
use std::time::Instant;

use anyhow::Result;
use serde_json::json;

use super::figure;
use super::loads::{call_all, connect};
use super::server::Server;
use super::storage::{PODS, await_phase, on_new_server, starts, watch};
use crate::bench::Figure;
use crate::bench::http::Request;
use crate::images;

const BURST: usize = 110;
const ROUNDS: usize = 3;

/// Milliseconds until all of [`BURST`] pods run.
fn burst(server: &Server<'_>) -> Result<f64> {
    let pod = |index| {
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": format!("burst-{index}"), "labels": {"load": "burst"}},
            "spec": {"serviceAccountName": "load", "terminationGracePeriodSeconds": 0, "containers": [
                {"name": "main", "image": "busybox:1.36", "command": ["sleep", "1000"]},
            ]},
        });
        Request::post(PODS, &pod)
    };
    let pods: Vec<_> = (0..BURST).map(pod).collect();
    let mut connections = connect(server)?;
    let mut watch = watch(server, PODS, "burst")?;
    let started = Instant::now();
    call_all(&mut connections, &pods)?;
    await_phase(&mut watch, "Running", BURST)?;
    Ok(started.elapsed().as_secs_f64() * 1000.0)
}

/// One pod at a time, and a full node at once.
pub(crate) fn measure(workspace: &Path, pintle: &Path) -> Result<[Figure; 2]> {
    crate::setup::require(&[("openssl", "openssl")])?;
    let archives = images::run(workspace)?;
    let on_new_node = |load: fn(&Server<'_>) -> Result<Vec<f64>>| {
        on_new_server(workspace, pintle, |place, server| {
            for archive in &archives {
                place.pintle(&["image", "import", &archive.to_string_lossy()])?;
            }
            load(server)
        })
    };
    let mut bursts = Vec::new();
    for _ in 0..ROUNDS {
        bursts.extend(on_new_node(|server| Ok(vec![burst(server)?]))?);
    }
    let single = on_new_node(|server| starts(server, false))?;
    let times = |name, samples, aim| Figure {
        samples,
        ..figure(name, "ms", 0.0, aim)
    };
    Ok([
        times("through the API: one pod", single, None),
        times("through the API: 110 pods", bursts, Some(1500.0)),
    ])
}

//! The part of `bench runtime` that goes through the API: from a pod's creation until a watch shows it Running.

use std::path::Path;
use std::time::Instant;

use anyhow::Result;
use pintle_lab::Request;
use serde_json::json;

use super::figure;
use super::loads::{call_all, connect};
use super::server::Server;
use super::storage::{PODS, await_phase, import_busybox, on_new_server, starts, watch};
use crate::bench::Figure;
use crate::bench::figure::in_rounds;

const BURST: usize = 110;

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
    let mut watch = watch(server, PODS, name)?;
    let mut millis = 0.0;
    let cpu = server.cost_with_pods(count, || {
        let started = Instant::now();
        call_all(&mut connections, &pods)?;
        await_phase(&mut watch, "Running", count)?;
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
        on_new_server(workspace, pintle, |place, server| {
            import_busybox(workspace, place)?;
            let [millis, cpu] = burst(server, "burst", BURST)?;
            Ok(vec![
                figure("through the API: 110 pods", "ms", millis, Some(1000.0)),
                figure("through the API: CPU per pod", "ms", cpu, None),
            ])
        })
    })?;
    let single = on_new_server(workspace, pintle, |place, server| {
        import_busybox(workspace, place)?;
        starts(server, false)
    })?;
    let mut single = Figure::new("through the API: one pod", "ms", single);
    single.aim = Some(12.0);
    figures.push(single);
    Ok(figures)
}

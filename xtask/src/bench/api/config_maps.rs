//! `cargo xtask bench api --config-maps`: a server's memory with 1.2 GB of large ConfigMaps.

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use pintle_lab::{JSON, PROTOBUF, Request};
use serde_json::json;

use super::figure;
use super::server::Server;
use crate::bench::memory::{peak_rss_mib, pss_mib, reset_peak_rss};
use crate::bench::place::Place;
use crate::bench::{Figure, report};
use crate::setup;

const PATH: &str = "/api/v1/namespaces/bench/configmaps";
const VALUE_BYTES: usize = 900_000;
const TARGET_MIB: f64 = 307.0;
/// The allocator returns freed pages with a delay.
const SETTLE: Duration = Duration::from_secs(12);

/// Measures and reports. A missed target is not an error.
pub(crate) fn run(workspace: &Path, pintle: &Path, quick: bool) -> Result<()> {
    setup::require(&[("ip", "iproute2")])?;
    let count = if quick { 134 } else { 1334 };
    println!("bench api: {count} ConfigMaps of {VALUE_BYTES} bytes");
    let place = Place::start(workspace, "large", pintle, "")?;
    let figures = measure(&Server::pintle(&place)?, &place, count)?;
    report(workspace, "config-maps", &figures)
}

fn measure(server: &Server<'_>, place: &Place, count: usize) -> Result<Vec<Figure>> {
    let mut figures = Vec::new();
    let mut record = |step: &str, pid: u32, started: Instant| {
        let seconds = started.elapsed().as_secs_f64();
        sleep(SETTLE);
        let (pss, peak, aim) = (pss_mib(pid)?, peak_rss_mib(pid)?, Some(TARGET_MIB));
        figures.extend([
            figure(&format!("{step}: time"), "s", seconds, None),
            figure(&format!("{step}: peak memory (RSS)"), "MiB", peak, aim),
            figure(&format!("{step}: memory after (PSS)"), "MiB", pss, aim),
        ]);
        reset_peak_rss(pid)
    };

    // One request is encoded, because an unoptimized xtask would spend more time on that than the server.
    let object = json!({"metadata": {"generateName": "large-"}, "data": {"report": "x".repeat(VALUE_BYTES)}});
    let create = Request::post(PATH, &object);
    let (mut connection, started) = (server.connect()?, Instant::now());
    (0..count).try_for_each(|_| connection.call(&create).map(drop))?;
    record("create", place.pid()?, started)?;

    for (step, accept) in [("JSON list", JSON), ("protobuf list", PROTOBUF)] {
        let (mut connection, started) = (server.connect()?, Instant::now());
        connection.send(&Request::get(PATH).accept(accept))?;
        let (mut chunk, mut received) = (Vec::new(), 0);
        while connection.chunk(&mut chunk)? {
            received += chunk.len();
            chunk.clear();
        }
        ensure!(received > count * VALUE_BYTES, "the {step} lacks data");
        record(step, place.pid()?, started)?;
    }

    let started = place.restart()?;
    let first = Request::get(format!("{PATH}?limit=1"));
    server.connect()?.call(&first)?;
    record("restart", place.pid()?, started)?;
    Ok(figures)
}

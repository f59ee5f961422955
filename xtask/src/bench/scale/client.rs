//! An API client that fails over, and the probe that measures latency with it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use pintle_lab::{Api, Request};
use serde_json::{Value, json};

use super::cluster::{Cluster, SERVERS};
use super::{STALL_TIMEOUT, pods_of};

const PAUSE: Duration = Duration::from_millis(50);
/// The probe's requests.
pub(super) const VERBS: [&str; 3] = ["get", "list", "patch"];

pub(super) struct Client<'a> {
    cluster: &'a Cluster,
    server: u8,
    api: Api,
}

impl<'a> Client<'a> {
    pub(super) fn new(cluster: &'a Cluster) -> Self {
        // The first server is the first leader.
        Self {
            cluster,
            server: 1,
            api: cluster.api(1),
        }
    }

    pub(super) fn get(&mut self, path: &str) -> Result<Value> {
        Ok(serde_json::from_slice(&self.call(&Request::get(path))?)?)
    }

    /// Tries the servers in turn until one serves the request.
    pub(super) fn call(&mut self, request: &Request) -> Result<Vec<u8>> {
        let (started, mut is_retry) = (Instant::now(), false);
        loop {
            self.cluster.check()?;
            let error = match self.api.exchange(request) {
                Ok((200..300, body)) => return Ok(body),
                // An earlier attempt has created or deleted the object.
                Ok((404 | 409, body)) if is_retry => return Ok(body),
                Ok((429 | 500.., body)) => anyhow!("{}", String::from_utf8_lossy(&body)),
                Ok((code, body)) => bail!("{code}: {}", String::from_utf8_lossy(&body)),
                Err(error) => error.into(),
            };
            if started.elapsed() > STALL_TIMEOUT {
                return Err(error).context("no server responds");
            }
            (self.server, is_retry) = ((self.server + 1) % SERVERS, true);
            self.api = self.cluster.api(self.server);
            sleep((started.elapsed() / 10).clamp(PAUSE, 40 * PAUSE));
        }
    }

    /// The sorted latencies of each of [`VERBS`] until `done`, in milliseconds and including retries.
    pub(super) fn probe(&mut self, nodes: u32, done: &AtomicBool) -> Result<[Vec<f64>; 3]> {
        const OBJECT: &str = "/api/v1/namespaces/default/configmaps/probe";
        let mut latencies = [const { Vec::new() }; 3];
        while latencies[0].is_empty() || !done.load(Ordering::Relaxed) {
            let data = json!({"data": {"n": fastrand::u64(..).to_string()}});
            let requests = [
                Request::get(OBJECT),
                Request::get(pods_of(fastrand::u32(..nodes))),
                Request::patch(OBJECT, &data),
            ];
            for (request, samples) in requests.iter().zip(&mut latencies) {
                let started = Instant::now();
                self.call(request)?;
                samples.push(started.elapsed().as_secs_f64() * 1000.0);
            }
            sleep(2 * PAUSE);
        }
        for samples in &mut latencies {
            samples.sort_by(f64::total_cmp);
        }
        Ok(latencies)
    }
}

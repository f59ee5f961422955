//! A client that never rests: what was acknowledged, and how long nothing was.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use pintle_lab::Api;
use serde_json::json;

use super::node::Node;

/// How long it waits for an answer.
const PATIENCE: Duration = Duration::from_secs(2);
/// Its pause after each write.
const PAUSE: Duration = Duration::from_millis(20);
/// A time without a write that no busy machine explains: an outage.
const OUTAGE: Duration = Duration::from_secs(20);

/// Creates ConfigMaps through every server at once, one after the other through each, until told
/// to stop. A client of a server that is gone waits or tries again, so the time without a write
/// is that of the servers, not of a client that looks for another one.
pub struct Writer {
    stop: Arc<AtomicBool>,
    written: Arc<Mutex<Written>>,
    /// What happened, and when.
    acts: Vec<(&'static str, Instant)>,
    thread: std::thread::JoinHandle<()>,
}

/// What was acknowledged.
#[derive(Default)]
struct Written {
    names: Vec<String>,
    times: Vec<Instant>,
}

impl Writer {
    /// Starts writing. Call from a machine's thread: the new one shares its namespace.
    pub fn start(kubeconfig: PathBuf, servers: Vec<String>) -> Self {
        let (stop, written): (Arc<AtomicBool>, Arc<Mutex<Written>>) = Default::default();
        let (stopped, sink) = (Arc::clone(&stop), Arc::clone(&written));
        let thread = std::thread::spawn(move || {
            std::thread::scope(|scope| {
                for (at, server) in servers.iter().enumerate() {
                    let server: SocketAddr = server.parse().expect("an address");
                    let api = Api::new(&kubeconfig, server).expect("a kubeconfig");
                    let (stopped, sink) = (&stopped, &sink);
                    scope.spawn(move || write(api.timeout(PATIENCE), at, stopped, sink));
                }
            });
        });
        let acts = vec![("the start", Instant::now())];
        Self {
            stop,
            written,
            acts,
            thread,
        }
    }

    /// Something is about to happen.
    pub fn act(&mut self, what: &'static str) {
        self.acts.push((what, Instant::now()));
    }

    /// Waits until some more writes were acknowledged.
    pub fn goes_on(&self, node: &Node) {
        let count = || self.written.lock().expect("the writes").names.len();
        let seen = count();
        let what = self.acts.last().map_or("", |(what, _)| what);
        node.wait(&format!("writes after {what}"), |_| count() > seen + 10);
    }

    /// Ends writing, says how long there was no write after each act, and answers the names. Fails
    /// when it was an outage.
    pub fn stop(mut self) -> Vec<String> {
        self.act("the end");
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("the writer ended");
        let written = std::mem::take(&mut *self.written.lock().expect("the writes"));
        let mut outages = Vec::new();
        for act in self.acts.windows(2) {
            let [(what, from), (_, to)] = act else {
                continue;
            };
            let inside = written.times.iter().filter(|at| (from..=to).contains(at));
            let mut times: Vec<_> = inside.chain([from, to]).collect();
            times.sort();
            let gaps = times
                .windows(2)
                .map(|pair| pair[1].duration_since(*pair[0]));
            let longest = gaps.max().unwrap_or_default();
            println!("{what}: no write for {longest:?} at most");
            if longest > OUTAGE {
                outages.push((*what, longest));
            }
        }
        assert!(outages.is_empty(), "nothing could be written: {outages:?}");
        written.names
    }
}

/// Fails unless a server has all that was acknowledged.
pub fn keeps(server: &Node, names: &[String]) {
    server.enter();
    let kept = server.fields("configmaps", "{.items[*].metadata.name}");
    let kept: HashSet<_> = kept.into_iter().collect();
    let lost: Vec<_> = names.iter().filter(|name| !kept.contains(*name)).collect();
    assert!(lost.is_empty(), "{}: {lost:?} were lost", server.name());
}

fn write(mut api: Api, at: usize, stop: &AtomicBool, written: &Mutex<Written>) {
    let mut number = 0;
    while !stop.load(Ordering::Relaxed) {
        let name = format!("write-{at}-{number}");
        // Whether one without an answer was taken is not known, so its name is not used again.
        number += 1;
        let object = json!({"metadata": {"name": name}});
        if api
            .create("/api/v1/namespaces/default/configmaps", &object)
            .is_ok()
        {
            let mut written = written.lock().expect("the writes");
            written.names.push(name);
            written.times.push(Instant::now());
        }
        std::thread::sleep(PAUSE);
    }
}

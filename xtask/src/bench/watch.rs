//! Watches whose events are timed as they arrive.

use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use pintle_lab::{Api, Request};
use serde_json::Value;

/// The events of several collections. Each has a thread, which ends with the server at the latest.
pub(super) struct Watches(Receiver<(Instant, Result<Value>)>);

impl Watches {
    pub(super) fn start(api: &Api, paths: &[&str]) -> Result<Self> {
        let (sender, receiver) = channel();
        for path in paths {
            let (mut api, sender) = (api.clone().timeout(Duration::from_hours(1)), sender.clone());
            api.send(&Request::get(format!("{path}?watch=1")))?;
            std::thread::spawn(move || {
                loop {
                    let event = api.event().and_then(|it| it.context("a watch has ended"));
                    let is_last = event.is_err();
                    if sender.send((Instant::now(), event)).is_err() || is_last {
                        return;
                    }
                }
            });
        }
        Ok(Self(receiver))
    }

    /// Passes each event and its time of arrival to `is_done`, until that returns true.
    pub(super) fn until(
        &self,
        what: &str,
        mut is_done: impl FnMut(Instant, &Value) -> bool,
    ) -> Result<()> {
        let deadline = Instant::now() + Duration::from_mins(2);
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let received = self.0.recv_timeout(left);
            let (at, event) = received.with_context(|| format!("failed to wait for {what}"))?;
            if is_done(at, &event?) {
                return Ok(());
            }
        }
    }
}

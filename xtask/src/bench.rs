//! `cargo xtask bench NAME`: measures, prints a table, writes target/bench/NAME.json, ends with
//! one summary line, and fails when a figure misses what it must be.

pub(crate) mod api;
pub(crate) mod churn;
pub(crate) mod compare;
pub(crate) mod failover;
pub(crate) mod features;
mod figure;
pub(crate) mod fleet;
pub(crate) mod journey;
mod memory;
pub(crate) mod net;
mod place;
pub(crate) mod pressure;
mod round;
pub(crate) mod runtime;
pub(crate) mod scale;
mod stats;
pub(crate) mod store;
mod svg;
mod watch;
mod web;

use figure::{Figure, report};

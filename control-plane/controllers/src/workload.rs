//! Controllers that turn a wish for replicas into pods, and guard how many of them go at once.

pub(crate) mod autoscaler;
pub(crate) mod cronjob;
pub(crate) mod daemonset;
pub(crate) mod deployment;
pub(crate) mod disruption;
mod history;
pub(crate) mod job;
mod replica;
pub(crate) mod replicaset;
pub(crate) mod statefulset;

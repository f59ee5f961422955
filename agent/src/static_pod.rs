//! Static pods: pods that are declared by files on the node and need no control plane.
//!
//! [`directory`] turns the files into pods, which [`ClusterState`](pintle_view::ClusterState) presents beside
//! those of the API, so the rest of the agent runs them like any other. Their workers report back to that state, and
//! [`mirror`] keeps a copy of each in the API. [`manifest`] is pure.

pub(crate) mod directory;
mod manifest;
pub(crate) mod mirror;
#[cfg(test)]
mod tests;

//! Small host utilities that the node's crates share: files, directory trees, descriptors.
//!
//! Owns no state, and knows nothing of pods or images.

pub mod budget;
pub mod kernel;
pub mod regular;
pub mod remove;
pub mod resolv;
pub mod sys;
pub mod walk;

//! The controllers of persistent storage.

use crate::runtime::harness::Host;

mod attach;
mod binder;
mod ephemeral;
mod expand;
mod local;
mod protection;
pub(crate) mod shared;

/// Starts every storage controller.
pub(crate) fn start(host: &mut Host) {
    binder::Binder::start(host);
    protection::start(host);
    attach::AttachDetach::start(host);
    ephemeral::EphemeralVolumes::start(host);
    expand::Expansion::start(host);
    local::start(host);
}

//! Mirrors a directory to another machine, over any pair of byte streams. It knows nothing of volumes or nodes.
//!
//! In each pass the receiver syncs its disk and lists what it has, with a hash of each block, and the sender sends what
//! differs. So an interrupted copy continues without a journal, and a pass that finds no difference is the verification.
//! Both sides keep the hashes of unchanged files, by the rules of the local [`Mirror`](super::Mirror).

mod receiver;
mod scan;
mod sender;
#[cfg(test)]
mod tests;
mod wire;

pub(in crate::local) use receiver::{compare, receive};
pub(in crate::local) use sender::Sender;
pub(in crate::local) use wire::Link;

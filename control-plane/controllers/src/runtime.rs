//! What every controller shares: a queue of keys, expectations about its own writes, a worker loop
//! and a clock. Watches nothing by itself; the controllers wire informers to queues.

pub(crate) mod adoption;
pub(crate) mod changes;
pub(crate) mod clock;
pub(crate) mod expectations;
pub(crate) mod harness;
pub(crate) mod objects;
pub(crate) mod owner;
pub(crate) mod pod_control;
pub(crate) mod pods;
pub(crate) mod queue;
pub(crate) mod replacement;
pub(crate) mod report;
pub(crate) mod selection;
pub(crate) mod throttle;
pub(crate) mod writes;

//! The four ways in which a machine is slow and not dead, behind one interface.

use std::fmt;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::lan::Lan;
use crate::machine::Machine;
use crate::pauses::Pauses;
use crate::relay::{Relay, Shape};
use crate::syncs::SyncDelay;

/// What slows a machine down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pressure {
    /// The time of each sync. Call [`Machine::set_sync_delay`] before the daemons start.
    Sync(Duration),
    /// The round trip to the other machines.
    Delay(Duration),
    /// The kbit/s to and from the other machines.
    Bandwidth(u32),
    /// The length of [repeated pauses](Machine::pause_repeatedly).
    Pauses(Duration),
}

/// Dropping it ends the pressure.
#[derive(Default)]
#[must_use]
pub struct PressureGuard {
    disks: Vec<SyncDelay>,
    relay: Option<Relay>,
    pauses: Vec<Pauses>,
}

impl Pressure {
    /// Slows the `victims` down. Their links are slow to each other and to the `peers`, as with a [`Relay`].
    pub fn apply(self, lan: &Lan, victims: &[&Machine], peers: &[&str]) -> Result<PressureGuard> {
        let mut guard = PressureGuard::default();
        let names: Vec<_> = victims.iter().map(|it| it.name()).collect();
        let relay = |round_trip, kbit_per_second| {
            let shape = Shape {
                round_trip,
                kbit_per_second,
            };
            Relay::start(lan, &names, peers, shape)
        };
        match self {
            Self::Sync(delay) => {
                for victim in victims {
                    ensure!(
                        victim.sync_delay().get().is_some(),
                        "the daemons of {} cannot be slowed down: call Machine::set_sync_delay before they start",
                        victim.name()
                    );
                    victim.set_sync_delay(delay);
                    guard.disks.push(victim.sync_delay().clone());
                }
            }
            Self::Delay(round_trip) => guard.relay = Some(relay(round_trip, None)?),
            Self::Bandwidth(rate) => guard.relay = Some(relay(Duration::ZERO, Some(rate))?),
            Self::Pauses(length) => {
                for victim in victims {
                    guard.pauses.push(victim.pause_repeatedly(length)?);
                }
            }
        }
        Ok(guard)
    }
}

impl fmt::Display for Pressure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Sync(delay) => write!(f, "{} ms per sync", delay.as_millis()),
            Self::Delay(round_trip) => write!(f, "{} ms round trip", round_trip.as_millis()),
            Self::Bandwidth(rate) => write!(f, "{rate} kbit/s"),
            Self::Pauses(length) => write!(f, "{} ms pauses", length.as_millis()),
        }
    }
}

impl Drop for PressureGuard {
    fn drop(&mut self) {
        for disk in &self.disks {
            disk.set(Duration::ZERO);
        }
    }
}

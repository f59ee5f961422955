//! The record of a played history, and the state of the cluster that follows from it. Pure.

use std::fmt;
use std::time::Duration;

use super::event::{Event, Outcomes};
use super::history::{Change, Client, Condition, History, Host, Setting, Step};

#[derive(Clone)]
pub(super) struct Record {
    pub(super) step: Step,
    /// The time since the history began.
    pub(super) at: Duration,
    /// The client of the step's socket or burst.
    pub(super) client: Option<Client>,
    pub(super) outcomes: Outcomes,
    /// The names of the accepted differences that explain the outcomes.
    pub(super) accepted: Vec<&'static str>,
}

impl Record {
    /// The host that received the step's request in the reference (0) or in Pintle (1).
    pub(super) fn server(&self, side: usize) -> Option<Host> {
        self.outcomes[side].iter().find_map(|it| match it {
            Event::Request { at, .. } | Event::Served(at) => Some(*at),
            _ => None,
        })
    }
}

#[derive(Clone)]
pub(super) struct Trace {
    pub(super) history: History,
    /// One record for each step that was played.
    pub(super) records: Vec<Record>,
    /// Whether the last record has an unexplained difference.
    pub(super) differs: bool,
}

impl Trace {
    /// The changes so far, latest first.
    pub(super) fn changes(&self) -> impl Iterator<Item = &Change> {
        self.records.iter().rev().filter_map(|it| match &it.step {
            Step::Change(change) => Some(change),
            _ => None,
        })
    }

    /// The settings of a Service, if it exists.
    pub(super) fn settings(&self, service: u8) -> Option<&[Setting]> {
        self.changes().find_map(|it| match it {
            Change::Service(number, settings) if *number == service => Some(Some(&settings[..])),
            Change::DeleteService(number) if *number == service => Some(None),
            _ => None,
        })?
    }

    pub(super) fn endpoints(&self, service: u8) -> &[(Host, Condition)] {
        let latest = self.changes().find_map(|it| match it {
            Change::Endpoints(number, endpoints) if *number == service => Some(&endpoints[..]),
            _ => None,
        });
        latest.unwrap_or_default()
    }

    /// The history up to the last step that was played.
    pub(super) fn played(&self) -> History {
        let mut history = self.history.clone();
        history.steps.truncate(self.records.len());
        history
    }

    /// Describes the unexplained difference without numbers and nodes, so that similar ones are equal.
    pub(super) fn kind(&self) -> Option<String> {
        let last = self.records.last().filter(|_| self.differs)?;
        let only = |side: usize| {
            let events = last.outcomes[side]
                .iter()
                .filter(|it| !last.outcomes[1 - side].contains(it));
            let mut names: Vec<_> = events
                .map(|it| match it {
                    Event::Failed(.., errno) | Event::Refused(errno) => format!("{errno:?}"),
                    _ => variant(it),
                })
                .collect();
            names.dedup();
            names.join(" ")
        };
        let client = last
            .client
            .map(|it| format!(" from {} to {}", variant(&it.host), variant(&it.target)));
        Some(format!(
            "{} {}{}: [{}] in the reference, [{}] in Pintle",
            self.history.protocol.api_name(),
            variant(&last.step),
            client.unwrap_or_default(),
            only(0),
            only(1)
        ))
    }
}

fn variant(value: &dyn fmt::Debug) -> String {
    format!("{value:?}")
        .chars()
        .take_while(char::is_ascii_alphabetic)
        .collect()
}

impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let History {
            seed,
            protocol,
            family,
            ..
        } = self.history;
        writeln!(f, "seed {seed}, {protocol:?}, {family:?}")?;
        for Record {
            step,
            at,
            outcomes: [reference, pintle],
            accepted,
            ..
        } in &self.records
        {
            writeln!(f, "{:5.1} s {step:?}", at.as_secs_f32())?;
            if reference != pintle {
                writeln!(
                    f,
                    "          reference {reference:?}\n          Pintle    {pintle:?} {}",
                    accepted.join(" ")
                )?;
            } else if !pintle.is_empty() {
                writeln!(f, "          both      {pintle:?}")?;
            }
        }
        Ok(())
    }
}

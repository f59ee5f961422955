//! A list and its watch miss and repeat nothing, although the watch resumes on a random server every few seconds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use pintle_lab::Request;
use serde_json::Value;

use super::DATA;
use crate::chaos::client::{Client, NAMES, SERVERS, Site, items, name, revision, text};
use crate::chaos::lock;

#[derive(Debug, Default)]
pub(super) struct Observed {
    sessions: Vec<Session>,
    /// The revisions and names of objects in other clients' responses.
    written: BTreeSet<(i64, String)>,
}

/// A list and the events after it.
#[derive(Debug)]
struct Session {
    revision: i64,
    objects: BTreeMap<String, i64>,
    events: Vec<Event>,
}

#[derive(Debug, Default)]
struct Event {
    at: Duration,
    server: usize,
    kind: String,
    name: String,
    revision: i64,
}

impl Session {
    fn end(&self) -> i64 {
        self.events.last().map_or(self.revision, |it| it.revision)
    }

    fn changes(&self) -> impl Iterator<Item = (i64, &str)> {
        let changes = self.events.iter().filter(|it| it.kind != "BOOKMARK");
        changes.map(|it| (it.revision, it.name.as_str()))
    }

    /// The objects after the events up to a revision.
    fn replay(&self, until: i64) -> Result<BTreeMap<String, i64>> {
        let (mut objects, mut last) = (self.objects.clone(), self.revision);
        for Event {
            at,
            server,
            kind,
            name,
            revision,
        } in self.events.iter().take_while(|it| it.revision <= until)
        {
            let sent = || {
                format!(
                    "at {at:.1?} {} sent {kind} {name} of revision {revision}",
                    NAMES[*server]
                )
            };
            ensure!(
                *revision > last || *revision == last && kind == "BOOKMARK",
                "{} after revision {last}",
                sent()
            );
            last = *revision;
            let before = match kind.as_str() {
                "BOOKMARK" => continue,
                "DELETED" => objects.remove(name),
                _ => objects.insert(name.clone(), *revision),
            };
            ensure!(
                before.is_none() == (kind == "ADDED"),
                "{}, but the watcher had {before:?}",
                sent()
            );
        }
        Ok(objects)
    }
}

/// Notes a version of an object that every watch across its revision must deliver.
pub(super) fn expect(observed: &Mutex<Observed>, object: &Value) -> Result<()> {
    lock(observed)
        .written
        .insert((revision(object)?, name(object).to_owned()));
    Ok(())
}

pub(super) struct Watcher<'a> {
    clients: [Client<'a>; SERVERS],
    session: Option<usize>,
    /// Otherwise it lists again only after a 410, so that its events span the others' lists.
    relists: bool,
}

impl<'a> Watcher<'a> {
    pub(super) fn new(site: &'a Site, relists: bool) -> Self {
        Self {
            clients: std::array::from_fn(|at| site.client(at)),
            session: None,
            relists,
        }
    }

    /// One list or one stream.
    pub(super) fn step(&mut self, observed: &Mutex<Observed>) -> Result<()> {
        let server = fastrand::usize(..SERVERS);
        let client = &mut self.clients[server];
        let site = client.site;
        ensure!(site.is_current[server].load(Ordering::Relaxed));
        let Some(session) = self
            .session
            .filter(|_| !self.relists || fastrand::u8(..8) > 0)
        else {
            let list = client.get(DATA)?;
            let objects = items(&list["items"])
                .iter()
                .map(|it| Ok((name(it).to_owned(), revision(it)?)));
            let session = Session {
                revision: revision(&list)?,
                objects: objects.collect::<Result<_>>()?,
                events: Vec::new(),
            };
            let sessions = &mut lock(observed).sessions;
            self.session = Some(sessions.len());
            sessions.push(session);
            return Ok(());
        };
        let from = lock(observed).sessions[session].end();
        let path = format!(
            "{DATA}?watch=true&allowWatchBookmarks=true&timeoutSeconds=3&resourceVersion={from}"
        );
        let code = client.head(&Request::get(path))?;
        if code != 200 {
            self.session.take_if(|_| code == 410);
            return Ok(());
        }
        while let Some(event) = client.event()? {
            let (kind, object) = (text(&event["type"]).to_owned(), &event["object"]);
            if kind == "ERROR" {
                self.session.take_if(|_| object["code"] == 410);
                continue;
            }
            let event = Event {
                at: site.timeline.now(),
                server,
                kind,
                name: name(object).to_owned(),
                revision: revision(object)?,
            };
            lock(observed).sessions[session].events.push(event);
        }
        Ok(())
    }
}

pub(super) fn check(observed: &Observed) -> Result<String> {
    let sessions = &observed.sessions;
    let written = observed
        .written
        .iter()
        .map(|(revision, name)| (*revision, name.as_str()));
    let known: BTreeSet<_> = sessions
        .iter()
        .flat_map(Session::changes)
        .chain(written)
        .collect();
    let mut events = 0;
    for session in sessions {
        session.replay(i64::MAX)?;
        let span = session.revision + 1..=session.end();
        let seen: BTreeSet<_> = session.changes().collect();
        if let Some((revision, name)) = known.difference(&seen).find(|it| span.contains(&it.0)) {
            let next = session.events.iter().find(|it| it.revision >= *revision);
            bail!("a watch missed revision {revision} of {name} before {next:?}");
        }
        for list in sessions.iter().filter(|it| span.contains(&it.revision)) {
            ensure!(
                session.replay(list.revision)? == list.objects,
                "the list at revision {} differs from the list at {} with its events",
                list.revision,
                session.revision
            );
        }
        events += seen.len();
    }
    ensure!(events > 0, "observed no event");
    Ok(format!("{events} events after {} lists", sessions.len()))
}

#[cfg(test)]
mod tests {
    use super::super::assert_fails;
    use super::*;

    #[test]
    fn gaps_repeats_old_bookmarks_and_wrong_lists_fail() {
        let session = |revision, listed, events: &[(&str, i64)]| Session {
            revision,
            objects: [("a".into(), listed)].into(),
            events: events
                .iter()
                .map(|it| Event {
                    kind: it.0.into(),
                    name: "a".into(),
                    revision: it.1,
                    ..Event::default()
                })
                .collect(),
        };
        let with = |events: &[(&str, i64)], listed| {
            check(&Observed {
                sessions: vec![session(1, 1, events), session(3, listed, &[])],
                written: [(2, "a".into())].into(),
            })
        };
        let whole = [("MODIFIED", 2), ("BOOKMARK", 2), ("DELETED", 4)];
        with(&whole, 2).unwrap();
        assert_fails(with(&whole, 1), "differs");
        assert_fails(with(&whole[1..], 2), "missed revision 2");
        assert_fails(with(&[whole[0], whole[0]], 2), "after revision 2");
        assert_fails(with(&[("BOOKMARK", 0)], 2), "after revision 1");
        assert_fails(with(&[("ADDED", 2)], 2), "the watcher had");
    }
}

//! Ports of the node that lead into pods over UDP (`hostPort`), and that no socket of the node is to get by chance.
//!
//! A datagram does not say whether it is an answer, so those to such a socket would go into the pod. The kernel has a
//! list of ports that it gives only to who names them (`ip_local_reserved_ports`). Owns `reserved-ports` in the state
//! directory: what pods have put on that list, by their uids. It is written before the list when there is more, and
//! after it when there is less, so that a crash leaves no port there for ever. What others have put there stays.
//! Who reacts next: the kernel, when a socket wants any port.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use pintle_util::atomic::{self, Durability};
use pintle_util::sort::CollectTree as _;

use super::{NetworkError, PortMapping};

/// File under the state directory.
const NOTE: &str = "reserved-ports";
/// The list, and from where to where the kernel looks for a port.
const LIST: &str = "ip_local_reserved_ports";
const RANGE: &str = "ip_local_port_range";

type Ports = BTreeSet<u16>;

/// What pods have put on the list of the calling thread's network namespace.
#[derive(Debug)]
pub(super) struct ReservedPorts {
    note: PathBuf,
    /// Folder of the kernel's settings.
    settings: PathBuf,
    by_pod: Mutex<BTreeMap<String, Ports>>,
}

impl ReservedPorts {
    pub(super) fn open(state_dir: &Path, settings: PathBuf) -> Self {
        let note = state_dir.join(NOTE);
        let text = std::fs::read_to_string(&note).unwrap_or_default();
        let pods = text.lines().filter_map(|line| line.split_once(' '));
        let pods = pods.map(|(uid, ports)| (uid.to_owned(), parse(ports)));
        Self {
            note,
            settings,
            by_pod: Mutex::new(pods.collect_tree()),
        }
    }

    /// Puts the ports of a pod on the list, as far as the kernel might choose them.
    pub(super) fn reserve(&self, uid: &str, ports: &[PortMapping]) -> Result<(), NetworkError> {
        let ports = ports.iter().filter(|port| port.protocol == "udp");
        let mut ports: Ports = ports
            .filter_map(|port| u16::try_from(port.host_port).ok())
            .collect_tree();
        if ports.is_empty() {
            return Ok(());
        }
        let range = self.read(RANGE)?;
        let mut range = range.split_whitespace().map(str::parse::<u16>);
        if let (Some(Ok(first)), Some(Ok(last))) = (range.next(), range.next()) {
            ports.retain(|port| (first..=last).contains(port));
        }
        let mut by_pod = self.by_pod.lock();
        let listed = parse(&self.read(LIST)?);
        let others = &listed - &union(&by_pod);
        let ports = &ports - &others;
        if ports.is_empty() {
            return Ok(());
        }
        let wanted = &listed | &ports;
        by_pod.insert(uid.to_owned(), ports);
        self.take_note(&by_pod)?;
        self.list(&wanted)
    }

    /// Takes the ports of pods that are gone off the list, but for those that others have too.
    pub(super) fn release(&self, is_gone: impl Fn(&str) -> bool) -> Result<(), NetworkError> {
        let mut by_pod = self.by_pod.lock();
        let mut left = by_pod.clone();
        left.retain(|uid, _| !is_gone(uid));
        if left.len() == by_pod.len() {
            return Ok(());
        }
        let gone = &union(&by_pod) - &union(&left);
        let listed = parse(&self.read(LIST)?);
        self.list(&(&listed - &gone))?;
        *by_pod = left;
        self.take_note(&by_pod)
    }

    fn read(&self, setting: &str) -> Result<String, NetworkError> {
        let path = self.settings.join(setting);
        std::fs::read_to_string(&path).map_err(|source| NetworkError::Sysctl { path, source })
    }

    fn list(&self, ports: &Ports) -> Result<(), NetworkError> {
        let path = self.settings.join(LIST);
        // Without the end of a line the kernel would take an empty list for nothing at all.
        std::fs::write(&path, text(ports) + "\n")
            .map_err(|source| NetworkError::Sysctl { path, source })
    }

    fn take_note(&self, by_pod: &BTreeMap<String, Ports>) -> Result<(), NetworkError> {
        let lines = by_pod
            .iter()
            .map(|(uid, ports)| format!("{uid} {}\n", text(ports)));
        let written = if by_pod.is_empty() {
            std::fs::remove_file(&self.note)
        } else {
            // In place, half a note would be left by an agent that is killed, and the rest of the ports reserved.
            let note: String = lines.collect();
            atomic::write(&self.note, note.as_bytes(), 0o666, Durability::Unsynced)
        };
        written.map_err(|source| NetworkError::Sysctl {
            path: self.note.clone(),
            source,
        })
    }
}

fn union(by_pod: &BTreeMap<String, Ports>) -> Ports {
    by_pod.values().flatten().copied().collect_tree()
}

/// Reads a list such as `8080,9148-9150`.
fn parse(list: &str) -> Ports {
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.parse::<u16>().ok()?..=last.parse().ok()?)
    };
    let parts = list.trim().split(',');
    parts.filter_map(range).flatten().collect_tree()
}

/// The list as the kernel writes it, which takes no more than a page of it.
fn text(ports: &Ports) -> String {
    let mut ranges: Vec<(u16, u16)> = Vec::new();
    for port in ports {
        match ranges.last_mut() {
            Some((_, last)) if last.checked_add(1) == Some(*port) => *last = *port,
            _ => ranges.push((*port, *port)),
        }
    }
    let ranges = ranges.into_iter().map(|(first, last)| {
        if first == last {
            first.to_string()
        } else {
            format!("{first}-{last}")
        }
    });
    ranges.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ports(protocol: &str, ports: &[i32]) -> Vec<PortMapping> {
        let port = |port: &i32| PortMapping {
            host_port: *port,
            protocol: protocol.to_owned(),
            ..PortMapping::default()
        };
        ports.iter().map(port).collect()
    }

    #[test]
    fn ports_of_pods_are_on_the_list_as_long_as_the_pods_are() {
        let (state, settings) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let list = settings.path().join(LIST);
        std::fs::write(settings.path().join(RANGE), "32768\t60999\n").unwrap();
        std::fs::write(&list, "8080,40001-40003\n").unwrap();
        let listed = || std::fs::read_to_string(&list).unwrap();
        let open = || ReservedPorts::open(state.path(), settings.path().to_owned());

        let reserved = open();
        let own = ports("udp", &[53, 40_000, 40_002, 50_000]);
        reserved.reserve("a", &own).unwrap();
        reserved.reserve("a", &own).unwrap();
        reserved.reserve("b", &ports("tcp", &[45_000])).unwrap();
        reserved.reserve("c", &ports("udp", &[50_000])).unwrap();
        assert_eq!(listed(), "8080,40000-40003,50000\n");

        // Another agent, and somebody else who wants a port.
        let reserved = open();
        std::fs::write(&list, "8080,40000-40003,50000,60000\n").unwrap();
        reserved.release(|uid| uid == "a").unwrap();
        assert_eq!(listed(), "8080,40001-40003,50000,60000\n");
        open().release(|_| true).unwrap();
        assert_eq!(listed(), "8080,40001-40003,60000\n");
        open().release(|_| true).unwrap();
        assert_eq!(std::fs::read_dir(state.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_note_is_replaced_as_a_whole() {
        let (state, settings) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        std::fs::write(settings.path().join(RANGE), "32768\t60999\n").unwrap();
        std::fs::write(settings.path().join(LIST), "\n").unwrap();
        let reserved = ReservedPorts::open(state.path(), settings.path().to_owned());
        reserved.reserve("a", &ports("udp", &[40_000])).unwrap();
        let (note, before) = (state.path().join(NOTE), state.path().join("before"));
        std::fs::hard_link(&note, &before).unwrap();
        reserved.reserve("b", &ports("udp", &[50_000])).unwrap();
        let read = |path| std::fs::read_to_string(path).unwrap();
        assert_eq!(read(before), "a 40000\n");
        assert_eq!(read(note), "a 40000\nb 50000\n");
    }

    #[test]
    fn an_empty_list_is_one() {
        assert_eq!(parse("\n"), Ports::new());
        assert_eq!(text(&Ports::new()), "");
        assert_eq!(text(&parse("65534-65535,1")), "1,65534-65535");
    }
}

//! Which servers the host itself asks.
//!
//! Watches /etc/resolv.conf: it is read again when it has changed. Changes nothing.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;
use pintle_host::resolv;

use super::health::Upstream;
use super::nameserver::Nameserver;

/// The servers to forward to.
#[derive(Debug)]
pub(super) struct Upstreams {
    source: Option<Source>,
    current: Mutex<Current>,
}

#[derive(Debug)]
struct Source {
    path: PathBuf,
    /// This server's own address, which is never asked.
    own: SocketAddr,
}

#[derive(Debug, Default)]
struct Current {
    servers: Arc<[Arc<Upstream>]>,
    modified: Option<SystemTime>,
}

impl Upstreams {
    /// Always the same servers.
    pub(super) fn fixed(servers: Vec<Nameserver>) -> Self {
        Self {
            source: None,
            current: Mutex::new(Current {
                servers: servers.into_iter().map(Upstream::new).collect(),
                modified: None,
            }),
        }
    }

    /// The host's servers, without the server at `own`.
    pub(super) fn from_host(own: SocketAddr) -> Self {
        Self::from_file(PathBuf::from("/etc/resolv.conf"), own)
    }

    fn from_file(path: PathBuf, own: SocketAddr) -> Self {
        Self {
            source: Some(Source { path, own }),
            current: Mutex::new(Current::default()),
        }
    }

    /// The servers that are down, each with the reason.
    pub(super) fn problems(&self) -> Vec<String> {
        let servers = self.servers();
        servers.iter().filter_map(|it| it.problem()).collect()
    }

    /// The servers as of now, best first.
    pub(super) fn servers(&self) -> Arc<[Arc<Upstream>]> {
        let mut current = self.current.lock();
        if let Some(source) = &self.source {
            let modified = std::fs::metadata(&source.path)
                .and_then(|meta| meta.modified())
                .ok();
            if modified.is_none() || modified != current.modified {
                let listed = resolv::read(&source.path).servers;
                let servers = listed
                    .iter()
                    .filter_map(|text| Nameserver::from_resolv_conf(text));
                // A DHCP client rewrites the file at each renewal; servers that stay keep their health.
                let keep = |server| {
                    let known = current.servers.iter().find(|it| it.server == server);
                    known.cloned().unwrap_or_else(|| Upstream::new(server))
                };
                current.servers = servers
                    .filter(|server| server.address() != source.own)
                    .map(keep)
                    .collect();
                current.modified = modified;
            }
        }
        current.servers.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nameservers_are_read_and_loops_left_out() {
        let own = "10.96.0.10:53".parse().unwrap();
        let text = b"# B\xfcro\nsearch x.y\nnameserver 192.0.2.1# c\r\nnameserver 10.96.0.10\n\
                    nameserver\t2001:db8::1\nnameserver fe80::1%lo\nnameserver fe80::2%7\nnameserver nonsense\n";
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        let servers = Upstreams::from_file(file.path().to_owned(), own).servers();
        let texts: Vec<_> = servers.iter().map(|it| it.server.to_string()).collect();
        assert_eq!(
            texts,
            [
                "192.0.2.1:53",
                "[2001:db8::1]:53",
                "[fe80::1%lo]:53",
                "[fe80::2%7]:53"
            ]
        );
    }

    #[test]
    fn a_changed_file_is_read_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("resolv.conf");
        let own = "10.96.0.10:53".parse().unwrap();
        let upstreams = Upstreams::from_file(path.clone(), own);
        assert_eq!(upstreams.servers().len(), 0, "no file, no servers");
        std::fs::write(&path, "nameserver 192.0.2.1\n").unwrap();
        let before = upstreams.servers();
        assert_eq!(before.len(), 1);
        std::fs::write(&path, "nameserver 192.0.2.1\nnameserver 192.0.2.2\n").unwrap();
        let later = SystemTime::now() + std::time::Duration::from_mins(1);
        std::fs::File::options()
            .write(true)
            .open(&path)
            .unwrap()
            .set_modified(later)
            .unwrap();
        assert_eq!(upstreams.servers().len(), 2);
        assert!(Arc::ptr_eq(&before[0], &upstreams.servers()[0]));
    }
}

//! Many open TCP connections, of which the test holds both ends.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use pintle_lab::{Netns, Probe};
use serde_json::json;

use crate::harness::node::{Node, PATIENCE};
use crate::survival::start_pod;

/// Where a [`Pod`] accepts connections.
pub(crate) const PORT: u16 = 7000;

/// A pod with the label `app: NAME`, in whose network the test listens.
pub(crate) struct Pod {
    pub(crate) netns: Netns,
    listener: TcpListener,
}

impl Pod {
    /// The calling thread must reach `server`'s API.
    pub(crate) fn start(server: &Node, node: &Node, name: &str) -> Self {
        let container =
            json!({"name": "main", "image": "busybox:1.36", "command": ["sleep", "3600"]});
        start_pod(server, name, node.name(), &container);
        server.wait_ready(&format!("pod/{name}"));
        let netns = node.pod_netns(&server.field(&format!("pod/{name}"), "{.metadata.uid}"));
        Self::listen(netns)
    }

    /// Listens in any network namespace, such as that of a machine outside the cluster.
    pub(crate) fn listen(netns: Netns) -> Self {
        let listener = netns.run(|| TcpListener::bind(("0.0.0.0", PORT))).unwrap();
        Self { netns, listener }
    }

    /// Skips the connections of earlier probes.
    fn accept(&self) -> io::Result<TcpStream> {
        loop {
            let (mut stream, _) = self.listener.accept()?;
            stream.set_read_timeout(Some(PATIENCE))?;
            if stream.read(&mut [0]).is_ok_and(|length| length == 1) {
                return Ok(stream);
            }
        }
    }
}

/// Whether a new connection is established.
pub(crate) fn connects(client: &Netns, target: SocketAddr) -> bool {
    client.run(|| Probe::tcp(target)).passes()
}

pub(crate) struct Connections {
    name: String,
    /// The client's end and the backend's.
    pairs: Vec<[TcpStream; 2]>,
}

impl Connections {
    /// Opens them to a target that leads to `backend`, and sends one byte on each.
    pub(crate) fn open(
        name: &str,
        client: &Netns,
        target: SocketAddr,
        backend: &Pod,
        count: usize,
    ) -> Self {
        let (_, most) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, most, most).unwrap();
        let open = |_| {
            let mut stream = TcpStream::connect_timeout(&target, PATIENCE)?;
            stream.set_read_timeout(Some(PATIENCE))?;
            stream.write_all(&[0])?;
            Ok([stream, backend.accept()?])
        };
        let pairs = client.run(|| (0..count).map(open).collect::<io::Result<_>>());
        Self {
            name: format!("{name} to {target}"),
            pairs: pairs.unwrap_or_else(|error| panic!("{name} to {target}: {error}")),
        }
    }

    /// Sends a byte each way on every connection. On half of them the backend is first.
    pub(crate) fn assert_alive(&self, when: &str) {
        for (index, pair) in self.pairs.iter().enumerate() {
            for from in [index % 2, 1 - index % 2] {
                let mut byte = [0];
                let result = (&pair[from])
                    .write_all(&[1])
                    .and_then(|()| (&pair[1 - from]).read_exact(&mut byte));
                assert!(
                    result.is_ok() && byte == [1],
                    "{when}: connection {index} of {}: {result:?}",
                    self.name
                );
            }
        }
    }
}

//! An HTTP proxy for apt, Cargo and npm. The fresh machine has no route out, so nothing else on it reaches the host's network.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream, ToSocketAddrs};
use std::sync::{Mutex, PoisonError};
use std::thread;

use anyhow::{Context, Result, ensure};
use pintle_lab::Netns;

/// Listens on the loopback of `netns` until the process exits, and connects from the caller's namespace.
pub(super) fn start(netns: &Netns) -> Result<SocketAddr> {
    let listener = netns.run(|| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))?;
    let address = listener.local_addr()?;
    thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            thread::spawn(move || {
                serve(&client).inspect_err(|error| eprintln!("proxy: {error:#}"))
            });
        }
    });
    Ok(address)
}

/// Connects the client to the server of its first request. Servers accept an absolute URL (RFC 9112, section 3.2.2).
fn serve(mut client: &TcpStream) -> Result<()> {
    let mut requests = BufReader::new(client);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        ensure!(requests.read_line(&mut head)? > 0, "incomplete request");
    }
    let address = destination(&head).context("invalid request line")?;
    let server = resolve(&address)
        .and_then(|found| TcpStream::connect(&*found))
        .inspect_err(|_| drop(client.write_all(b"HTTP/1.1 502 Bad Gateway\r\n\r\n")))
        .with_context(|| format!("failed to connect to {address}"))?;
    if head.starts_with("CONNECT ") {
        client.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
        head.clear();
    }
    thread::scope(|scope| {
        scope.spawn(|| forward(&server, client));
        forward(head.as_bytes().chain(requests), &server);
    });
    Ok(())
}

/// Looks each name up once. npm opens a hundred connections at a time, and a resolver may refuse that many queries.
fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    static KNOWN: Mutex<BTreeMap<String, Vec<SocketAddr>>> = Mutex::new(BTreeMap::new());
    let mut known = KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
    if !known.contains_key(address) {
        known.insert(address.to_owned(), address.to_socket_addrs()?.collect());
    }
    Ok(known[address].clone())
}

/// The receiver sees an error as the end of the stream.
fn forward(mut from: impl Read, mut to: &TcpStream) {
    drop(io::copy(&mut from, &mut to));
    drop(to.shutdown(Shutdown::Write));
}

/// The `HOST:PORT` that a request is for.
fn destination(head: &str) -> Option<String> {
    let target = head.split(' ').nth(1)?;
    let authority = target.trim_start_matches("http://").split('/').next()?;
    let has_port = authority.contains(':') && !authority.ends_with(']');
    Some(authority.to_owned() + if has_port { "" } else { ":80" })
}

#[cfg(test)]
mod tests {
    use super::destination;

    #[test]
    fn a_request_names_its_server() {
        for (request, server) in [
            ("CONNECT mirror.example:443", "mirror.example:443"),
            ("GET http://mirror.example/a:b", "mirror.example:80"),
            ("GET http://[::1]/", "[::1]:80"),
            ("GET http://[::1]:3142/debian", "[::1]:3142"),
        ] {
            assert_eq!(destination(&format!("{request} HTTP/1.1")).unwrap(), server);
        }
    }
}

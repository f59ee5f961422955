//! An echo server, and the traffic that each cell of the matrix sends to it.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pintle_lab::Netns;

pub(super) const PORT: u16 = 7000;
const STREAM: usize = 100_000;
/// Small, nearly a full Ethernet frame, and fragmented.
const DATAGRAMS: [usize; 3] = [32, 1_450, 3_000];
/// Each narrower hop costs one datagram in each direction, until its MTU is known.
const DATAGRAM_ATTEMPTS: u32 = 6;

/// Echoes TCP and UDP in both families until the process ends.
pub(super) fn serve(netns: &Netns) {
    let listener = netns.run(|| TcpListener::bind(("::", PORT))).unwrap();
    thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            thread::spawn(move || {
                let mut all = Vec::new();
                stream.read_to_end(&mut all)?;
                stream.write_all(&all)
            });
        }
    });
    let socket = netns.run(|| UdpSocket::bind(("::", PORT))).unwrap();
    thread::spawn(move || {
        let mut buffer = [0; 4_096];
        while let Ok((length, client)) = socket.recv_from(&mut buffer) {
            let _client_reports = socket.send_to(&buffer[..length], client);
        }
    });
}

/// A stream and datagrams of each size come back unchanged, from the address that they were sent to.
pub(super) fn echoes(to: SocketAddr, timeout: Duration) -> Result<()> {
    let data: Vec<u8> = (0..251).cycle().take(STREAM).collect();
    let mut stream = TcpStream::connect_timeout(&to, timeout).context("TCP connect")?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    stream.write_all(&data).context("TCP write")?;
    stream.shutdown(Shutdown::Write)?;
    let mut back = Vec::new();
    stream.read_to_end(&mut back).context("TCP read")?;
    ensure!(back == data, "TCP returned other bytes");

    for size in DATAGRAMS {
        let socket = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
        socket.connect(to).context("UDP connect")?;
        socket.set_read_timeout(Some(timeout / DATAGRAM_ATTEMPTS))?;
        back.fill(0);
        let mut attempt = || -> io::Result<usize> {
            socket.send(&data[..size])?;
            socket.recv(&mut back)
        };
        let length = (0..DATAGRAM_ATTEMPTS).find_map(|_| attempt().ok());
        let length = length.with_context(|| format!("no reply to {size} bytes of UDP"))?;
        ensure!(back[..length] == data[..size], "UDP returned other bytes");
    }
    Ok(())
}
